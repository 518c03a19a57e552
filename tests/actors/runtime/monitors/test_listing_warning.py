"""The warning about a provider whose periodic listing fails."""

from cluster_reconciler import EventKind, ProviderError
from cluster_reconciler.executors.providers.memory import MemoryProvider
from tests.kits.runtime.cluster_kit import started
from tests.kits.waiting import until


def test_failed_listings_give_one_warning_for_each_cause_and_none_for_a_detail():
    provider = MemoryProvider()
    with started(provider, lease_check=0.01) as cluster:
        for port in range(4711, 4715):
            provider.script.list().fail(ProviderError(f"port {port} is reset"))
        provider.script.list().fail(ProviderError("log in again"), times=None)

        until(lambda: "log in again" in str(cluster.status().warnings), "the latest cause shows")
        cluster.close(drain=False)

    causes = [e.text for e in cluster.events(past=True) if e.kind is EventKind.WARNING]
    assert [text.rpartition(": ")[2] for text in causes] == ["port 4711 is reset", "log in again"]
