"""Counts identical failures, so that a client stops waiting for a node that cannot start."""

import re
from collections import Counter

from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.runs.control.api.reports import RunEvent
from cluster_reconciler.messages import Step

TRIES_MAX = 5
"""`--once` gives up when a node has failed this many times in the same way."""

_HAS_MACHINE = {Step.MACHINE_CREATED, Step.MACHINE_REACHABLE}


class RepeatedFailureCounter:
    """Counts how often each node has failed in the same way.  Not thread-safe."""

    def __init__(self, *, only_waits: bool = False) -> None:
        self._only_waits = only_waits
        self._ends: Counter[tuple[str, str]] = Counter()
        self._refusals: Counter[tuple[str, str]] = Counter()
        self._machines: dict[str, int | None] = {}
        """The number of each node's latest attempt that got a machine.  A retry in any other
        attempt counts as a failure to get a machine.
        """

    def count_failure_and_why_give_up(self, event: ClusterEvent | RunEvent) -> str | None:
        """Count `event` if it is a failure, and decide whether to stop waiting for its node.

        Return an explanation for the user when the node has failed `TRIES_MAX` times in the same
        way.  Otherwise return None.
        """
        node = str(event.node)
        if event.step in _HAS_MACHINE:
            if node not in self._machines:
                # A node has got its first machine, so forget all refusals.  The provider may only
                # be limiting its rate, in which case the other nodes will get machines too.
                self._refusals.clear()
            self._machines[node] = event.attempt
        if event.kind == EventKind.FAILED:
            counts, lead, again = self._ends, node, "restart it"
        elif event.kind == EventKind.RETRY and self._machines.get(node) != event.attempt:
            counts, lead, again = self._refusals, f"{node} gets no machine:", "ask"
        else:
            return None
        cause = event.cause
        way = node, re.sub(r"\d+", "0", cause)
        counts[way] += 1
        if counts[way] != TRIES_MAX or event.step == Step.TRANSIENT_FAILURE:
            return None
        if self._only_waits:
            return (
                f"{lead} {cause}\n"
                f"it failed {TRIES_MAX} times the same way; no longer waiting for it"
            )
        return (
            f"{lead} {cause}\nit failed {TRIES_MAX} times the same way, so `up --once` does not "
            f"{again} again; to go on trying for an hour, add `--timeout 1h`"
        )
