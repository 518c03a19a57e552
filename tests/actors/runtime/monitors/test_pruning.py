"""Which numbers get a trial pruned.  The nodes are simulated, and their summaries real."""

import itertools
import random
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler import Group, ShapeFileError
from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.results.logs.journal import Journal
from cluster_reconciler.actors.results.records.format import (
    GroupRecord,
    decode_record,
    encode_record,
)
from cluster_reconciler.actors.results.records.live import LiveCopyLabel, write_live_copy_label
from cluster_reconciler.actors.results.records.pruning_notes import describe_pruning
from cluster_reconciler.actors.results.records.summary import SummaryReader
from cluster_reconciler.actors.results.series.rows import FileMetrics
from cluster_reconciler.actors.results.series.series import SeriesCollector
from cluster_reconciler.actors.runs.control.api.reports import RunEvent
from cluster_reconciler.actors.runtime.monitors.pruning import TrialPruner
from cluster_reconciler.actors.runtime.monitors.trial_numbers import (
    MetricSource,
    SummaryCurveReader,
)
from cluster_reconciler.decider.pruning import rung_values
from cluster_reconciler.executors.origins import names_in
from cluster_reconciler.executors.support.background import BackgroundRunner
from cluster_reconciler.messages.lifecycle import Prune
from cluster_reconciler.messages.records import Fingerprints, JobRecord, MadeFrom, Rungs
from tests.kits.decider.lives_kit import World, grid

pytestmark = pytest.mark.usefixtures("quiet_log")

PRUNE = Prune(minimize="loss", after=10)
BEGAN = datetime.now(UTC) - timedelta(minutes=1)


class Sweep:
    """Three running trials, and a stand-in for the recorder of their run."""

    start_id = "start"
    run_folder = None

    def __init__(self, folder):
        self.folder = folder
        self.world = World(self.group())
        self.records = {}
        self.warnings = {}
        for n in range(3):
            self.begin(n)
        self.start_monitor()

    def group(self, prune=PRUNE, **keys):
        keys |= {"outputs": ("m.csv",), "summary": "m.csv", "outputs_to": str(self.folder)}
        return grid(*"012", name="t", prune=prune, **keys)

    def start_monitor(self):
        view = DriverView(self.world.cluster._driver)
        self.monitor = TrialPruner(
            view, self, self.world.cluster.tell, BackgroundRunner(self.warnings.__setitem__)
        )

    def begin(self, n, **fields):
        node = self.world.node(f"t-{n}")
        self.records[n] = JobRecord(
            id=f"id{n}",
            start="start",
            group="t",
            node=f"t-{n}",
            values={"x": str(n)},
            outcome="started",
            attempt=node.attempt,
            life=node.life.number,
            began_at=BEGAN,
            **fields,
        )

    def retry(self, n):
        self.world.exit(f"t-{n}", code=1)
        self.world.run(60)
        self.begin(n, is_retry_in_place=True)

    def edit(self, n, **fields):
        self.records[n] = replace(self.records[n], **fields)

    def write(self, n, *rows, header="step,loss"):
        job = self.records[n]
        live = Path(self.folder, ".live", f"{job.node}.tag")
        live.mkdir(parents=True, exist_ok=True)
        (live / "m.csv").write_text("\n".join((header, *rows, "")))
        now = datetime.now(UTC)
        run_id = self.world.cluster.desired.run_id
        write_live_copy_label(
            str(live), LiveCopyLabel(run_id, job.attempt, now, job.life, written_at=now)
        )

    def succeed(self, n, *rows, header="step,loss"):
        outputs = Path(self.folder, f"t-{n}")
        outputs.mkdir()
        (outputs / "m.csv").write_text("\n".join((header, *rows, "")))
        self.edit(n, outcome="succeeded", outputs=outputs.name)

    def pruned(self, rounds=2):
        for _ in range(rounds):
            self.monitor.step()
            self.world.settle()
        return [*self.world.cluster.desired.pruned]

    def values(self, n):
        rungs = self.records[n].rungs
        return rungs.values if rungs else {}

    def notes(self):
        jobs = [*self.records.values()]
        group = GroupRecord(name="t", tasks={job.node: job.values for job in jobs})
        prune = self.world.cluster.desired.groups[0].boot.lifecycle.prune
        return [*describe_pruning(group, prune, jobs, with_count=True)]

    def latest_job_records(self):
        return {job.task: job for job in self.records.values()}

    def record_pruning_metrics(self, job, rungs):
        self.edit(int(job.values["x"]), rungs=rungs)

    def flush_logs(self):
        pass

    def record_folders(self):
        return set()


