"""What an incremental reconciler keeps, as a value: with equal values two of them go on alike.

Entries that no longer count are left out.
"""

from datetime import datetime

from msgspec import Struct

from cluster_reconciler.decider.limits import ConcurrencyLimitKey, Turn
from cluster_reconciler.decider.plan import NodeDecision
from cluster_reconciler.messages import LogicalNodeId


class Kept(Struct, frozen=True):
    decisions: dict[LogicalNodeId, NodeDecision]
    open: frozenset[LogicalNodeId]
    alarms: frozenset[tuple[datetime, LogicalNodeId]]
    turns: frozenset[tuple[datetime, LogicalNodeId]]
    queues: dict[ConcurrencyLimitKey, frozenset[tuple[Turn, LogicalNodeId]]]
    waiting: frozenset[LogicalNodeId]
    occupied: dict[LogicalNodeId, ConcurrencyLimitKey]
    in_flight: dict[ConcurrencyLimitKey, int]


def kept_by(incremental):
    waiting = {gate: _entries(queue) for gate, queue in incremental._queues.items()}
    return Kept(
        decisions=dict(incremental._kept),
        open=frozenset(incremental._open),
        alarms=_entries(incremental._alarms),
        turns=_entries(incremental._moments),
        queues={gate: entries for gate, entries in waiting.items() if entries},
        waiting=frozenset(incremental.waiting),
        occupied=dict(incremental._occupied),
        in_flight=_in_flight(incremental),
    )


def keep_the_same(one, other):
    """Whether `kept_by` is the same for both, but faster."""
    return (
        one._kept == other._kept
        and one._open == other._open
        and one.waiting == other.waiting
        and one._occupied == other._occupied
        and _are_equal(one._alarms, other._alarms)
        and _are_equal(one._moments, other._moments)
        and _in_flight(one) == _in_flight(other)
        and all(
            _are_equal(one._queues[gate], other._queues[gate])
            for gate in one._queues.keys() | other._queues.keys()
        )
    )


def _entries(heap):
    return frozenset(_believed(heap))


def _believed(heap):
    kept = heap._kept
    return [(entry[0], entry[2]) for entry in heap._entries if kept.get(entry[2]) is entry[3]]


def _are_equal(one, other):
    ours, theirs = _believed(one), _believed(other)
    return ours == theirs or frozenset(ours) == frozenset(theirs)


def _in_flight(incremental):
    return {gate: count for gate, count in incremental._in_flight.items() if count}
