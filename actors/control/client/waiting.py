"""Waits for a run from another process: until its nodes run, or its jobs have ended."""

import re
import shlex
import time
from collections.abc import Mapping, Sequence
from datetime import timedelta
from enum import Enum, auto
from math import inf
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.costs import why_out_of_budget
from cluster_reconciler.actors.control.api.jobs import (
    awaited_at_start,
    ends_for_lack_of_jobs,
    is_cut_short,
    is_under_way,
    jobs_of,
    open_lines,
    stopped_jobs,
    warm_machines,
    why_unsuccessful,
)
from cluster_reconciler.actors.control.api.reports import EntryView, NodeView, RunEvent, RunStatus
from cluster_reconciler.actors.control.api.short_status import unlisted_in
from cluster_reconciler.actors.control.client.connection import POLL_S, Connection
from cluster_reconciler.actors.control.client.live import reader_of
from cluster_reconciler.actors.control.client.teardown import complete_teardown, way_out
from cluster_reconciler.actors.control.client.trials import Trials, waiting_text
from cluster_reconciler.actors.control.errors import (
    ControlError,
    NoAnswer,
    NotReady,
    OutOfBudget,
    RequestRefused,
    RunFailed,
)
from cluster_reconciler.actors.control.run_dir.archive import is_archived
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.logs.segments import Cursor
from cluster_reconciler.executors.durations import checked_timeout, duration
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.boot import time_to_get_ready, time_to_verify
from cluster_reconciler.messages.codes import AT_SCHEDULER, CORDONED, FOR_CAPACITY, Step, WaitKind

_KEPT_CONTAINER = r"-kept-[0-9a-f]{6}$"
KEPT_NAMED_MAX = 5
WAIT = timedelta(minutes=10)
ONCE_TIMEOUT = timedelta(minutes=10)
BRIEF = timedelta(seconds=1)
"""A wait for nodes with this timeout or less prints no warnings.  Such short waits come from
polling callers, which report the warnings themselves.
"""
BETWEEN_TASKS_S = 3.0
"""`wait` does not mention a wait for a slot that is shorter than this many seconds."""
QUEUE_S = 10.0
"""How many seconds a command such as `scale` waits for nodes in a scheduler's queue before it
returns, in case they start or are rejected quickly.
"""


def wait(run: Connection, timeout: timedelta | float | None) -> RunStatus:
    """Wait until all jobs have ended or, if the run has no jobs, until all nodes run.  See
    `Run.wait`.
    """
    limit = checked_timeout(timeout)
    news = run.news()
    began = time.monotonic()
    while True:
        left = None if limit is None else limit - timedelta(seconds=time.monotonic() - began)
        if status := _wait_for_jobs(run, news, left):
            if status.run.state == "ended":
                RunFolder(Path(status.run.folder)).mark_reported()
            return _outcome(run, status)
        status = wait_after(run, news, left)
        if not status.run.jobs:
            return status


def wait_can_leave(run: Connection, timeout: timedelta | float | None) -> RunStatus:
    """Wait until leaving is safe, or else for the run's end.  See `Run.wait_can_leave`."""
    limit = inf if timeout is None else duration("timeout", timeout).total_seconds()
    deadline, news, last_warning = time.monotonic() + limit, run.news(), ""
    while True:
        began = time.monotonic()
        try:
            status = run.status()
        except NoAnswer:
            break  # `wait` finds the results, or says what has become of the reconciler.
        run.report_events(news)
        # After the last job, an idle machine may still need the reconciler to remove it.
        is_needed = status.leaving is not None and status.leaving.safe != "now"
        is_over = status.finished and status.ends_with_jobs and not is_needed
        if is_over or status.run.state in {"stopping", "ended"}:
            break
        if (leaving := status.leaving) is None:
            if status.run.state == "running" and not run.folder.has_passes():
                raise RequestRefused("the run's reconciler is too old for this; use plain `wait`")
        elif leaving.safe == "now":
            return status
        elif leaving.safe == "never":
            raise NotReady("\n".join(leaving.lines), status)
        elif (warning := why_held(run, status) or leaving.lines[0]) != last_warning:
            run.warn(last_warning := warning)
        if (left := deadline - time.monotonic()) <= 0:
            lines = leaving.lines if leaving else ()
            raise NotReady("\n".join(["the time is up", *lines]), status)
        time.sleep(min(max(POLL_S, 5 * (time.monotonic() - began)), 2.0, left))
    return wait(run, None if timeout is None else max(0.0, deadline - time.monotonic()))


