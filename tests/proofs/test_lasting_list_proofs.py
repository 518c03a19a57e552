"""A short form of the simulated listed services and pools, and planted faults that they must find."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.driver import driver
from cluster_reconciler.actors.runs.manager.costs import needs
from cluster_reconciler.actors.store.tracker import StoredStateTracker
from cluster_reconciler.actors.testing import cluster
from cluster_reconciler.decider import budget, limits, plan
from cluster_reconciler.decider.lives import backlog, entries, pools, spares
from cluster_reconciler.decider.lives.groups import GroupCounts
from cluster_reconciler.decider.policies import lists
from cluster_reconciler.decider.policies.services import (
    arrivals,
    departures,
    failover,
    false_starts,
    pauses,
)
from cluster_reconciler.executors.operations.checked_provider import CheckedProvider
from cluster_reconciler.messages import Room, RunNodeGroupSpec
from tests.kits.decider import lives_kit
from tests.proofs.simulation.lasting.schedule import draw_reusing, draw_service
from tests.proofs.simulation.running import Mode, run

pytestmark = [pytest.mark.usefixtures("quiet_log"), pytest.mark.slow]


def spoil(put, owner, name, change):
    """Pass each result of a function through `change`."""
    right = getattr(owner, name)
    put(owner, name, lambda *values, **options: change(right(*values, **options)))


def take_one_too_many(put):
    right = entries.ProviderUsage.free_capacity
    put(entries.ProviderUsage, "free_capacity", lambda entry: right(entry) + bool(entry.parallel))
    keep_the_surplus(put)


def open_every_entry_at_once(put):
    put(backlog.ProviderSurvey, "_wait_ends_at", lambda survey, _entry: survey.now)


def stop_too_late(put):
    right = budget._time_when_spent
    put(budget, "_time_when_spent", lambda amount, *rest: right(2 * amount, *rest))


def quote_only_first_entries(put):
    def wrong(shape, group, paid, known, right=needs._needs_per_listed_provider):
        return right(shape, group, {group.provider} & {*paid}, known)

    put(needs, "_needs_per_listed_provider", wrong)


# -- services -------------------------------------------------------------------------------------


def converge_with_one_node(put):
    def wrong(state, desired, right=cluster.is_converged):
        return right(state, desired) or any(node.record.ready for node in state.nodes.values())

    put(cluster, "is_converged", wrong)


def leave_a_queue_without_cancelling(put):
    def wrong(self, handle, right=CheckedProvider.destroy_lease):
        return self.kind == "batch" or right(self, handle)

    put(CheckedProvider, "destroy_lease", wrong)


def judge_a_lost_node_by_the_first_entry(put):
    def wrong(action, _node, desired):
        return desired.nodes.get(action.node)

    put(
        limits.spec_for_concurrency_limit, "__code__", wrong.__code__
    )  # Several modules have imported it.


def lose_the_turn_at_a_refusal(put):
    put(pauses, "keep_repair_slot", lambda _old, new: new)


def await_room_for_ever(put):
    put(lists, "stalled_repairs", lambda *_: ())


def replace_all_nodes_at_once(put):
    def wrong(*values, right=plan.ExpandedShape, **fields):
        return right(*values, **fields | {"max_unavailable": {}})

    put(plan, "ExpandedShape", wrong)


def wait_for_the_own_entry_again(put):
    put(backlog, "provider_wait_credit", lambda *_: None)


def blame_the_entry_for_a_crash(put):
    def wrong(situation, node, news, right=pauses.apply_observation):
        revision = right(situation, node, news)
        if not pauses.has_failed_by_itself(revision.nodes[0].node.life):
            return revision
        group = node.record.group_id
        faults = revision.state.faults_of(group)
        pause = {node.record.desired.provider: situation.now + timedelta(minutes=5)}
        faults = replace(faults, paused_until=faults.paused_until | pause)
        return revision._replace(state=revision.state.with_faults(group, faults))

    put(pauses, "apply_observation", wrong)
    put(pauses, "update_provider_tie", lambda _old, new: new)  # A tied node would ignore the pause.


def pause_for_a_minute(put):
    put(pauses, "RENTAL_PAUSE", timedelta(minutes=1))


def pause_for_good(put):
    put(pauses, "RENTAL_PAUSE", timedelta(days=9))


def keep_the_surplus(put):
    put(departures.DeparturePlanner, "_nodes_over_parallel", lambda _departures: ())


def never_return(put):
    put(departures.DeparturePlanner, "_is_stay_over", lambda *_: False)


def return_all_at_once(put):
    put(departures.DeparturePlanner, "_is_service_stable", lambda *_: True)


def count_a_stay_from_its_own_entry(put):
    def wrong(self):
        for entry in reversed(self._survey.entries):
            if entry.stay and entry.attempts:
                yield entry.provider, max(map(arrivals.arrived_at, entry.attempts)) + entry.stay

    put(departures.DeparturePlanner, "_stay_deadlines", wrong)


def take_a_full_entry_for_free(put):
    def wrong(situation, look):
        return lists.record_capacity(situation, replace(look, room=Room.FREE))

    put(driver, "record_capacity", wrong)


def overlook_the_nodes_that_lack_money(put):
    put(departures, "exceeds_hourly_budget", lambda *_: False)


def never_fail_over(put):
    put(failover.ServiceFailover, "_next_failover_provider", lambda *_: None)


def count_only_crashes_as_false_starts(put):
    put(
        false_starts,
        "_has_crashed_or_lost_machine",
        lambda node, _desired: false_starts.has_crashed(node),
    )


# -- pools ----------------------------------------------------------------------------------------


def hold_a_free_machine_for_good(put):
    def wrong(survey):
        machines = (node for entry in survey.entries for node in entry.spares)
        return {node.record.logical_node_id: spares.END_OF_TIME for node in machines}

    put(lists, "spare_expiry_times", wrong)


def use_each_machine_once(put):
    put(pools, "_machine_suits_task", lambda machine, _task: machine.life.idle_since is None)


def exceed_the_entrys_parallel(put):
    def wrong(group, right=RunNodeGroupSpec.pools.fget):
        return tuple(replace(pool, count=9, parallel=9) for pool in right(group))

    take_one_too_many(put)
    put(RunNodeGroupSpec, "pools", property(wrong))


def fill_each_pool(put):
    def wrong(self, seekers, others, *rest, right=pools.Pool._with_reserved_machines):
        pool = right(self, seekers, others, *rest)
        return replace(pool, needed=pool.needed.union(others)) if pool.needed else pool

    put(pools.Pool, "_with_reserved_machines", wrong)


def store_no_finished_task(put):
    spoil(put, StoredStateTracker, "file_content", lambda stored: replace(stored, resting=()))


def overlook_the_machines_without_a_file(put):
    def wrong(stored, listings, shape, right=lives_kit.build_takeover_state):
        return right(stored, listings if stored else {}, shape)

    put(lives_kit, "build_takeover_state", wrong)


def skip_the_tasks_at_one_failed_pool(put):
    def wrong(self, job, desired):
        return [pool for pool in desired.pools[job] if self.has_whole_pool_failed(pool, desired)]

    put(GroupCounts, "_failed_pools_blocking_job", wrong)


def await_a_failover_to_a_failed_pool(put):
    put(lists, "providers_with_failed_setup", lambda *_: set())


SERVICE_FAULTS = {
    converge_with_one_node: ("has converged with", 1),
    leave_a_queue_without_cancelling: ("has two machines", 9),
    take_one_too_many: ("exceeds its entry's parallel", 1),
    keep_the_surplus: ("stay beyond the parallel", 17),
    open_every_entry_at_once: ("before its wait", 1),
    wait_for_the_own_entry_again: ("waits for its entry again", 14),
    judge_a_lost_node_by_the_first_entry: ("beyond repair_share", 14),
    lose_the_turn_at_a_refusal: ("beyond repair_share", 460),
    await_room_for_ever: ("room stays unused", 2125),
    replace_all_nodes_at_once: ("beyond max_unavailable", 53),
    blame_the_entry_for_a_crash: ("because of a crash", 504),
    pause_for_a_minute: ("within the hour", 65),
    pause_for_good: ("room stays unused", 65),
    never_return: ("stay on a later entry", 1),
    return_all_at_once: ("while another node is down", 2),
    count_a_stay_from_its_own_entry: ("before its stay", 119),
    take_a_full_entry_for_free: ("the earlier entries are full", 18),
    overlook_the_nodes_that_lack_money: ("stay on an expensive provider", 93),
    never_fail_over: ("never reach the provider that works", 57),
    count_only_crashes_as_false_starts: ("never reach the provider that works", 57),
    stop_too_late: ("exceeds the total", 17),
    quote_only_first_entries: ("not in the quote", 1),
}
"""What the law says of each, and a seed that is known to find it.  If it does not, others follow."""

POOL_FAULTS = {
    open_every_entry_at_once: ("before its wait", 0),
    fill_each_pool: ("for no task", 2122),
    use_each_machine_once: ("times in vain", 1473),
    hold_a_free_machine_for_good: ("stays", 1),
    store_no_finished_task: ("runs after its success", 27),
    exceed_the_entrys_parallel: ("exceeds its entry's parallel", 6),
    overlook_the_machines_without_a_file: ("runs twice at once", 65),
    skip_the_tasks_at_one_failed_pool: ("is skipped although", 7),
    await_a_failover_to_a_failed_pool: ("tasks never end", 200),
    stop_too_late: ("exceeds the total", 35),
    quote_only_first_entries: ("not in the quote", 4),
}


def finds(draw, said, first):
    outcomes = (
        run(draw(seed), Mode.LIVENESS, plans_alone=True) for seed in range(first, first + 300)
    )
    return any(said in outcome.failure.text for outcome in outcomes if outcome.failure)


@pytest.mark.parametrize("draw", [draw_service, draw_reusing])
@pytest.mark.parametrize("seed", range(12))
def test_simulated_services_and_pools_keep_the_laws(draw, seed):
    assert run(draw(seed), Mode.LIVENESS).failure is None


def test_a_rented_node_returns_to_the_lab_slot_of_a_removed_node():
    assert run(draw_service(910119), Mode.LIVENESS).failure is None


def test_a_digest_does_not_change_the_outcome_of_a_simulated_service():
    plain, digested = (run(draw_service(2), Mode.LIVENESS, digest=flag) for flag in (False, True))

    assert digested.digest
    assert replace(digested, digest="") == plain


@pytest.mark.parametrize("plant", SERVICE_FAULTS)
def test_the_simulation_of_listed_services_detects_an_injected_bug(plant, monkeypatch):
    plant(monkeypatch.setattr)

    assert finds(draw_service, *SERVICE_FAULTS[plant])


@pytest.mark.parametrize("plant", POOL_FAULTS)
def test_the_simulation_of_listed_pools_detects_an_injected_bug(plant, monkeypatch):
    plant(monkeypatch.setattr)

    assert finds(draw_reusing, *POOL_FAULTS[plant])
