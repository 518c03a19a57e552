"""Which numbers get a trial pruned.  The nodes are simulated, and their summaries real."""

import random
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler import Group, ShapeFileError
from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.numbers.printed import Scanner
from cluster_reconciler.actors.numbers.series import Collector
from cluster_reconciler.actors.records.live import Label, write_label
from cluster_reconciler.actors.runtime.monitors.pruning import Pruning
from cluster_reconciler.decider.pruning import rung_values
from cluster_reconciler.messages.lifecycle import Prune
from cluster_reconciler.messages.records import JobRecord, MadeFrom, Rungs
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
        self.monitor = Pruning(view, self, self.world.cluster.tell, self.warnings.__setitem__)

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

    def edit(self, n, **fields):
        self.records[n] = replace(self.records[n], **fields)

    def write(self, n, *rows, header="step,loss"):
        job = self.records[n]
        live = Path(self.folder, ".live", f"{job.node}.tag")
        live.mkdir(parents=True, exist_ok=True)
        (live / "m.csv").write_text("\n".join((header, *rows, "")))
        now = datetime.now(UTC)
        run_id = self.world.cluster.desired.run_id
        write_label(str(live), Label(run_id, job.attempt, now, job.life, written_at=now))

    def pruned(self, rounds=2):
        for _ in range(rounds):
            self.monitor.step()
            self.world.settle()
        return [*self.world.cluster.desired.pruned]

    def latest(self):
        return {job.task: job for job in self.records.values()}

    def add_rungs(self, job, rungs):
        self.edit(int(job.values["x"]), rungs=rungs)

    def flush_logs(self):
        pass

    def homes(self):
        return set()


@pytest.fixture
def sweep(tmp_path):
    """The first two trials have good values at the first rung."""
    sweep = Sweep(tmp_path)
    sweep.write(0, "10,1")
    sweep.write(1, "10,2")
    return sweep


def test_a_poor_trial_is_pruned_once_it_has_lost_in_two_rounds(sweep):
    sweep.write(2, "5,9", "10,8")

    assert sweep.pruned(rounds=1) == []
    assert sweep.pruned(rounds=1) == ["t-2"]
    assert sweep.records[2].rungs.values == {10: 8}


@pytest.mark.parametrize(
    ("header", "rows"),
    [
        ("step,other", ["10,9"]),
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

    sweep.write(2, "10,9")

    assert sweep.pruned() == []


def test_a_retry_is_not_judged_by_the_rows_that_its_first_try_has_left(sweep):
    sweep.world.exit("t-2", code=1)
    sweep.world.run(60)
    sweep.begin(2, is_retry_in_place=True)

    sweep.write(2, "5,9", "10,9")
    assert sweep.pruned() == []

    sweep.write(2, "5,9", "10,9", "5,8", "10,7")
    assert sweep.pruned() == ["t-2"] and sweep.records[2].rungs.values == {10: 7}


def scanned(*tries):
    scanner = Scanner({"step": "step {}", "loss": "loss {}"}, first_rung=PRUNE.after)
    for lines in tries:
        scanner.restart()
        for line in lines:
            scanner.take(line)
    return scanner


def test_a_resumed_try_is_not_judged_by_what_was_printed_after_its_checkpoint():
    scanner = scanned(["step 10 loss 0.5", "step 20 loss nan"], ["step 15", "step 20"])

    loss = scanner.series()["loss"]

    assert rung_values(PRUNE, loss.steps, loss.values, {}) == {10: 0.5}
    assert (scanner.matched, scanner.starts_over) == ({"step"}, False)


def test_a_step_that_is_counted_anew_in_each_epoch_is_noticed():
    assert scanned(["step 10 loss 3", "step 20 loss 2", "step 10 loss 1"]).starts_over


def test_a_later_reconciler_compares_with_the_recorded_values(sweep):
    sweep.pruned()
    for n in 0, 1:
        sweep.edit(n, outcome="succeeded", rungs=replace(sweep.records[n].rungs, is_final=True))
    sweep.start_monitor()

    sweep.write(2, "10,9")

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

    sweep.write(2, "10,9")

    assert sweep.pruned() == []


def test_a_stale_trial_prunes_no_current_one(sweep):
    sweep.edit(0, made_from=MadeFrom(command="before an edit"))

    sweep.write(2, "10,9")

    assert sweep.pruned() == []


def test_a_warning_names_a_trial_that_ends_without_the_number_until_prune_is_removed(sweep):
    sweep.edit(2, outcome="succeeded")

    sweep.pruned()

    [warning] = filter(None, sweep.warnings.values())
    assert "t-2, which has ended without reporting loss" in warning
    sweep.world.change(sweep.group(prune=None))
    sweep.pruned()
    assert not any(sweep.warnings.values())


@pytest.mark.parametrize("prune", [PRUNE, Prune(maximize="loss", after=700)])
def test_thinning_a_long_curve_changes_no_value_at_a_rung(prune):
    steps = range(3, 20_000, 3)
    values = random.Random(0).sample(range(10**6), len(steps))
    collector = Collector(first_rung=prune.after)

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
        ({"prune": {"after": 1}}, "either minimize or maximize"),
        ({"prune": {"minimize": "loss", "maximize": "loss", "after": 1}}, "either minimize or"),
        ({"prune": {"minimize": "step", "after": 1}}, "step is the axis"),
        ({"prune": {"minimize": "los", "after": 1}}, "nothing reads the number 'los'"),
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
