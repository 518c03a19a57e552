"""One provider whose calls block for minutes, one that refuses, and one that works, in one cluster.

`driver/test_world_storms.py` has the same in virtual time, with many more nodes.
"""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors import Cluster
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.executors.providers.memory import CallKind, MemoryProvider
from cluster_reconciler.messages import BootSpec, Lifecycle
from tests.kits.runtime.cluster_kit import QUICK
from tests.kits.waiting import DEADLINE, until

pytestmark = pytest.mark.usefixtures("quiet_log")

REFUSAL = "template t-1 is not valid"
OF_LIVES = {CallKind.STOP_COMMAND, CallKind.FETCH_OUTPUTS}
WITH_OUTPUTS = BootSpec(lifecycle=Lifecycle(outputs=("log",), outputs_to="/results"))


def block(script, kind):
    """Let the calls of this kind block, and let the nodes need one."""
    calls = {
        CallKind.CREATE_LEASE: script.create, CallKind.FIND_LEASE: script.find,
        CallKind.LOOKUP_ENDPOINT: script.lookup, CallKind.START_BOOTSTRAP: script.start,
        CallKind.FIND_BOOTSTRAP: script.find_session, CallKind.ACCEPT_CONVERGENCE: script.accept,
        CallKind.CANCEL_BOOTSTRAP: script.cancel, CallKind.DESTROY_LEASE: script.destroy,
        CallKind.LIST_LEASES: script.list, CallKind.STOP_COMMAND: script.stop,
        CallKind.FETCH_OUTPUTS: script.fetch,
    }  # fmt: skip
    if kind is CallKind.FIND_LEASE:
        script.create().lose_reply(times=None)
    if kind is CallKind.FIND_BOOTSTRAP:
        script.start().lose_reply(times=None)
    if kind is CallKind.CANCEL_BOOTSTRAP:
        script.start().never_join(times=None)
    # The cluster does not start without the first listing.
    skip = 1 if kind is CallKind.LIST_LEASES else 0
    return calls[kind](skip=skip).hang(times=None, limit=timedelta(minutes=10))


def wanted(generation, kind, **counts):
    boot = WITH_OUTPUTS if kind in OF_LIVES else BootSpec()
    groups = (replace(group(name, n), provider=name, boot=boot) for name, n in counts.items())
    return shape(*groups, generation=generation)


@pytest.mark.slow
@pytest.mark.parametrize("kind", list(CallKind))
def test_a_blocked_provider_call_does_not_delay_nodes_of_other_providers(kind):
    slow, picky, _ = providers = [MemoryProvider(name) for name in ("slow", "picky", "good")]
    hang = block(slow.script, kind)
    picky.script.create().refuse(REFUSAL, times=None)
    cluster = Cluster.start(
        wanted(1, kind, slow=3, picky=2, good=5), providers=providers, retry=QUICK, lease_check=0.1
    )

    def of(name):
        return [node for node in cluster.status().nodes if node.group == name]

    def wait_for(name, count, holds):
        done = lambda: sum(map(bool, map(holds, of(name)))) == count
        until(done, f"{count} of {name}")

    try:
        # The working group becomes ready, and the refusing one shows why it does not.
        wait_for("good", 5, lambda node: node.ready)
        wait_for("picky", 2, lambda node: node.last_error == REFUSAL)
        leases = {node.node: node.lease_id for node in of("good")}

        # The blocked group is deleted when it has come to the call, and the working one still grows.
        wait_for("slow", 3, lambda node: node.stage != "new")
        if kind is CallKind.CANCEL_BOOTSTRAP:
            wait_for("slow", 3, lambda node: node.session_id)
        elif kind in {CallKind.DESTROY_LEASE, *OF_LIVES}:
            wait_for("slow", 3, lambda node: node.ready)
        else:
            assert hang.wait_until_reached(DEADLINE)
        cluster.update_desired(wanted(2, kind, slow=0, picky=2, good=6))
        wait_for("good", 6, lambda node: node.ready)
        assert hang.wait_until_reached(DEADLINE)

        assert leases.items() <= {node.node: node.lease_id for node in of("good")}.items()
    finally:
        slow.script.clear()
        cluster.close(drain=False)
