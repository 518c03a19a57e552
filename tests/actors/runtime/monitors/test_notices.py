"""What a provider tells between calls reaches the status and the events."""

from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler import EventKind
from cluster_reconciler.actors.runs.manager.status_view import describe_node_counts
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.executors.provider import Wait
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import BootSpec, WaitKind
from tests.kits.runtime.cluster_kit import first, identity, started


class Telling(MemoryProvider):
    def send_notices_to(self, notices):
        self.notices = notices


def test_status_shows_a_node_as_unreachable_only_while_its_provider_reports_it_unreachable():
    with started(provider := Telling(), count=2) as cluster:
        one, other = cluster.status().nodes
        wait = Wait("its host to answer", 600, unreachable=True)
        provider.notices.waits(identity(one.node, one.attempt), wait)
        provider.notices.waits(identity(other.node, 99), wait)  # Not its present attempt.

        status = cluster.status()
        assert describe_node_counts(status) == "1 of 2 nodes are running, 1 unreachable"
        assert status.nodes[0].waits_for == "its host to answer"
        assert timedelta(minutes=9) < status.nodes[0].until - status.at <= timedelta(minutes=10)

        provider.notices.waits(identity(one.node, one.attempt), None)
        assert describe_node_counts(cluster.status()) == "2 of 2 nodes are running"


def test_status_shows_only_a_providers_latest_warning_on_each_topic():
    with started(provider := Telling()) as cluster:
        provider.notices.warn("host", "it is slow")
        provider.notices.warn("host", "it is silent")
        assert cluster.status().warnings == ("it is silent",)
        provider.notices.warn("host", None)
        assert cluster.status().warnings == ()


def test_provider_progress_is_published_as_a_cluster_event():
    with started(provider := Telling()) as cluster:
        events = cluster.events()
        provider.notices.progress("pulling: 50 %")
        event = first(events, EventKind.PROGRESS)
        assert (event.node, event.text) == (None, "pulling: 50 %")


def test_a_nodes_secret_is_masked_in_every_text_of_a_provider(monkeypatch):
    monkeypatch.setenv("MINE", secret := "made-up-secret")
    with_secret = replace(group(count=1), boot=BootSpec(env={"KEY": "env:MINE"}))
    with started(provider := Telling(), shape=shape(with_secret)) as cluster:
        events, (node,) = cluster.events(), cluster.status().nodes
        its, text = identity(node.node, node.attempt), f"a login with {secret}"

        provider.notices.warn("login", text)
        provider.notices.progress(text)
        provider.notices.waits(its, Wait(text, kind=WaitKind.NEVER_STARTS, obstacle=text))

        status = cluster.status()
        shown = [first(events, kind).text for kind in (EventKind.PROGRESS, EventKind.BLOCKED)]
        assert [*shown, *status.warnings, status.nodes[0].waits_for] == ["a login with ***"] * 4