def _outcome(run: Connection, status: RunStatus) -> RunStatus:
    """Return the status at the end of a wait as `status` would show it, or raise its failure."""
    return successful(reader_of(run).judged(status).status)


def successful(results: RunStatus) -> RunStatus:
    """Return `results` if the run succeeded, or else raise the error that explains why not."""
    if results.refusal is not None:
        remains = remains_of(results)
        end = "the run has ended" if remains else "the run has ended, and nothing is left"
        raise RequestRefused("\n".join([results.refusal, end, *remains]))
    if why := why_out_of_budget(results):
        raise OutOfBudget(why, results)
    if why := why_unsuccessful(results):
        raise RunFailed(why, results)
    return results


def remains_of(results: RunStatus) -> list[str]:
    """Return messages about an ended run's unfetched outputs, and about the hosts or providers that
    could not be checked for leftover machines.
    """
    record = RunFolder(Path(results.run.folder)).record() if results.run.state == "ended" else None
    if record is None:
        return []
    unchecked = (f"not checked: {entry.text}" for entry in record.unchecked)
    return [*kept_lines(record.kept_outputs), *unchecked]


def kept_lines(folders: Sequence[str]) -> list[str]:
    """Return lines that tell the user which folders hold unfetched outputs.

    A long list of folders is summarized in a single line.
    """
    parents = {folder.rpartition("/")[0] for folder in folders}
    newest = ""
    if len(parents) < len(folders):  # Moving a folder there has set its ctime.
        newest = "; `ls -ltc` in the parent folder lists the newest first"
    if len(folders) > KEPT_NAMED_MAX:
        where = f"{len(folders)} folders: {some(folders, KEPT_NAMED_MAX)}"
        advice = f"copy what you need{_how_to_copy(folders[0])}, then remove them"
        return [f"outputs that were not fetched are kept in {where}; {advice}{newest}"]
    lines = [
        f"outputs that were not fetched are kept in {folder}; "
        f"copy what you need{_how_to_copy(folder)}, then remove it"
        for folder in folders
    ]
    if newest:
        lines[-1] += newest
    return lines


def _how_to_copy(folder: str) -> str:
    """Return a clause with the command that fetches HOST:PATH, or "" if it is on no SSH host."""
    from cluster_reconciler.executors.providers.remote.transport import host_names  # noqa: PLC0415

    host, _, path = folder.removeprefix("ssh://").partition(":/")
    if re.search(_KEPT_CONTAINER, host):
        return ""
    try:
        address = host_names.parse_host(host)
    except ValueError:
        return ""
    port = f"-P {address.port} " if address.port else ""
    source = f"{host_names.host_text(replace(address, port=None))}:/{path}"
    # Inside the project, the files would count as an edit of its code.
    return f", as with `scp -r {port}{shlex.quote(source)} ~/`"


def _wait_for_jobs(
    run: Connection, news: Cursor[RunEvent], limit: timedelta | None
) -> RunStatus | None:
    """Wait up to `limit` for the run's jobs to finish or the run to end, and return its status.

    Return None for a run without jobs, unless the run is ending for lack of money or machines.
    Each event read from the cursor `news` is passed to the progress callback.
    """
    deadline = time.monotonic() + (inf if limit is None else limit.total_seconds())
    last_warning, capacity = "", _CapacityWarnings(run, limit, BETWEEN_TASKS_S)
    while True:
        began = time.monotonic()
        try:
            status = _polled(run, deadline)
        except NoAnswer:
            results = StoredSource(run.folder).results()
            is_over = results and (results.run.jobs or is_cut_short(results))
            if run.folder.pid() is not None or not (
                is_over or StoredSource(run.folder).last_status().is_warm
            ):
                raise
            return complete_teardown(run)
        has_jobs = status.run.jobs or open_lines(status)
        if not has_jobs and status.run.state != "starting" and not is_cut_short(status):
            return None
        if status.run.left and (record := run.folder.record()) and record.left:
            causes = why_out_of_budget(status), status.refusal, record.error
            lines = *filter(None, causes), *(f"  {machine}" for machine in record.left)
            raise ControlError("\n".join([*lines, way_out(run.folder)]))
        pause = max(POLL_S, 5 * (time.monotonic() - began))
        run.report_events(news)
        goes_on = status.run.state == "running" and not status.ends_with_jobs
        if status.run.state == "ended" or (status.finished and goes_on) or warm_machines(status):
            return status
        warning = why_held(run, status)
        left = max(0.0, deadline - time.monotonic())
        if not (left or unlisted_in(status)):
            raise _late([job for job in jobs_of(status) if not job.result], status, warning)
        if warning and warning != last_warning:
            run.warn(warning)
        last_warning = warning
        capacity.check(status, () if is_under_way(status) else status.nodes)
        time.sleep(min(pause, 2.0, left))


