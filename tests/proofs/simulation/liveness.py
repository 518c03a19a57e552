"""What a life must come to once its faults stop, and how soon.

Where the settings make convergence impossible, the strongest claim that is true stands instead.
"""

from collections import Counter
from datetime import timedelta
from functools import partial

from msgspec import Struct

from cluster_reconciler.actors.system.clock import END_OF_TIME
from cluster_reconciler.decider.state import ATTEMPT_ID_MAX
from cluster_reconciler.messages import NodeIntent, NodeStage, OperationKind
from tests.kits.internals import attempt_count
from tests.proofs.common import stays_silent
from tests.proofs.simulation.changes import start_named_nodes
from tests.proofs.simulation.machines import FATE_SPAN
from tests.proofs.simulation.provider import PAUSES, RETRY_AFTER
from tests.proofs.simulation.schedule import LONGEST_ABSENCE, OWN_TIME
from tests.proofs.simulation.world import LATE

DAY, HOUR = 24 * 3600.0, 3600.0
ATTEMPTS_A_SLOT = 3
"""The most new attempts of one slot after the last fault: for what was failing just then, for a loss
that is noticed later, and for a late message."""

CONVERGED = "converged, then silent for a day"
DRAINED = "drained: nothing is left, then silent for a day"
NO_IDS = "no attempt id left: what has an attempt is ready, or asks for a place; the rest is gone"
NO_PLACE = "fewer places than nodes: all places have ready nodes, the rest only asks, for ever"
NO_TIME = "time itself ends before the bound: safety only"


class Found(Struct, frozen=True):
    """What was shown, after how many seconds, and the bound."""

    claim: str = ""
    after: float | None = None
    bound: float | None = None


_ALLOWANCE = 2 * OWN_TIME.total_seconds()


def show(world):
    """Stop the faults and wait. Raises AssertionError when the claim does not come true in time, or
    something happens after it."""
    limit = _bound(world)
    stop_faults(world)
    world.settle()
    start_named_nodes(world)
    if world.now > END_OF_TIME - timedelta(seconds=2 * limit + 2 * DAY):
        return Found(NO_TIME)
    begun = became = world.now
    slots = {*world.cluster.state.nodes, *world.wanted.nodes}
    attempts = world.cluster.state.next_attempt_id
    quiet = begun + timedelta(seconds=_quiet_after(world))
    claim, reached = _claim(world)
    while not (reached(world) and world.now > quiet):
        passed = (world.now - begun).total_seconds()
        assert passed <= limit, (
            f"not so {passed:g} s after the faults ({claim}), bound {limit:g} s: {_missing(world)}"
        )
        was = reached(world)
        assert world.run_to_next(), f"nothing is ever due again, and yet: {_missing(world)}"
        became = became if was else world.now
        claim, reached = _claim(world)
    made = world.cluster.state.next_attempt_id - attempts
    assert made <= ATTEMPTS_A_SLOT * len(slots), f"{made} attempts for {len(slots)} slots"
    _state_is_true(world)
    if _places(world) is None:
        stays_silent(world, DAY, world.life.safety_tick)
    else:
        _only_asks(world)
    return Found(claim, (became - begun).total_seconds(), limit)


def _bound(world):
    """Seconds from the last fault within which a cluster converges that can. It sums the longest
    that each step can take:

    1. What is under way ends, and a machine that is gone is noticed: `_quiet_after`.
    2. One wait: a backoff, or twice what a provider asked for, with its jitter.
    3. An attempt that will come to nothing ends by its endpoint or join timeout, after a wait.
    4. Cleanup: a look that is conclusive after the settle time and a probe; the cancel timeout; a
       wait for an unfinished destroy, which grows to `max_delay`.
    5. The wait before the restart.
    6. The new attempt gets its endpoint after the provider's delay and a probe, and joins at once.

    Steps 3 to 6 count twice: what went wrong earlier may show only in the new attempt. A lost timer
    adds a safety tick. Limits add nothing, because every call answers at once.
    """
    life, longest = world.life, partial(_longest, world)
    wait = max(longest("max_delay"), 2 * RETRY_AFTER, longest("least_delay"))
    probe = max(longest("endpoint_probe_interval"), longest("least_delay"))
    settle = max(provider.settle_time for provider in life.providers)
    endpoint = max(provider.endpoint_delay for provider in life.providers)
    ends = max(longest("endpoint_timeout"), longest("join_timeout") + _ALLOWANCE) + wait
    cleanup = settle + 2 * probe + longest("cancel_timeout") + _ALLOWANCE + 3 * wait
    again = ends + cleanup + wait + endpoint + 2 * probe + wait
    return _quiet_after(world) + wait + 2 * again + (life.safety_tick if world.wake_lost else 0.0)


