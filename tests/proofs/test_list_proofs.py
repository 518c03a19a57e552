"""A short form of the simulated lists of providers, and planted faults that their laws must find."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.service.costs import needs
from cluster_reconciler.actors.store.tracker import StoredStateTracker
from cluster_reconciler.actors.trace.writer import TraceWriter
from cluster_reconciler.decider import budget, incremental, plan, transitions
from cluster_reconciler.decider.lives import backlog
from cluster_reconciler.decider.lives.failing_providers import ProviderJudge
from cluster_reconciler.executors.operations.checked_provider import CheckedProvider
from tests.proofs.simulation.lists.schedule import draw_listed
from tests.proofs.simulation.running import Mode, run

pytestmark = [pytest.mark.usefixtures("quiet_log"), pytest.mark.slow]


def spoil(put, owner, name, change):
    """Pass each result of a function through `change`."""
    right = getattr(owner, name)
    put(owner, name, lambda *values, **options: change(right(*values, **options)))


def leave_a_queue_without_cancelling(put):
    def wrong(self, handle, right=CheckedProvider.destroy_lease):
        return self.kind.startswith("queue") or right(self, handle)

    put(CheckedProvider, "destroy_lease", wrong)


def store_no_finished_task(put):
    spoil(put, StoredStateTracker, "stored", lambda stored: replace(stored, resting=()))


def take_one_too_many(put):
    right = backlog._Entry.places
    put(backlog._Entry, "places", lambda entry: right(entry) + bool(entry.parallel))


def wait_on_through_a_break(put):
    def wrong(survey, right=backlog._Survey.backlog):
        return replace(right(survey), since=survey._old.since or survey._now)

    put(backlog._Survey, "backlog", wrong)


def read_the_list_backwards(put):
    spoil(put, backlog._Survey, "_that_are", lambda entries: entries[::-1])


def move_no_task(put):
    put(backlog._Survey, "task_to_move", lambda _survey: None)


def await_an_answer_for_ever(put):
    put(backlog, "ANSWER_TIME", timedelta(days=1))


def refund_no_try(put):
    put(ProviderJudge, "refunds", lambda *_: ())


def forget_the_tries(put):
    spoil(put, transitions, "_carried_over", lambda life: replace(life, tries=0))


def forget_the_code(put):
    spoil(put, transitions, "_carried_over", lambda life: replace(life, code=""))


def forget_the_checkpoint(put):
    spoil(put, transitions, "_carried_over", lambda life: replace(life, resumes="", saved_to=""))


def move_a_running_task(put):
    put(backlog, "lacks_machine", backlog.is_live)
    put(backlog, "_can_leave", lambda task: task.record.ready and not task.life.leaves)


def ignore_the_room_in_one_planner(put):
    put(incremental, "within_room", lambda slots, *_: slots)


def trace_no_paid_provider(put):
    def wrong(self, path, right=TraceWriter.__init__, **header):
        right(self, path, **header | {"paid": ()})

    put(TraceWriter, "__init__", wrong)


def stop_too_late(put):
    right = budget._moment_of
    put(budget, "_moment_of", lambda amount, *rest: right(2 * amount, *rest))


def quote_only_first_entries(put):
    def wrong(shape, group, paid, known, right=needs._needs_of_list):
        return right(shape, group, {group.provider} & {*paid}, known)

    put(needs, "_needs_of_list", wrong)


def close_free_providers_too(put):
    spoil(
        put, plan, "_without_providers", lambda left: replace(left, unfunded=frozenset(left.lives))
    )


FAULTS = {
    leave_a_queue_without_cancelling: ("machines at two providers", 11),
    store_no_finished_task: ("starts again after its success", 0),
    take_one_too_many: ("exceeds its entry's parallel", 1),
    wait_on_through_a_break: ("before its wait", 21),
    read_the_list_backwards: ("passes over", 1),
    move_no_task: ("tasks never end", 1),
    await_an_answer_for_ever: ("stay queued", 1358),
    refund_no_try: ("by a broken provider alone", 16),
    forget_the_tries: ("a failed try back", 4),
    forget_the_code: ("other code", 23),
    forget_the_checkpoint: ("lost its checkpoint", 0),
    move_a_running_task: ("is stopped", 1),
    ignore_the_room_in_one_planner: ("is not that of all", 0),
    trace_no_paid_provider: ("the trace", 0),
    stop_too_late: ("exceeds the total", 2),
    quote_only_first_entries: ("not in the quote", 9),
    close_free_providers_too: ("tasks never end", 0),
}
"""What the law says of each, and a seed that is known to find it. If it does not, others follow."""


@pytest.mark.parametrize("seed", range(40))
def test_simulated_jobs_that_list_providers_keep_the_laws(seed):
    assert run(draw_listed(seed), Mode.LIVENESS).failure is None


@pytest.mark.parametrize("plant", FAULTS)
def test_the_simulation_of_lists_detects_an_injected_bug(plant, monkeypatch):
    said, first = FAULTS[plant]
    plant(monkeypatch.setattr)

    lives = map(draw_listed, range(first, first + 300))
    outcomes = (run(life, Mode.LIVENESS, plans_alone=True) for life in lives)

    assert any(said in outcome.failure.text for outcome in outcomes if outcome.failure)
