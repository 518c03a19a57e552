"""What follows from a provider's listing: machines that it lacks, and machines that no node has."""

from datetime import timedelta

import pytest

from cluster_reconciler import ClusterShape
from cluster_reconciler.actors import DrainIncomplete, EventKind
from cluster_reconciler.actors.runtime.monitors.leases import (
    MachineListMonitor,
    MissingMachineDetector,
)
from cluster_reconciler.actors.runtime.takeover.leases import take_over_run
from cluster_reconciler.actors.system.clock import ManualClock
from cluster_reconciler.actors.testing.words import at
from cluster_reconciler.executors.providers.memory import CallKind, MemoryProvider
from tests.kits.runtime.cluster_kit import first, identity, started
from tests.kits.runtime.leases import make
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.usefixtures("quiet_log")


class Checking:
    """A check of a provider that shows what has changed only after ten seconds."""

    def __init__(self, **options):
        self.clock, self.known, self.warnings = ManualClock(at(0)), {}, {}
        self.provider = MemoryProvider(now=self.clock.now, settle_time=10)
        self.check = MachineListMonitor(
            self.provider,
            7,
            timedelta(seconds=4),
            self.clock,
            known=lambda: dict(self.known),
            is_alive=lambda _identity: False,
            missing=lambda identity, _reason: None,
            warn=lambda topic, text: self.warnings.update({topic: text}),
            **options,
        )

    def list(self, times):
        """The unknown leases after each of so many listings, four seconds apart."""
        found = []
        for _ in range(times):
            self.check.check_once()
            found.append([lease.lease.lease_id for lease in self.check.unknown])
            self.clock.advance(timedelta(seconds=4))
        return found


def test_reports_that_a_machine_is_missing_are_repeated_at_doubling_intervals():
    missing, one = MissingMachineDetector(timedelta(0)), identity("g-0", 1)
    verdicts = [
        missing.find_missing(at(n), [one], [], lambda _identity: False) for n in range(1, 10)
    ]
    assert [n for n, verdict in enumerate(verdicts, 1) if verdict.missing] == [2, 4, 8]
    assert [n for n, verdict in enumerate(verdicts, 1) if verdict.disputed] == [3, 4, 5, 6, 7, 8, 9]


def test_a_machine_that_belongs_to_no_node_causes_a_warning_only_after_a_grace_period():
    checking = Checking()
    _, lease_id = make(checking.provider, 3)
    assert checking.list(5) == [[], [], [], [lease_id], [lease_id]]
    assert checking.warnings["unknown machines of memory"] == (
        "provider memory lists 1 machine of this run that no node has; end them at the provider, unless "
        "another program uses the run: memory-7-g-0-3 (run 7, node g-0, attempt 3)"
    )

    # when it has ended, there is no warning any more
    checking.provider.remove(identity("g-0", 3))
    assert checking.list(1) == [[]]
    assert checking.warnings["unknown machines of memory"] is None


def test_a_machine_being_created_or_just_destroyed_is_not_reported_as_belonging_to_no_node():
    checking = Checking()
    known, lease_id = make(checking.provider, 1)

    # given one whose creation has no answer yet, then has one
    checking.known[known] = None
    assert checking.list(4) == [[]] * 4
    checking.known[known] = lease_id
    assert checking.list(4) == [[]] * 4

    # when it is destroyed, and listed a little longer
    del checking.known[known]
    assert checking.list(2) == [[]] * 2
    checking.provider.remove(known)
    assert checking.list(4) == [[]] * 4


def test_the_check_for_unknown_machines_ignores_machines_created_or_destroyed_while_it_runs():
    checking = Checking()
    (one, first_id), (two, second_id) = make(checking.provider, 1), make(checking.provider, 2)
    states = [{one: first_id}, {two: second_id}] * 8
    checking.check._known = lambda: states.pop(0)
    assert checking.list(8) == [[]] * 8


def test_a_second_machine_that_the_provider_lists_for_the_same_node_is_reported_as_unknown():
    checking = Checking()
    known, lease_id = make(checking.provider, 1)
    _, second = make(checking.provider, 1)
    checking.known[known] = lease_id
    assert checking.list(4)[-1] == [second]


def test_a_leftover_machine_reported_at_startup_is_not_reported_again():
    checking = Checking(reported=[identity("g-0", 1)])
    make(checking.provider, 1)
    assert checking.list(4) == [[]] * 4


def test_closing_a_cluster_raises_if_a_machine_without_a_node_is_left_over():
    provider = MemoryProvider()
    cluster = started(provider, lease_check=0.02)
    events = cluster.events()
    _, lease_id = make(provider, 9, "lost-0")
    assert lease_id in first(events, EventKind.WARNING).text
    [warning] = cluster.status().warnings
    assert lease_id in warning

    with pytest.raises(
        DrainIncomplete, match="no node uses this machine, end it at the provider"
    ) as raised:
        cluster.close()
    assert [(left.node, left.lease_id) for left in raised.value.left] == [("lost-0", lease_id)]
    assert EventKind.WARNING not in [event.kind for event in events]
    assert cluster.possibly_left() == raised.value.left


# -- six ready nodes of which only their provider reports ------------------------------------------


@pytest.mark.parametrize("looks_fail", [False, True], ids=["listing alone", "every question"])
def test_no_node_is_destroyed_when_the_provider_wrongly_keeps_returning_an_empty_machine_list(
    looks_fail,
):
    provider = MemoryProvider()
    with started(provider, count=6, lease_check=0.02) as cluster:
        before = provider.world.live

        # when the provider lists nothing for a while, and perhaps answers no other question either
        listed = len(provider.world.calls(CallKind.LIST_LEASES))
        provider.script.list().empty(times=None)
        if looks_fail:
            provider.script.lookup().refuse("the credentials have expired", times=None)
        until(lambda: len(provider.world.calls(CallKind.LIST_LEASES)) > listed + 20, "20 listings")
        until(lambda: provider.world.calls(CallKind.LOOKUP_ENDPOINT), "a direct look")
        [warning] = cluster.status().warnings
        assert warning == (
            "provider memory does not list machines whose nodes are still running: "
            "g-0, g-1, g-2, g-3, g-4 and 1 more"
        )
        assert cluster.status().counts.ready == 6

        # then all go on as before
        provider.script.clear()
        assert cluster.wait_converged(timeout=DEADLINE_S).counts.ready == 6
        assert provider.world.calls(CallKind.DESTROY_LEASE) == ()
        assert provider.world.live == before


def test_only_the_machine_that_is_really_gone_is_replaced_when_the_provider_lists_no_machines():
    provider = MemoryProvider()
    with started(provider, count=6, lease_check=0.02) as cluster:
        before = provider.world.live
        events = cluster.events()
        provider.script.list().empty(times=None)
        provider.remove(identity("g-3", 4))
        assert first(events, EventKind.FAILED).node == "g-3"
        assert first(events, EventKind.READY).node == "g-3"
        assert before - provider.world.live == {identity("g-3", 4)}
        assert provider.world.size == 6


@pytest.mark.parametrize(("reclaim", "left"), [(False, 1), (True, 0)])
def test_the_old_machine_of_an_unused_provider_is_destroyed_only_on_request(reclaim, left):
    provider = MemoryProvider()
    make(provider, 1)

    with take_over_run(
        [provider], ClusterShape(7, groups=()), reclaim=reclaim, standby=["memory"]
    ).locks:
        assert len(provider.list_leases(7)) == left
