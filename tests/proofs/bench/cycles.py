"""Measure the decider alone, without a driver or messages: its cycles and its memory."""

import sys
from collections import deque
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from enum import Enum
from statistics import median
from time import perf_counter_ns
from types import FunctionType, MethodType, ModuleType

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.decider import (
    ClusterState,
    IncrementalReconciler,
    expand_shape,
    reconcile,
)
from cluster_reconciler.decider.folding.observe import observe
from cluster_reconciler.messages import LogicalNodeId, NodeLost
from tests.kits.driver.loop import ReadyCluster
from tests.kits.driver.replies import POLICY
from tests.kits.stopwatch import (
    evenly_spaced_sample,
    gc_disabled,
    measure_cpu_microseconds,
)

_UNCOUNTED_TYPES = (type, Enum, FunctionType, MethodType, ModuleType)


def cycle_cost(ready: ReadyCluster, *, turns: int, planned: int) -> dict[str, float]:
    """Measure how long the decider takes to plan for `ready`, a cluster whose nodes all run.

    Return these times in microseconds, and the ratio of a full cycle to each of the other two:

    - `full_pass`: planning for the whole cluster, per node.
    - `bare_walk`: a plain loop over the cluster, per node, as a baseline.
    - `plan`: replanning after one node is lost (median wall time of up to `planned` losses).

    Each is the best of `turns` repetitions, because other programs can only add time.
    """
    state, desired = ready.state.copied(), ready.desired
    latest = max(node.ready_at for node in state.nodes.values() if node.ready_at is not None)
    now = latest + POLICY.stable_after + timedelta(seconds=1)
    planner = IncrementalReconciler()
    planner.reconcile(state, desired, now)
    nodes = list(state.nodes)

    def run_full_cycle() -> None:
        """Run one planning cycle over all nodes, and assert that it finds nothing to do."""
        actions = reconcile(state, desired, now).actions
        assert not actions, "there is something to do"

    def run_baseline_loop() -> None:
        """Visit every node without planning anything, as a baseline for the timings."""
        idle = count_idle_nodes(state, desired.nodes)
        assert idle == len(state.nodes), "something is pending"

    fulls, walks, plans = [], [], []
    with gc_disabled():
        for turn in range(turns):
            fulls.append(measure_cpu_microseconds(run_full_cycle))
            walks.append(measure_cpu_microseconds(run_baseline_loop))
            # Rotate the list, so that each repetition simulates the failure of different nodes.
            first = turn % len(nodes)
            chosen = evenly_spaced_sample(nodes[first:] + nodes[:first], planned)
            plans.append(
                median(_time_plan_after_loss(planner, state, ready, now, n) for n in chosen)
            )
    return {
        "full_pass": min(fulls) / len(nodes),
        "bare_walk": min(walks) / len(nodes),
        "full_pass_to_walk": min(fulls) / min(walks),
        "plan": min(plans),
        "full_pass_to_plan": min(fulls) / min(plans),
    }


def count_idle_nodes(state: ClusterState, wanted: Iterable[LogicalNodeId]) -> int:
    """Look up each wanted node, and return how many have no operation pending.

    This is the benchmark's baseline: the least work that a planning cycle over all nodes must do.
    """
    nodes = state.nodes
    idle = 0
    for node_id in wanted:
        if nodes[node_id].pending is None:
            idle += 1
    return idle


def _time_plan_after_loss(
    planner: IncrementalReconciler,
    state: ClusterState,
    ready: ReadyCluster,
    now: datetime,
    node_id: LogicalNodeId,
) -> float:
    """Mark one node as lost, and return how many microseconds the planner takes to react.

    The node's state is restored afterwards.
    """
    before = state.nodes[node_id]
    state.nodes[node_id] = observe(before, NodeLost("its power failed"), now, POLICY)
    planner.touch(node_id)
    # Measure wall time, because reading the CPU clock takes nearly a microsecond, and planning
    # takes only a few.
    begun = perf_counter_ns()
    actions = planner.reconcile(state, ready.desired, now).actions
    time = (perf_counter_ns() - begun) / 1000
    assert len(actions) == 1, f"one node was lost, the plan has {len(actions)} actions"
    state.nodes[node_id] = before
    planner.touch(node_id)
    planner.reconcile(state, ready.desired, now)
    return time


def measure_memory_per_node(ready: ReadyCluster) -> dict[str, float]:
    """Return the memory used by the desired shape, the cluster state and the planner, each in bytes
    per node.

    They are measured in that order, and an object that was already counted is not counted again.
    The planner is measured both when idle and when it has an action for every node.
    """
    nodes = len(ready.state.nodes)
    seen: set[int] = set()
    desired = deep_size_bytes(ready.desired, seen)
    state = deep_size_bytes(ready.state, seen)
    now = max(node.ready_at for node in ready.state.nodes.values() if node.ready_at is not None)
    at_rest, busy = IncrementalReconciler(), IncrementalReconciler()
    at_rest.reconcile(ready.state, ready.desired, now)
    nothing = expand_shape(replace(ready.desired.shape, generation=2, groups=()))
    actions = len(busy.reconcile(ready.state, nothing, now).actions)
    assert actions == nodes, f"all {nodes} nodes are to go, but the plan has {actions} actions"
    return {
        "memory_state": state / nodes,
        "memory_shape": desired / nodes,
        "memory_planner": deep_size_bytes(at_rest, seen) / nodes,
        "memory_planner_busy": deep_size_bytes(busy, seen) / nodes,
    }


def deep_size_bytes(value: object, seen: set[int]) -> int:
    """Return the bytes of a value and everything it contains, except objects in `seen`.

    This adds the counted objects to `seen`.  What the allocator adds by rounding up, or keeps in
    reserve, is not included.
    """
    total, waiting = 0, [value]
    while waiting:
        item = waiting.pop()
        if id(item) in seen or isinstance(item, _UNCOUNTED_TYPES):
            continue
        seen.add(id(item))
        total += sys.getsizeof(item)
        waiting.extend(_contained_objects(item))
    return total


def _contained_objects(value: object) -> Iterable[object]:
    """Return the objects that `value` holds directly, such as its fields, keys or items."""
    if isinstance(value, Struct):
        return [getattr(value, name) for name in value.__struct_fields__]
    if isinstance(value, Mapping):
        return [*value.keys(), *value.values()]
    if isinstance(value, list | tuple | set | frozenset | deque):
        return value
    attributes = getattr(value, "__dict__", None)
    return (attributes,) if isinstance(attributes, dict) else ()