class PrintingSweep(Sweep):
    """Its trials print their numbers into real logs."""

    def __init__(self, folder):
        super().__init__(folder)
        self.run_folder = folder
        self.journal = Journal(folder, is_job=lambda _: True)
        self.ticks = itertools.count(1)

    def group(self, prune=PRUNE):
        return super().group(prune, scalars={"step": "step {}", "loss": "loss {}"})

    def prints(self, n, *lines):
        job = self.records[n]
        for line, tick in zip(lines, self.ticks, strict=False):
            at = BEGAN + timedelta(seconds=tick)
            about = {"stream": "stdout", "line_number": tick, "line": line}
            self.journal.add_output(
                ClusterEvent(at, EventKind.OUTPUT, job.node, job.attempt, "", **about)
            )
        self.journal.flush()

    def retry(self, n):
        super().retry(n)
        job = self.records[n]
        at = BEGAN + timedelta(seconds=next(self.ticks))
        self.journal.add(RunEvent(at, "restarted", job.node, job.attempt, "", same_machine=True))


@pytest.fixture
def printing(tmp_path):
    """The first two trials have printed good values at the first rung."""
    sweep = PrintingSweep(tmp_path)
    sweep.prints(0, "step 10 loss 1")
    sweep.prints(1, "step 10 loss 2")
    return sweep


@pytest.fixture
def sweep(tmp_path):
    """The first two trials have good values at the first rung."""
    sweep = Sweep(tmp_path)
    sweep.write(0, "10,1")
    sweep.write(1, "10,2")
    return sweep


def test_a_poor_trial_is_pruned_once_it_has_lost_in_two_rounds(sweep):
    sweep.write(2, "5,9", "10,8", "15,8")

    assert sweep.pruned(rounds=1) == []
    assert sweep.pruned(rounds=1) == ["t-2"]
    assert sweep.values(2) == {10: 8}


def test_a_poor_trial_may_save_its_model_if_the_rung_is_the_last_step(sweep):
    sweep.succeed(0, "10,1")
    sweep.succeed(1, "10,2")

    sweep.write(2, "10,8")

    assert sweep.pruned() == [] and sweep.values(2) == {10: 8}


def test_a_later_printed_step_shows_that_a_poor_trial_goes_on(printing):
    printing.prints(2, "step 12 loss 8", "saving step 12")
    assert printing.pruned() == []

    printing.prints(2, "step 13")
    assert printing.pruned() == ["t-2"]


@pytest.mark.parametrize(
    ("header", "rows"),
    [
        ("step,other", ["10,9", "15,9"]),
        ("loss", ["9"] * 20),
        ("step,loss", ["9,9"]),
        ("step,other,loss", [row for step in range(20) for row in (f"{step},1,", ",,9")]),
    ],
)
def test_a_trial_without_the_number_the_step_or_the_rung_is_not_judged(sweep, header, rows):
    sweep.write(2, *rows, header=header)

    assert sweep.pruned() == []


@pytest.mark.parametrize("outcome", ["failed", "cancelled", "awaits a retry"])
def test_the_numbers_of_a_try_that_was_given_up_prune_no_other_trial(sweep, outcome):
    sweep.pruned()
    if outcome == "awaits a retry":
        sweep.world.exit("t-0", code=1)
    else:
        sweep.edit(0, outcome=outcome)

    sweep.write(2, "10,9", "15,9")

    assert sweep.pruned() == []


