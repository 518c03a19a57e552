"""The Python API for a run that `up` manages in another process: `connect` and `Run`."""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import IO

from cluster_reconciler.actors.results.logs.segments import RotatedLogReader
from cluster_reconciler.actors.runs.control import PARALLEL
from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.api.host_reports import HostList
from cluster_reconciler.actors.runs.control.api.job_series import JobSeries
from cluster_reconciler.actors.runs.control.api.jobs import job_nodes
from cluster_reconciler.actors.runs.control.api.reports import (
    CopyResult,
    DownReport,
    ExecResult,
    LogLine,
    NodeView,
    Quote,
    RunEvent,
    RunPlan,
    RunStatus,
)
from cluster_reconciler.actors.runs.control.api.result_table import ResultTable
from cluster_reconciler.actors.runs.control.api.variables import Variables
from cluster_reconciler.actors.runs.control.client import hosts, waiting
from cluster_reconciler.actors.runs.control.client.connection import Connection
from cluster_reconciler.actors.runs.control.client.exec import (
    PIECE_BYTES,
    ClientSessions,
    command_request,
    error_with_node_name,
    make_node_folder,
    require_copy_source,
)
from cluster_reconciler.actors.runs.control.client.live import LookUp, create_run_reader
from cluster_reconciler.actors.runs.control.client.port_forward import Forward
from cluster_reconciler.actors.runs.control.client.selection import (
    current_project_file,
    find_run,
    rerun_instruction,
)
from cluster_reconciler.actors.runs.control.errors import (
    CommandFailed,
    ControlError,
    NoAnswer,
    NodeError,
    RequestRefused,
)
from cluster_reconciler.actors.runs.control.run_dir.archive import is_superseded
from cluster_reconciler.actors.runs.control.run_dir.controlled import (
    MIRROR_LOCKS,
    runs_on_controllers,
)
from cluster_reconciler.actors.runs.control.run_dir.stored import RunFiles, saved_status_source
from cluster_reconciler.executors import inside
from cluster_reconciler.executors.support.durations import checked_timeout
from cluster_reconciler.messages.codes import Step
from cluster_reconciler.messages.matrix import normalize_rows
lazy from cluster_reconciler.actors.runs.control.client import cancellations, teardown
lazy from cluster_reconciler.executors.support.log import logger

Span = timedelta | float
Location = str | os.PathLike[str]


def connect(
    name: str | None = None,
    *,
    progress: Callable[[RunEvent], None] | None = None,
    ended: bool = False,
) -> Run:
    """Return the run with this name, or by default the run that belongs to the current directory.

    `progress` is called with each event while a method of the returned `Run` waits.

    A run that has ended is found only if it has job results to report.  Pass `ended=True` to find
    any ended run, for example to read its logs.  Raises RequestRefused.
    """
    project = str(current_project_file())
    for run in (record for record in runs_on_controllers() if record.is_open):
        is_meant = (name in run.names) if name else (run.file == project)
        if is_meant:
            raise RequestRefused(
                f"run {run.name} is on the controller {run.host}, and `connect` supports only "
                "runs managed by this machine; use the command line with --json"
            )
    return Run(find_run(name, ended=ended, results=True), progress)


