"""Decides whether a run ends with its jobs, and which services end with them if it does not."""

from collections.abc import Callable, Sequence

from cluster_reconciler.actors.reports.status import NodeStatus
from cluster_reconciler.actors.runs.manager.run_results import has_jobs
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.system.text import short_name_list
from cluster_reconciler.messages import ClusterShape, NodeGroupId
from cluster_reconciler.messages.lasting_services import lasting_services


class RunEnding:
    """Holds what decides about the end of one run, besides its shape.

    A run ends with its jobs, unless it is kept or a service comes after all of them.  In the latter
    case the other services are stopped while no job has work, so that they do not bill for ever.
    """

    def __init__(
        self, written: Callable[[], ClusterShape], *, is_kept: bool = True, is_once: bool = False
    ) -> None:
        """`written` returns the shape of the file that was applied last."""
        self._written = written
        self.is_kept = is_kept
        """Whether the run and all its services stay up, as with `--keep` or in a program."""
        self.is_once = is_once
        """Whether no service keeps the run up, as with `--once`."""
        self.ended_services: tuple[str, ...] = ()
        """The nodes that were stopped because the jobs had ended, and not by the user."""

    def ends_with_jobs(self, shape: ClusterShape, nodes: Sequence[NodeStatus] = ()) -> bool:
        """Return whether the run ends once its jobs have ended.

        With `nodes`, a service that was skipped after a failed step does not keep the run up.
        """
        return not (self.is_kept or self._lasting_services(shape, nodes))

    def _lasting_services(
        self, shape: ClusterShape, nodes: Sequence[NodeStatus] = ()
    ) -> set[NodeGroupId]:
        if self.is_once:
            return set()
        skipped = {node.group for node in nodes if node.result == "skipped"}
        # Ask the file too, so that scaling a service to 0 does not end the run.
        return lasting_services(shape, skipped) | lasting_services(self._written(), skipped)

    def warnings_about(self, new: ClusterShape, running: ClusterShape) -> list[str]:
        """Return the lines of a plan that say how applying `new` changes the end of the run."""
        if self.is_kept or not has_jobs(new):
            return []
        lasting = set() if self.is_once else lasting_services(new)
        stayed_up = not (has_jobs(running) and self.ends_with_jobs(running))
        if not lasting:
            text = (
                "! the run and its services will end when these jobs finish, unless you add --keep"
            )
            return [text] if stayed_up else []
        lines = [] if stayed_up else [f"~ the run will stay up for {_names(lasting)}, until `down`"]
        lasted = self._lasting_services(running) if has_jobs(running) else running.group_ids()
        if ending := {g.group_id for g in new.service_groups()} & lasted - lasting:
            lines.append(f"! {_names(ending)} will end with the jobs, unless you add --keep")
        return lines

    def stopped_by_user(self, shape: ClusterShape) -> list[str]:
        """Return the nodes that stay stopped until the user starts them."""
        return [node for node in shape.paused() if node not in self.ended_services]

    def stop_or_start_other_services(
        self, cluster: RunningCluster, *, have_jobs_ended: bool
    ) -> None:
        """Stop the services that end with the jobs, or start them again for a job that has work."""
        shape = cluster.internals.shape
        nodes = {n: g.group_id for g in shape.service_groups() for n in shape.tasks_of(g)}
        lasting = self._lasting_services(shape) if have_jobs_ended and not self.is_kept else set()
        unneeded = {node for node, group in nodes.items() if group not in lasting and lasting}
        ended = nodes.keys() & self.ended_services
        if needed := ended - unneeded:
            cluster.start_nodes(sorted(needed))
        if running := unneeded.difference(ended, shape.stopped):
            cluster.stop_nodes(sorted(running))
        self.ended_services = tuple(sorted(ended - needed | running))


def _names(groups: set[NodeGroupId]) -> str:
    return short_name_list(sorted(groups))
