"""Which earlier results a start keeps, and the stored state that it begins with."""

from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from cluster_reconciler import ClusterShape, Group
from cluster_reconciler.actors.runs.resume.keeping import (
    EarlierWork,
    ReuseCandidate,
    StateFileCompleteness,
    decide_which_jobs_to_reuse,
    empty_stored_state,
)
from cluster_reconciler.decider import Life, expand_shape
from cluster_reconciler.decider.lives.groups import must_node_start_over
from cluster_reconciler.messages.lives import Copy
from cluster_reconciler.messages.records import JobRecord
from cluster_reconciler.messages.start_mode import Mode

NOW = datetime(2026, 1, 1, tzinfo=UTC)
RECORD = JobRecord(id="1", group="t", node="t-0", attempt=5, outcome="succeeded", outputs="t-0")


def job(command="old", provider="ssh", **keys):
    group = Group("t", command=command, provider=provider, restart="never", **keys)
    return ClusterShape(groups=(group,))


def offer(**fields):
    return ReuseCandidate(replace(RECORD, **fields), "/outputs")


def new_run(*offers, **facts):
    return decide_which_jobs_to_reuse(
        EarlierWork(empty_stored_state(job()), StateFileCompleteness.NEW, job(), offers, **facts),
        NOW,
    ).stored


def store_with(state):
    """Return a store in which attempt 5 of the job is in this state."""
    stored = new_run(offer())
    (entry,) = stored.resting
    entries = {
        "done": (entry,),
        "overtaken": (replace(entry, life=replace(entry.life, is_overtaken=True)),),
        "unfetched": (replace(entry, ending=False, life=replace(entry.life, fetch=None)),),
        "running": (replace(entry, ending=False, life=Life(1, may_run=True)),),
        "absent": (),
    }
    return replace(stored, attempts=entries[state], resting=())


@pytest.mark.parametrize(
    ("store", "state", "offered", "is_kept"),
    [
        (StateFileCompleteness.INTACT, "done", offer(), True),
        (StateFileCompleteness.INTACT, "done", offer(attempt=4), False),
        (StateFileCompleteness.INTACT, "overtaken", offer(), False),
        (StateFileCompleteness.INTACT, "running", offer(), False),
        (StateFileCompleteness.INTACT, "absent", offer(), False),
        (StateFileCompleteness.INTACT, "absent", replace(offer(), source=RECORD), True),
        (StateFileCompleteness.DOUBTED, "absent", offer(), True),
        (StateFileCompleteness.DOUBTED, "running", offer(outcome="stopped"), False),
        (StateFileCompleteness.INTACT, "absent", offer(outcome="stopped"), False),
        (StateFileCompleteness.DOUBTED, "running", offer(), True),
        (StateFileCompleteness.DOUBTED, "running", offer(attempt=4), False),
        (StateFileCompleteness.DOUBTED, "unfetched", offer(), True),
        (StateFileCompleteness.DOUBTED, "unfetched", offer(outputs=""), False),
        (StateFileCompleteness.DOUBTED, "done", offer(), False),
        (StateFileCompleteness.DOUBTED, "overtaken", offer(), False),
        (StateFileCompleteness.DOUBTED, "done", offer(attempt=6), True),
    ],
)
def test_a_record_counts_unless_the_store_knows_better(store, state, offered, is_kept):
    stored = store_with(state)

    keeping = decide_which_jobs_to_reuse(EarlierWork(stored, store, job(), (offered,)), NOW)

    assert keeping.kept == ({"t-0": offered} if is_kept else {})
    if is_kept:
        node = keeping.stored.nodes_with_lives(NOW)["t-0"]
        assert node.life.is_done and node.attempt == offered.job.attempt
        assert keeping.stored.next_attempt > node.attempt
    else:
        assert keeping.stored == stored