class Run:
    """Inspects and controls a run on this machine.  It needs no closing, and stays usable when the
    reconciler restarts.

    Methods that change the run wait until all nodes run and jobs have begun.  Pass `wait=False` to
    return at once.  To wait also for nodes that are queued at a scheduler such as Slurm, give a
    timeout or call `wait()`.

    All methods raise ControlError.  Durations are timedeltas or seconds.
    """

    def __init__(
        self,
        files: RunFiles,
        progress: Callable[[RunEvent], None] | None = None,
        look_up: LookUp | None = None,
    ) -> None:
        """Attach to the run with these files.  Use `connect` instead of calling this directly."""
        self._run = Connection(files, progress)
        self._reader = create_run_reader(self._run, look_up)
        self.name = self._run.name

    def hint(self, verb: str, *words: str) -> str:
        """Format a subcommand for this run as the user would type it in the current directory."""
        return self._run.hint(verb, *words)

    # -- reading ----------------------------------------------------------------------------------

    def status(self, node: str | None = None, *, details: bool = True) -> RunStatus:
        """Return the run's status.

        Pass a node or group name as `node` to list only those nodes.  For a single node, the status
        also has its latest lines of output.  `details` adds information from the providers, which
        may take three seconds.

        If the reconciler is not running, return the last saved status, with a warning that says
        what to do.
        """
        return self._reader.status(node, details=details)

    def results(
        self,
        *names: str,
        sort: str | Sequence[str] | None = None,
        descending: bool = False,
        columns: str | Sequence[str] = (),
        mean_over: str | Sequence[str] = (),
        top: int | None = None,
    ) -> ResultTable:
        """Return the table of results for these jobs, groups or settings, such as "lr=0.1".

        By default, the table lists the jobs that have a `matrix` or report numbers.  If there are
        none, it lists all jobs.  `sort`, `columns` and `mean_over` each take one column name
        or several; see `ResultTable`.  Naming `loss.min` or `loss.max` adds that column, as does
        `loss.std` with `mean_over`.  `top` keeps only so many rows, after any sorting.
        """
        return self._reader.results(
            *names, sort=sort, descending=descending, columns=columns, mean_over=mean_over, top=top
        )

    def series(self, *names: str) -> tuple[JobSeries, ...]:
        """Return each metric's values over time, for the running and ended jobs in `results`."""
        return self._reader.series(names)

    def logs(
        self,
        *names: str,
        tail: int | None = None,
        previous: bool = False,
        all: bool = False,  # noqa: A002 - as on the command line
        follow: bool = False,
        idle: Callable[[], None] = lambda: None,
    ) -> Iterator[LogLine]:
        """Iterate lazily over the output of these nodes or groups, or of all nodes.

        By default, yield the output since each node's last restart.  `previous` selects the output
        from before that restart, and `all` everything stored.  `tail` limits the lines for each
        node.  `follow` continues until the run ends, and calls `idle` between polls.
        """
        return self._reader.logs(
            *names, tail=tail, previous=previous, all=all, follow=follow, idle=idle
        )

    def node_values(self, *names: str) -> dict[str, dict[str, str]]:
        """Return each node's `matrix` variables, such as `{"train-0": {"lr": "0.1"}}`.

        `names` selects the groups to include.  By default, all nodes are included.
        """
        return self._reader.node_values(names)

    def events(
        self,
        *names: str,
        tail: int | None = None,
        steps: bool = False,
        follow: bool = False,
        idle: Callable[[], None] = lambda: None,
    ) -> Iterator[RunEvent]:
        """Iterate over the events of the run, or only of the nodes and groups in `names`.

        Events from before a restart of the reconciler are included.  `tail` limits how many past
        events are shown.  `steps` adds the minor events of each start and stop, and "result".
        `follow` keeps waiting for new events until the run ends, and calls `idle()` between polls.
        """
        return self._reader.events(names, tail=tail, steps=steps, follow=follow, idle=idle)

    def has_ended(self) -> bool:
        """Return whether the run has ended, leaving only its logs, events and results."""
        return self._run.has_ended()

    def plan(self, file: Path | str, *, restart: bool = True) -> RunPlan:
        """Return the changes that `apply` would make with this file now."""
        request = protocol.Plan if restart else protocol.PlanNoRestart
        path = os.path.abspath(file)
        return self._run.ask(request(path, Variables.from_environment(path)), RunPlan)

    def quote(self, counts: Mapping[str, int]) -> Quote | None:
        """Return a price estimate for `scale(counts)`, without changing the run.

        Return None if scaling would rent no machine with a known price.
        """
        answer = self._run.send_request(protocol.Price(dict(counts)))
        return answer if isinstance(answer, Quote) else None

    # -- changing ---------------------------------------------------------------------------------

    def apply(
        self,
        file: Path | str | RunPlan,
        *,
        wait: bool = True,
        timeout: Span | None = None,
        keep: bool = False,
        restart: bool = True,
    ) -> RunStatus:
        """Change the run to match a shape file.

        `file` is either the file's path or a plan returned by `Run.plan`.  A plan is refused if the
        file or the run has changed since it was made, unless jobs have merely ended and the plan
        now stops, repeats and costs no more.  With `keep`, the run stays up after its jobs have
        ended.  With `restart=False`, here or in `plan`, jobs finish as they began.

        The wait lasts until the changed nodes of services have passed their trials.  It raises
        NotReady if one of them fails its trial, or if the update stalls.
        """
        if isinstance(file, RunPlan):
            if file.restart and not restart:
                raise RequestRefused(
                    "this plan was made with restart=True, so it cannot be applied with "
                    "restart=False; make a new plan with `plan(..., restart=False)`"
                )
            restart = file.restart
        kind = protocol.Apply if restart else protocol.ApplyNoRestart
        path = file.file if isinstance(file, RunPlan) else os.path.abspath(file)
        token = file.token if isinstance(file, RunPlan) else None
        request = kind(path, token, keep, Variables.from_environment(path))
        return self._request_change(request, wait, timeout)

    def scale(
        self,
        counts: Mapping[str, int],
        *,
        remove: str | Iterable[str] = (),
        wait: bool = True,
        timeout: Span | None = None,
    ) -> RunStatus:
        """Set the number of nodes of these groups.

        `remove` names the nodes that leave, in place of those with the highest indexes.  `counts`
        must then be exactly what is left of their groups.
        """
        if names := (remove,) if isinstance(remove, str) else tuple(remove):
            return self._request_change(protocol.Remove(names, dict(counts)), wait, timeout)
        return self._request_change(protocol.Scale(dict(counts)), wait, timeout)

    def restart(
        self, *names: str, wait: bool = True, timeout: Span | None = None, new_machine: bool = False
    ) -> RunStatus:
        """Restart the named nodes or groups, a few nodes at a time.

        A service gets the latest code and image only if all of its nodes restart.

        With `new_machine`, services get new machines and the current `inputs`, and lose their
        files, except for `outputs`.  Machines are rented without asking.
        """
        if names:
            self._refuse_if_run_ended(names, "those jobs and the steps after them")
        request = protocol.Replace if new_machine else protocol.Restart
        return self._request_change(request(names), wait, timeout)

    def rerun_failed(
        self, *names: str, wait: bool = True, timeout: Span | None = None
    ) -> RunStatus:
        """Run the jobs again that have failed: all, or those among these nodes or groups."""
        self._refuse_if_run_ended((), "its failed jobs")
        return self._request_change(protocol.Rerun(names), wait, timeout)

    def _refuse_if_run_ended(self, rerun: Sequence[str], which_jobs: str) -> None:
        """If the run has ended, raise RequestRefused with the command that reruns its jobs."""
        results = (
            saved_status_source(self._run.current_files()).results() if self.has_ended() else None
        )
        if not (results and results.run.jobs):
            return
        run = results.run
        files = self._run.current_files()
        jobs = {name for job in job_nodes(results) for name in (job.node, job.group)}
        if run.file and jobs.issuperset(rerun) and not is_superseded(files):
            again = rerun_instruction(files, run.file, background=run.background, rerun=rerun)
            raise RequestRefused(f"run {run.name} has ended; {again} runs {which_jobs} again")

    def stop(self, *names: str, wait: bool = True, timeout: Span | None = None) -> RunStatus:
        """Stop these nodes or groups and destroy their machines.  They stay stopped until `start`
        is called.
        """
        return self._request_change(protocol.Stop(names), wait, timeout)

    def add_rows(self, group: str, rows: Iterable[Mapping[str, str | float]]) -> list[str]:
        """Add tasks to a group with `open_matrix`, and return each row's node.

        A row that the group has already is left as it is.  The rows are stored before this returns.
        Each call, even without rows, keeps the matrix open for the group's `idle_timeout`.
        """
        return self._run.ask(protocol.AddRows(group, normalize_rows(rows)), protocol.Names).nodes

    def close_matrix(self, group: str) -> None:
        """Stop waiting for more rows in this group, so that the run finishes with its jobs."""
        self._run.ask(protocol.CloseMatrix(group), protocol.Names)

    def cancel_waiting(self, nodes: str | Iterable[str]) -> list[str]:
        """Cancel each named task whose setup or command has not begun, and return their names."""
        names = (nodes,) if isinstance(nodes, str) else tuple(nodes)
        return self._run.ask(protocol.CancelWaiting(names), protocol.Names).nodes

    def jobs(self, nodes: str | Iterable[str]) -> tuple[NodeView, ...]:
        """Return the status of these jobs.  In a large run this is much quicker than `status`."""
        names = (nodes,) if isinstance(nodes, str) else tuple(nodes)
        # If the request is refused, use the full status, which also works for an ending or ended
        # run.
        with suppress(RequestRefused):
            return self._run.ask(protocol.Jobs(names), protocol.JobViews).nodes
        known = {node.node: node for node in self.status(details=False).nodes if node.is_job}
        if unknown := [name for name in names if name not in known]:
            raise RequestRefused(f"there is no job {unknown[0]}; `status` lists the jobs")
        return tuple(known[name] for name in names)

    def cancel(self, *names: str, wait: bool = True, timeout: Span | None = None) -> RunStatus:
        """Cancel the jobs with these names, groups or settings, such as "lr=1e-6".

        Their outputs are kept, later pipeline steps go on without them, and `up --resume` skips
        them.  A job that has succeeded keeps its result.  `start` undoes this.  Both also work
        after the run has ended.
        """
        if not self.has_ended():
            if not self._run.folder.is_up():
                raise NoAnswer(f"nothing was cancelled: {self._run.no_reconciler_message()}")
            return self._request_change(protocol.Cancel(names), wait, timeout)
        cancellations.cancel(self._run.current_files(), names, self._run.warn)
        return self.status(details=False)

    def start(self, *names: str, wait: bool = True, timeout: Span | None = None) -> RunStatus:
        """Start stopped or cancelled nodes or groups again.

        After the run has ended, this only undoes `cancel`, so that `up --resume` runs the jobs.
        """
        if not self.has_ended():
            return self._request_change(protocol.Start(names), wait, timeout)
        cancellations.undo_cancel(self._run.current_files(), names, self._run.warn)
        return self.status(details=False)

    def _request_change(
        self, request: protocol.Request, wait: bool, timeout: Span | None
    ) -> RunStatus:
        """Ask the reconciler for a change, `wait` for it if requested, and return the status."""
        limit = checked_timeout(timeout)
        news = self.news()
        if notices := self._run.ask(request, protocol.Done).lines:
            logger.warning("{}", "; ".join(notices))
        if not wait:
            status = self.status(details=False)
            self._run.report_events(news, only=Step.OUTAGE_RISK)
            return status
        return self.wait_after(news, limit, until_healthy=isinstance(request, protocol.Apply))

    # -- hosts: these also work without a reconciler, and while the run ends ----------------------

    def hosts(self) -> HostList:
        """Return the SSH hosts, each with its state, GPUs and nodes."""
        return hosts.send_hosts_request(self._run, protocol.Hosts())

    def drain_hosts(
        self, *names: str, force: bool = False, wait: bool = True, timeout: Span | None = None
    ) -> HostList:
        """Move all nodes off these hosts, waiting without a time limit by default.

        Services move a few at a time, and jobs run to their end.  With `force`, all nodes leave at
        once and restart elsewhere.
        """
        request = protocol.MarkHosts(names, "drained", force)
        return hosts.set_host_availability(self._run, request, wait=wait, timeout=timeout)

    def declare_gone(self, *names: str, wait: bool = True, timeout: Span | None = None) -> HostList:
        """Tell the run that the named hosts are switched off, and not merely unreachable.

        The run stops waiting for these hosts, and restarts their nodes elsewhere at once.
        """
        return hosts.set_host_availability(
            self._run, protocol.MarkHosts(names, "gone"), wait=wait, timeout=timeout
        )

    def resume_hosts(self, *names: str) -> HostList:
        """Allow new nodes on these hosts again, after they were drained, declared gone, or skipped
        because of failures.
        """
        return hosts.send_hosts_request(self._run, protocol.MarkHosts(names, None))

    # -- inside nodes ------------------------------------------------------------------------------
    # In these methods, `timeout` applies to each node.  For a group, `parallel` limits how many
    # nodes are handled at once.  Nodes without a machine are skipped.

    def exec(
        self,
        node: str,
        command: Sequence[str],
        *,
        input: bytes | str | IO[bytes] = b"",  # noqa: A002 - as in `subprocess.run`
        stdout: IO[bytes] | None = None,
        stderr: IO[bytes] | None = None,
        timeout: Span | None = None,
        check: bool = False,
    ) -> ExecResult:
        """Run a program with its arguments in the node's folder and environment.

        The output is captured in the result as text.  If the files `stdout` and `stderr` are given,
        it is written to them unchanged instead.  A timeout raises CommandFailed.  With `check`, so
        does a nonzero exit code.
        """
        sessions = self._create_exec_client(timeout)
        request = _checked_command_request(command)
        result = sessions.execute_and_capture(node, request, _input_chunks(input), stdout, stderr)
        if result.timed_out or (check and not result.ok):
            last = "".join(f": {line}" for line in result.stderr.strip().splitlines()[-1:])
            cause = f"{node}: {command[0]} has ended with exit code {result.exit_code}{last}"
            raise CommandFailed(result.error or cause, result)
        return result

    def exec_all(
        self,
        group: str,
        command: Sequence[str],
        *,
        input: bytes | str = b"",  # noqa: A002 - as above
        timeout: Span | None = None,
        parallel: int = PARALLEL,
    ) -> list[ExecResult]:
        """Run the command on each node of a group.  Failures are in the results, not raised."""
        sessions = self._create_exec_client(timeout)
        request = _checked_command_request(command)

        def exec_in_node(node: str) -> ExecResult:
            try:
                return sessions.execute_and_capture(node, request, _input_chunks(input))
            except ControlError as error:
                return ExecResult(node, None, error=error_with_node_name(node, error))

        return sessions.map_nodes(
            sessions.resolve_nodes(group).nodes, exec_in_node, _check_parallel(parallel)
        )

    def upload(
        self,
        name: str,
        source: Location,
        target: Location = ".",
        *,
        timeout: Span | None = None,
        parallel: int = PARALLEL,
    ) -> list[CopyResult]:
        """Copy a file or folder to a node, or to each node of a group, as `cp` does.  Raises
        NodeError after all nodes were tried, if any has failed."""
        sessions = self._create_exec_client(timeout)
        local = os.fspath(source)
        remote = os.fspath(target)
        require_copy_source(local)
        work = partial(sessions.upload, source=local, target=remote)
        return _copy_all_or_raise(sessions, sessions.resolve_nodes(name).nodes, work, parallel)

    def download(
        self,
        name: str,
        source: Location,
        target: Location = ".",
        *,
        timeout: Span | None = None,
        parallel: int = PARALLEL,
    ) -> list[CopyResult]:
        """Copy a file or folder from a node, or from each node of a group into `target`/NODE/.

        Raises NodeError after all nodes were tried, if any has failed.
        """
        sessions = self._create_exec_client(timeout)
        remote = os.fspath(source)
        local = os.fspath(target)

        def download_from_node(node: str) -> CopyResult:
            return sessions.download(
                node, remote, local if node == name else make_node_folder(node, local)
            )

        return _copy_all_or_raise(
            sessions, sessions.resolve_nodes(name).nodes, download_from_node, parallel
        )

    def port_forward(
        self,
        node: str,
        port: int,
        *,
        local_port: int = 0,
        on_error: Callable[[str], None] = lambda _: None,
    ) -> Forward:
        """Forward a port on 127.0.0.1, by default a free one, to this port of the node.

        When a connection fails, `on_error` is called with the reason, on another thread.
        """
        return Forward(
            self._run,
            ClientSessions(self._run).resolve_single_node(node),
            port,
            local_port,
            on_error,
        )

    def _create_exec_client(self, timeout: Span | None) -> ClientSessions:
        """Create a client that runs commands and copies files on this run's nodes."""
        return ClientSessions(self._run, checked_timeout(timeout))

    # -- waiting ----------------------------------------------------------------------------------

    def wait(self, timeout: Span | None = None) -> RunStatus:
        """Wait for the run's jobs to finish, and return the run's status.

        For a run with jobs, there is no default timeout.  If the run shuts down after its last job,
        this waits for the shutdown too.  Raises RunFailed unless all jobs succeeded, and
        OutOfBudget if the budget stops the run.

        For a run without jobs, wait until all nodes are running, and raise NotReady after
        `timeout`.  If `timeout` is None, give up after ten minutes, or as soon as a rolling update
        is stuck or a node fails five times in the same way.
        """
        return waiting.wait(self._run, timeout)

    def wait_can_leave(self, timeout: Span | None = None) -> RunStatus:
        """Wait until this computer can be switched off without harm, and return the run's status.

        If the jobs end first, this returns or raises as `wait` does.  Raises NotReady after
        `timeout`, or at once if leaving will never be safe.
        """
        return waiting.wait_can_leave(self._run, timeout)

    def news(self) -> RotatedLogReader[RunEvent]:
        """Return a reader of the run's event log that skips the events logged so far."""
        return self._run.reader_for_new_events()

    def wait_after(
        self,
        news: RotatedLogReader[RunEvent],
        timeout: timedelta | None,
        default: timedelta = waiting.DEFAULT_TIMEOUT,
        *,
        until_healthy: bool = False,
    ) -> RunStatus:
        """Wait for a change to the run to take effect, and return the run's status.

        The wait ends when all services are running and the jobs have begun.  It is limited by
        `timeout`, or by `default` if `timeout` is None.  `news` is a cursor into the run's event
        log, and each event read from it is passed to the progress callback.  With `until_healthy`,
        the services must also pass their trials.
        """
        MIRROR_LOCKS.close()
        status = waiting.wait_after_change(
            self._run, news, timeout, default, leaves_queues=True, until_healthy=until_healthy
        )
        return self._reader.mark_stale_results(status).status

    def down(self, timeout: Span | None = None, *, abandon_outputs: bool = False) -> DownReport:
        """Stop all nodes and end the run, and wait for that to finish.

        If the run's reconciler is down, a new one is started to do the work.  With
        `abandon_outputs`, machines are removed even if their outputs have not been fetched.

        After `timeout` this call stops waiting, but the shutdown continues.  The default is a
        little longer than the time that the run allows for shutting down, and grows while outputs
        are being fetched.
        """
        self._run.folder.mark_results_seen()
        return teardown.down(self._run, timeout, abandon_outputs=abandon_outputs)


