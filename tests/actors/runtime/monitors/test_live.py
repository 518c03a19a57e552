"""The summary files of running jobs come home.  The nodes are simulated, and the files real."""

import os
import threading
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster_reconciler import DesiredNodeShape, ProviderError
from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.results.records import live_copy
from cluster_reconciler.actors.results.records.live import (
    find_live_summary_files,
    read_live_copy_label,
    write_live_copy_label,
)
from cluster_reconciler.actors.runtime.monitors import live
from cluster_reconciler.executors.live import RemoteLiveSource
from cluster_reconciler.executors.node.agent.agent import Agent
from cluster_reconciler.executors.node.live import FILES_MAX, answer_metric_file_request
from tests.kits.background import SteppedRunner
from tests.kits.decider.lives_kit import World, job
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.usefixtures("quiet_log")

LARGE = b"".join(b"%d,0.5\n" % step for step in range(20_000))


class Trial:
    """A job that began a minute ago, and the provider that reads its folder."""

    kind = "memory"

    def __init__(self, folder, summary="*.csv", *, in_workdir=False):
        self.work = folder / "work"
        self.outputs = (self.work if in_workdir else folder) / "outputs"
        group = job(outputs=(summary,), summary=summary, outputs_to=str(self.outputs))
        options = {"workdir": str(self.work)} if in_workdir else {}
        self.world = World(replace(group, shape=DesiredNodeShape(options=options)))
        self.lag = datetime.now(UTC) - timedelta(minutes=1) - self.world.now
        self.now, self.questions, self.on_the_way = 0, [], lambda answer: answer
        self.start_reconciler()

    def start_reconciler(self):
        view, self.background = DriverView(self.world.cluster._driver), SteppedRunner()
        self.monitor = live.LiveSummaryCopier(
            [self], view, lambda at: at + self.lag, self.background, lambda: self.now
        )
        self.monitor._loop.stop()  # The test makes the steps.

    def live_source_of(self, _identity):
        def ask(question):
            self.questions.append(question)
            return self.on_the_way(answer_metric_file_request(str(self.work), question))

        return RemoteLiveSource(ask)

    def write(self, name, content, age=0):
        (self.work / name).parent.mkdir(parents=True, exist_ok=True)
        (self.work / name).write_bytes(content)
        os.utime(self.work / name, (time.time() - age,) * 2)

    def begin_round(self, seconds=1000):
        self.monitor.update_schedule(["g-0"])
        self.now, self.questions = self.now + seconds, []
        return self.monitor.start_due_copies()

    def round(self, seconds=1000):
        for download in self.begin_round(seconds):
            assert download.join(DEADLINE_S)

    @property
    def found(self):
        node = self.world.node("g-0")
        started_at = node.started_at + self.lag
        return find_live_summary_files(
            str(self.outputs), node.record.run_id, "g-0", node.attempt, started_at
        )

    @property
    def shown(self):
        found = self.found
        names = live_copy.files_below(found.folder) if found and found.at else ()
        return {name: Path(found.folder, name).read_bytes() for name in names}

    @property
    def read_bytes(self):
        return sum(size for question in self.questions for _, size in question.get("spans", ()))


@pytest.fixture(autouse=True)
def any_disk(monkeypatch, tmp_path):
    monkeypatch.setattr(live_copy, "FREE_BYTES_MIN", 0)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture
def trial(tmp_path):
    """Return a running job whose file `m.csv` has been copied once."""
    trial = Trial(tmp_path)
    trial.write("m.csv", LARGE, age=40)
    trial.round()
    assert trial.shown == {"m.csv": LARGE}
    return trial


REWRITES = {
    "longer header": b"step,loss\n" + LARGE,
    "other start": b"x" + LARGE[1:] + b"more",
    "other end": LARGE[:-1] + b"more",
    "other middle": LARGE.replace(b"10000,0.5", b"10000,0.4"),
    "truncated": LARGE[:100_000],
}


