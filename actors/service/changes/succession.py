"""Decides whether a reconciler may make way for a new one, as `restart --reconciler` asks."""

from cluster_reconciler.actors.control.client.selection import hint
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.service.changes.desired_shape import DesiredShape
from cluster_reconciler.actors.shapes.shape_file import Loading
from cluster_reconciler.actors.system.text import listed, printable

ONLY_IDLE_MACHINES = (
    "the jobs have ended, and a new reconciler would end the idle machines; "
    "the next `up` starts one if the file needs it"
)


def why_not_detached(folder: RunFolder) -> str:
    """Return the refusal for a reconciler that belongs to a terminal, a service or a program."""
    record = folder.record()
    if record and record.program:
        return "the reconciler is part of a Python program; start that program again"
    if record and record.background:
        return (
            "the reconciler was started with `up --service`; restart it with its service manager, "
            "which leaves the nodes running"
        )
    return (
        "the reconciler runs in a terminal, not in the background; end it there, "
        "and start it again with `up -d`, adding --resume to keep the results of jobs"
    )


def refuse_to_disturb_nodes(desired: DesiredShape, loading: Loading, folder: RunFolder) -> None:
    """Raise RequestRefused unless a takeover with this file would leave every node as it is.

    A takeover applies the file without showing a plan, so such edits are left to `apply`.
    """
    report = desired.compare(loading, keeps_scales=True)
    if report.faults:
        raise RequestRefused("\n".join(map(str, report.faults)))
    disturbed = [n.node for n in report.nodes if n.restarted or n.change in {"replaced", "removed"}]
    if disturbed:
        effect = f"restart or remove {listed(disturbed)}"
    elif _would_renew_code(desired, loading):
        effect = "also give the tasks your edited code"
    else:
        return
    cause = printable(f"the edits of {loading.file} would {effect}")
    apply = hint(folder, "apply" if disturbed else "apply --no-restart", anywhere=True)
    if report.refused_providers:
        raise RequestRefused(
            f"{cause}; add only the provider's table, restart the reconciler, "
            f"and then make the other edits with {apply}"
        )
    if disturbed:
        raise RequestRefused(f"{cause}; undo them, or run {apply} first")
    raise RequestRefused(f"{cause}; make them with {apply} first")


def _would_renew_code(desired: DesiredShape, loading: Loading) -> bool:
    """Return whether a takeover would change code.  It does so with any edit of the groups."""
    assert loading.loaded is not None, "a file with faults was refused"
    cluster = desired.cluster
    if desired.shape_for(loading.loaded, keeps_scales=True).groups == cluster.shape.groups:
        return False
    nodes = cluster.status().nodes
    return bool(cluster.edited_code()) or any(n.has_old_code and not n.result for n in nodes)
