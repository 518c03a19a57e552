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

from cluster_reconciler.actors.results.logs.segments import RotatedLogReader
from cluster_reconciler.actors.runs.control.api.costs import why_out_of_budget
from cluster_reconciler.actors.runs.control.api.jobs import (
    any_unfinished_job_has_machine,
    ends_for_lack_of_jobs,
    job_nodes,
    machines_kept_for_reuse,
    nodes_blocking_startup,
    open_matrix_lines,
    ran_out_of_money_or_machines,
    stopped_jobs,
    why_unsuccessful,
)
from cluster_reconciler.actors.runs.control.api.reports import (
    EntryView,
    NodeView,
    RunEvent,
    RunStatus,
)
from cluster_reconciler.actors.runs.control.api.short_status import unlisted_tasks
from cluster_reconciler.actors.runs.control.client.connection import POLL_S, Connection
from cluster_reconciler.actors.runs.control.client.live import create_run_reader
from cluster_reconciler.actors.runs.control.client.trials import (
    TrialWatcher,
    trial_message,
)
from cluster_reconciler.actors.runs.control.errors import (
    ControlError,
    NoAnswer,
    NotReady,
    OutOfBudget,
    RequestRefused,
    RunFailed,
)
from cluster_reconciler.actors.runs.control.run_dir.archive import is_archived
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from cluster_reconciler.executors.support.durations import checked_duration, checked_timeout
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.boot import ready_check_timeout, verify_commands_timeout
from cluster_reconciler.messages.codes import AT_SCHEDULER, CORDONED, FOR_CAPACITY, Step, WaitKind
lazy from cluster_reconciler.actors.runs.control.client.repeated_failures import (
    RepeatedFailureCounter,
)
lazy from cluster_reconciler.actors.runs.control.client.teardown import (
    complete_teardown,
    failed_shutdown_advice,
)
lazy from cluster_reconciler.executors.providers.remote.transport import host_names

_KEPT_CONTAINER = r"-kept-[0-9a-f]{6}$"
KEPT_NAMED_MAX = 5
DEFAULT_TIMEOUT = timedelta(minutes=10)
ONCE_TIMEOUT = timedelta(minutes=10)
QUIET_TIMEOUT_MAX = timedelta(seconds=1)
"""A wait for nodes with this timeout or less prints no warnings.  Such short waits come from
polling callers, which report the warnings themselves.
"""
BETWEEN_TASKS_S = 3.0
"""`wait` does not mention a wait for a slot that is shorter than this many seconds."""
QUEUE_WAIT_S = 10.0
"""How many seconds a command such as `scale` waits for nodes in a scheduler's queue before it
returns, in case they start or are rejected quickly.
"""


def wait(run: Connection, timeout: timedelta | float | None) -> RunStatus:
    """Wait until all jobs have ended or, if the run has no jobs, until all nodes run.  See
    `Run.wait`.
    """
    limit = checked_timeout(timeout)
    news = run.reader_for_new_events()
    began = time.monotonic()
    while True:
        left = None if limit is None else limit - timedelta(seconds=time.monotonic() - began)
        if status := _wait_for_jobs(run, news, left):
            if status.run.state == "ended":
                RunFolder(Path(status.run.folder)).mark_results_seen()
            status = _final_status_or_raise(run, status)
            if not _awaits_service_after_jobs(status):
                return status
            left = None if limit is None else limit - timedelta(seconds=time.monotonic() - began)
            return _final_status_or_raise(run, wait_after_change(run, news, left))
        status = wait_after_change(run, news, left)
        if not status.run.jobs:
            return status


def _awaits_service_after_jobs(status: RunStatus) -> bool:
    """Return whether the run stays up, and has services that could start only after its jobs."""
    goes_on = status.run.state == "running" and not status.ends_with_jobs
    return goes_on and not status.started and any(g.after and not g.is_job for g in status.groups)