@pytest.mark.parametrize("rewrite", REWRITES)
def test_a_rewritten_file_is_copied_anew(trial, rewrite):
    trial.write("m.csv", REWRITES[rewrite])

    trial.round()

    assert trial.shown == {"m.csv": REWRITES[rewrite]}


@pytest.mark.parametrize("is_taken_over", [False, True])
@pytest.mark.parametrize("before", [b"small\n", LARGE], ids=["small", "large"])
def test_an_appended_line_is_cheap_and_reaches_a_reader_that_keeps_the_file_open(
    trial, before, is_taken_over
):
    trial.write("m.csv", before, age=30)
    trial.round()
    if is_taken_over:
        trial.start_reconciler()
    with open(f"{trial.found.folder}/m.csv", "rb") as reader:
        reader.read()

        trial.write("m.csv", before + b"line\n")
        trial.round()

        assert reader.read() == b"line\n" and trial.read_bytes < 10_000


def test_an_unchanged_file_is_not_read_and_keeps_its_age(trial):
    before = trial.found

    trial.round()

    assert trial.read_bytes == 0 and trial.found == before
    assert datetime.now(UTC) - before.at > timedelta(seconds=30)


def test_a_renamed_file_is_not_shown_twice(trial):
    (trial.work / "m.csv").rename(trial.work / "n.csv")

    trial.round()

    assert [*trial.shown] == ["n.csv"]


def test_only_the_event_files_of_a_matched_folder_are_copied(tmp_path):
    trial = Trial(tmp_path, "runs")
    trial.write("runs/a/events.out.tfevents.1", b"1")
    trial.write("runs/a/model.pt", b"2")

    trial.round()

    assert [*trial.shown] == ["runs/a/events.out.tfevents.1"]


def test_a_workdir_gets_no_new_folder_and_its_old_files_are_not_shown(tmp_path):
    trial = Trial(tmp_path, in_workdir=True)
    for number in range(FILES_MAX + 5):
        trial.write(f"{number}.csv", b"old", age=3600)
    trial.write("new.csv", b"new")

    trial.round()

    assert trial.shown == {"new.csv": b"new"} and not trial.outputs.exists()


def test_no_file_is_listed_during_the_first_seconds_of_a_job(tmp_path):
    trial = Trial(tmp_path)
    trial.write("m.csv", b"1")

    trial.round(live.FIRST_S - 1)

    assert trial.questions == [] and not trial.outputs.exists()


def test_a_restarted_job_shows_no_summary_until_it_has_written_a_new_one(trial):
    trial.world.run(40)
    trial.world.exit("g-0", code=1)
    trial.world.run(10)

    trial.round()
    assert trial.questions and trial.shown == {}

    trial.write("m.csv", b"again")
    trial.round()
    assert trial.shown == {"m.csv": b"again"}


def test_a_file_that_is_emptied_for_a_rewrite_keeps_its_copy_and_its_age(trial):
    before = trial.found
    trial.write("m.csv", b"")

    trial.round()

    assert (trial.shown, trial.found) == ({"m.csv": LARGE}, before)


@pytest.mark.parametrize(("fetched", "stays"), [(b"", True), (b'{"a', True), (b'{"a": 1}', False)])
def test_a_copy_is_still_needed_if_the_fetched_file_is_half_written(trial, fetched, stays):
    trial.write("copy/m.json", b'{"a": 0.25}')
    trial.write("m.json", fetched)

    assert live._is_summary_truncated(f"{trial.work}/copy", str(trial.work), "m.json") == stays


def test_a_later_run_does_not_show_the_summaries_copied_by_an_earlier_run(trial):
    trial.lag += timedelta(hours=1)

    assert trial.found is None


