"""Reads the progress of jobs from a run's status, and decides when a wait for them is over."""

import os
import shlex
from collections import Counter
from collections.abc import Container, Iterable, Sequence
from datetime import datetime, timedelta

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control import PROJECT_FILE
from cluster_reconciler.actors.runs.control.api.reports import (
    GroupView,
    NodeView,
    RunInfo,
    RunStatus,
)
from cluster_reconciler.actors.runs.control.api.short_status import CollapsedTasks
from cluster_reconciler.actors.runs.control.api.wording import up_flags_for_mode
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.executors.support.durations import format_duration
from cluster_reconciler.messages import ClusterShape, NodeGroupId, Step, WaitKind
from cluster_reconciler.messages.lifecycle import has_wildcard
from cluster_reconciler.messages.matrix import Row
from cluster_reconciler.messages.pools import group_of_pool
from cluster_reconciler.messages.provider_lists import FailoverStatus
from cluster_reconciler.messages.start_mode import Mode

NOTHING_TO_RUN = "there is no job to run: each group has count = 0"
PROGRESS_EVERY = timedelta(seconds=2)

_ORDER = (
    "succeeded",
    "failed",
    "pruned",
    "cancelled",
    "skipped",
    "running",
    "finishing",
    "setup",
    "starting",
)


def job_nodes(status: RunStatus) -> list[NodeView]:
    """Return the nodes that are jobs."""
    return [node for node in status.nodes if node.is_job]


def may_share_outputs_folder(status: RunStatus) -> bool:
    """Return whether several jobs might write their outputs into the same `workdir` folder."""
    return sum(g.count for g in status.groups if g.is_job and g.workdir and g.outputs) > 1


def uses_provider_lists(status: RunStatus) -> bool:
    """Return whether any group has, or has had, a list of providers.

    If so, tables need a PROVIDER column.
    """
    return any(group.has_had_list for group in status.groups)


def machines_kept_for_reuse(status: RunStatus) -> list[NodeView]:
    """Return the nodes that hold idle machines for reuse after all of the run's jobs have ended."""
    is_kept = status.is_warm and status.finished and status.run.state == "running"
    return [node for node in status.nodes if is_kept and _is_idle_pool_machine(node)]


def _is_idle_pool_machine(node: NodeView) -> bool:
    """Return whether the node stands for an idle machine that is kept for reuse until a timeout."""
    return node.is_pool and node.wait_kind == WaitKind.POOL and node.until is not None


def with_row_order_from_status(status: RunStatus, shape: ClusterShape) -> ClusterShape:
    """Reorder the `matrix` rows in `shape`, so that each task keeps the node name that it has in
    `status`.

    Nodes are numbered by row.  For example, if `train-2` ran with `lr=0.1`, that row gets index 2
    in the returned shape.
    """
    known: dict[NodeGroupId, dict[int, Row]] = {}
    for task in (node for node in (*status.removed, *status.nodes) if node.values):
        if (index := task.node.rpartition("-")[2]).isdecimal():
            known.setdefault(NodeGroupId(task.group), {})[int(index)] = task.values
    return shape.with_rows(
        {name: tuple(rows.get(n, {}) for n in range(max(rows) + 1)) for name, rows in known.items()}
    )


def stopped_jobs(status: RunStatus) -> list[str]:
    """Return the names of the jobs that the user has stopped.  Such jobs keep the run from
    finishing.
    """
    is_up = status.run.state == "running"
    return [node.node for node in job_nodes(status) if is_up and node.state == "stopped"]


def open_matrix_lines(status: RunStatus, *, has_times: bool = True) -> list[str]:
    """Return a line for each open matrix that keeps the run from finishing."""
    lines = []
    for group in status.groups:
        if group.open_until and status.run.state == "running":
            left = timedelta(seconds=max(1, round((group.open_until - status.at).total_seconds())))
            limit = f"another {format_duration(left)}" if has_times else "its idle_timeout"
            end = f"its client closes it or is silent for {limit}"
            lines.append(f"group {group.group} waits for more rows, until {end}")
    return lines