def wait_can_leave(run: Connection, timeout: timedelta | float | None) -> RunStatus:
    """Wait until this computer may be turned off, or the run ends.  See `Run.wait_can_leave`."""
    limit = inf if timeout is None else checked_duration("timeout", timeout).total_seconds()
    deadline, news, last_warning = time.monotonic() + limit, run.reader_for_new_events(), ""
    while True:
        began = time.monotonic()
        try:
            status = run.status()
        except NoAnswer:
            # Stop polling.  The call to `wait` after this loop returns the saved results, or
            # reports what happened to the reconciler.
            break
        run.report_events(news)
        # This computer can still be needed after the last job has finished, for example to remove
        # an idle machine.
        is_needed = status.leaving is not None and status.leaving.safe != "now"
        is_over = status.finished and status.ends_with_jobs and not is_needed
        if is_over or status.run.state in {"stopping", "ended"}:
            break
        if (leaving := status.leaving) is None:
            if status.run.state == "running" and not run.folder.has_passes():
                raise RequestRefused(
                    "the run's reconciler is too old for `wait --can-leave`; use plain `wait`"
                )
        elif leaving.safe == "now":
            return status
        elif leaving.safe == "never":
            raise NotReady("\n".join(leaving.lines), status)
        elif (warning := why_jobs_cannot_finish(run, status) or leaving.lines[0]) != last_warning:
            run.warn(last_warning := warning)
        if (left := deadline - time.monotonic()) <= 0:
            lines = leaving.lines if leaving else ()
            raise NotReady("\n".join(["timed out", *lines]), status)
        time.sleep(min(max(POLL_S, 5 * (time.monotonic() - began)), 2.0, left))
    return wait(run, None if timeout is None else max(0.0, deadline - time.monotonic()))


def _final_status_or_raise(run: Connection, status: RunStatus) -> RunStatus:
    """Return the run's final status with stale results marked, or raise if the run has failed."""
    return require_success(create_run_reader(run).mark_stale_results(status).status)


def require_success(results: RunStatus) -> RunStatus:
    """Return `results` if the run succeeded, or else raise the error that explains why not."""
    if results.refusal is not None:
        remains = leftover_messages(results)
        end = "the run has ended" if remains else "the run has ended, and nothing is left"
        raise RequestRefused("\n".join([results.refusal, end, *remains]))
    if why := why_out_of_budget(results):
        raise OutOfBudget(why, results)
    if why := why_unsuccessful(results):
        raise RunFailed(why, results)
    return results


def leftover_messages(results: RunStatus) -> list[str]:
    """Return messages about an ended run's unfetched outputs, and about the hosts or providers that
    could not be checked for leftover machines.
    """
    record = RunFolder(Path(results.run.folder)).record() if results.run.state == "ended" else None
    if record is None:
        return []
    unchecked = (f"not checked: {entry.text}" for entry in record.unchecked)
    return [*unfetched_output_lines(record.kept_outputs), *unchecked]


def unfetched_output_lines(folders: Sequence[str]) -> list[str]:
    """Return lines that tell the user which folders hold unfetched outputs.

    A long list of folders is summarized in a single line.
    """
    parents = {folder.rpartition("/")[0] for folder in folders}
    newest = ""
    # If several folders share a parent, tell the user how to find the newest.  `ls -ltc` sorts by
    # ctime, which was set when the folder was moved into the parent.
    if len(parents) < len(folders):
        newest = "; `ls -ltc` in the parent folder lists the newest first"
    if len(folders) > KEPT_NAMED_MAX:
        where = f"{len(folders)} folders: {join_first_few(folders, KEPT_NAMED_MAX)}"
        advice = f"copy what you need{_scp_hint(folders[0])}, then remove them"
        return [f"outputs that were not fetched are kept in {where}; {advice}{newest}"]
    lines = [
        f"outputs that were not fetched are kept in {folder}; "
        f"copy what you need{_scp_hint(folder)}, then remove it"
        for folder in folders
    ]
    if newest:
        lines[-1] += newest
    return lines