def _quiet_after(world):
    """Seconds after which nothing that a fault began is under way, and a missing machine has been
    noticed: by the swarm, or by two listings after the settle time, one of which may be lost."""
    life = world.life
    timeout = max(_longest(world, "operation_timeout"), _longest(world, "least_delay"))
    under_way = max(*PAUSES, *LATE, FATE_SPAN, timeout + _ALLOWANCE, LONGEST_ABSENCE)
    settle = max(provider.settle_time for provider in life.providers)
    return under_way + life.grace + settle + 4 * life.lease_check


def _longest(world, name):
    return max(getattr(policy, name).total_seconds() for policy in world.policies)


def stop_faults(world):
    world.faults.on = False
    for provider, draw in zip(world.providers, world.life.providers, strict=True):
        provider.creates_per_second, provider.capacity = None, draw.capacity
        provider.endpoint_delay = timedelta(seconds=draw.endpoint_delay)
    for identity in sorted(world.swarm.members.keys() - world.live):
        world.swarm.fell_silent(identity)


def _claim(world):
    """The strongest claim that can come true, and whether it has."""
    if world.drained:
        return DRAINED, lambda world: not world.cluster.state.nodes
    if world.cluster.state.next_attempt_id >= ATTEMPT_ID_MAX:
        return NO_IDS, _all_ids_used
    if _places(world) is not None:
        return NO_PLACE, _all_places_taken
    return CONVERGED, lambda world: world.cluster.converged


def _all_ids_used(world):
    desired, nodes = world.wanted.nodes, world.cluster.state.nodes
    may_ask = _places(world) is not None
    return set(nodes) <= set(desired) and all(
        (node.record.ready and node.record.desired == desired[node_id] and node.pending is None)
        or node.record.stage is NodeStage.DESTROYED
        or (may_ask and node.intent is NodeIntent.ACTIVE and node.record.lease is None)
        for node_id, node in nodes.items()
    )


def _places(world):
    """How many nodes of each provider can be ready; None: all that are wanted."""
    wanted = Counter(spec.provider for spec in world.wanted.nodes.values())
    # Machines that a provider said were gone take places for ever.
    ghosts = Counter(world.provider_of[i].kind for i in world.excused & world.live)
    can = {
        provider.kind: wanted[provider.kind]
        if provider.capacity is None
        else min(wanted[provider.kind], max(0, provider.capacity - ghosts[provider.kind]))
        for provider in world.providers
    }
    return can if any(can[kind] < count for kind, count in wanted.items()) else None


def _all_places_taken(world):
    places, desired, nodes = _places(world), world.wanted.nodes, world.cluster.state.nodes
    return (
        places is not None
        and set(nodes) == set(desired)
        and Counter(desired[node].provider for node in world.ready) == Counter(places)
        and all(node.record.desired == desired[node_id] for node_id, node in nodes.items())
    )


def _missing(world):
    nodes, desired = world.cluster.state.nodes, world.wanted.nodes
    return "; ".join(
        f"{node_id} is {nodes.get(node_id, 'not there')}"
        for node_id in sorted({*nodes, *desired})
        if node_id not in nodes or node_id not in desired or not nodes[node_id].record.ready
    )


def _state_is_true(world):
    ready, live = {world.identity(node) for node in world.ready}, world.live - world.excused
    assert live == ready, f"machines {sorted(live)}, ready nodes {sorted(ready)}"
    named = {lease.identity for check in world.checks for lease in check.unknown}
    # Without ids a destroyed node stays, and with it an attempt that still counts as known.
    lied_about = world.live & world.excused - set(map(world.identity, world.cluster.state.nodes))
    assert named == lied_about, f"left are {sorted(lied_about)}, named {sorted(named)}"
    kept = len(ready) if _places(world) is None else len(world.cluster.state.nodes)
    found = attempt_count(world.executors)
    assert found <= kept, f"the executors remember {found} attempts, {kept} may have a future"


def _only_asks(world):
    """Ready nodes stay so; the others try their create again, and nothing else."""
    ready, dispatched = world.ready, len(world.dispatched)
    world.run(HOUR)
    assert world.ready == ready, f"ready were {sorted(ready)}, now {sorted(world.ready)}"
    kinds = {kind for _, kind in world.dispatched[dispatched:]}
    assert kinds <= {OperationKind.CREATE_LEASE}, f"more than creates was tried: {sorted(kinds)}"