def ends_for_lack_of_jobs(status: RunStatus) -> bool:
    """Return whether the run ends because it has no jobs to execute: every group has a count of 0.

    This applies only to a run that is configured to end after its last job.
    """
    is_empty = not any(group.count or group.open_until for group in status.groups)
    return status.ends_with_jobs and is_empty and any(group.is_job for group in status.groups)


def has_reportable_outcome(results: RunStatus) -> bool:
    """Return whether an ended run, whose final status is `results`, has an outcome worth showing to
    the user.

    It has one if it was configured with jobs, ran out of budget, or could not get machines.  A run
    of services that was simply shut down has none.
    """
    return (
        bool(results.run.jobs)
        or ends_for_lack_of_jobs(results)
        or ran_out_of_money_or_machines(results)
    )


def is_budget_spent(status: RunStatus) -> bool:
    """Return whether the budget has stopped the run."""
    return status.run.spend is not None and status.run.spend.is_spent


def ran_out_of_money_or_machines(status: RunStatus) -> bool:
    """Return whether the run is ending or has ended for lack of money or machines."""
    return is_budget_spent(status) or status.refusal is not None


def with_job_counts(
    run: RunInfo,
    nodes: Sequence[NodeView],
    unlisted: Iterable[CollapsedTasks] = (),
    *,
    groups: Iterable[GroupView] = (),
) -> RunInfo:
    """Return a copy of `run` with these totals computed from `nodes`: all jobs, succeeded jobs,
    failed jobs, cancelled jobs, jobs that lack outputs, and idle machines kept for reuse.
    """
    states = Counter(node.state for node in nodes if node.is_job)
    incomplete = count_jobs_lacking_outputs(nodes, groups)
    for tasks in unlisted:
        states[tasks.like.state] += len(tasks.names)
        if _lacks_outputs(tasks.like):
            incomplete += len(tasks.names)
    run = replace(run, incomplete=incomplete, pruned=sum(bool(node.pruned) for node in nodes))
    run = replace(run, spare=sum(map(_is_idle_pool_machine, nodes)), cancelled=states["cancelled"])
    return replace(run, jobs=states.total(), succeeded=states["succeeded"], failed=states["failed"])


def notable_missing_outputs(job: NodeView) -> tuple[str, ...]:
    """Return the missing outputs that deserve a note.  A pruned trial is expected to lack them."""
    return () if job.pruned else job.missing_outputs


def count_jobs_lacking_outputs(nodes: Sequence[NodeView], groups: Iterable[GroupView]) -> int:
    """Count the jobs that succeeded but have missing outputs.

    In a gang, an output is missing only if no member has written it.
    """
    lacking = Counter(node.group for node in nodes if _lacks_outputs(node))
    for gang in (group.group for group in groups if group.together and group.group in lacking):
        members = [node for node in nodes if node.group == gang]
        missing = set.intersection(*(set(node.missing_outputs) for node in members))
        has_files = any(node.outputs for node in members)
        if not missing or (has_files and all(map(has_wildcard, missing))):
            del lacking[gang]
    return lacking.total()


def _lacks_outputs(job: NodeView) -> bool:
    """Return whether the job succeeded but has missing outputs.

    A wildcard that matched nothing counts only if the job has no outputs at all.
    """
    if not job.missing_outputs or job.state != "succeeded":
        return False
    return not job.outputs or not all(map(has_wildcard, job.missing_outputs))


def job_counts_text(states: Iterable[str] | Counter[str], incomplete: int = 0) -> str:
    """Summarize job states, such as `7 of 20 jobs succeeded, 1 failed, 4 running, 8 queued`."""
    counts = Counter(states)
    total = counts.total()
    head = f"{counts.pop('succeeded', 0)} of {counted(total, 'job')} succeeded"
    if incomplete:
        head += f" ({incomplete} with missing outputs)"
    words = sorted(counts, key=lambda word: _ORDER.index(word) if word in _ORDER else len(_ORDER))
    return ", ".join([head, *(f"{counts[word]} {word}" for word in words)])


