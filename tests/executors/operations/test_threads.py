"""Executors on real threads: a hanging call delays only its own attempt, and no thread is left."""

import threading
from datetime import timedelta

import pytest

from cluster_reconciler.actors.system.actor import ActorSystem
from cluster_reconciler.actors.system.clock import SystemClock
from cluster_reconciler.actors.system.spawning import ThreadSpawner
from cluster_reconciler.executors import SubmissionRefused
from cluster_reconciler.messages import Disposition, EffectError, LeaseCreated
from tests.kits.baseline import Baseline
from tests.kits.executors_kit import Rig
from tests.kits.executors_kit import create as create_on
from tests.kits.internals import attempt_count
from tests.kits.waiting import DEADLINE, DEADLINE_S, NEVER, until


class Threads(Rig):
    def __init__(self):
        self.system = ActorSystem("test", SystemClock())
        super().__init__(spawner=ThreadSpawner(self.system))
        self.create = self.script.create

    def answer_to(self, effect):
        def found():
            return [each for each in self.answers if each.operation == effect.operation]

        until(found, f"an answer to {effect}")
        [answer] = found()
        return answer.outcome or answer.error


def create(sequence, attempt=1):
    return create_on(sequence, attempt, f"g-{attempt}")


@pytest.fixture
def threads():
    baseline = Baseline()
    rig = Threads()
    yield rig
    rig.provider.close()
    assert rig.executors.close(DEADLINE) == ()
    assert rig.system.stop(DEADLINE) == ()
    baseline.wait_for_new_threads_to_end()


def test_provider_calls_for_different_machines_run_concurrently(threads):
    together = threading.Barrier(8, timeout=DEADLINE_S)

    def meet(_call, effect):
        together.wait()  # Returns only when all eight calls are here.
        return effect()

    threads.create().play(meet, times=8)
    effects = [create(1, attempt) for attempt in range(1, 9)]
    for effect in effects:
        threads.executors.submit(effect)
    assert {type(threads.answer_to(effect)) for effect in effects} == {LeaseCreated}


def test_a_hanging_create_call_neither_blocks_other_nodes_nor_causes_a_duplicate_machine(threads):
    stuck, submit = threads.create().hang(limit=NEVER), threads.executors.submit
    submit(create(1))
    assert stuck.wait_until_reached(DEADLINE)

    # While it runs, other operations of its attempt are refused, and other attempts go on
    with pytest.raises(SubmissionRefused, match=r"op\(1,1\) \(create_lease\) .* is running"):
        submit(create(2))
    submit(create(1, attempt=2))
    assert isinstance(threads.answer_to(create(1, attempt=2)), LeaseCreated)

    # Once it has expired, the next one waits behind it, and can be withdrawn
    assert not threads.executors.expire(create(1).operation)
    submit(create(2))
    assert threads.executors.expire(create(2).operation)
    submit(create(3))

    # Once it is released, the first makes a machine, and the third gets the same one
    stuck.release()
    assert threads.answer_to(create(1)) == threads.answer_to(create(3))
    assert threads.world.story("g-1") == ["create_lease"]
    assert [each.operation.sequence for each in threads.answers if each.node == "g-1"] == [1, 3]


def test_a_killed_executor_thread_fails_only_its_own_operation(threads):
    threads.create("g-1").fail_after_effect(SystemExit("killed"))
    for attempt in (1, 2, 3):
        threads.executors.submit(create(1, attempt))
    killed = EffectError("executor died: SystemExit: killed", Disposition.AMBIGUOUS)
    assert threads.answer_to(create(1)) == killed
    assert all(isinstance(threads.answer_to(create(1, n)), LeaseCreated) for n in (2, 3))
    threads.executors.submit(create(2))
    assert isinstance(threads.answer_to(create(2)), LeaseCreated)
    assert threads.world.creations("g-1") == 1


def test_no_threads_are_left_after_a_hundred_executors_are_used_and_retired(threads):
    baseline = Baseline()
    for attempt in range(1, 101):
        threads.executors.submit(create(1, attempt))
    for attempt in range(1, 101):
        threads.answer_to(create(1, attempt))
        threads.executors.retire(attempt)
    baseline.wait_for_new_threads_to_end()
    until(lambda: attempt_count(threads.executors) == 0, "no attempts")


def test_closing_executors_returns_the_operations_that_are_still_running(threads):
    stuck = threads.create().hang(limit=NEVER)
    threads.executors.submit(create(1))
    assert stuck.wait_until_reached(DEADLINE)
    [running] = threads.executors.close(timedelta(0))
    assert str(running).startswith("create_lease op(1,1) (run 7, node g-1, attempt 1, since ")
