"""Decides whether a reconciler may make way for a new one, as `restart --reconciler` asks."""

from cluster_reconciler.actors.runs.control.client.selection import hint
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.manager.changes.desired_shape import ShapeFileApplier
from cluster_reconciler.actors.runs.manager.run_identity import is_stored_unedited
from cluster_reconciler.actors.runs.shape_files.shape_file import Loading
from cluster_reconciler.actors.system.text import printable, short_name_list

ONLY_IDLE_MACHINES = (
    "the jobs have ended, and a new reconciler would end the idle machines; "
    "the next `up` starts one if the file needs it"
)


def why_reconciler_cannot_restart(folder: RunFolder) -> str:
    """Return the message that refuses `restart --reconciler` because the reconciler runs in a
    terminal, under a service manager or inside a Python program.
    """
    record = folder.record()
    if record and record.program:
        return "the reconciler is part of a Python program; start that program again"
    if record and record.background:
        return (
            "the reconciler was started with `up --service`; restart it with its service manager, "
            "which leaves the nodes running"
        )
    return (
        "the reconciler was started without -d; end the run with Ctrl-C or `down`, "
        "and start it again with `up -d`, adding --resume to keep the results of jobs"
    )


def refuse_disruptive_takeover(
    desired: ShapeFileApplier, loading: Loading, folder: RunFolder
) -> None:
    """Raise RequestRefused unless a takeover with this file would leave every node as it is.

    A takeover applies the file without showing a plan, so such edits are left to `apply`.
    """
    new = loading.loaded
    if new and new.hazards and not is_stored_unedited(folder.record(), new):
        raise RequestRefused("\n".join(map(str, new.hazard_faults())))
    report = desired.plan_file_changes(loading, keeps_scales=True)
    if report.faults:
        raise RequestRefused("\n".join(map(str, report.faults)))
    disturbed = [n.node for n in report.nodes if n.restarted or n.change in {"replaced", "removed"}]
    if disturbed:
        effect = f"restart or remove {short_name_list(disturbed)}"
    elif _takeover_would_update_code(desired, loading):
        effect = "also give the tasks your edited code"
    else:
        return
    cause = printable(f"the edits of {loading.file} would {effect}")
    apply = hint(folder, "apply" if disturbed else "apply --no-restart", anywhere=True)
    if report.refused_providers:
        raise RequestRefused(
            f"cannot restart the reconciler: {cause}; to use a new provider, first add only the "
            "provider's table to the file, restart the reconciler, and then make the other edits "
            f"with {apply}"
        )
    if disturbed:
        raise RequestRefused(
            f"cannot restart the reconciler: {cause}; undo the edits, or run {apply} first"
        )
    raise RequestRefused(f"cannot restart the reconciler: {cause}; run {apply} first")


def _takeover_would_update_code(desired: ShapeFileApplier, loading: Loading) -> bool:
    """Return whether restarting the reconciler would give tasks a newer version of the user's code.

    A new reconciler picks up edited code whenever any group in the shape file has changed.
    """
    assert loading.loaded is not None, "an invalid shape file must have been refused"
    cluster = desired.cluster
    if (
        desired.shape_after_applying(loading.loaded, keeps_scales=True).groups
        == cluster.shape.groups
    ):
        return False
    nodes = cluster.status().nodes
    return bool(cluster.edited_code()) or any(n.has_old_code and not n.result for n in nodes)