def _scp_hint(folder: str) -> str:
    """Return a clause with the command that fetches HOST:PATH, or "" if it is on no SSH host."""
    host, _, path = folder.removeprefix("ssh://").partition(":/")
    if re.search(_KEPT_CONTAINER, host):
        return ""
    try:
        address = host_names.parse_host(host)
    except ValueError:
        return ""
    port = f"-P {address.port} " if address.port else ""
    source = f"{host_names.format_ssh_address(replace(address, port=None))}:/{path}"
    # Suggest the home directory as the target.  New files in the project's folder would count as a
    # change to the project's code.
    return f", as with `scp -r {port}{shlex.quote(source)} ~/`"


def _wait_for_jobs(
    run: Connection, news: RotatedLogReader[RunEvent], limit: timedelta | None
) -> RunStatus | None:
    """Wait up to `limit` for the run's jobs to finish or the run to end, and return its status.

    Return None for a run without jobs, unless the run is ending for lack of money or machines.
    Each event read from the cursor `news` is passed to the progress callback.
    """
    deadline = time.monotonic() + (inf if limit is None else limit.total_seconds())
    last_warning, capacity = "", _CapacityWarner(run, limit, BETWEEN_TASKS_S)
    while True:
        began = time.monotonic()
        try:
            status = _poll_status(run, deadline)
        except NoAnswer:
            results = StoredSource(run.folder).results()
            is_over = results and (results.run.jobs or ran_out_of_money_or_machines(results))
            if run.folder.pid() is not None or not (
                is_over or StoredSource(run.folder).last_status().is_warm
            ):
                raise
            return complete_teardown(run)
        has_jobs = status.run.jobs or open_matrix_lines(status)
        if (
            not has_jobs
            and status.run.state != "starting"
            and not ran_out_of_money_or_machines(status)
        ):
            return None
        if status.run.left and (record := run.folder.record()) and record.left:
            causes = why_out_of_budget(status), status.refusal, record.error
            lines = *filter(None, causes), *(f"  {machine}" for machine in record.left)
            raise ControlError("\n".join([*lines, failed_shutdown_advice(run.folder)]))
        pause = max(POLL_S, 5 * (time.monotonic() - began))
        run.report_events(news)
        goes_on = status.run.state == "running" and not status.ends_with_jobs
        if (
            status.run.state == "ended"
            or (status.finished and goes_on)
            or machines_kept_for_reuse(status)
        ):
            return status
        warning = why_jobs_cannot_finish(run, status)
        left = max(0.0, deadline - time.monotonic())
        if not (left or unlisted_tasks(status)):
            raise _timeout_error(
                [job for job in job_nodes(status) if not job.result], status, warning
            )
        if warning and warning != last_warning:
            run.warn(warning)
        last_warning = warning
        capacity.warn_if_due(status, () if any_unfinished_job_has_machine(status) else status.nodes)
        time.sleep(min(pause, 2.0, left))


def _poll_status(run: Connection, deadline: float) -> RunStatus:
    """Return the run's status, in the short form that omits nodes while the wait continues.

    The full status is returned after the `deadline`, or if the run has finished or was cut short.
    """
    status = run.status(short=time.monotonic() < deadline)
    may_end = status.finished or ran_out_of_money_or_machines(status)
    return run.status() if may_end and unlisted_tasks(status) else status


def why_jobs_cannot_finish(run: Connection, status: RunStatus) -> str:
    """Return a warning if the run cannot finish without the user's action, or else "".

    Either the user has stopped some jobs, or an open matrix waits for more rows.
    """
    if not (stopped := stopped_jobs(status)):
        is_idle = all(job.result for job in job_nodes(status))
        return "; ".join(open_matrix_lines(status, has_times=False)) if is_idle else ""
    names = stopped
    if len(stopped) > 5:
        names = [*dict.fromkeys(name.rpartition("-")[0] for name in stopped)]
    # Do not suggest a group's name for `cancel`, which would also cancel its running jobs.
    cancel = run.hint("cancel", *(stopped if names is stopped else ["NODE..."]))
    are, them = ("is", "it") if len(stopped) == 1 else ("are", "them")
    return (
        f"the jobs cannot finish while {join_first_few(stopped)} {are} stopped; "
        f"{run.hint('start', *names)} runs {them}, {cancel} goes on without {them}, "
        f"{run.hint('down')} ends the run"
    )