def test_a_retry_is_not_judged_by_the_rows_that_its_first_try_has_left(sweep):
    sweep.retry(2)

    sweep.write(2, "5,9", "10,9", "15,9")
    assert sweep.pruned() == []

    sweep.write(2, "5,9", "10,9", "15,9", "5,8", "10,7", "15,7")
    assert sweep.pruned() == ["t-2"] and sweep.values(2) == {10: 7}


RETRIES = pytest.mark.parametrize(
    ("first", "second", "values"),
    [
        ([(5, 0.1)], [(10, 7)], {10: 7}),
        ([(5, 9), (10, "nan")], [(11, 0.5)], {}),
        ([(5, 1), (10, 1), (20, "nan")], [(19, 0.5)], {}),
        ([(5, 1), (10, 1), (20, "nan")], [(19, 4), (21, 3)], {20: 3}),
    ],
    ids=["from scratch", "after a divergence", "resumed", "resumed and at the next rung"],
)


@RETRIES
def test_a_retry_counts_only_with_what_it_has_printed_itself(printing, first, second, values):
    printing.prints(2, *(f"step {step} loss {loss}" for step, loss in first))
    printing.retry(2)

    printing.prints(2, "loss 0.2", *(f"step {step} loss {loss}" for step, loss in second))
    printing.pruned()

    assert printing.values(2) == values


@RETRIES
def test_a_retry_counts_only_with_the_rows_that_it_has_appended(sweep, first, second, values):
    sweep.retry(2)
    sweep.write(2, *(f"{step},{loss}" for step, loss in first))
    sweep.pruned()

    sweep.write(2, *(f"{step},{loss}" for step, loss in first + second))
    sweep.pruned()

    assert sweep.values(2) == values


def test_a_trial_that_got_a_checkpoint_has_no_value_at_a_rung_before_its_first_step(printing):
    printing.edit(2, made_from=MadeFrom(checkpoint=(Fingerprints(),)))

    printing.prints(2, "step 19 loss 0.5")
    printing.pruned()

    assert printing.values(2) == {}


def test_a_retry_that_ends_unwatched_is_not_compared_and_causes_no_warning(sweep):
    sweep.retry(2)

    sweep.succeed(2, "5,0.1", "10,7")
    sweep.pruned()

    assert sweep.values(2) == {}
    assert not any(sweep.warnings.values())
    assert "t-2 missed the comparisons after a retry" in sweep.notes()[0]


@pytest.mark.parametrize("earlier", [None, "no data", "step 12 loss 0.1"])
def test_a_try_from_scratch_has_a_value_at_a_rung_before_its_first_report(printing, earlier):
    if earlier:
        printing.prints(2, earlier)
        printing.retry(2)
    printing.prints(2, "step 12 loss 7")

    printing.pruned()

    assert printing.values(2) == {10: 7}


def test_a_printed_step_that_is_counted_anew_in_each_epoch_is_not_judged(printing):
    printing.prints(2, "step 10 loss 9", "step 20 loss 8", "step 10 loss 7", "step 15 loss 6")

    assert printing.pruned() == []


@pytest.mark.parametrize(
    "rows",
    [
        ["5,,9", "10,,9", "5,,8", "10,,8", "15,,8"],
        ["5,1,", "10,1,9", "5,1,", "10,1,8"],
    ],
    ids=["several times in an epoch", "at the end of each epoch"],
)
def test_a_summary_whose_step_starts_over_is_not_judged_and_gets_a_note(sweep, rows):
    sweep.write(2, *rows, header="step,train,loss")
    assert sweep.pruned() == [] and sweep.values(2) == {}

    sweep.succeed(2, *rows, header="step,train,loss")
    sweep.pruned()

    [note] = sweep.notes()
    assert "t-2 reported a step that started over; set prune.step" in note


