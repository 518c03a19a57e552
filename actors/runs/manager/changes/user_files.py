"""Tells the user where a service depends on files of which the run keeps no copy."""

from collections.abc import Container, Iterable, Iterator

from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.service_versions import linking_providers
from cluster_reconciler.actors.system.text import printable, short_name_list
from cluster_reconciler.executors.made_from import sources_of
from cluster_reconciler.executors.providers.common.options import SAME_FOLDER
from cluster_reconciler.messages import ClusterShape, WaitKind


def refuse_unapplied_inputs(cluster: RunningCluster, groups: Iterable[str]) -> None:
    """Raise RequestRefused if a new replica of one of these groups would wait for `apply`."""
    nodes = cluster.internals.view.nodes().values()
    serving = {*groups} & {node.record.group_id for node in nodes if node.record.ready}
    changed = cluster.internals.versions.changed_inputs(missing=True) if serving else {}
    for group, lost in changed.items():
        if group in serving:
            raise RequestRefused(
                printable(
                    f"nothing was changed, because the input {short_name_list(lost)} of {group} "
                    "has changed since its replicas got it, and a new replica needs the same "
                    "files; run `apply` first, or restore those files"
                )
            )


def waits_for_apply(cluster: RunningCluster, status: ClusterStatus) -> Iterator[str]:
    """Yield a line for each replica that gets no machine until its inputs are applied."""
    waiting = (node for node in status.nodes if node.wait_kind is WaitKind.CHANGED_INPUTS)
    for node in waiting:
        # Check the files again, because a node's wait lasts until its next poll.
        if node.group in cluster.internals.versions.changed_inputs(missing=True):
            yield f"{node.node} waits for {node.waits_for}"


def in_place_lines(
    cluster: RunningCluster, shape: ClusterShape, kept: Container[str]
) -> Iterator[str]:
    """Yield a plan's line for each of the `kept` services that reads the user's files in place."""
    linking = linking_providers(cluster.internals.providers)
    for group in (g for g in shape.service_groups() if g.group_id in kept):
        files = []
        for alone in group.on_each_provider():
            if workdir := alone.shape.options.get("workdir"):
                files.append(f"its workdir {workdir.removesuffix(SAME_FOLDER)}")
            if alone.provider in linking:
                files += (f"the input {name}" for name in sources_of(alone, None).input_files())
        if files:
            yield printable(
                f"! {group.group_id} reads {short_name_list([*dict.fromkeys(files)])} in place, so "
                f"`apply` sees no change there; `restart {group.group_id}` loads a change"
            )