def connection_of(run: Run) -> Connection:
    """Return the run's connection, for subcommands that need more than the public API offers."""
    return run._run


def _copy_all_or_raise(
    sessions: ClientSessions, nodes: Sequence[str], work: Callable[[str], CopyResult], parallel: int
) -> list[CopyResult]:
    results = sessions.copy_for_each_node(nodes, work, _check_parallel(parallel))
    if errors := [result.error for result in results if result.error]:
        raise NodeError("\n".join(errors))
    return results


def _checked_command_request(command: Sequence[str]) -> inside.Run:
    """Build the request to run `command` on a node.  Raises ValueError if it is text or empty."""
    if isinstance(command, str | bytes) or not command:
        raise ValueError(
            f"command: expected a program and its arguments in a list, found {command!r}; "
            'for a command line use ["sh", "-c", LINE]'
        )
    return command_request(command)


def _input_chunks(given: bytes | str | IO[bytes]) -> Iterable[bytes]:
    data = given.encode() if isinstance(given, str) else given
    file = BytesIO(data) if isinstance(data, bytes | bytearray | memoryview) else data
    return iter(lambda: file.read(PIECE_BYTES) or b"", b"")


def _check_parallel(parallel: int) -> int:
    """Return the number of nodes to work on at once, or raise ValueError if it is invalid."""
    if type(parallel) is not int or parallel < 1:
        raise ValueError(f"parallel: expected a number of at least 1, found {parallel!r}")
    return parallel
