"""Manages one run from start to end.  Terminals, signals and exit codes are left to the caller.

The thread that calls `run` makes all decisions.  Other threads wait for events, and queue work for
that thread in `_tasks`.  A task that returns a `RunEnd` ends the run.
"""

import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from datetime import timedelta
from enum import Enum, auto
from functools import partial
from queue import Empty, SimpleQueue
from time import monotonic, sleep
from typing import TYPE_CHECKING, Any, Protocol

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.costs import billing_text, unattended
from cluster_reconciler.actors.control.api.jobs import NOTHING_TO_RUN, warm_machines
from cluster_reconciler.actors.control.api.reports import Quote, RunStatus
from cluster_reconciler.actors.control.client.repeated_failures import RepeatedFailures
from cluster_reconciler.actors.control.client.waiting import once_timeout
from cluster_reconciler.actors.control.errors import BudgetUsedUp, ControlError
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.runtime import errors
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.subscriptions import is_about_output
from cluster_reconciler.actors.service.changes.desired_shape import DesiredShape
from cluster_reconciler.actors.service.changes.file_watcher import FileWatcher
from cluster_reconciler.actors.service.chosen_provider import load_for_run
from cluster_reconciler.actors.service.phase import ServicePhase
from cluster_reconciler.actors.service.report import RunListener, RunReporter, UpReport
from cluster_reconciler.actors.service.run_results import has_jobs, has_nothing_to_run
from cluster_reconciler.actors.service.run_service import RunService, RunSettings, Start
from cluster_reconciler.actors.service.start_cluster import (
    Started,
    start_cluster,
    start_for_up,
    store_of,
)
from cluster_reconciler.actors.service.startup import TimeLimit
from cluster_reconciler.actors.service.status_view import summary
from cluster_reconciler.actors.service.verdicts import judged
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.durations import DRAIN_TIMEOUT, format_duration
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.providers.process.open_files import OPEN_FILES
from cluster_reconciler.messages import ClusterShape, WaitKind
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.ids import is_pool_name

if TYPE_CHECKING:
    from cluster_reconciler.actors.service.passes import Passes

POLL_S = 0.25
"""The most seconds that the supervisor's main loop blocks at a time, so that it handles signals
promptly.
"""
RETRY_POLL_S = 0.5


class RunEnd(Enum):
    """How a run has ended."""

    COMPLETED = auto()
    """The run ended normally: its work was done, the user ran `down`, or its budget ran out.  Its
    jobs may still have failed.
    """
    INTERRUPTED = auto()
    UNREAD = auto()
    """The run ended because the reader of its standard output has gone."""
    REFUSED = auto()
    """The run could not be started, and has left no machines behind."""
    BUDGET_USED_UP = auto()
    """Nothing was started, because the last run has used up the same budget."""
    NOT_CONVERGED = auto()
    FAILED = auto()
    """The run ended with an unexpected error, or may have left machines behind."""


class Caller(Protocol):
    """The callbacks that `Supervisor.run` makes at each stage of a run, on the calling thread."""

    def starting(self, folder: RunFolder | None) -> None:
        """Prepare for the run's start.  This is called after the run is locked and before anything
        is rented, and an exception cancels the start.
        """

    def agree(self, quote: Quote, is_over: Callable[[], bool]) -> None:
        """Ask the user to accept the quoted price, and stop waiting if `is_over()` becomes true.

        Raise RequestRefused to decline.
        """

    def started(self, desired: DesiredShape) -> None:
        """Tell the caller that the cluster has started, and now accepts commands from other
        processes.
        """

    def stopped(self) -> None:
        """Clean up after the cluster has stopped, while the run is still locked."""


OpenRun = Callable[[RunService, LoadedShape | None, Start], DesiredShape | RunStatus]
"""A function that deals with the last run, and then has the service start the cluster.  It may
return the last run's results instead.  It gets no shape file if `RunSettings.finish` is set.
"""


class _StartInterrupted(Exception):
    """Raised when a signal, such as Ctrl-C, arrives while the user is being asked to accept the
    price.
    """


