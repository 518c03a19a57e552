"""The scripted provider: it plays its faults as written, and its world shows what exists."""

import threading
from datetime import timedelta

import pytest

from cluster_reconciler.actors.system.clock import ManualClock
from cluster_reconciler.executors import BootstrapContext, MemoryProvider, ProviderError
from cluster_reconciler.executors.providers.memory import CallKind
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapClosed,
    BootstrapFailed,
    BootstrapObserved,
    BootstrapStage,
    EndpointLookup,
    LeaseAbsent,
    SwactorJoined,
)
from tests.kits.executors_kit import FACTS, FOUND, IDENTITY, RUN, T0, session, spec, ticket
from tests.kits.hangs import releasing
from tests.kits.waiting import DEADLINE_S, NEVER

SECOND = timedelta(seconds=1)
WAITING = BootstrapStage.WAITING_FOR_SWACTOR_JOIN


class Machines(MemoryProvider):
    """A provider with short calls, and the reports of its sessions."""

    def __init__(self):
        self.clock = ManualClock(T0)
        super().__init__(now=self.clock.now)
        self.reports, self.losses = [], []

    def create(self, node="g-0", attempt=1):
        return self.create_lease(AttemptIdentity(RUN, node, attempt), spec(node)).endpoint

    def start(self, number=1):
        """Start a session and return its last report."""
        told = ticket(IDENTITY), self.reports.append, self.losses.append, lambda *line: None
        self.start_bootstrap(session(), BootstrapContext(IDENTITY, number, {}, *told))
        return self.reports[-1]

    def destroy(self):
        return self.destroy_lease(IDENTITY, FACTS.handle)


@pytest.fixture
def machines():
    return Machines()


def test_memory_provider_calls_succeed_immediately_by_default(machines):
    assert machines.create() == FOUND.endpoint
    machines.start()
    assert machines.reports == [BootstrapObserved(1, WAITING), SwactorJoined(1, "swactor-g-0-1")]
    assert [lease.identity for lease in machines.list_leases(RUN)] == [IDENTITY]
    assert machines.destroy()
    assert (machines.world.live, machines.world.sessions) == (frozenset(), ())


def test_a_scripted_fault_applies_only_to_the_matching_node_attempt_and_call_number(machines):
    create = machines.script.create
    create("g-0", 2).refuse("not attempt 2")
    create("g-1", skip=1).refuse("not the second of g-1")
    create(when=lambda call: call.number == 3).refuse("no third")
    calls = [("g-0", 1), ("g-0", 2), ("g-0", 2), ("g-1", 3), ("g-1", 4), ("g-1", 3), ("g-1", 3)]
    refusals = []
    for call in calls:
        try:
            machines.create(*call)
        except ProviderError as refused:
            refusals.append((call, str(refused)))
    assert refusals == [
        (("g-0", 2), "not attempt 2"),
        (("g-1", 4), "not the second of g-1"),
        (("g-1", 3), "no third"),
    ]


@pytest.mark.parametrize("idempotent", [False, True])
def test_a_repeated_create_call_makes_a_second_in_memory_machine_unless_idempotent_mode_is_on(
    machines, idempotent
):
    machines.idempotent = idempotent
    assert (machines.create() == machines.create()) is idempotent
    assert machines.world.doubles == (frozenset() if idempotent else {IDENTITY})
    assert machines.world.creations("g-0") == (1 if idempotent else 2)


def test_memory_provider_refuses_creates_beyond_its_capacity_or_rate_limit(machines):
    machines.capacity = 1
    machines.create("g-0", 1)
    with pytest.raises(ProviderError, match="no capacity"):
        machines.create("g-1", 2)
    machines.capacity, machines.creates_per_second = None, 1
    machines.throttle_retry_after = 3 * SECOND
    machines.create("g-1", 2)
    with pytest.raises(ProviderError, match="throttled") as throttled:
        machines.create("g-2", 3)
    assert throttled.value.error.retry_after == 3 * SECOND
    machines.clock.advance(SECOND)
    machines.create("g-2", 3)


