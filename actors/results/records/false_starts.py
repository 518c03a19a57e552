"""Decides whether the tries of a job leave an earlier success of its task valid.

A *false start* is a try that never began its command, or that failed at once and wrote no output,
as after a syntax error.  Any other try may have damaged files that the earlier result relies on,
such as a model on a shared disk.  All tries of a job share one record, so `earlier_success` carries
the answer from each try to the next.
"""

from datetime import timedelta

from cluster_reconciler.decider import JobResult, ManagedNode
from cluster_reconciler.decider.state import life_of, lifecycle_of
from cluster_reconciler.messages import EndCause, Fetched
from cluster_reconciler.messages.records import EarlierSuccess, JobRecord

FALSE_START_MAX = timedelta(seconds=10)
_OBSERVED_ENDS = {EndCause.EXIT, EndCause.START, EndCause.STOPPED}
"""STOPPED is for the members of a gang that were stopped because another member failed."""


def were_all_tries_harmless(job: JobRecord, next_attempt: int) -> bool:
    """Return whether each try so far never ran, or failed at once without writing outputs.

    Such tries leave an earlier success valid.  Call this just before the next try begins.
    """
    match job.earlier_success:
        case "":
            return not (job.began_at or job.replaces)
        case "awaits_fetch":
            # Nobody knows yet whether the last try wrote outputs.  If the next try uses the same
            # machine (the same attempt), the next download will reveal any such files, so the last
            # try can count as harmless for now.
            return job.attempt == next_attempt
        case state:
            return state == "kept"


def earlier_success_if_usable(
    job: JobRecord, node: ManagedNode, *, is_current: bool
) -> EarlierSuccess:
    """Decide whether a task's earlier successful result is still usable after a new try.

    A try may overwrite files on which that result relies, unless it failed at once and wrote no
    outputs.  `is_current` says whether the node is still at the recorded try, and not at a later
    setup.
    """
    state = job.earlier_success
    if job.never_ran or state == "withdrawn":
        return state
    if not is_current:
        return "withdrawn" if job.outcome == "failed" and state != "kept" else state
    if not (_has_failed_at_once(job, node) and _writes_to_private_folder(job, node)):
        return "at_risk"
    fetch = life_of(node).fetch
    if type(fetch) is not Fetched:
        return "awaits_fetch"
    return "at_risk" if fetch.files else "kept"


def _has_failed_at_once(job: JobRecord, node: ManagedNode) -> bool:
    """Return whether the job's command is known to have failed within `FALSE_START_MAX`."""
    life = life_of(node)
    if life.end is None or life.duration is None or life.end.cause not in _OBSERVED_ENDS:
        return False
    has_failed = job.outcome == "failed" or life.end.result is JobResult.FAILED or bool(life.lacks)
    return has_failed and life.duration <= FALSE_START_MAX


def _writes_to_private_folder(job: JobRecord, node: ManagedNode) -> bool:
    """Return whether the job is expected to write its results only to its own working folder.

    It must have `outputs` besides its summary, and no `workdir`, mounts or pod template.
    """
    settings = job.made_from.settings
    if settings is None or settings.has_mounts or settings.pod_template:
        return False
    has_workdir = node.record.desired.shape.options.get("workdir")
    lifecycle = lifecycle_of(node)
    return bool(lifecycle.without_summary(lifecycle.outputs)) and not has_workdir