def test_the_files_of_a_lost_machine_stay_until_the_job_has_succeeded(trial):
    copy = Path(trial.found.folder, "m.csv")
    (trial.work / "m.csv").unlink()
    trial.round()

    trial.world.provider.remove(trial.world.identity("g-0"))
    trial.world.lose("g-0")
    trial.world.run(7200)
    trial.round()
    assert trial.found is None and copy.read_bytes() == LARGE

    trial.world.exit("g-0")
    trial.round()
    assert os.listdir(trial.outputs) == []


def test_a_read_that_hangs_delays_no_removal_and_writes_nothing_afterwards(trial):
    asked, released = threading.Event(), threading.Event()
    trial.on_the_way = lambda answer: (asked.set(), released.wait(DEADLINE_S), answer)[-1]
    trial.write("m.csv", b"new")
    [download] = trial.begin_round()
    assert asked.wait(DEADLINE_S)

    trial.world.exit("g-0")
    trial.round()
    assert os.listdir(trial.outputs) == []

    released.set()
    assert download.join(DEADLINE_S)
    assert os.listdir(trial.outputs) == []


def unreachable(_answer):
    raise ProviderError("h0 does not answer")


def listing(*files):
    return lambda answer: {**answer, "files": [(*file, answer["now"], 1) for file in files]}


FAULTS = {
    "h0 does not answer": unreachable,
    "outside the working folder": listing(("../x", 0)),
    "100 folders deep": listing(("a/" * 101 + "x", 0)),
    "500 MB": listing(("m.csv", 10**9)),
    "200 files": listing(*((f"{number}", 0) for number in range(201))),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_is_named_while_it_lasts_and_the_copy_keeps_its_age(trial, fault):
    before, trial.on_the_way = trial.found, FAULTS[fault]

    trial.round()
    assert fault in trial.found.fault
    assert trial.found.at == before.at and trial.shown == {"m.csv": LARGE}

    trial.on_the_way = lambda answer: answer
    trial.round()
    assert trial.found == before


def test_copying_pauses_when_the_disk_is_nearly_full(trial, monkeypatch):
    monkeypatch.setattr(live_copy, "FREE_BYTES_MIN", 10**18)
    trial.write("m.csv", LARGE * 2)

    trial.round()

    assert "nearly full" in trial.found.fault and trial.shown == {"m.csv": LARGE}


def test_a_file_that_the_job_replaces_by_a_folder_does_not_block_the_copying(trial):
    (trial.work / "m.csv").unlink()
    trial.write("m.csv/tfevents", b"1")

    trial.round()

    assert trial.shown == {"m.csv/tfevents": b"1"}


def test_copying_deletes_nothing_through_a_link_among_the_live_files(trial, tmp_path):
    folder = Path(trial.found.folder)
    folder.symlink_to(folder.rename(tmp_path / "private"))
    (tmp_path / "private/thesis").touch()
    trial.start_reconciler()

    trial.round()

    assert (tmp_path / "private/thesis").exists() and trial.shown == {"m.csv": LARGE}


def test_a_label_that_names_the_folder_above_is_ignored(trial):
    above = f"{trial.outputs}/.live/.."
    write_live_copy_label(above, read_live_copy_label(trial.found.folder))

    assert read_live_copy_label(above) is None


def test_live_files_with_a_date_in_the_future_are_not_shown(trial):
    folder, tomorrow = trial.found.folder, datetime.now(UTC) + timedelta(days=1)

    write_live_copy_label(folder, replace(read_live_copy_label(folder), made_at=tomorrow))

    assert trial.found is None


def test_an_agent_starts_no_second_read_for_a_node_whose_disk_hangs():
    hanging, other, started = {"t": "live", "name": "a"}, {"t": "live", "name": "b"}, []
    agent = SimpleNamespace(_awaited={"worker": hanging}, _run_in_worker=started.append)

    with pytest.raises(OSError, match="disk is not responding"):
        Agent.on_live(agent, hanging)
    Agent.on_live(agent, other)

    assert started == [other]