class Supervisor:
    """Starts a run, watches it, and ends it.

    Call either `run` or `serve`, once.  Any thread or signal handler may call `stop`, `interrupt`
    and the read-only methods.
    """

    def __init__(self, settings: RunSettings, listener: RunListener) -> None:
        self._settings, self._listener = settings, listener
        self.reporter = RunReporter(settings.file, listener)
        self.results: RunStatus | None = None
        """The final status, set by `run`.  None if the run has no jobs, outputs or costs."""
        self.service = RunService(settings, listener.warn, self._down)
        self._phase = self.service.phase
        self._tasks: SimpleQueue[Callable[[], RunEnd | None]] = SimpleQueue()
        self._threads = ThreadPoolExecutor(max_workers=100)
        """The threads for blocking calls, all of which return when the cluster closes."""
        self._served: Future[None] = Future()
        """A future that completes when `serve` returns the cluster to the program."""
        self._events: Future[None] | None = None
        self._watcher: FileWatcher | None = None
        self._converging: Future[ClusterStatus] | None = None
        """A future that completes when all wanted nodes are running.  It is None in a run with
        jobs.
        """
        self._running_generation: int | None = None
        """The latest version number of the shape for which the user was told that all nodes are
        running.
        """
        self._limit = TimeLimit(settings.timeout)
        self._leaves_jobs = False
        self._passes: Passes | None = None
        self._has_unconfirmed_nodes = False
        """Whether nodes may still be running on a host or provider that was unreachable when the
        run ended.
        """
        self.release: Callable[[], None] = lambda: None
        """A function that unlocks or archives the run's folder.  Call it after showing `results` to
        the user.

        If the process is killed before that call, the next `up` shows the results again.
        """

    @property
    def _desired(self) -> DesiredShape:
        assert self.service.desired is not None, "the cluster has started"
        return self.service.desired

    @property
    def _cluster(self) -> RunningCluster:
        return self._desired.cluster

    # -- in a program, which decides itself when the run ends -------------------------------------

    def serve(self, start: Callable[[RunService], Started]) -> Started:
        """Have `start` give the service a cluster inside a Python program, and return its result.

        The run ends when the program closes the cluster, or when the user runs `down`.
        """
        try:
            started = start(self.service)
        except BaseException:
            self.service.end(None, None)
            raise
        desired = self._desired
        cluster = desired.cluster
        cluster.internals.hooks.before_drain.append(partial(self.service.seal, desired))
        cluster.internals.hooks.after_close.append(self._end_served)
        try:
            self.service.begin(desired)
        except BaseException:
            cluster.close(drain=False)  # The run stays stored, as after a kill.
            raise
        self._served.set_result(None)
        return started

    def _down(self) -> None:
        if self._settings.in_program:
            thread = threading.Thread(target=self._close_served, name="down", daemon=True)
            self._served.add_done_callback(lambda _: thread.start())
        else:
            self.stop(RunEnd.COMPLETED)

    def _close_served(self) -> None:
        try:
            if self._desired.is_spent:
                self.service.seal(self._desired)
            self._cluster.close()
        except errors.ClusterError as error:
            logger.error("{}", error)

    def _end_served(self) -> None:
        left = self._cluster.possibly_left() if self._cluster.is_draining else None
        if left is not None:
            self.service.settle(self._cluster, {lease.node for lease in left})
        self.service.end(left, errors.why_left(left) if left else None)

    # -- in a process of its own ------------------------------------------------------------------

    def run(self, caller: Caller, open_run: OpenRun) -> RunEnd:
        """Start the run, supervise it, and shut it down.  Block until then, and return how it
        ended.

        The run's folder may still be locked on return, so the caller must call `self.release()`
        afterwards.
        """
        try:
            ending = self._start(caller, open_run) or self._follow()
        except (Exception, SystemExit) as error:  # noqa: BLE001 - a drain must follow any error
            ending = self._ending_after(error)
        if self.service.desired is not None:
            ending = self._close(ending)
        caller.stopped()
        left = self.left()
        cause = self.reporter.report.error
        self.service.send_last_notices(left, cause)
        if self._passes and self.service.desired is None:
            self._passes.abandon()
        elif self._passes and left == ():
            self._passes.end()
        if self.results is None:
            self.service.end(left, cause)
        else:
            self.release = partial(self.service.end, left, cause)
        return ending

    def stop(self, ending: RunEnd) -> None:
        """Ask the run to end, with `ending` as the reason.  If it is already ending, the first
        reason stands.
        """
        self._tasks.put(lambda: ending)

    def interrupt(self, signal_name: str) -> None:
        """End the run because a signal has arrived.  Pending waits are cancelled, but not the
        removal of machines.
        """
        self.reporter.signal = signal_name
        self.stop(RunEnd.INTERRUPTED)

    def abort(self) -> None:
        """Close the cluster within two seconds, without removing its machines.  The process must
        then exit.
        """
        if self.service.desired is not None:
            self._cluster.close(drain=False)

    @property
    def drains(self) -> bool:
        """Return whether the reconciler would remove the nodes if it exited now, rather than leave
        them running.
        """
        return not self._may_leave or self._phase.is_ending

    @property
    def _may_leave(self) -> bool:
        """Return whether the reconciler may exit and leave the nodes running.

        That is allowed in a background run, and when a run with `unattended = "finish"` has lost
        its terminal.
        """
        return self._settings.background or self._leaves_jobs

    def lose_terminal(self) -> None:
        """Note that the coming exit is not the user's choice, for example because the terminal was
        closed.

        Jobs with `unattended = "finish"` will then be left running.  Call this before `stop()` or
        `interrupt()`.
        """
        desired = self.service.desired
        if desired is not None and self._phase.now is ServicePhase.RUNNING:
            self._leaves_jobs = desired.finishes_jobs and has_jobs(desired.file.shape)

    def left(self) -> tuple[errors.LeftLease, ...] | None:
        """Return the machines that may still exist although they should be removed.

        Return None if no cluster was started, or if the nodes are deliberately left running.
        """
        return self._cluster.possibly_left() if self.service.desired and self.drains else None

    def report(self) -> UpReport:
        """Return the report for the run's current state, without an exit code."""
        left = self.left()
        is_drained = left == () or (self.service.desired is None and self.results is not None)
        return replace(
            self.reporter.report,
            drained=is_drained and not self._has_unconfirmed_nodes,
            left=left or (),
            signal=self.reporter.signal,
        )

    def _ending_after(self, error: BaseException) -> RunEnd:
        if isinstance(error, _StartInterrupted):
            return RunEnd.INTERRUPTED
        if isinstance(error, errors.BudgetSpent):
            return RunEnd.COMPLETED
        if isinstance(error, errors.NotConverged):
            return self._late("nodes are running", error.status)
        self.reporter.crashed(error)
        if isinstance(error, BudgetUsedUp):
            return RunEnd.BUDGET_USED_UP
        # A failed start leaves no machines, unlike an earlier end that cannot be completed.
        is_clean = self.service.desired is None and type(error) is not ControlError
        return RunEnd.REFUSED if is_clean else RunEnd.FAILED

    # -- the start --------------------------------------------------------------------------------

    def _start(self, caller: Caller, open_run: OpenRun) -> RunEnd | None:
        settings = self._settings
        service = self.service
        loaded = None
        if settings.watch:
            self._watcher = FileWatcher(settings.file, self._listener, service.note_warning)
        if settings.pass_of is not None:
            passes = self._passes_of(RunFolder(settings.pass_of))
            loaded = passes.inherit()
            if passes.makes_way():
                return RunEnd.COMPLETED
        elif settings.finish is None:
            if (loaded := self._load()) is None:
                return RunEnd.REFUSED
            if settings.once and settings.timeout is None:
                self._limit = TimeLimit(once_timeout(loaded.shape), is_default=True)
        outcome = open_run(service, loaded, partial(self._start_cluster, caller))
        if isinstance(outcome, RunStatus):
            self.results = outcome
            return RunEnd.COMPLETED
        # Only the latest events are kept for a late reader, and each kept result is one.
        events = self._cluster.internals.subscriptions.gathered()
        service.begin(self._desired)
        caller.started(self._desired)
        # Do not print the leftover machines: the log has already reported them.
        self.reporter.note(leftovers=tuple(map(errors.named_leftover, self._cluster.leftovers)))
        self._events = self._submit(Future.result, self._hear_events, events)
        self._await_convergence()
        if self._watcher is not None:
            applied = partial(self._tasks.put, self._await_convergence)
            self._submit(Future.result, self._watcher.run, self._desired, applied)
        return None

    def _passes_of(self, folder: RunFolder) -> "Passes":
        from cluster_reconciler.actors.service.passes import Passes  # noqa: PLC0415  # slow

        is_job = self._settings.is_slurm_job
        self._passes = self._passes or Passes(folder, self.service.warn, is_job=is_job)
        return self._passes

    def _load(self) -> LoadedShape | None:
        settings = self._settings
        loading = load_for_run(
            settings.file, settings.provider, run=settings.takes_over, starts=True
        )
        self._listener.loaded(loading)
        if (loaded := loading.loaded) is None:
            self.reporter.note(faults=loading.faults, error="the shape file has faults")
        else:
            self.reporter.note(run_id=loaded.shape.run_id, generation=loaded.shape.generation)
        return loaded

    def _start_cluster(
        self, caller: Caller, loaded: LoadedShape, folder: RunFolder | None
    ) -> RunningCluster:
        def is_over() -> bool:
            return self.reporter.signal is not None or self.service.is_ending

        def agree(providers: Sequence[Provider]) -> None:
            self.service.keep_unread(providers)
            if (quote := self.service.quote(loaded, providers)) is None:
                return
            self.reporter.note(quote=quote)
            try:
                caller.agree(quote, is_over)
            finally:
                if self.reporter.signal is not None:
                    raise _StartInterrupted

        OPEN_FILES.raise_limit()
        caller.starting(folder)
        if folder and (loaded.has_passes or folder.has_passes()):
            passes = self._passes_of(folder)
            if not self.service.is_ending:
                passes.begin(self.service.stored, loaded, is_over)
        start = partial(
            start_for_up,
            trace=self._settings.trace,
            drain_timeout=self._settings.drain_timeout,
            store=store_of(loaded, folder),
        )
        cluster = start_cluster(loaded, start, agree, folder)
        if self._passes is not None:
            cluster.internals.copies.are_wanted = self._passes.needs_copies
        return cluster

    # -- the loop ---------------------------------------------------------------------------------

    def _follow(self) -> RunEnd:
        while True:
            task = None
            with suppress(Empty):
                task = self._tasks.get(timeout=min(POLL_S, self._limit.seconds_left()))
            ending = task() if task else None
            if ending := ending or self._end_if_late() or self._end_if_cut_short():
                return ending
            if self._is_pass_over():
                return RunEnd.COMPLETED

    def _is_pass_over(self) -> bool:
        """Return whether this reconciler should exit, and leave the run to Slurm's next one."""
        settings, service, desired = self._settings, self.service, self._desired
        if self._passes is None or service.is_ending:
            return False
        is_done = self._passes.is_done(
            service.stored, desired.file, lambda: service.status(desired), desired.work_on_login
        )
        may_exit = (settings.is_detached or settings.is_slurm_job) and not settings.stays
        if desired.provisioning.is_deciding:  # Later passes never refuse a start.
            return False
        return is_done and may_exit and service.retire()

    def _submit(
        self, then: Callable[[Future[Any]], Any], work: Callable[..., object], *given: object
    ) -> Future[Any]:
        """Run `work` on another thread, and then call `then` with its future on the main loop."""
        try:
            future: Future[Any] = self._threads.submit(work, *given)
        except RuntimeError as error:
            advice = "raise the limit of processes (`ulimit -u`), or run fewer nodes"
            raise errors.ClusterError(f"no thread can be started: {advice}") from error
        future.add_done_callback(lambda done: self._tasks.put(partial(then, done)))
        return future

    def _hear_events(self, events: Iterable[ClusterEvent]) -> None:
        """Read the cluster's events in a loop, and dispatch each to its handlers.  This runs on a
        worker thread.

        It never returns normally: once the cluster stops, it raises an error that gives the reason.
        """
        cluster = self._cluster
        provisioning = self._desired.provisioning
        failures = RepeatedFailures()
        for event in events:
            if not self.service.outcome.is_noise(event):
                self._listener.event(event)
            self._limit.hear(event)
            provisioning.hear(event, cluster)
            self._queue_task_for(event, cluster)
            why = self._limit.is_default and failures.why_give_up(event)
            if why and not _is_job(str(event.node), cluster.shape):
                self._tasks.put(partial(self._give_up, str(event.node), why))
        cluster.status()
        raise errors.ClusterError("the cluster has ended by itself")

    def _queue_task_for(self, event: ClusterEvent, cluster: RunningCluster) -> None:
        match event.kind:
            case EventKind.FINISHED:
                self._tasks.put(partial(self._end_if_finished, is_news=True))
            case EventKind.DROPPED if not is_about_output(event):
                self._tasks.put(partial(self._end_if_finished, is_news=False))
            case EventKind.DESTROYED if is_pool_name(group_of(str(event.node))):
                self._tasks.put(partial(self._end_if_finished, is_news=False))
            case EventKind.GENERATION if has_nothing_to_run(cluster.internals.shape):
                self._tasks.put(self._await_convergence)
            case EventKind.CONVERGED if not has_jobs(cluster.internals.shape):
                # A script would take the end of a drain for its nodes being ready.
                if not (event.generation == cluster.internals.generation and cluster.is_draining):
                    self._listener.converged(event)
                    self._tasks.put(self._jobs_may_be_gone)

    def _await_convergence(self) -> None:
        is_of_jobs = has_jobs(self._cluster.internals.shape)
        self._limit.begin(for_jobs=is_of_jobs)
        self._converging = None
        if not is_of_jobs:
            self._converging = self._submit(self._converged, self._cluster.wait_converged)

    def _jobs_may_be_gone(self) -> None:
        """Watch for all nodes to become ready, in case a shape change has removed the last job.

        A run without jobs must tell the user when it is ready.
        """
        if self._converging is None:
            self._await_convergence()

    def _converged(self, done: Future[ClusterStatus]) -> RunEnd | None:
        if done is not self._converging:
            return None  # It was for an earlier shape.
        status = done.result()
        self._limit.lift()  # A slow edit must not end the cluster.
        if status.open_for or any(node.is_job for node in status.nodes):
            self._converging = None  # `apply` has added jobs since the wait began.
            return None
        if ending := self._end_if_nothing_to_run():
            return ending
        if self._settings.once:
            self.reporter.observe(status)
            return RunEnd.COMPLETED
        # The wait for one shape may see the next one converge, before that gets its own wait.
        if status.generation != self._running_generation:
            self._running_generation = status.generation
            self._listener.running(status)
        return None

    def _end_if_nothing_to_run(self) -> RunEnd | None:
        with self._desired.lock:  # A `scale` may have come since the wait.
            if not self._desired.ends_with_jobs or not has_nothing_to_run(self._cluster.shape):
                return None
            status = self._cluster.status(details=False)
            if status.nodes:
                # These nodes are from an intermediate shape.  Another wait will follow.
                return None
            self._phase.advance(ServicePhase.ENDING)
        self.reporter.observe(status)
        self._listener.inform(f"{NOTHING_TO_RUN}, so the run ends")
        return RunEnd.COMPLETED

    def _end_if_finished(self, *, is_news: bool) -> RunEnd | None:
        desired, cluster = self._desired, self._cluster
        with desired.lock:  # A restart may have come since the event.
            internals = cluster.internals
            if not (has_jobs(internals.shape) and internals.look().have_jobs_ended()):
                return None
            is_warm = desired.stays_warm and warm_machines(self.service.status(desired))
            if desired.ends_with_jobs and not is_warm:
                self._phase.advance(ServicePhase.ENDING)
                return RunEnd.COMPLETED
        self._limit.lift()
        if is_news:
            fingerprinter = internals.recorder.fingerprinter
            self._listener.kept(
                judged(self.service.status(desired), cluster, fingerprinter, desired.file)
            )
        return None

    def _end_if_late(self) -> RunEnd | None:
        cluster, limit = self._cluster, self._limit
        if not limit.has_just_passed(cluster):
            return None
        if not limit.is_for_jobs:
            cluster.wait_converged(timedelta(0))  # It raises NotConverged.
            return None
        status = cluster.status()
        shape = cluster.shape
        if status.finished or not has_jobs(shape) or not limit.is_missed(status, shape):
            return None
        return self._late("services are running" if limit.is_default else "jobs have ended", status)

    def _late(self, goal: str, status: ClusterStatus) -> RunEnd:
        self.reporter.observe(status)
        self.reporter.failed(f"not all {goal} in time: {summary(status)}")
        return RunEnd.NOT_CONVERGED

    def _give_up(self, name: str, why: str) -> RunEnd:
        status = self._cluster.status()
        text = "nothing, it is given up"
        given_up = {"waits_for": text, "wait_kind": WaitKind.GIVEN_UP, "until": None}
        nodes = (replace(n, **given_up) if n.node == name else n for n in status.nodes)
        self.reporter.observe(replace(status, nodes=tuple(nodes)))
        self.reporter.failed(why)
        return RunEnd.NOT_CONVERGED

    def _end_if_cut_short(self) -> RunEnd | None:
        desired = self._desired
        desired.provisioning.look(desired.cluster, self.service.warn)
        if (refusal := desired.provisioning.refusal) is not None:
            self._phase.advance(ServicePhase.ENDING)
            self.reporter.failed(refusal)
            self._cluster.internals.recorder.is_refused = True
            return RunEnd.REFUSED
        return RunEnd.COMPLETED if desired.is_spent else None

    # -- the end ----------------------------------------------------------------------------------

    def _close(self, ending: RunEnd) -> RunEnd:
        """Close the cluster, first removing its nodes unless they are meant to keep running.

        Return how the run ended.
        """
        service, reporter = self.service, self.reporter
        if self._watcher is not None:
            self._watcher.ended.set()
        may_leave = self._may_leave and not service.is_ending
        self._phase.advance(ServicePhase.LEAVING if may_leave else ServicePhase.ENDING)
        if not self.drains:
            service.leave(reporter.signal or reporter.report.error)
        elif not self._drain():
            ending = RunEnd.FAILED
        self._cluster.close(drain=False)
        if self._events is not None:
            wait([self._events])
        if not self.drains:
            return RunEnd.COMPLETED if reporter.signal and self._settings.background else ending
        return self._settle(ending)

    def _settle(self, ending: RunEnd) -> RunEnd:
        """Collect the final results after the shutdown, and report any machines or outputs left
        behind.

        Return `ending`, or FAILED if the cleanup was incomplete.
        """
        service = self.service
        reporter = self.reporter
        left = self._cluster.possibly_left()
        self.results = service.settle(self._cluster, {lease.node for lease in left})
        if left:
            if ending is not RunEnd.FAILED:
                reporter.failed(errors.why_left(left))
            for text in service.silent_hosts():
                reporter.failed(text)
            ending = RunEnd.FAILED
        unchecked, kept = service.remains(self._cluster)
        reporter.note(unchecked=tuple(entry.text for entry in unchecked), kept_outputs=kept)
        self._has_unconfirmed_nodes = any(entry.is_doubtful for entry in unchecked)
        # Unchecked hosts fail only a foreground run without results.  Results decide their own exit
        # code, and a service manager would restart a failed background run.
        is_unconfirmed = (
            self._has_unconfirmed_nodes and self.results is None and not self._settings.background
        )
        return RunEnd.FAILED if is_unconfirmed and ending is RunEnd.COMPLETED else ending

    def _drain(self) -> bool:
        """Remove all nodes, and leave the cluster open.  Return False after an unexpected error."""
        cluster = self._cluster
        limit = self._cluster.drain_timeout()
        with suppress(errors.ClusterError):  # The drain meets the same error, and reports it.
            self.service.seal(self._desired)
        self._announce_drain(limit)
        if self._settings.reports_nodes and self.reporter.report.counts is None:
            with suppress(Exception):  # As above.
                before = cluster.internals.before_drain
                if before and before.status:
                    self.reporter.observe(before.status)
                else:
                    self.reporter.observe(self._threads.submit(cluster.status).result(4.0))
        drained = threading.Event()
        with suppress(RuntimeError):  # No thread can be started: the drain matters more.
            self._threads.submit(self._report_drain_waits, drained, limit)
        try:
            # The last machines may still end during the close.
            with suppress(errors.DrainIncomplete):
                cluster.drain()
            if self._settings.background:
                self._keep_draining()
        except Exception as error:  # noqa: BLE001 - what may be left must still be reported
            self.reporter.crashed(error)
            return False
        finally:
            drained.set()
        return True

    def _keep_draining(self) -> None:
        """Keep trying to remove a background run's rented machines until they are gone or a signal
        arrives.

        There is no timeout, because no user is waiting and a provider's outage may be long.
        """
        reported: list[errors.LeftLease] = []
        while (left := self._billing()) and self.reporter.signal is None:
            if not reported:
                machines = counted(len(left), "machine")
                self.service.warn(f"{machines} not removed in time; the reconciler keeps trying")
            if left != reported:
                reported = left
                self.service.keep_trying(left, errors.why_left(left))
            sleep(RETRY_POLL_S)
            self._cluster.status(details=False)  # It raises if the driver has died.
        if reported and not left:
            with suppress(errors.DrainIncomplete):
                self._cluster.drain()  # For its last listing.

    def _billing(self) -> list[errors.LeftLease]:
        """Return the machines that may cost money, and that the cluster still tries to remove."""
        providers = self._cluster.internals.providers
        left = self._cluster.possibly_left()
        paid = {provider.kind for provider in providers if Capabilities.of(provider).is_paid}
        return [
            lease
            for lease in left
            if lease.provider in paid and type(lease) is not errors.StrayLease
        ]

    def fetches(self) -> bool:
        """Return whether the run has outputs to download from its nodes when it shuts down."""
        if (desired := self.service.desired) is None:
            return False
        if (status := self.service.outcome.status) is not None:
            return any(group.outputs_to for group in status.groups)
        lifecycles = (group.boot.lifecycle for group in desired.file.shape.groups)
        return any(lifecycle and lifecycle.outputs for lifecycle in lifecycles)

    def way_out(self) -> str | None:
        """Return instructions for removing the machines that remain after the run's shutdown.

        Return None unless those machines may cost money or have outputs to fetch.
        """
        if not self.left():
            return None
        again, abandon = map(self.service.hint, ("down", "down --abandon-outputs"))
        how = f"{again} removes them"
        if self.fetches():
            how = f"{again} fetches their outputs and ends them; {abandon} only ends them"
        if not self._billing():
            return how if self.fetches() else None
        spend = self.reporter.report.spend
        bills = spend and billing_text(unattended(spend, self.service.machines_last))
        return f"{bills or 'rented machines bill until they are removed'}\n{how}"

    def _announce_drain(self, limit: timedelta) -> None:
        status = self.service.outcome.status
        most = f"for at most {format_duration(limit)}"
        if status is not None and all(node.state == node.result for node in status.nodes):
            return
        if not self.fetches():
            self._listener.inform(f"stopping all nodes, {most}")
            return
        if self._settings.drain_timeout is DRAIN_TIMEOUT:
            most += ", or longer while outputs arrive"
            budget = self._cluster.internals.shape.budget
            if budget and budget.total is not None:
                most += " and budget.total lasts"
        self._listener.inform(f"stopping all nodes and fetching their outputs, {most}")

    def _report_drain_waits(self, drained: threading.Event, limit: timedelta) -> None:
        """Report at growing intervals which nodes a slow shutdown is waiting for, until `drained`
        is set.
        """
        began = monotonic()
        pause = 2.0
        while not drained.wait(pause):
            status = self._cluster.status(details=False)
            left = limit - timedelta(seconds=monotonic() - began)
            # After the limit only fetches go on, which tell their progress.
            if status.nodes and not drained.is_set() and left > timedelta(0):
                self._listener.draining(status, left)
            pause = min(pause * 4, 60.0)


def _is_job(node: str, shape: ClusterShape) -> bool:
    return any(g.boot.is_job for g in shape.with_pools() if g.group_id == group_of(node))
