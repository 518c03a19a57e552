"""Which earlier results a start keeps, and the stored state that it begins with."""

from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from cluster_reconciler import ClusterShape, Group
from cluster_reconciler.actors.resume.keeping import (
    EarlierWork,
    OfferedJob,
    StoreTrust,
    empty_store,
    keep,
)
from cluster_reconciler.decider import Life, expand_shape
from cluster_reconciler.decider.lives.groups import is_outdated
from cluster_reconciler.messages.lives import Copy
from cluster_reconciler.messages.records import JobRecord
from cluster_reconciler.messages.start_mode import Mode

NOW = datetime(2026, 1, 1, tzinfo=UTC)
RECORD = JobRecord(id="1", group="t", node="t-0", attempt=5, outcome="succeeded", outputs="t-0")


def job(command="old", provider="ssh", **keys):
    group = Group("t", command=command, provider=provider, restart="never", **keys)
    return ClusterShape(groups=(group,))


def offer(**fields):
    return OfferedJob(replace(RECORD, **fields), "/outputs")


def new_run(*offers, **facts):
    return keep(EarlierWork(empty_store(job()), StoreTrust.NEW, job(), offers, **facts), NOW).stored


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
        (StoreTrust.INTACT, "done", offer(), True),
        (StoreTrust.INTACT, "done", offer(attempt=4), False),
        (StoreTrust.INTACT, "overtaken", offer(), False),
        (StoreTrust.INTACT, "running", offer(), False),
        (StoreTrust.INTACT, "absent", offer(), False),
        (StoreTrust.INTACT, "absent", replace(offer(), source=RECORD), True),
        (StoreTrust.DOUBTED, "absent", offer(), True),
        (StoreTrust.DOUBTED, "running", offer(outcome="stopped"), False),
        (StoreTrust.INTACT, "absent", offer(outcome="stopped"), False),
        (StoreTrust.DOUBTED, "running", offer(), True),
        (StoreTrust.DOUBTED, "running", offer(attempt=4), False),
        (StoreTrust.DOUBTED, "unfetched", offer(), True),
        (StoreTrust.DOUBTED, "unfetched", offer(outputs=""), False),
        (StoreTrust.DOUBTED, "done", offer(), False),
        (StoreTrust.DOUBTED, "overtaken", offer(), False),
        (StoreTrust.DOUBTED, "done", offer(attempt=6), True),
    ],
)
def test_a_record_counts_unless_the_store_knows_better(store, state, offered, is_kept):
    stored = store_with(state)

    keeping = keep(EarlierWork(stored, store, job(), (offered,)), NOW)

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
        store_with("done"), StoreTrust.INTACT, edited.shape, (offer(),), mode=Mode.RESUME
    )

    node = keep(facts, NOW).stored.nodes_with_lives(NOW)["t-0"]

    assert not is_outdated(node, edited.nodes["t-0"], edited)
    assert node.record.desired.provider == "ssh"


@pytest.mark.parametrize("store", [StoreTrust.INTACT, StoreTrust.DOUBTED])
@pytest.mark.parametrize(("restarted_life", "runs_again"), [(1, False), (3, True)])
def test_a_kept_success_obeys_only_a_restart_that_came_after_it(store, restarted_life, runs_again):
    desired = expand_shape(
        replace(job(), restarts={"t-0": 5}, restart_lives={"t-0": restarted_life})
    )
    stored = store_with("done" if store is StoreTrust.INTACT else "running")
    facts = EarlierWork(stored, store, desired.shape, (offer(life=3),), mode=Mode.RESUME)

    node = keep(facts, NOW).stored.nodes_with_lives(NOW)["t-0"]

    assert is_outdated(node, desired.nodes["t-0"], desired) == runs_again


def test_a_job_that_runs_from_scratch_keeps_nothing():
    facts = {"mode": Mode.STALE, "afresh": frozenset({"t-0"})}
    assert new_run(offer(), **facts).resting == ()

    keeping = keep(
        EarlierWork(store_with("done"), StoreTrust.INTACT, job(), (offer(),), **facts), NOW
    )

    (entry,) = keeping.stored.attempts
    assert entry.life.is_overtaken and entry.life.is_discarded


def test_an_unfinished_job_continues_from_its_checkpoints_rather_than_its_outputs():
    copy = "checkpoints/t-0/a"
    stopped = offer(outcome="stopped", checkpoint=copy, copies=(Copy(copy, NOW),))

    (with_copy,) = new_run(stopped).resting
    (without,) = new_run(offer(outcome="failed")).resting

    assert with_copy.life.goes_on_from == with_copy.life.copies[0].folder == f"/outputs/{copy}"
    assert (without.life.goes_on_from, without.life.result) == ("/outputs/t-0", None)


def test_a_cancelled_job_stays_cancelled_even_if_it_has_left_nothing():
    stored = new_run(offer(outcome="cancelled", outputs="", attempt=0))
    assert (stored.shape.cancelled, stored.resting) == (("t-0",), ())


def test_a_result_is_not_given_to_a_node_that_stands_for_another_row():
    assert new_run(offer(values={"x": "1"})).resting == ()


def test_a_resumed_takeover_keeps_what_an_interrupted_repeat_has_presumed():
    presumed = (("prep-0", "its files"),)
    stored = new_run(offer(), mode=Mode.STALE, presumed={"t": presumed})

    facts = EarlierWork(stored, StoreTrust.INTACT, job(), (offer(),), mode=Mode.RESUME)

    assert keep(facts, NOW).stored.nodes_with_lives(NOW)["t-0"].life.presumes == presumed


def test_unfinished_work_that_a_damaged_store_lacks_is_kept_without_ending_its_machine():
    offered = offer(outcome="started", checkpoint="checkpoints/t-0/1")

    keeping = keep(EarlierWork(store_with("absent"), StoreTrust.DOUBTED, job(), (offered,)), NOW)

    (entry,) = keeping.stored.resting
    assert entry.life.goes_on_from == f"{offered.home}/checkpoints/t-0/1"
    assert not (entry.ending or entry.life.result)