@pytest.mark.parametrize("keys", [{}, {"provider": "lab"}, {"reuse": True}])
def test_a_success_whose_machine_was_not_yet_removed_is_kept_in_spite_of_an_edit(keys):
    edited = expand_shape(job("new", **keys))
    facts = EarlierWork(
        store_with("done"), StateFileCompleteness.INTACT, edited.shape, (offer(),), mode=Mode.RESUME
    )

    node = decide_which_jobs_to_reuse(facts, NOW).stored.nodes_with_lives(NOW)["t-0"]

    assert not must_node_start_over(node, edited.nodes["t-0"], edited)
    assert node.record.desired.provider == "ssh"


@pytest.mark.parametrize("store", [StateFileCompleteness.INTACT, StateFileCompleteness.DOUBTED])
@pytest.mark.parametrize(("restarted_life", "runs_again"), [(1, False), (3, True)])
def test_a_kept_success_obeys_only_a_restart_that_came_after_it(store, restarted_life, runs_again):
    desired = expand_shape(
        replace(job(), restarts={"t-0": 5}, restart_lives={"t-0": restarted_life})
    )
    stored = store_with("done" if store is StateFileCompleteness.INTACT else "running")
    facts = EarlierWork(stored, store, desired.shape, (offer(life=3),), mode=Mode.RESUME)

    node = decide_which_jobs_to_reuse(facts, NOW).stored.nodes_with_lives(NOW)["t-0"]

    assert must_node_start_over(node, desired.nodes["t-0"], desired) == runs_again


def test_a_job_that_runs_from_scratch_keeps_nothing():
    facts = {"mode": Mode.STALE, "afresh": frozenset({"t-0"})}
    assert new_run(offer(), **facts).resting == ()

    keeping = decide_which_jobs_to_reuse(
        EarlierWork(store_with("done"), StateFileCompleteness.INTACT, job(), (offer(),), **facts),
        NOW,
    )

    (entry,) = keeping.stored.attempts
    assert entry.life.is_overtaken and entry.life.is_discarded


def test_an_unfinished_job_continues_from_its_checkpoints_rather_than_its_outputs():
    copy = "checkpoints/t-0/a"
    stopped = offer(outcome="stopped", checkpoint=copy, copies=(Copy(copy, NOW),))

    (with_copy,) = new_run(stopped).resting
    (without,) = new_run(offer(outcome="failed")).resting

    assert with_copy.life.resume_folder == with_copy.life.copies[0].folder == f"/outputs/{copy}"
    assert (without.life.resume_folder, without.life.result) == ("/outputs/t-0", None)


def test_a_cancelled_job_stays_cancelled_even_if_it_has_left_nothing():
    stored = new_run(offer(outcome="cancelled", outputs="", attempt=0))
    assert (stored.shape.cancelled, stored.resting) == (("t-0",), ())


def test_a_result_is_not_given_to_a_node_that_stands_for_another_row():
    assert new_run(offer(values={"x": "1"})).resting == ()


def test_a_resumed_takeover_keeps_what_an_interrupted_repeat_has_presumed():
    presumed = (("prep-0", "its files"),)
    stored = new_run(offer(), mode=Mode.STALE, presumed={"t": presumed})

    facts = EarlierWork(stored, StateFileCompleteness.INTACT, job(), (offer(),), mode=Mode.RESUME)

    assert (
        decide_which_jobs_to_reuse(facts, NOW).stored.nodes_with_lives(NOW)["t-0"].life.presumes
        == presumed
    )


def test_unfinished_work_that_a_damaged_store_lacks_is_kept_without_ending_its_machine():
    offered = offer(outcome="started", checkpoint="checkpoints/t-0/1")

    keeping = decide_which_jobs_to_reuse(
        EarlierWork(store_with("absent"), StateFileCompleteness.DOUBTED, job(), (offered,)), NOW
    )

    (entry,) = keeping.stored.resting
    assert entry.life.resume_folder == f"{offered.home}/checkpoints/t-0/1"
    assert not (entry.ending or entry.life.result)
