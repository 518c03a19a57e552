"""Tells the user how the services' inputs and variables differ from the applied ones, and what
`apply` does about that.
"""

from collections.abc import Iterator

from msgspec import Struct

from cluster_reconciler.actors.runs.control.api.variables import Variables
from cluster_reconciler.actors.runs.control.client.selection import hint
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.system.text import counted, printable, short_name_list
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, NodeGroupId
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.service_version import ServiceVersion, Versions


class VersionChange(Struct, frozen=True):
    """What a new version does to a service."""

    cause: str
    nodes: tuple[LogicalNodeId, ...]
    """The nodes that must restart.  After an undone change, the others have this version already.
    """

    def plan_line(self, group: str) -> str:
        """Return the line that describes this change in the plan of `apply`."""
        effect = f"restarts {counted(len(self.nodes), 'node')}" if self.nodes else ""
        effect = effect or "applies to the nodes that start from now on"
        return printable(f"~ {group}: {self.cause}; that {effect}")


def version_changes(
    cluster: RunningCluster, versions: Versions, shape: ClusterShape
) -> dict[str, VersionChange]:
    """Return, by group, what it does to apply these versions together with `shape`."""
    desired, nodes = cluster.internals.view.desired, cluster.internals.view.nodes()
    changes: dict[str, VersionChange] = {}
    for group, new in versions.items():
        applied = desired.shape.version_of(group)
        if applied.differs_from(new):
            members = (n for g in shape.groups if g.group_id == group for n in shape.tasks_of(g))
            running = (n for n in members if n in desired.nodes and n in nodes)
            outdated = tuple(name for name in running if nodes[name].version.differs_from(new))
            changes[group] = VersionChange(_describe_difference(applied, new), outdated)
    return changes


def _describe_difference(old: ServiceVersion, new: ServiceVersion) -> str:
    inputs = (f"the input {name}" for name in old.changed_inputs(new))
    jobs = old.results.changed_jobs(new.results) if old.results and new.results else ()
    results = (f"the result of {step}" for step in sorted(set(map(group_of, jobs))))
    names = [*results, *inputs, *(f"${name}" for name in old.changed_variables(new))]
    return f"{short_name_list(names)} changed"


def outdated_inputs(cluster: RunningCluster, folder: RunFolder) -> tuple[str, ...]:
    """Return a message for each service whose input files differ from the applied ones."""
    desired, messages = cluster.internals.view.desired, []
    for group, inputs in sorted(cluster.internals.versions.changed_inputs().items()):
        if names := [name for name in desired.members.get(group, ()) if name in desired.nodes]:
            messages.append(
                f"outdated inputs on {short_name_list(names)}: {short_name_list(inputs)} changed "
                f"after the upload; {_command_to_renew(group, folder)} rolls that out"
            )
    return tuple(map(printable, messages))


def other_plain_values(
    cluster: RunningCluster, folder: RunFolder, caller: Variables | None
) -> Iterator[str]:
    """Yield a message for each service whose applied `plain-env:` values the caller has changed."""
    if caller is None or not _has_shape_file(folder):
        return
    for group, applied in cluster.shape.versions.items():
        values = applied.variables.items()
        if names := [f"${name}" for name, value in values if caller.differs_from(name, value)]:
            yield printable(
                f"{group} has another value of {short_name_list(names)} than this shell; "
                f"{hint(folder, 'apply', anywhere=True)} rolls yours out"
            )


def _command_to_renew(group: NodeGroupId, folder: RunFolder) -> str:
    if _has_shape_file(folder):
        return hint(folder, "apply", anywhere=True)
    return hint(folder, "restart --new-machine", group, anywhere=True)


def _has_shape_file(folder: RunFolder) -> bool:
    """Return whether the user has a shape file to apply."""
    record = folder.record()
    return bool(record and record.file and not record.is_command)