def wait_after_change(
    run: Connection,
    news: RotatedLogReader[RunEvent],
    timeout: timedelta | None,
    default: timedelta = DEFAULT_TIMEOUT,
    *,
    leaves_queues: bool = False,
    until_healthy: bool = False,
) -> RunStatus:
    """Wait until the run's services are running and its jobs have begun, and return its status.

    Call this after a request such as `scale`.  The wait is limited by `timeout`, or else by
    `default`.  Each event read from `news` is passed to the progress callback.

    With `leaves_queues` and no `timeout`, do not wait for nodes that are queued at a scheduler such
    as Slurm.  With `until_healthy`, services must also pass their trials.
    """
    has_timeout = timeout is not None
    start = _StartupWatcher(
        run, leaves_queues=leaves_queues and not has_timeout, until_healthy=until_healthy
    )
    deadline = time.monotonic() + (default if timeout is None else timeout).total_seconds()
    capacity = _CapacityWarner(run, timeout)
    while True:
        began = time.monotonic()
        status = run.status()
        pause = max(POLL_S, 5 * (time.monotonic() - began))
        start.check_for_stuck_startup(status, run.report_events(news), began)
        match _run_condition(status):
            case _RunCondition.CUT_SHORT:
                return _final_status_or_raise(run, _wait_for_jobs(run, news, timeout) or status)
            case _RunCondition.COMPLETE:
                return status
            case _RunCondition.SHUT_DOWN:
                raise _shutdown_error(run)
            case _RunCondition.GOES_ON if start.is_startup_wait_over(status):
                return _wait_for_submissions(run, status, deadline)
        capacity.warn_if_due(status, nodes_blocking_startup(status.nodes))
        if start.why_give_up and (start.failed_trial or not has_timeout):
            raise NotReady(start.why_give_up, status)
        if not has_timeout and any(map(_is_exempt_from_start_timeout, status.nodes)):
            deadline = time.monotonic() + default.total_seconds()
        if (left := deadline - time.monotonic()) <= 0:
            raise _start_timeout_error(status, until_healthy=until_healthy)
        time.sleep(min(pause, 2.0, left))


class _RunCondition(Enum):
    """Tells a client that waits for nodes to start whether the run is active, or why it is
    ending.
    """

    GOES_ON = auto()
    CUT_SHORT = auto()
    """The run lacks money or machines."""
    COMPLETE = auto()
    """The run is over because it has no work left."""
    EMPTY = auto()
    """The run has no jobs to execute, and is about to end."""
    SHUT_DOWN = auto()
    """The run is being ended, or has been, before its work was done."""


def _run_condition(status: RunStatus) -> _RunCondition:
    """Classify a run as going on, complete, empty, shut down, or out of money or machines."""
    is_ending = status.run.state in {"stopping", "ended"}
    if ran_out_of_money_or_machines(status):
        return _RunCondition.CUT_SHORT
    if status.finished and is_ending:
        return _RunCondition.COMPLETE
    if ends_for_lack_of_jobs(status):
        return _RunCondition.COMPLETE if status.run.state == "ended" else _RunCondition.EMPTY
    if is_ending:
        return _RunCondition.SHUT_DOWN
    return _RunCondition.GOES_ON


def _shutdown_error(run: Connection) -> RequestRefused:
    """Return the error that ends a wait because the run is ending or has ended."""
    how = "has ended" if is_archived(run.folder) else "is ending"
    return RequestRefused(f"run {run.name} {how}")


