"""What several proofs share."""

from datetime import timedelta

from cluster_reconciler.actors.runtime.monitors.leases import MachineListMonitor


def lease_check(world, provider, seconds, is_alive, lost):
    """The product's check of a provider's listing, in a stepped world."""

    def known():
        return {
            world.identity(node_id): node.record.lease and node.record.lease.lease_id
            for node_id, node in world.cluster.state.nodes.items()
            if node.record.desired.provider == provider.kind
        }

    return MachineListMonitor(
        provider,
        world.cluster.desired.run_id,
        timedelta(seconds=seconds),
        world.cluster.clock,
        known=known,
        is_alive=is_alive,
        missing=lost,
        warn=lambda _topic, _text: None,
    )


def stays_silent(world, seconds, safety_tick=None):
    """Let time pass. Nothing may happen but the cycles of the safety tick."""
    cluster = world.cluster
    before, passes, events = cluster.state, cluster.passes, len(cluster.events)
    world.run(seconds)
    assert cluster.state == before, f"not silent: {before} became {cluster.state}"
    assert cluster.events[events:] == (), f"not silent: {cluster.events[events:]}"
    ran, ticks = cluster.passes - passes, seconds // safety_tick if safety_tick else 0
    assert abs(ran - ticks) <= min(ticks, 1), f"not silent: {ran} passes in {ticks} safety ticks"
