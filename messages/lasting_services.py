"""Finds the services that keep a run up after its jobs have ended."""

from collections.abc import Container, Iterable, Mapping

from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.ids import NodeGroupId
from cluster_reconciler.messages.shape import ClusterShape

_Needs = Mapping[NodeGroupId, set[NodeGroupId]]


def lasting_services(shape: ClusterShape, skipped: Container[str] = ()) -> set[NodeGroupId]:
    """Return the services that come after all jobs, and the services whose addresses these need.

    A service comes after the jobs in its `after`, and after whatever precedes those jobs or the
    services whose addresses it needs.  It is left out if it depends on a `skipped` service.
    """
    services = [g for g in shape.service_groups() if g.count]
    if not any(service.after for service in services):
        return set()
    jobs = {job.group_id for job in shape.job_groups() if job.count or job.open_matrix}
    addressed = {
        name: {group_of(node) for _, node in references}
        for name, references in shape.references().items()
    }
    needs = {g.group_id: {*g.after, *addressed.get(g.group_id, ())} for g in shape.groups}
    lasting = set()
    for service in services:
        peers = reachable([service.group_id], addressed)
        if jobs and jobs <= reachable(peers, needs) and not any(p in skipped for p in peers):
            lasting |= peers
    return lasting


def reachable(first: Iterable[NodeGroupId], needs: _Needs) -> set[NodeGroupId]:
    """Return the groups in `first`, and all that they need directly or indirectly."""
    found = new = set(first)
    while new := {other for name in new for other in needs.get(name, ())} - found:
        found = found | new
    return found
