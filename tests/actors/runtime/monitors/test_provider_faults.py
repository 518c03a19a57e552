"""Mistakes of providers that raise no error: they are shown in the status, and logged once."""

import pytest

from cluster_reconciler.actors.runtime.monitors.provider_faults import ProviderBugMonitor
from cluster_reconciler.actors.system.clock import ManualClock
from cluster_reconciler.actors.testing.words import at, group, shape
from cluster_reconciler.executors.provider import ListedLease
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import LeaseCreated, LeaseFacts, SshEndpoint, SwactorJoined
from tests.kits.hangs import releasing
from tests.kits.log_kit import logged
from tests.kits.runtime.cluster_kit import identity, nodes, start, started
from tests.kits.waiting import DEADLINE_S, NEVER, until

pytestmark = pytest.mark.usefixtures("quiet_log")

SHARED = (
    "provider memory gave the same machine, h0, to g-0 and g-1: "
    "create_lease must make one for each identity"
)
MISNAMED = (
    "provider memory calls itself 'memry' in a LeaseFacts: expected LeaseFacts('memory', …), "
    "the name under which it was given"
)


class OneHost(MemoryProvider):
    """Answers every create with the same lease."""

    def create_lease(self, identity, spec):
        super().create_lease(identity, spec)
        return LeaseCreated(LeaseFacts("memory", "h0"), SshEndpoint("h0"))

    def start_bootstrap(self, session, context):
        context.report(SwactorJoined(context.session_id, "x"))

    def destroy_lease(self, identity, handle):
        gone = super().destroy_lease(identity, handle)
        for lease in self.world.leases_of(identity):
            self.world.destroy(lease.facts.lease_id)
        return gone


class Misspelt(MemoryProvider):
    """Gives its leases another provider's name."""

    def create_lease(self, identity, spec):
        made = super().create_lease(identity, spec)
        return LeaseCreated(LeaseFacts("memry", made.lease.lease_id), SshEndpoint("h0"))


class MisspeltListing(MemoryProvider):
    """The same, in its listing alone."""

    def list_leases(self, run_id):
        listed = super().list_leases(run_id)
        return [
            ListedLease(one.identity, LeaseFacts("memry", one.lease.lease_id)) for one in listed
        ]


class WrongReport(MemoryProvider):
    """Makes a report that can't be used, and no other."""

    report = None

    def start_bootstrap(self, session, context):
        context.report(self.report)


def test_a_node_given_another_nodes_machine_fails_without_destroying_the_machine():
    provider = OneHost()
    with started(provider) as cluster:
        cluster.update_desired(nodes(2, generation=2))
        until(lambda: SHARED in str(cluster.status()), "the reason")
        cluster.update_desired(nodes(1, generation=3))
        [kept] = cluster.wait_converged(timeout=DEADLINE_S).nodes
        assert (kept.node, kept.attempt, kept.ready) == ("g-0", 1, True)
        assert identity("g-0", 1) in provider.world.live


def test_a_new_node_can_use_a_removed_nodes_machine_only_after_the_removal_has_finished():
    provider = OneHost()
    hang = provider.script.destroy("g-0").hang(limit=NEVER)
    with started(provider) as cluster, releasing(hang):
        cluster.update_desired(shape(group("other"), generation=2))
        assert hang.wait_until_reached()
        until(lambda: "which g-0 still has" in str(cluster.status()), "the refusal")
        hang.release()
        [node] = cluster.wait_converged(timeout=DEADLINE_S).nodes
        assert (node.node, node.ready) == ("other-0", True)


@pytest.mark.parametrize("kind", [Misspelt, MisspeltListing])
def test_machines_labelled_with_the_wrong_provider_name_cause_a_single_warning(kind):
    with logged("WARNING") as log, started(kind(), count=3, lease_check=0.02) as cluster:
        until(lambda: cluster.status().warnings, "a warning")
        assert cluster.status().warnings == (MISNAMED,)
    assert log == [f"WARNING {MISNAMED}"]


def test_at_most_32_warnings_are_given_when_a_provider_labels_its_machines_with_wrong_provider_names():
    events = []
    faults = ProviderBugMonitor(ManualClock(at(0)), events.append)
    for number in range(100):
        faults.check_provider_names("memory", [f"memory-{number}"])
    assert (len(events), len(faults.warnings({}.get))) == (32, 32)


@pytest.mark.parametrize(
    ("report", "why"),
    [
        (SwactorJoined(5, "x"), "it names session 5, this is 1048577"),
        (
            "joined",
            "expected BootstrapObserved, BootstrapFailed, SwactorJoined, BootstrapClosed, CommandEnded or CheckObserved: found str",
        ),
    ],
    ids=["wrong session", "no report"],
)
def test_a_providers_invalid_report_on_a_node_is_noted_in_the_status_and_the_nodes_history_and_the_log(
    report, why
):
    provider = WrongReport()
    provider.report = report
    text = f"session 1048577: a bad report was dropped (1 so far): {why}"
    with logged("WARNING") as log, start(provider) as cluster:
        until(lambda: cluster.status().warnings, "a warning")
        assert cluster.status().warnings == (f"g-0: {text}",)
        assert sum(text in line for line in cluster.story("g-0")) == 1
    assert log == [f"WARNING g-0: {text}"]