def test_a_success_keeps_its_rungs_if_its_last_row_repeats_its_best_step(sweep):
    sweep.succeed(0, "5,1", "10,2", "20,3", "5,1")

    sweep.write(2, "10,9")

    assert sweep.pruned() == ["t-2"] and sweep.values(0) == {10: 1, 20: 1}
    assert not any(sweep.warnings.values())


def test_a_success_keeps_its_rungs_if_its_last_line_repeats_its_best_step(printing):
    printing.prints(0, "step 20 loss 3", "best: step 5 loss 0.5")
    printing.edit(0, outcome="succeeded")

    printing.prints(2, "step 10 loss 9")

    assert printing.pruned() == ["t-2"] and printing.values(0) == {10: 1, 20: 1}


def write_epochs(sweep, n, batches, *losses):
    """Write a training and a validation row for each epoch, as Lightning does."""
    rows = []
    for epoch, loss in enumerate(losses):
        step = (epoch + 1) * batches - 1
        rows += f"{epoch},{step},,{loss}", f"{epoch},{step},0.1,"
    sweep.write(n, *rows, header="epoch,step,train,loss")


@pytest.mark.parametrize(
    ("prune", "batches", "pruned", "is_noted"),
    [
        (PRUNE, 12, [], True),
        (PRUNE, 6, ["t-2"], False),
        (Prune(minimize="loss", after=1, step="epoch", last_step=9), 12, ["t-2"], False),
    ],
)
def test_other_batch_sizes_are_compared_by_epoch_or_noted(sweep, prune, batches, pruned, is_noted):
    sweep.world.change(sweep.group(prune))

    write_epochs(sweep, 0, batches, 7, 1, 1)
    write_epochs(sweep, 1, 6, 8, 2, 2)
    write_epochs(sweep, 2, 6, 9, 3, 3)

    assert sweep.pruned() == pruned
    assert ("steps per epoch" in str(sweep.warnings)) == is_noted
    assert ("steps per epoch" in str(sweep.notes())) == is_noted


def test_only_the_first_report_in_an_epoch_counts_and_none_without_an_epoch(sweep):
    sweep.world.change(sweep.group(Prune(minimize="loss", after=1, step="epoch")))

    sweep.write(2, "1,10,5", "1,15,4", ",15,3", header="epoch,step,loss")
    sweep.succeed(0, "1,5", "2,4")
    sweep.pruned()

    assert sweep.values(2) == {1: 5}
    assert "t-0 ended without reporting the epoch of loss" in sweep.notes()[0]


def test_a_trial_in_the_middle_of_a_printed_epoch_is_not_compared_with_others_at_its_end(printing):
    printing.world.change(printing.group(replace(PRUNE, step="step", last_step=30)))
    printing.prints(0, "step 10 loss 0.3")
    printing.prints(1, "step 10 loss 0.4")

    printing.prints(2, "step 10 loss 0.5")

    assert "t-2" not in printing.pruned()
    assert [printing.values(n) for n in range(3)] == [{10: 1}, {10: 2}, {10: 0.5}]


def test_the_only_epoch_of_an_earlier_run_in_a_workdir_does_not_count(sweep):
    prune = Prune(minimize="loss", after=1, step="epoch")
    run_id = sweep.world.cluster.desired.run_id
    trial = SummaryCurveReader(
        MetricSource(prune, sweep.group(prune).boot.lifecycle, run_id, in_workdir=True)
    )
    sweep.write(2, "1,0.1", header="epoch,loss")
    trial.read(sweep.records[2], names_in)

    sweep.write(2, "1,0.1", "1,8", "2,7", header="epoch,loss")
    curve = trial.read(sweep.records[2], names_in)

    assert rung_values(prune, curve.steps, curve.values, {}, curve.since) == {2: 7}


