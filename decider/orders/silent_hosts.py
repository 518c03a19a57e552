"""Chooses the jobs that start again elsewhere because their host has stopped answering.

A job runs on without contact, so silence never proves that it has stopped.  Yet a dead host must
not hold up a run for ever.  So a job is abandoned after `LONE_SILENCE` in which another host has
answered, provided that a second copy can start at once, and can do no harm.

A monitor reports the silent nodes at each check, and asks the provider for a free slot.
"""

from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import NamedTuple

from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.standstill import SUSPENSION_THRESHOLD
from cluster_reconciler.decider.state import ManagedNode, life_of, lifecycle_of
from cluster_reconciler.messages import AttemptIdentity, LogicalNodeSpec
from cluster_reconciler.messages.boot import NO_TIME

LONE_SILENCE = timedelta(minutes=10)
WARN_AFTER = timedelta(seconds=10)
"""The silence after which the user is warned.  A computer that wakes up reconnects sooner."""
PAUSE = timedelta(seconds=30)
"""The time between two searches for a free slot.  It lets an abandoned job take its new slot, so
that no second job is abandoned for the same slot.
"""


class SilenceCount(NamedTuple):
    """The result of one check of the jobs on silent hosts."""

    counted: dict[AttemptIdentity, timedelta]
    """How much of `LONE_SILENCE` each job has waited.  Pass this to the next check."""
    due: dict[AttemptIdentity, LogicalNodeSpec]
    """At most one job of each group.  Abandon only the first for which a slot is free."""


def count_silence(
    counted: Mapping[AttemptIdentity, timedelta],
    silent: Mapping[AttemptIdentity, ManagedNode | None],
    step: timedelta,
    desired: ExpandedShape,
) -> SilenceCount:
    """Add `step`, the time since the previous check, to the wait of each job that may move.

    `silent` has the nodes whose host is silent while another host answers.  The wait of any other
    node begins anew.  A long step counts only briefly, because the reconciler was suspended.
    """
    step = min(step, SUSPENSION_THRESHOLD)
    specs = {
        identity: node.record.desired
        for identity, node in silent.items()
        if node and node.attempt == identity.attempt and _may_start_second_copy(node, desired)
    }
    waits = {identity: counted.get(identity, NO_TIME) + step for identity in specs}
    due = {specs[job].group_id: job for job, wait in waits.items() if wait >= LONE_SILENCE}
    if due:
        waits = {identity: min(wait, LONE_SILENCE - PAUSE) for identity, wait in waits.items()}
    return SilenceCount(waits, {job: specs[job] for job in due.values()})


def count_host_silence(
    counted: Mapping[str, timedelta], silent: Iterable[str], step: timedelta
) -> dict[str, timedelta]:
    """Return for how long the reconciler has watched each host be silent, up to this check.

    `counted` is the result of the previous check, which was `step` ago.
    """
    step = min(step, SUSPENSION_THRESHOLD)
    return {host: counted[host] + step if host in counted else NO_TIME for host in silent}


def _may_start_second_copy(node: ManagedNode, desired: ExpandedShape) -> bool:
    """Return whether the node is an unfinished job with a try left, and a folder of its own."""
    spec, life, job = node.record.desired, life_of(node), lifecycle_of(node)
    is_wanted = spec.logical_node_id in desired.nodes and not life.has_succeeded
    # The loss of the host uses up the present try, unless that try has ended already.
    has_try_left = life.tries + (life.end is None) < job.tries
    return job.is_job and is_wanted and has_try_left and not spec.shape.options.get("workdir")