def _polled(run: Connection, deadline: float) -> RunStatus:
    """Return the run's status.  It is whole if it may end the wait for the jobs."""
    status = run.status(short=time.monotonic() < deadline)
    may_end = status.finished or is_cut_short(status)
    return run.status() if may_end and unlisted_in(status) else status


def why_held(run: Connection, status: RunStatus) -> str:
    """Return a warning if the run cannot finish because the user has stopped some of its jobs.

    If it only waits for rows, say so.  Return "" otherwise.
    """
    if not (stopped := stopped_jobs(status)):
        is_idle = all(job.result for job in jobs_of(status))
        return "; ".join(open_lines(status, has_times=False)) if is_idle else ""
    names = stopped
    if len(stopped) > 5:
        names = [*dict.fromkeys(name.rpartition("-")[0] for name in stopped)]
    # A group's name would also cancel its running jobs.
    cancel = run.hint("cancel", *(stopped if names is stopped else ["NODE..."]))
    are, them = ("is", "it") if len(stopped) == 1 else ("are", "them")
    return (
        f"the jobs cannot finish while {some(stopped)} {are} stopped; "
        f"{run.hint('start', *names)} runs {them}, {cancel} goes on without {them}, "
        f"{run.hint('down')} ends the run"
    )


def wait_after(
    run: Connection,
    news: Cursor[RunEvent],
    timeout: timedelta | None,
    default: timedelta = WAIT,
    *,
    leaves_queues: bool = False,
    until_healthy: bool = False,
) -> RunStatus:
    """Wait until the run's services are running and its jobs have begun, and return its status.

    Call this after a request such as `scale`.  The wait is limited by `timeout`, or else by
    `default`.  Each event read from `news` is passed to the progress callback.

    With `leaves_queues` and no `timeout`, do not wait for nodes that are queued at a scheduler such
    as Slurm.  With `until_healthy`, services must also last for their `min_healthy_time`.
    """
    has_timeout = timeout is not None
    start = _StartWatcher(
        run, leaves_queues=leaves_queues and not has_timeout, until_healthy=until_healthy
    )
    deadline = time.monotonic() + (default if timeout is None else timeout).total_seconds()
    capacity = _CapacityWarnings(run, timeout)
    while True:
        began = time.monotonic()
        status = run.status()
        pause = max(POLL_S, 5 * (time.monotonic() - began))
        start.observe(status, run.report_events(news), began)
        match _course_of(status):
            case _RunCourse.CUT_SHORT:
                return _outcome(run, _wait_for_jobs(run, news, timeout) or status)
            case _RunCourse.COMPLETE:
                return status
            case _RunCourse.SHUT_DOWN:
                raise _shut_down(run)
            case _RunCourse.GOES_ON if start.is_done(status):
                return _wait_for_submissions(run, status, deadline)
        capacity.check(status, awaited_at_start(status.nodes))
        if not has_timeout:
            if start.why_give_up:
                raise NotReady(start.why_give_up, status)
            if any(map(_has_own_limit, status.nodes)):
                deadline = time.monotonic() + default.total_seconds()
        if (left := deadline - time.monotonic()) <= 0:
            raise _late_start(status, until_healthy=until_healthy)
        time.sleep(min(pause, 2.0, left))


class _RunCourse(Enum):
    """Says whether a run goes on, or why it does not, for a client that waits for its start."""

    GOES_ON = auto()
    CUT_SHORT = auto()
    """The run lacks money or machines."""
    COMPLETE = auto()
    """The run is over because it has no work left."""
    EMPTY = auto()
    """The run has no jobs to execute, and is about to end."""
    SHUT_DOWN = auto()
    """The run is being ended, or has been, before its work was done."""