@pytest.mark.parametrize(
    ("after", "last", "first_report", "last_report"),
    [(0.7, 0.9, 0.699999988, 0.899999976), (0.8, 1, 0.7999999999999999, 0.9999999999999999)],
    ids=["32 bits", "a sum of tenths"],
)
def test_a_step_is_reached_despite_rounding(sweep, after, last, first_report, last_report):
    sweep.world.change(sweep.group(Prune(minimize="loss", after=after, last_step=last)))

    for n in range(3):
        sweep.write(n, f"{first_report},{n + 5}", f"{last_report},{n}")

    assert sweep.pruned() == [] and sweep.values(2) == {after: 7}


@pytest.mark.parametrize("tags", [("loss", "epoch"), ("epoch", "loss")])
def test_a_tag_of_tensorboard_can_count_the_steps(tags):
    numbers = FileMetrics(first_rung=1, step_name="epoch")

    for step, scalars in (31, {"epoch": 0, "loss": 5}), (63, {"epoch": 1, "loss": 4}):
        for tag in tags:
            numbers.add_tensorboard_scalar(tag, step, scalars[tag])

    series = numbers.collector.series()["loss"]
    assert (series.steps, series.values) == ((0, 1), (5, 4))


def test_a_note_says_that_the_summaries_were_not_flushed(tmp_path):
    sweep = Sweep(tmp_path)
    sweep.pruned()

    for n in range(3):
        sweep.succeed(n, f"10,{n}", f"20,{n}")
    sweep.pruned()

    [note] = sweep.notes()
    assert note.startswith("no trial was pruned: t-0, t-1") and "flush the summary" in note


@pytest.mark.parametrize(
    ("within", "cause"), [((), "none was in the worse half"), (("x",), "3 trials with the same x")]
)
def test_a_note_says_why_no_trial_has_lost(sweep, within, cause):
    sweep.world.change(sweep.group(replace(PRUNE, within=within)))
    sweep.write(2, "10,2")
    sweep.pruned()
    assert sweep.notes() == []

    for n in range(3):
        sweep.succeed(n, "10,2", "20,1")
    sweep.pruned()

    [note] = sweep.notes()
    assert cause in note


@pytest.mark.parametrize("rung", [1, 0.5])
def test_a_record_keeps_whole_and_fractional_rungs(sweep, rung):
    sweep.edit(0, rungs=Rungs("basis", {rung: 0.5, 2: None}))

    line = encode_record(sweep.records[0])

    assert repr(decode_record(line).rungs) == repr(sweep.records[0].rungs)


@pytest.mark.parametrize(
    ("header", "rows"),
    [
        ("epoch,step,loss", ["0,0,9", "0,5,9", "1,0,9", "1,5,8"]),
        ("step,loss", ["5,9", "10,9", "10,8"]),
        ("step,train,loss", ["5,1,", "9,1,", "5,,9", "15,1,", "10,,8"]),
    ],
    ids=["with epochs", "a repeated evaluation", "a late evaluation"],
)
def test_a_step_that_only_seems_to_start_over_is_used(sweep, header, rows):
    sweep.write(2, *rows, header=header)

    sweep.pruned()

    assert sweep.values(2) == {10: 8}


def test_the_step_of_a_retry_may_go_back_only_before_its_own_rows(sweep):
    rows = ["2,9", "4,9", "6,9"]
    sweep.retry(2)
    sweep.write(2, *rows)
    sweep.pruned()

    sweep.write(2, *rows, "4,1", "10,1")
    sweep.pruned()
    assert sweep.values(2) == {10: 1}

    sweep.write(2, *rows, "4,1", "10,1", "2,0.5", "10,0.5")
    sweep.pruned()
    assert sweep.values(2) == {}


def test_a_retry_is_not_judged_if_its_first_try_has_counted_anew_in_each_epoch(sweep):
    rows = ["2,9", "12,9"] * 3
    sweep.retry(2)
    sweep.write(2, *rows)
    sweep.pruned()

    sweep.write(2, *rows, "2,1", "10,1")
    sweep.pruned()

    assert sweep.values(2) == {}


def test_a_step_that_starts_over_in_the_next_file_is_counted(tmp_path):
    for name in "m0.csv", "m1.csv":
        (tmp_path / name).write_text("step,loss\n5,2\n10,1\n")
    reader = SummaryReader(PRUNE.after)

    reader.read(str(tmp_path), "m*.csv")

    assert reader.step_reset_count("loss") == 1


