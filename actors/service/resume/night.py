"""Warns of what a background run would lose if its reconciler went offline overnight."""

from datetime import timedelta

from cluster_reconciler.actors.control.api.reports import RunStatus
from cluster_reconciler.actors.control.run_dir.folder import RunRecord
from cluster_reconciler.actors.service.resume.run_identity import outputs_in_pods
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.redaction.handed_over import is_controller, own_machine
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages.codes import FOR_CAPACITY, WaitKind


def offline_warning(loaded: LoadedShape, record: RunRecord) -> str:
    """Return a warning about the work that would be lost if the reconciler went offline, or "" if
    there is nothing to report.

    Rented machines are left out, because their price quote has its own warning.
    """
    period = timedelta(seconds=record.unattended)
    pods = outputs_in_pods(loaded)
    jobs = []
    for group in loaded.shape.groups:
        job = group.boot.lifecycle
        if not (job and job.is_job):
            continue
        entry = loaded.providers[group.provider]
        if not _is_elsewhere(entry, record) or kind_of(entry.kind).rents:
            continue
        if group.group_id in pods or not job.time_limit or job.time_limit > period:
            jobs.append(group.group_id)
    if record.finishes_jobs:
        pods = {name: time for name, time in pods.items() if name not in jobs}
        jobs = []
    if not (jobs or pods):  # The key in the file has a notice of its own.
        is_option = record.finishes_jobs and not loaded.finishes_jobs
        return "; ".join(loaded.where_results_wait()) if is_option else ""
    text = (
        f"if {own_machine()}, which runs the reconciler, is off, asleep or offline, the commands "
        f"of {some([*dict.fromkeys([*jobs, *pods])])} are stopped after {format_duration(period)}"
    )
    if pods:
        end = format_duration(min(pods.values()))
        text += f", and their pods end {end} later (fetch_timeout), with the unfetched outputs"
    else:
        text += ", and lose their unsaved work"
    remedy = 'set unattended = "finish"' if jobs else "raise `unattended`"
    return f"{text}; {remedy} at the top of the file"


def offline_queue_warning(loaded: LoadedShape, record: RunRecord, status: RunStatus) -> str:
    """Return a warning that queued jobs will not start while this computer is off, even with
    `unattended = "finish"`.  Return "" if no job is affected.
    """
    queued = [
        node.node
        for node in status.nodes
        if node.is_job and node.wait_kind in {WaitKind.AFTER, WaitKind.PARALLEL, *FOR_CAPACITY}
        if not node.starts_alone
    ]
    entries = (loaded.providers[group.provider] for group in loaded.shape.groups)
    is_remote = any(_is_elsewhere(entry, record) for entry in entries)
    if not (queued and is_remote and record.finishes_jobs) or is_controller():
        return ""
    how = "add -H HOST" if record.is_command else 'set controller = "HOST" at the top of the file'
    cause = f"queued jobs ({some(queued)}) do not start while this computer is off or asleep"
    return f"{cause}; for that, {how}"


def _is_elsewhere(entry: ProviderEntry, record: RunRecord) -> bool:
    if entry.kind == "docker":
        host = entry.settings.get("host") or record.environment.get("DOCKER_HOST", "")
        return bool(host) and not host.startswith("unix:")
    return entry.kind != "process"