def _course_of(status: RunStatus) -> _RunCourse:
    is_ending = status.run.state in {"stopping", "ended"}
    if is_cut_short(status):
        return _RunCourse.CUT_SHORT
    if status.finished and is_ending:
        return _RunCourse.COMPLETE
    if ends_for_lack_of_jobs(status):
        return _RunCourse.COMPLETE if status.run.state == "ended" else _RunCourse.EMPTY
    if is_ending:
        return _RunCourse.SHUT_DOWN
    return _RunCourse.GOES_ON


def _shut_down(run: Connection) -> RequestRefused:
    how = "has ended" if is_archived(run.folder) else "is ending"
    return RequestRefused(f"run {run.name} {how}")


class _StartWatcher:
    """Follows a run from poll to poll, and tells whether its nodes have started, or never will."""

    def __init__(self, run: Connection, *, leaves_queues: bool, until_healthy: bool) -> None:
        from cluster_reconciler.actors.control.client.repeated_failures import RepeatedFailures  # noqa: PLC0415 - slow

        self._leaves_queues = leaves_queues
        self._trials = Trials(run.progress) if until_healthy else None
        self._failures = RepeatedFailures(only_waits=True)
        self._repeated: dict[str, str | None] = {}
        """The first repeated failure of each group, if any."""
        self._failed_trial: str | None = None
        self._queued_since = inf
        """Since when nothing but a scheduler's queue has held up the start."""
        self._polled_at = 0.0
        self.why_give_up: str | None = None
        """Why further waiting is of no use, as of the last poll."""

    def observe(self, status: RunStatus, events: Sequence[RunEvent], at: float) -> None:
        """Take the status of the poll that began `at` that time, and the events read after it."""
        self._polled_at = at
        if self._trials:
            self._failed_trial = self._trials.why_failed(status, events)
        self._count_failures(status, events)
        self.why_give_up = (
            status.stalled
            or _why_stuck_between_passes(status)
            or self._failed_trial
            or _why_unserved(self._repeated, status)
        )
        if self._leaves_queues and not self.why_give_up and _waits_only_for_queues(status):
            self._queued_since = min(self._queued_since, at)
        else:
            self._queued_since = inf

    def _count_failures(self, status: RunStatus, events: Sequence[RunEvent]) -> None:
        jobs = {job.node for job in jobs_of(status)}
        for event in events:
            # A job has its own count of tries, and may wait for the machine of another.
            if event.node in jobs and (event.kind == "failed" or is_under_way(status)):
                continue
            group = group_of(event.node or "")
            if not self._repeated.get(group):
                self._repeated[group] = self._failures.why_give_up(event)

    def is_done(self, status: RunStatus) -> bool:
        """Return whether the wait can end with success, given the status that was observed last.

        The first time that only `min_healthy_time` is left to wait for, this tells the user.
        """
        has_started = status.started if jobs_of(status) else status.converged
        is_left_to_queue = self._polled_at >= self._queued_since + QUEUE_S
        if not (has_started or is_left_to_queue):
            return False
        if self._trials is None:
            return True
        return not self._failed_trial and not self._trials.go_on(status)


def _why_unserved(causes: Mapping[str, str | None], status: RunStatus) -> str | None:
    """Return why to stop waiting, or None.  `causes` has each group's repeated failure, if any.

    A group's failure does not count while some provider in its list may still give a machine.
    """
    served = {g.group for g in status.groups if any(map(_may_give_machine, g.providers))}
    return next((cause for group, cause in causes.items() if cause and group not in served), None)


def _may_give_machine(entry: EntryView) -> bool:
    """Return whether an entry of a list of providers is neither set aside nor failing to create."""
    if entry.state in {"full", "resting"}:
        return bool(entry.waits_for) or not entry.last_error
    return entry.state not in {"failing", "budget_spent"}


def _why_stuck_between_passes(status: RunStatus) -> str | None:
    """Return why Slurm will never start a node, if no reconciler is there to say so."""
    if status.run.scheduled and status.run.pid is None:
        for node in status.nodes:
            if node.wait_kind == WaitKind.NEVER_STARTS:
                return f"{node.node} waits for {node.waits_for}"
    return None


def _wait_for_submissions(run: Connection, status: RunStatus, deadline: float) -> RunStatus:
    """If Slurm runs the reconciler, wait until the jobs that are being submitted can start alone.

    The user may log out next.  A job without its stored start would then idle until the next pass.
    """
    # Waiting for later jobs too could take the whole run.
    first = {node.node for node in status.nodes if node.state == "starting"}
    pause = POLL_S
    while status.run.scheduled and status.run.pid and time.monotonic() < deadline:
        if not any(node.node in first and _is_being_submitted(node) for node in status.nodes):
            break
        time.sleep(pause)
        status, pause = run.status(), min(1.2 * pause, 2.0)
    return status