def failover_text(failover: FailoverStatus | None, *, is_job: bool = True) -> str:
    """Describe on which providers a node has failed, and where it may be tried next.

    Return "" if `failover` is None.
    """
    if failover is None:
        return ""
    if not is_job:
        return _service_failover_text(failover)
    parts = []
    if failover.failed_on:
        parts.append(f"has failed on {', '.join(failover.failed_on)}")
    if failover.awaits:
        parts.append(f"goes only to {' or '.join(failover.awaits)}")
        if failover.failed_on:
            parts.append(
                f"`hosts resume {shlex.quote(failover.failed_on[0])}` lets the task return there"
            )
        parts.append("`cancel` abandons the task")
    if failover.revives_on:
        parts.append(f"runs again if a task succeeds on {' or '.join(failover.revives_on)}")
    elif failover.capped_on:
        parts.append(f"was not tried on {', '.join(failover.capped_on)}, where others only failed")
        parts.append("repair that provider, or leave out the rows that have failed there")
    if failover.advice:
        parts.append(failover.advice)
    return "; ".join(parts)


def _service_failover_text(failover: FailoverStatus) -> str:
    """Describe on which providers a service's node keeps failing, and when it will move."""
    parts = [f"has failed repeatedly on {', '.join(failover.failed_on)}"]
    if failover.awaits:
        targets = " or ".join(failover.awaits)
        parts.append(f"fails over to {targets} once that provider's wait and capacity allow it")
    elif failover.capped_on:
        targets = " or ".join(failover.capped_on)
        parts.append(f"fails over to {targets} only after another node has stayed ready there")
    elif failover.failed_on[1:] or not failover.advice:
        resume = f"`hosts resume {shlex.quote(failover.failed_on[-1])}`"
        parts.append(
            f"{resume} forgets the failures there, so that they no longer delay a move back"
        )
    return "; ".join(filter(None, [*parts, failover.advice]))


def blocking_failures_by_step(status: RunStatus) -> dict[str, list[NodeView]]:
    """Map each skipped pipeline step to the failed jobs that block it.

    A step is included only if cancelling those jobs would let it run.
    """
    members: dict[str, list[NodeView]] = {group.group: [] for group in status.groups}
    for job in job_nodes(status):
        members.setdefault(job.group, []).append(job)
    gangs = {group.group for group in status.groups if group.together}

    def would_succeed_after_cancel(group: str) -> bool:
        """Return whether the group would count as successful with its failed jobs cancelled."""
        ignored = () if group in gangs else ("failed", "cancelled")
        states = {job.state for job in members.get(group, ())}
        return not states or states.difference(ignored) == {"succeeded"}

    blocked = {}
    for step in status.groups:
        earlier = step.after or ()
        failed = [job for name in earlier for job in members.get(name, ()) if job.state == "failed"]
        is_skipped = any(job.state == "skipped" for job in members[step.group])
        if is_skipped and failed and all(map(would_succeed_after_cancel, earlier)):
            blocked[step.group] = failed
    return blocked


def why_unsuccessful(status: RunStatus) -> str | None:
    """Explain why not all jobs of a finished or ending run succeeded, or return None if all did.

    Cancelled jobs do not count, unless the run has no others.
    """
    jobs = job_nodes(status)
    if failed := [node for node in jobs if node.state == "failed"]:
        cause = status.failure or f"{failed[0].node}: {failed[0].error}"
        text = f"{len(failed)} of {counted(len(jobs), 'job')} failed: {cause}"
        for job in failed:
            if job.failover and job.failover.advice:
                return f"{text}; for {job.node}, {job.failover.advice}"
        return text
    if status.failure and (skipped := sum(node.state == "skipped" for node in jobs)):
        return f"{skipped} of {counted(len(jobs), 'job')} could not run: {status.failure}"
    if jobs and all(node.state == "cancelled" for node in jobs):
        return "all jobs were cancelled; `start` undoes that"
    if left := sum(node.state not in {"succeeded", "cancelled"} for node in jobs):
        if status.run.state == "ended" and any(node.state == "unknown" for node in jobs):
            cause = "the run was killed, or is still running elsewhere"
            return f"no result is recorded here for {left} of {counted(len(jobs), 'job')}: {cause}"
        return f"the run was ended before {left} of its {len(jobs)} jobs had finished"
    return None