def test_with_simulated_lag_a_new_in_memory_machine_is_invisible_at_first_but_can_be_destroyed(
    machines,
):
    def reads():
        found = machines.find_lease(IDENTITY), machines.lookup_endpoint(IDENTITY, FACTS)
        return *found, len(machines.list_leases(RUN))

    machines.read_lag = 3 * SECOND
    machines.create()
    assert reads() == (None, LeaseAbsent(), 0)
    machines.clock.advance(3 * SECOND)
    assert reads() == (FOUND, EndpointLookup(FOUND.endpoint), 1)
    machines.read_lag *= 2
    assert machines.destroy()
    assert machines.world.live == frozenset()


def test_the_in_memory_provider_can_withhold_a_machines_address_for_some_lookups_or_some_time(
    machines,
):
    machines.script.lookup("g-0").not_yet(looks=2)
    assert machines.create() is None
    looks = [machines.lookup_endpoint(IDENTITY, FACTS) for _ in range(3)]
    assert looks == [EndpointLookup(), EndpointLookup(), EndpointLookup(FOUND.endpoint)]
    machines.endpoint_delay = SECOND
    assert machines.create("g-1", 2) is None


def test_the_in_memory_provider_can_simulate_a_node_startup_that_hangs_ends_early_or_fails(
    machines,
):
    machines.create()
    start = machines.script.start()
    start.never_join()
    start.close_early()
    start.fail_later("disk full")
    ends = BootstrapClosed(2), BootstrapFailed(3, "disk full")
    assert [machines.start(n) for n in (1, 2, 3)] == [BootstrapObserved(1, WAITING), *ends]


def test_an_in_memory_nodes_failure_is_reported_again_when_its_startup_status_is_queried(
    machines,
):
    machines.create()
    machines.start()
    assert machines.end_session(IDENTITY, "out of memory")
    machines.reports.clear()
    assert machines.find_bootstrap(IDENTITY) == 1
    assert machines.reports == [BootstrapFailed(1, "out of memory")]
    assert not machines.join(IDENTITY)


def test_memory_provider_can_be_scripted_to_return_wrong_destroy_and_list_results(machines):
    machines.create()
    machines.script.destroy().unfinished()
    machines.script.destroy().lie()
    machines.script.list().empty()
    machines.script.list().fail(ConnectionError("down"))
    assert [machines.destroy(), machines.destroy()] == [False, True]
    assert machines.list_leases(RUN) == ()
    with pytest.raises(ConnectionError):
        machines.list_leases(RUN)
    assert machines.world.live == {IDENTITY}
    assert machines.destroy()


def test_the_in_memory_provider_can_simulate_a_preempted_or_externally_deleted_machine(machines):
    machines.create()
    machines.start()
    assert machines.lose(IDENTITY, "preempted")
    assert machines.losses == ["preempted"]
    assert [machines.remove(IDENTITY), machines.remove(IDENTITY)] == [True, False]
    assert machines.list_leases(RUN) == ()


def test_a_simulated_hang_in_the_memory_provider_ends_when_faults_are_cleared_or_it_times_out(
    machines,
):
    stuck = machines.script.create().hang_after_effect(limit=NEVER)
    caller = threading.Thread(target=machines.create)
    with releasing(stuck):
        caller.start()
        assert stuck.wait_until_reached()
        assert machines.world.live == {IDENTITY}
        machines.script.clear()
        caller.join(DEADLINE_S)
        assert not caller.is_alive()
    machines.script.create().hang(limit=timedelta(0))
    with pytest.raises(TimeoutError, match="did not call release"):
        machines.create("g-1", 2)


def test_a_callback_can_override_how_in_memory_nodes_join_the_cluster(
    machines,
):
    joined = []
    machines.joined = lambda *join: joined.append(join)
    machines.create()
    assert machines.start() == BootstrapObserved(1, WAITING)
    assert joined == [(IDENTITY, 1, "swactor-g-0-1")]


def test_memory_provider_records_calls_with_their_arguments_and_times(machines):
    machines.create()
    machines.clock.advance(SECOND)
    machines.find_lease(IDENTITY)
    [created, found] = machines.world.calls()
    assert (created.kind, created.at, created.argument) == (CallKind.CREATE_LEASE, T0, spec())
    assert (found.kind, found.at, found.number) == (CallKind.FIND_LEASE, T0 + SECOND, 1)
