"""A short form of the simulated lists of providers, and planted faults that their laws must find."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.driver import driver
from cluster_reconciler.actors.runs.manager.costs import needs
from cluster_reconciler.actors.store.tracker import StoredStateTracker
from cluster_reconciler.actors.trace.writer import TraceWriter
from cluster_reconciler.decider import budget, incremental, plan, transitions
from cluster_reconciler.decider.lives import backlog, entries, failover, moves
from cluster_reconciler.decider.policies import lists
from cluster_reconciler.executors.operations.checked_provider import CheckedProvider
from cluster_reconciler.messages import Room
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
    spoil(put, StoredStateTracker, "file_content", lambda stored: replace(stored, resting=()))


def take_one_too_many(put):
    right = entries.ProviderUsage.free_capacity
    put(entries.ProviderUsage, "free_capacity", lambda entry: right(entry) + bool(entry.parallel))


def wait_on_through_a_break(put):
    def wrong(survey, right=backlog.ProviderSurvey.backlog):
        return replace(right(survey), since=survey.old.since or survey.now)

    put(backlog.ProviderSurvey, "backlog", wrong)


def read_the_list_backwards(put):
    spoil(put, backlog.ProviderSurvey, "entries_in_state", lambda found: found[::-1])
    spoil(put, backlog.ProviderSurvey, "providers_with_capacity", lambda found: found[::-1])


def move_no_task(put):
    put(moves.MovePlanner, "due_move", lambda _moves: None)


def await_an_answer_for_ever(put):
    put(entries, "ANSWER_TIME", timedelta(days=1))


def fail_over_only_with_the_key(put):
    put(failover, "has_failed_by_itself", lambda _life: False)


def ignore_the_key(put):
    def wrong(self, usable, *rest, right=failover.FailoverTracker.choose_failovers, **options):
        return right(self, [replace(entry, failover=False) for entry in usable], *rest, **options)

    put(failover.FailoverTracker, "choose_failovers", wrong)


def revive_no_task_at_the_first_success(put):
    def wrong(self, *values, right=failover.FailoverTracker.choose_failovers, **options):
        self._open &= self._changed | {
            name for queue in self.queued_tasks.values() for name in queue
        }
        return right(self, *values, **options)

    put(failover.FailoverTracker, "choose_failovers", wrong)


def give_every_entry_the_key(put):
    def wrong(self, usable, *rest, right=failover.FailoverTracker.choose_failovers, **options):
        return right(self, [replace(entry, failover=True) for entry in usable], *rest, **options)

    put(failover.FailoverTracker, "choose_failovers", wrong)


def send_a_fourth_task_to_an_unproven_entry(put):
    put(failover, "STRIKES", 4)


def await_a_failover_for_ever(put):
    put(backlog, "IDLE_MAX", timedelta(days=1))


def take_a_full_entry_for_free(put):
    def wrong(situation, look):
        return lists.record_capacity(situation, replace(look, room=Room.FREE))

    put(driver, "record_capacity", wrong)


def leave_a_queue_without_a_look(put):
    def wrong(survey, *values, right=backlog.ProviderSurvey.__init__, **options):
        right(survey, *values, **options)
        unseen = {entry.provider: Room.UNKNOWN for entry in survey.entries}
        survey.old = replace(survey.old, seen=unseen | survey.old.seen)

    put(backlog.ProviderSurvey, "__init__", wrong)


def forget_a_vain_visit(put):
    put(backlog.ProviderSurvey, "has_unfulfilled_move", lambda *_: False)


def overlook_free_room(put):
    def wrong(situation, look):
        return lists.record_capacity(situation, replace(look, room=Room.FULL))

    put(driver, "record_capacity", wrong)


def forget_the_tries(put):
    spoil(put, transitions, "_life_for_new_machine", lambda life: replace(life, tries=0))


def forget_the_code(put):
    spoil(put, transitions, "_life_for_new_machine", lambda life: replace(life, code=""))


def forget_the_checkpoint(put):
    spoil(
        put,
        transitions,
        "_life_for_new_machine",
        lambda life: replace(life, resumes="", saved_to=""),
    )


def move_a_running_task(put):
    put(entries, "lacks_machine", entries.is_live)
    put(moves, "can_withdraw_request", lambda task: task.record.ready and not task.life.leaves)


def ignore_the_room_in_one_planner(put):
    put(incremental, "usable_slots", lambda slots, *_: slots)


def trace_no_paid_provider(put):
    def wrong(self, path, right=TraceWriter.__init__, **header):
        right(self, path, **header | {"paid": ()})

    put(TraceWriter, "__init__", wrong)


def stop_too_late(put):
    right = budget._time_when_spent
    put(budget, "_time_when_spent", lambda amount, *rest: right(2 * amount, *rest))


def quote_only_first_entries(put):
    def wrong(shape, group, paid, known, right=needs._needs_per_listed_provider):
        return right(shape, group, {group.provider} & {*paid}, known)

    put(needs, "_needs_per_listed_provider", wrong)


def close_free_providers_too(put):
    spoil(
        put, plan, "_with_budget_spent", lambda left: replace(left, unfunded=frozenset(left.lives))
    )


FAULTS = {
    leave_a_queue_without_cancelling: ("machines at two providers", 11),
    store_no_finished_task: ("starts again after its success", 206),
    take_one_too_many: ("exceeds its entry's parallel", 1),
    wait_on_through_a_break: ("before its wait", 21),
    read_the_list_backwards: ("passes over", 1),
    move_no_task: ("tasks never end", 10),
    await_an_answer_for_ever: ("stay queued", 763),
    fail_over_only_with_the_key: ("by a broken provider alone", 99),
    ignore_the_key: ("has the key", 108),
    revive_no_task_at_the_first_success: ("has the key", 288),
    give_every_entry_the_key: ("gets an extra try", 185),
    send_a_fourth_task_to_an_unproven_entry: ("too many for an unproven entry", 86),
    await_a_failover_for_ever: ("tasks never end", 168),
    take_a_full_entry_for_free: ("without having seen room", 60),
    leave_a_queue_without_a_look: ("without having seen room", 84),
    forget_a_vain_visit: ("repeats a vain visit", 89),
    overlook_free_room: ("tasks never end", 36),
    forget_the_tries: ("a failed try back", 4),
    forget_the_code: ("other code", 23),
    forget_the_checkpoint: ("lost its checkpoint", 77),
    move_a_running_task: ("is stopped", 217),
    ignore_the_room_in_one_planner: ("is not that of all", 64),
    trace_no_paid_provider: ("the trace", 100),
    stop_too_late: ("exceeds the total", 2),
    quote_only_first_entries: ("not in the quote", 9),
    close_free_providers_too: ("tasks never end", 156),
}
"""What the law says of each, and a seed that is known to find it. If it does not, others follow."""

MEETS = {
    0: "task: leaves a queue for an entry that cannot show room",
    1: "law: a proven entry with the key saves a task",
    3: "law: a task stays queued beside a full entry",
    7: "task: gets a last try anywhere",
    9: "law: no extra try without the key",
    11: "task: leaves a queue for room that was seen",
    18: "law: an unproven entry takes only three",
    99: "law: a broken provider alone fails no task",
}
"""The seeds that bring a rare situation into this short form.  A new draw may need others."""


@pytest.mark.parametrize("seed", sorted({*range(16), *MEETS}))
def test_simulated_jobs_that_list_providers_keep_the_laws(seed):
    outcome = run(draw_listed(seed), Mode.LIVENESS)

    assert outcome.failure is None
    assert seed not in MEETS or outcome.counts.get(MEETS[seed])


@pytest.mark.parametrize("plant", FAULTS)
def test_the_simulation_of_lists_detects_an_injected_bug(plant, monkeypatch):
    said, first = FAULTS[plant]
    plant(monkeypatch.setattr)

    lives = map(draw_listed, range(first, first + 300))
    outcomes = (run(life, Mode.LIVENESS, plans_alone=True) for life in lives)

    assert any(said in outcome.failure.text for outcome in outcomes if outcome.failure)