class _StartupWatcher:
    """Follows a run from poll to poll, and tells whether its nodes have started, or never will."""

    def __init__(self, run: Connection, *, leaves_queues: bool, until_healthy: bool) -> None:
        self._leaves_queues = leaves_queues
        self._trials = TrialWatcher(run.progress) if until_healthy else None
        self._failures = RepeatedFailureCounter(only_waits=True)
        self._repeated: dict[str, str | None] = {}
        """The first repeated failure of each group, if any."""
        self.failed_trial: str | None = None
        self._queued_since = inf
        """Since when nothing but a scheduler's queue has held up the start."""
        self._polled_at = 0.0
        self.why_give_up: str | None = None
        """Why further waiting is of no use, as of the last poll."""

    def check_for_stuck_startup(
        self, status: RunStatus, events: Sequence[RunEvent], at: float
    ) -> None:
        """Check the latest status and events for signs that the nodes will never start.

        Any reason found is stored in `why_give_up`.  `at` is the time at which
        the poll began.
        """
        self._polled_at = at
        if self._trials:
            self.failed_trial = self._trials.why_new_node_failed(status, events)
        self._count_failures(status, events)
        self.why_give_up = (
            status.stalled
            or _why_slurm_never_starts_node(status)
            or self.failed_trial
            or _why_group_cannot_start(self._repeated, status)
        )
        if self._leaves_queues and not self.why_give_up and _waits_only_for_queues(status):
            self._queued_since = min(self._queued_since, at)
        else:
            self._queued_since = inf

    def _count_failures(self, status: RunStatus, events: Sequence[RunEvent]) -> None:
        """Note each group in which `events` show a node failing repeatedly in the same way."""
        jobs = {job.node for job in job_nodes(status)}
        for event in events:
            # Ignore a job's failed tries, because `retries` already limits them.  While any job has
            # a machine, ignore refusals too: the refused job might just have to wait its turn.
            if event.node in jobs and (
                event.kind == "failed" or any_unfinished_job_has_machine(status)
            ):
                continue
            group = group_of(event.node or "")
            if not self._repeated.get(group):
                self._repeated[group] = self._failures.count_failure_and_why_give_up(event)

    def is_startup_wait_over(self, status: RunStatus) -> bool:
        """Return whether the nodes have started, or may be left in a scheduler's queue.

        Pass the status of the latest poll.  If only trials remain to be waited for,
        this tells the user once.
        """
        has_started = status.started if job_nodes(status) else status.converged
        is_left_to_queue = self._polled_at >= self._queued_since + QUEUE_WAIT_S
        if not (has_started or is_left_to_queue):
            return False
        if self._trials is None:
            return True
        return not self.failed_trial and not self._trials.should_keep_waiting(status)


def _why_group_cannot_start(causes: Mapping[str, str | None], status: RunStatus) -> str | None:
    """Return the repeated failure that keeps some group from starting, or None.

    `causes` has each group's repeated failure, if any.  A failure is ignored while another provider
    in the group's list may still supply a machine.
    """
    served = {g.group for g in status.groups if any(map(_may_supply_machine, g.providers))}
    return next((cause for group, cause in causes.items() if cause and group not in served), None)


def _may_supply_machine(entry: EntryView) -> bool:
    """Return whether this provider, one of a group's list, may still supply a machine."""
    if entry.state in {"full", "resting"}:
        return bool(entry.waits_for) or not entry.last_error
    return entry.state not in {"failing", "budget_spent"}


def _why_slurm_never_starts_node(status: RunStatus) -> str | None:
    """Return why Slurm will never start a node, if no reconciler is there to say so."""
    if status.run.scheduled and status.run.pid is None:
        for node in status.nodes:
            if node.wait_kind == WaitKind.NEVER_STARTS:
                return f"{node.node} waits for {node.waits_for}"
    return None


def _wait_for_submissions(run: Connection, status: RunStatus, deadline: float) -> RunStatus:
    """Wait until the starting jobs can run unaided, if the reconciler itself runs as Slurm jobs.

    The user may log out next.  A job whose start command has not been saved for it would then sit
    idle until the next pass.
    """
    # Wait only for the jobs that are starting now.  Otherwise, new jobs could keep this loop going
    # until the end of the run.
    first = {node.node for node in status.nodes if node.state == "starting"}
    pause = POLL_S
    while status.run.scheduled and status.run.pid and time.monotonic() < deadline:
        if not any(node.node in first and _is_being_submitted(node) for node in status.nodes):
            break
        time.sleep(pause)
        status, pause = run.status(), min(1.2 * pause, 2.0)
    return status


def _is_being_submitted(node: NodeView) -> bool:
    """Return whether a starting Slurm node still needs the reconciler before it can run alone."""
    is_busy = node.wait_kind in {None, WaitKind.OTHER, WaitKind.POLL, WaitKind.SCHEDULER}
    is_busy = is_busy or node.wait_kind == WaitKind.LOGIN_BUILD
    return node.state == "starting" and is_busy and not (node.starts_alone or node.error)