def test_a_later_reconciler_compares_with_the_recorded_values(sweep):
    sweep.pruned()
    for n in 0, 1:
        sweep.edit(n, outcome="succeeded", rungs=replace(sweep.records[n].rungs, is_final=True))
    sweep.start_monitor()

    sweep.write(2, "10,9", "15,9")

    assert sweep.pruned() == ["t-2"]


def test_printed_numbers_are_not_read_before_the_logs_are_open(tmp_path):
    sweep = Sweep(tmp_path)
    sweep.world.change(sweep.group(scalars={"step": "step {}", "loss": "loss {}"}))
    sweep.edit(0, outcome="succeeded")

    sweep.pruned()

    assert sweep.records[0].rungs is None
    assert not any(sweep.warnings.values())


def test_values_that_were_recorded_for_another_number_do_not_count(sweep):
    sweep.edit(0, outcome="succeeded", rungs=Rungs("other", {10: 1}, is_final=True))

    sweep.write(2, "10,9", "15,9")

    assert sweep.pruned() == []


def test_a_stale_trial_prunes_no_current_one(sweep):
    sweep.edit(0, made_from=MadeFrom(command="before an edit"))

    sweep.write(2, "10,9", "15,9")

    assert sweep.pruned() == []


def test_a_warning_names_a_trial_that_ends_without_the_number_until_prune_is_removed(sweep):
    sweep.edit(2, outcome="succeeded")

    sweep.pruned()

    [warning] = filter(None, sweep.warnings.values())
    assert "t-2 ended without reporting loss" in warning
    sweep.world.change(sweep.group(prune=None))
    sweep.pruned()
    assert not any(sweep.warnings.values())


@pytest.mark.parametrize("prune", [PRUNE, Prune(maximize="loss", after=700)])
def test_thinning_a_long_curve_changes_no_value_at_a_rung(prune):
    steps = range(3, 20_000, 3)
    values = random.Random(0).sample(range(10**6), len(steps))
    collector = SeriesCollector(first_rung=prune.after)

    for step, value in zip(steps, values, strict=True):
        collector.add("loss", step, value)

    thinned = collector.series()["loss"]
    assert len(thinned.steps) <= 500
    exact = rung_values(prune, steps, values, {})
    assert rung_values(prune, thinned.steps, thinned.values, {}) == exact


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"prune": {"minimize": "loss"}}, "prune.after"),
        ({"prune": {"minimize": "loss", "after": 0}}, "prune.after"),
        ({"prune": {"minimize": "loss", "after": 1, "within": ("y",)}}, "no variable 'y'"),
        ({"prune": {"after": 1}}, "either minimize or maximize"),
        ({"prune": {"minimize": "loss", "maximize": "loss", "after": 1}}, "either minimize or"),
        ({"prune": {"minimize": "step", "after": 1}}, "step measures a trial's progress"),
        ({"prune": {"minimize": "los", "after": 1}}, "nothing reads the metric 'los'"),
        ({"scalars": {"loss": "loss {}"}}, "add its pattern to scalars, such as step"),
        ({"matrix": None, "restart": "never"}, "only the tasks of a matrix"),
        ({"matrix": None, "restart": "never", "together": True, "count": 3}, "gang"),
        ({"matrix": None, "scalars": None}, "a service has no result"),
    ],
)
def test_a_prune_that_cannot_work_is_refused(keys, message):
    usual = {
        "command": "train $x",
        "matrix": {"x": [1, 2, 3]},
        "scalars": {"step": "step {}", "loss": "loss {}"},
        "prune": {"minimize": "loss", "after": 10},
    }
    assert Group("t", **usual).boot.lifecycle.prune == PRUNE

    with pytest.raises(ShapeFileError, match=message):
        Group("t", **{key: value for key, value in (usual | keys).items() if value is not None})
