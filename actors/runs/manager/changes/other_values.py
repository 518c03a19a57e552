"""Tells the caller of `apply` about variables that have another value in its shell than in the run.

Nodes get `env:NAME`, and jobs also `plain-env:NAME`, from the environment in which the reconciler
was started, which no request changes.  The texts name variables, and never a value.
"""

from cluster_reconciler.actors.runs.control.api.variables import Variables
from cluster_reconciler.actors.runs.control.client.selection import hint
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.system.text import printable, short_name_list
from cluster_reconciler.executors.redaction.secret_references import referenced_variable
from cluster_reconciler.messages import ClusterShape, RunNodeGroupSpec
from cluster_reconciler.messages.service_version import PLAIN_ENV


def env_mismatch_notices(
    shape: ClusterShape, caller: Variables | None, folder: RunFolder
) -> list[str]:
    """Return a notice and advice if an environment variable that the nodes get has a different
    value in the user's shell (`caller`) than in the reconciler.
    """
    if caller is None:
        return []
    names: set[str] = set()
    groups = []
    for group in shape.groups:
        values = (value for alone in group.on_each_provider() for value in alone.boot.env.values())
        if not group.boot.is_job:
            values = (value for value in values if not value.startswith(PLAIN_ENV))
        passed_on = filter(None, map(referenced_variable, values))
        if different := {name for name in passed_on if caller.differs_in_this_process(name)}:
            names |= different
            groups.append(group)
    if not names:
        return []
    variables = short_name_list([f"${name}" for name in sorted(names)])
    return [
        (
            f"the run has a different value of {variables} than this shell; "
            "`apply` and `restart` keep the run's value"
        ),
        f"to pass yours: {printable(_env_update_advice(groups, folder))}",
    ]


def _env_update_advice(groups: list[RunNodeGroupSpec], folder: RunFolder) -> str:
    """Return the steps that give these groups the environment of the caller's shell."""
    record = folder.record()
    services = [group.group_id for group in groups if not group.boot.is_job]
    has_jobs = len(services) < len(groups)
    # Only an ordinary background run can restart its reconciler without stopping its nodes.  For
    # any other run, advise the user to end it and start it again.
    if not (record and record.background) or record.is_command or folder.has_passes():
        down = hint(folder, "down", anywhere=True)
        how = " with `--stale`, which keeps current results" if has_jobs else ""
        return f"end the run with {down}, and start it again from this shell{how}"
    restart = hint(folder, "restart --reconciler", anywhere=True)
    steps = f"run {restart} in this shell, which leaves the nodes running"
    if services:
        steps += f"; then {hint(folder, 'restart', *services, anywhere=True)}"
    return f"{steps}; only jobs that start later get it" if has_jobs else steps