def _is_being_submitted(node: NodeView) -> bool:
    is_busy = node.wait_kind in {None, WaitKind.OTHER, WaitKind.POLL, WaitKind.SCHEDULER}
    is_busy = is_busy or node.wait_kind == WaitKind.LOGIN_BUILD
    return node.state == "starting" and is_busy and not (node.starts_alone or node.error)


def in_queues(status: RunStatus) -> list[NodeView]:
    """Return the nodes that wait in a scheduler's queue."""
    return [node for node in status.nodes if node.wait_kind == WaitKind.QUEUE]


def _waits_only_for_queues(status: RunStatus) -> bool:
    if not in_queues(status):
        return False
    # A running node may wait for its turn in a rolling update, which the queue holds up too.
    return all(
        node.wait_kind in {WaitKind.QUEUE, WaitKind.GANG} or node.state == "running"
        for node in awaited_at_start(status.nodes)
    )


class _CapacityWarnings:
    """Tells the user, once for each group, that it cannot start for lack of slots or GPUs.

    It warns only after `delay` seconds and two polls, because the wait may be about to end.
    """

    def __init__(self, run: Connection, timeout: timedelta | None, delay: float = 0) -> None:
        self._run, self._delay = run, delay
        self._is_quiet = timeout is not None and timeout <= BRIEF
        self._since: dict[tuple[str, bool], float] = {}
        """When each wait began, by its group and by whether `hosts drain` is the cause."""
        self._reported: set[tuple[str, bool]] = set()

    def check(self, status: RunStatus, awaited: Sequence[NodeView]) -> None:
        """Warn about the `awaited` nodes, unless they only take turns within their group."""
        placed = {job.group for job in jobs_of(status) if job.machine}
        nodes = [n for n in awaited if n.wait_kind in FOR_CAPACITY and n.group not in placed]
        nodes += (node for node in status.nodes if node.wait_kind in CORDONED)
        waits = {(n.group, n.wait_kind in CORDONED): n.waits_for for n in reversed(nodes)}
        now = time.monotonic()
        for key in sorted(waits.keys() - self._reported):
            if now - self._since.get(key, inf) >= self._delay and not self._is_quiet:
                self._reported.add(key)
                self._run.warn(f"group {key[0]} waits for {waits[key]}", Step.QUEUED)
        self._since = {key: self._since.get(key, now) for key in waits}


def _has_own_limit(node: NodeView) -> bool:
    """Return whether the node is in its setup or its `min_healthy_time`, is fetching outputs, or is
    queued at a scheduler.

    These steps can be very slow, so they do not count against the default timeout for starting
    nodes.
    """
    if node.wait_kind in {*AT_SCHEDULER, WaitKind.TRIAL, WaitKind.LOGIN_BUILD}:
        return True
    is_fetched = node.wait_kind == WaitKind.FETCH and not node.error
    return is_fetched or (node.state == "setup" and not node.last_failure)


def _late(nodes: Sequence[NodeView], status: RunStatus, more: str = "") -> NotReady:
    named = some([node.node for node in sorted(nodes, key=lambda node: node.state == "queued")])
    text = f"the time is up; waiting for {named or 'the reconciler'}"
    return NotReady(f"{text}\n{more}" if more else text, status)


def _late_start(status: RunStatus, *, until_healthy: bool) -> NotReady:
    calm = {"running", "stopped", "queued"}
    late = [node for node in status.nodes if node.state not in calm and not node.result]
    if until_healthy and status.on_trial and not late:
        return NotReady(f"the time is up; {waiting_text(status)}", status)
    return _late(late, status)


def once_timeout(shape: ClusterShape) -> timedelta:
    """Return how long `up --once` and `up -d` wait by default for the nodes to start.

    This is ten minutes, plus the slowest group's time for setup and readiness checks.
    """
    longest = timedelta(0)
    for boot in (group.boot for group in shape.on_each_provider() if group.count):
        setup = (
            boot.lifecycle.time_to_set_up
            if boot.lifecycle and boot.lifecycle.setup_line
            else timedelta(0)
        )
        longest = max(longest, time_to_verify(boot) + time_to_get_ready(boot) + setup)
    return ONCE_TIMEOUT + longest