def nodes_blocking_startup(
    nodes: Sequence[NodeView],
    unwanted: Container[str] = (),
    launched: Container[str] = (),
    has_open_provider: Container[str] = (),
) -> list[NodeView]:
    """Return the nodes that the run's startup is still waiting for.

    Startup is complete when every service is running, and each group of jobs has begun at least one
    job.  The other jobs may be queued for hours, so they do not count.

    Only the reconciler can supply the optional sets.  Nodes in `unwanted` are being removed.  Jobs
    in `launched` are just being started, and count as begun.  The groups in `has_open_provider`
    list a provider that accepts a task now.
    """
    jobs = [node for node in nodes if node.is_job and node.node not in unwanted]
    is_crowded = any(job.machine and job.wait_kind != WaitKind.QUEUE for job in jobs)
    begun = {job.group for job in jobs if job.node in launched or _has_begun(job)}
    begun |= {group_of_pool(node.group) for node in nodes if node.is_pool and _has_begun(node)}

    def blocks_startup(node: NodeView) -> bool:
        """Return whether the run must still wait for this node before it counts as started."""
        if node.is_pool:
            # Wait for a pool's node until its group has begun work.  If no machine can be created,
            # the error appears only on this node, and not on the group's tasks.
            return group_of_pool(node.group) not in begun
        if node.wait_kind == WaitKind.PROVIDER:
            # A service is always awaited.  A task may stay queued for hours, so it is awaited only
            # if it is about to be placed, as when it moves from one provider to the next.  One that
            # fails over may not be allowed to use the provider that is open.
            is_due = node.group in has_open_provider and node.failover is None
            return not node.is_job or (is_due and node.group not in begun)
        if node.state in {"stopped", "queued"} or node.wait_kind == WaitKind.NAMED_NODES:
            return False
        if node.is_job and node.node not in unwanted:
            lacks_room = is_crowded and node.machine is None and node.error is not None
            return node.group not in begun and not lacks_room
        if node.wait_kind == WaitKind.TRIAL:
            return node.state != "running"
        return not node.result and (node.state != "running" or bool(node.waits_for))

    return [*filter(blocks_startup, nodes)]


def _has_begun(job: NodeView) -> bool:
    """Return whether the job has started its `setup` or command, or already has a result."""
    has_run = job.result is not None or job.duration is not None
    return has_run or job.state in {"setup", "running", "finishing"}


def any_unfinished_job_has_machine(status: RunStatus) -> bool:
    """Return whether any unfinished job has a machine, which shows that the run is making
    progress.
    """
    return any(node.machine and not node.result for node in job_nodes(status))


def relative_if_under_cwd(path: str) -> str:
    """Return the path relative to the current directory if it is inside it, or else unchanged."""
    try:
        return path.removeprefix(os.path.join(os.getcwd(), ""))
    except OSError:
        return path


def rerun_command(
    file: str,
    *,
    background: bool = False,
    mode: Mode = Mode.RESUME,
    provider: str = "",
    rerun: Sequence[str] = (),
) -> str:
    """Return the `up --resume` command for this shape file, in backticks."""
    file = relative_if_under_cwd(file)
    named = [] if file == PROJECT_FILE else [file]
    if file.startswith("-"):
        named.insert(0, "--")
    if provider:
        named[:0] = "--provider", provider
    flags = ["-d"] if background else []
    return f"`{shlex.join(['up', *flags, *up_flags_for_mode(mode, rerun), *named])}`"


class FetchProgressThrottle:
    """Limits how often the progress of downloading a node's outputs is shown.  Not thread-safe."""

    def __init__(self) -> None:
        self._last_shown: dict[str | None, datetime] = {}

    def should_suppress_event(self, node: str | None, step: Step, at: datetime) -> bool:
        """Return whether to suppress an event, so that progress messages about fetching outputs
        stay infrequent.

        `step` is the event's type, and `at` is its time.  Each node gets at most one progress
        message per `PROGRESS_EVERY`, and none until its fetch has taken that long.  Other events
        are never suppressed.
        """
        if step is not Step.FETCHING:
            self._last_shown.pop(node, None)
            return False
        if at - self._last_shown.setdefault(node, at) < PROGRESS_EVERY:
            return True
        self._last_shown[node] = at
        return False
