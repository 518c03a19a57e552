"""The whole pruning decision: which trials count, which are compared, and when a loser stops."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.decider.plan import expand_shape
from cluster_reconciler.decider.pruning import (
    MetricCurve,
    is_progress_final,
    recorded_progress,
    update_trial_progress,
)
from cluster_reconciler.decider.trials import (
    PruningDecision,
    SweepTrial,
    TrialVersions,
    decide_pruning,
    trial_version_key,
)
from cluster_reconciler.messages.lifecycle import Prune, Pruned
from cluster_reconciler.messages.records import OWN_FILES, JobRecord, MadeFrom, Obstacle, Rungs
from tests.kits.decider.lives_kit import World, grid

pytestmark = pytest.mark.usefixtures("quiet_log")

PRUNE = Prune(minimize="loss", after=1)
THREE_EPOCHS = Prune(minimize="loss", after=1, last_step=3)
CAUSE = Pruned("loss", 1, 9, rank=3, among=3)
RUNNING = JobRecord(id="id", start="start", group="t", node="t-0", outcome="started")
SUCCEEDED = replace(RUNNING, outcome="succeeded")


def curve(*losses, **facts):
    """A report after each epoch, from 1 on."""
    return MetricCurve(range(1, len(losses) + 1), losses, len(losses), **facts)


def progress_after(*reads, prune=PRUNE):
    progress = recorded_progress(reads[0][0], "basis")
    for job, read in reads:
        progress = update_trial_progress(prune, job, progress, read)
    return progress


class Search:
    """Running trials with these curves, all of them up to date."""

    def __init__(self, *curves, prune=PRUNE):
        rows = map(str, range(len(curves)))
        scalars = {"step": "step {}", "loss": "loss {}"}
        self.world = World(grid(*rows, name="t", scalars=scalars, prune=PRUNE))
        self.prune = prune
        self.trials = []
        for number, points in enumerate(curves):
            name = f"t-{number}"
            node = self.world.node(name)
            job = replace(RUNNING, id=name, node=name, attempt=node.attempt, life=node.life.number)
            self.trials.append(
                SweepTrial(job, node, True, progress_after((job, points), prune=prune))
            )
        self.origins = TrialVersions({t.job.id: b"new" for t in self.trials}, frozenset({b"new"}))

    def edit(self, number, *, is_of_this_start=True, **fields):
        trial = self.trials[number]
        job = replace(trial.job, **fields)
        self.trials[number] = replace(trial, job=job, is_of_this_start=is_of_this_start)

    def stopped(self, rounds=2):
        desired = expand_shape(self.world.cluster.desired)
        decision = PruningDecision()
        for _ in range(rounds):
            decision = decide_pruning(self.prune, self.trials, self.origins, desired, decision)
        return [name for request in decision.requests for name in request.names]


@pytest.fixture
def search():
    return Search(curve(1, 1), curve(2), curve(9))


def test_a_trial_is_stopped_once_it_has_lost_in_two_rounds(search):
    assert search.stopped(rounds=1) == []
    assert search.stopped(rounds=2) == ["t-2"]


@pytest.mark.parametrize(
    ("fields", "stopped"),
    [
        ({"outcome": "succeeded", "is_of_this_start": False}, ["t-2"]),
        ({"outcome": "cancelled", "pruned": CAUSE}, ["t-2"]),
        ({"outcome": "cancelled"}, []),
        ({"outcome": "failed"}, []),
        ({"life": 7}, []),
        ({"is_of_this_start": False}, []),
    ],
)
def test_only_running_succeeded_and_pruned_tries_count(search, fields, stopped):
    search.edit(1, **fields)

    assert search.stopped() == stopped


@pytest.mark.parametrize(
    ("within", "stopped"), [((), ["t-3", "t-4", "t-5"]), (("data",), ["t-2", "t-5"])]
)
def test_within_keeps_the_trials_of_a_harder_data_set_apart(within, stopped):
    search = Search(*map(curve, [1, 2, 3, 11, 12, 13]), prune=replace(THREE_EPOCHS, within=within))
    for number in range(6):
        search.edit(number, values={"data": "easy" if number < 3 else "hard"})

    assert search.stopped() == stopped


def test_stale_trials_are_compared_only_with_those_of_the_same_origin_and_start(search):
    search.origins.by_job["t-0"] = b"old"
    assert search.stopped() == []

    search.origins.by_job.update({"t-1": b"old", "t-2": b"old"})
    assert search.stopped() == ["t-2"]

    search.edit(0, outcome="succeeded", is_of_this_start=False)
    assert search.stopped() == []


def test_a_trial_whose_own_files_have_changed_is_not_compared(search):
    search.origins = replace(search.origins, stale_jobs=frozenset({"t-1"}))

    assert search.stopped() == []


def test_an_origin_has_the_shared_inputs_but_not_the_files_of_a_row():
    def origin(data, own):
        return trial_version_key(MadeFrom(inputs={"data": data, OWN_FILES: own}))

    assert origin("a", "1") == origin("a", "2") != origin("b", "1")


@pytest.mark.parametrize(
    ("prune", "poor", "stopped"),
    [
        (PRUNE, curve(9, 9), []),
        (THREE_EPOCHS, curve(9, 9), ["t-2"]),
        (THREE_EPOCHS, curve(9, 9, 9), []),
        (THREE_EPOCHS, curve(9, step_of_others=3), []),
        (THREE_EPOCHS, curve(9, has_fallen=True), []),
    ],
)
def test_with_last_step_a_loser_stops_at_its_rung_but_never_at_its_end(prune, poor, stopped):
    search = Search(curve(1, 1, 1), curve(2, 2, 2), poor, prune=prune)

    assert search.stopped() == stopped


@pytest.mark.parametrize(
    ("live", "final", "values", "obstacle"),
    [
        (curve(3), curve(3, 2), {1: 3, 2: 2}, None),
        (curve(3), Obstacle.NO_METRIC, {1: 3}, None),
        (curve(3), curve(3, 2, has_fallen=True), {1: 3, 2: 2}, Obstacle.STEP_FELL),
        (Obstacle.NO_METRIC, Obstacle.NO_STEP, {}, Obstacle.NO_STEP),
        (Obstacle.NO_METRIC, curve(3, 2), {1: 3, 2: 2}, Obstacle.LATE_METRICS),
        (curve(3, 2), curve(3, 2), {1: 3, 2: 2}, Obstacle.LATE_METRICS),
        (curve(3), curve(3), {1: 3}, Obstacle.TOO_SHORT),
        (Obstacle.NO_METRIC, MetricCurve([0], [3], 0), {}, Obstacle.TOO_SHORT),
        (Obstacle.NO_METRIC, curve(3, 2, 1, since=3), {}, Obstacle.RETRIED),
    ],
)
def test_a_success_records_why_it_could_not_have_been_pruned(live, final, values, obstacle):
    progress = progress_after((RUNNING, live), (SUCCEEDED, final))

    assert progress.rungs == Rungs("basis", values, is_final=True, obstacle=obstacle)


def test_the_reports_of_a_pruned_trial_are_ignored_once_it_has_a_value():
    pruned = replace(RUNNING, outcome="cancelled", pruned=CAUSE, rungs=Rungs("basis", {1: 9}))

    assert is_progress_final(pruned, recorded_progress(pruned, "basis"))
    assert not is_progress_final(pruned, recorded_progress(pruned, "edited"))