def nodes_in_queues(status: RunStatus) -> list[NodeView]:
    """Return the nodes that wait in a scheduler's queue."""
    return [node for node in status.nodes if node.wait_kind == WaitKind.QUEUE]


def _waits_only_for_queues(status: RunStatus) -> bool:
    """Return whether only a scheduler's queue keeps the run's nodes from starting."""
    if not nodes_in_queues(status):
        return False
    # A running node can be held up by the queue too: a rolling update replaces that node only after
    # the queued nodes have started.
    return all(
        node.wait_kind in {WaitKind.QUEUE, WaitKind.GANG} or node.state == "running"
        for node in nodes_blocking_startup(status.nodes)
    )


class _CapacityWarner:
    """Tells the user, once for each group, that it cannot start for lack of slots or GPUs.

    It warns only after `delay` seconds and two polls, because the wait may be about to end.
    """

    def __init__(self, run: Connection, timeout: timedelta | None, delay: float = 0) -> None:
        self._run, self._delay = run, delay
        self._is_quiet = timeout is not None and timeout <= QUIET_TIMEOUT_MAX
        self._since: dict[tuple[str, bool], float] = {}
        """When each wait began, by its group and by whether `hosts drain` is the cause."""
        self._reported: set[tuple[str, bool]] = set()

    def warn_if_due(self, status: RunStatus, awaited: Sequence[NodeView]) -> None:
        """Warn about groups whose `awaited` nodes lack capacity, or whose hosts are out of use.

        A lack of capacity is not reported if another job of the same group has a machine.
        """
        placed = {job.group for job in job_nodes(status) if job.machine}
        nodes = [n for n in awaited if n.wait_kind in FOR_CAPACITY and n.group not in placed]
        nodes += (node for node in status.nodes if node.wait_kind in CORDONED)
        waits = {(n.group, n.wait_kind in CORDONED): n.waits_for for n in reversed(nodes)}
        now = time.monotonic()
        for key in sorted(waits.keys() - self._reported):
            if now - self._since.get(key, inf) >= self._delay and not self._is_quiet:
                self._reported.add(key)
                self._run.warn(f"group {key[0]} waits for {waits[key]}", Step.QUEUED)
        self._since = {key: self._since.get(key, now) for key in waits}


def _is_exempt_from_start_timeout(node: NodeView) -> bool:
    """Return whether the node is in a slow step, during which the default start timeout restarts.

    These steps include `setup`, waiting in a scheduler's queue, fetching outputs, and a trial.
    """
    if node.wait_kind in {*AT_SCHEDULER, WaitKind.TRIAL, WaitKind.LOGIN_BUILD, WaitKind.CONNECTION}:
        return True
    is_fetched = node.wait_kind == WaitKind.FETCH and not node.error
    return is_fetched or (node.state == "setup" and not node.last_failure)


def _timeout_error(nodes: Sequence[NodeView], status: RunStatus, more: str = "") -> NotReady:
    """Return a "timed out" error that names the awaited `nodes`, with `more` as a second line."""
    named = join_first_few(
        [node.node for node in sorted(nodes, key=lambda node: node.state == "queued")]
    )
    text = f"timed out; waiting for {named or 'the reconciler'}"
    return NotReady(f"{text}\n{more}" if more else text, status)


def _start_timeout_error(status: RunStatus, *, until_healthy: bool) -> NotReady:
    """Return the error that names the nodes which have not started or proved healthy in time."""
    calm = {"running", "stopped", "queued"}
    late = [node for node in status.nodes if node.state not in calm and not node.result]
    if until_healthy and status.on_trial and not late:
        return NotReady(f"timed out; {trial_message(status)}", status)
    return _timeout_error(late, status)


def default_startup_timeout(shape: ClusterShape) -> timedelta:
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
        longest = max(longest, verify_commands_timeout(boot) + ready_check_timeout(boot) + setup)
    return ONCE_TIMEOUT + longest
