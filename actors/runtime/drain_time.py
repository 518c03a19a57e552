"""How long a drain may take, by the stop times of its nodes."""

from collections import defaultdict
from collections.abc import Collection, Mapping
from datetime import timedelta
from math import ceil

from cluster_reconciler.executors.durations import DRAIN_TIMEOUT, format_duration
from cluster_reconciler.messages import LogicalNodeSpec, ProviderKind, ProviderLimits
from cluster_reconciler.messages.boot import KILL_TIME, NO_TIME

SPARE_TIME = timedelta(minutes=1)
"""For the rest of a drain: calls that are under way, retries, and the last listing."""

Limits = Mapping[ProviderKind, ProviderLimits]


def default_limit(nodes: Collection[LogicalNodeSpec], limits: Limits) -> timedelta:
    """The limit of a drain for which none was given."""
    return max(DRAIN_TIMEOUT, _time_to_stop(nodes, limits, KILL_TIME) + SPARE_TIME)


def why_too_short(limit: timedelta, nodes: Collection[LogicalNodeSpec], limits: Limits) -> str:
    """A warning, or "" if every node gets its stop time within the limit."""
    needed = _time_to_stop(nodes, limits, NO_TIME)
    if not needed or limit >= needed:
        return ""
    in_rounds = needed > max(node.boot.stop_time for node in nodes)
    return (
        f"the drain timeout is {format_duration(max(limit, NO_TIME))}, but the nodes may need "
        f"{format_duration(needed)} to stop (stop_time{', in rounds of in_flight' * in_rounds}); "
        "raise the timeout or leave it out"
    )


def _time_to_stop(nodes: Collection[LogicalNodeSpec], limits: Limits, more: timedelta) -> timedelta:
    """The longest it takes, in any order, if each command needs its stop time and `more`."""
    calls: dict[ProviderKind, list[timedelta]] = defaultdict(list)
    for node in nodes:
        if node.boot.start_swactor_command:
            calls[node.provider].append(node.boot.stop_time + more)
    needed = NO_TIME
    for provider, times in calls.items():
        places, longest = limits.get(provider, ProviderLimits()).in_flight, max(times)
        in_rounds = longest * ceil(len(times) / places)
        # Closer where few nodes are slow: all places are busy until the last call begins.
        slowest_last = (sum(times, NO_TIME) - longest) / places + longest
        needed = max(needed, min(in_rounds, slowest_last))
    return needed
