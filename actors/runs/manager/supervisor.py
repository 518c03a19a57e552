"""Watches one run, and ends it.  Terminals, signals and exit codes are left to the caller.

The thread that calls `watch` makes all decisions.  Other threads wait for events, and queue work
for that thread in `_tasks`.  A task that returns a `RunEnd` ends the run.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from datetime import timedelta
from enum import Enum, auto
from functools import partial
from queue import Empty, SimpleQueue
from time import monotonic, sleep
from typing import Any

from msgspec.structs import replace

from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.runs.control.api.costs import (
    unattended_charges_text,
    with_spend_end_time,
)
from cluster_reconciler.actors.runs.control.api.jobs import NOTHING_TO_RUN, machines_kept_for_reuse
from cluster_reconciler.actors.runs.control.api.reports import RunStatus
from cluster_reconciler.actors.runs.control.client.repeated_failures import RepeatedFailureCounter
from cluster_reconciler.actors.runs.control.client.waiting import default_startup_timeout
from cluster_reconciler.actors.runs.control.errors import BudgetUsedUp, ControlError
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.manager.changes.desired_shape import ShapeFileApplier
from cluster_reconciler.actors.runs.manager.changes.file_watcher import FileWatcher
from cluster_reconciler.actors.runs.manager.chosen_provider import load_shape_with_provider
from cluster_reconciler.actors.runs.manager.ending import RunEnding
from cluster_reconciler.actors.runs.manager.phase import ServicePhase
from cluster_reconciler.actors.runs.manager.report import RunListener, RunReporter, UpReport
from cluster_reconciler.actors.runs.manager.run_results import has_jobs, has_nothing_to_run
from cluster_reconciler.actors.runs.manager.run_service import RunService, RunSettings, StartPlan
from cluster_reconciler.actors.runs.manager.startup import TimeLimit
from cluster_reconciler.actors.runs.manager.status_view import describe_node_counts
from cluster_reconciler.actors.runs.manager.verdicts import with_staleness
from cluster_reconciler.actors.runs.shape_files.faults import ShapeFileError
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runtime import errors
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.subscriptions import is_about_output
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.support.background import NO_LIMIT, no_thread_text
from cluster_reconciler.executors.support.durations import DRAIN_TIMEOUT, format_duration
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs
from cluster_reconciler.messages import ClusterShape, WaitKind
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.ids import is_pool_name
from cluster_reconciler.messages.start_mode import Mode
lazy from cluster_reconciler.actors.runs.manager.passes import SlurmPassScheduler

POLL_S = 0.25
"""The most seconds that the supervisor's main loop blocks at a time, so that it handles signals
promptly.
"""
RETRY_POLL_S = 0.5
_EVENTS = "the handling of the run's events"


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


class Departure(Enum):
    """Why a foreground `up` must exit, although the user has not asked to end the run."""

    UNWATCHED = auto()
    """The terminal or the stdout of `up` was closed."""
    TERMINATED = auto()
    """`up` got SIGTERM."""
    FAILED = auto()
    """The reconciler has met an unexpected error."""

    def leaves_jobs(self, file: LoadedShape, jobs: UnattendedJobs) -> bool:
        """Return whether the jobs are left running.

        If they finish only by default, SIGTERM ends a run whose nodes are all local, because
        `timeout` and CI runners rely on that.
        """
        if self is Departure.TERMINATED and jobs is UnattendedJobs.FINISH_BY_DEFAULT:
            entries = (file.providers[name] for name in file.shape.provider_names())
            return not all(kind_of(entry.kind).runs_here(entry.settings) for entry in entries)
        return jobs.finishes


class Supervisor:
    """Watches a run, and ends it.

    A program starts its cluster within `embedded_run`.  For a reconciler in a process of its own,
    `start/own_process.py` calls the methods in order.  Any thread or signal handler may call
    `stop`, `interrupt` and the read-only methods.
    """

    def __init__(self, settings: RunSettings, listener: RunListener) -> None:
        self._settings, self._listener = settings, listener
        self.reporter = RunReporter(settings.file, listener)
        self.results: RunStatus | None = None
        """The ended run's final status.  None if the run has no jobs, outputs or costs."""
        self.service = RunService(settings, listener.warn, self._request_shutdown)
        self._phase = self.service.phase
        self._tasks: SimpleQueue[Callable[[], RunEnd | None]] = SimpleQueue()
        self._threads = ThreadPoolExecutor(max_workers=2)
        """The threads for the drain's optional reports, which return when the cluster closes."""
        self._served: Future[None] = Future()
        """A future that completes when `embedded_run` has handed the cluster to the program."""
        self._subscription: Iterable[ClusterEvent] = ()
        """The cluster's events since `attach`."""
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
        self._loaded: LoadedShape | None = None
        """The shape file with which the run is being started."""
        self._departure: Departure | None = None
        self._has_outlived_jobs = False
        """Whether a service keeps the run up, so that a change of the shape may end the run."""
        self._passes: SlurmPassScheduler | None = None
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
    def _desired(self) -> ShapeFileApplier:
        """Return the object that holds the started cluster and applies shape files to it."""
        assert self.service.desired is not None, "the cluster must be started first"
        return self.service.desired

    @property
    def _cluster(self) -> RunningCluster:
        return self._desired.cluster

    # -- in a program, which decides itself when the run ends -------------------------------------

    @contextmanager
    def embedded_run(self) -> Iterator[RunService]:
        """Supervise a run that the block starts inside the user's Python program.

        The block must start the cluster, and attach it to the `RunService` that it is given.

        The run ends when the program closes the cluster, or when the user runs `down`.
        """
        try:
            yield self.service
        except BaseException:
            self.service.end(None, None)
            raise
        desired = self._desired
        cluster = desired.cluster
        cluster.internals.hooks.before_drain.append(partial(self.service.prepare_shutdown, desired))
        cluster.internals.hooks.after_close.append(self._finish_embedded_run)
        try:
            self.service.begin(desired)
        except BaseException:
            # Close without a drain, so that the run stays stored and can be taken over.
            cluster.close(drain=False)
            raise
        self._served.set_result(None)

    def _request_shutdown(self) -> None:
        """Ask the run to shut down, as for the `down` subcommand, without waiting for that."""
        if self._settings.in_program:
            close = partial(
                self.service.background.repeat,
                "the shutdown of the run",
                self._close_embedded_cluster,
                thread="down",
                limit_s=NO_LIMIT,
            )
            self._served.add_done_callback(lambda _: close())
        else:
            self.stop(RunEnd.COMPLETED)

    def _close_embedded_cluster(self) -> None:
        """Shut down a cluster that runs inside the user's Python program, and log any error."""
        try:
            if self._desired.is_budget_spent:
                self.service.prepare_shutdown(self._desired)
            self._cluster.close()
        except Exception as error:
            # While the cluster is open, the runner shows the error and tries again.
            if not (isinstance(error, errors.ClusterError) or self._cluster.internals.is_closed):
                raise
            logger.error("{}", error)

    def _finish_embedded_run(self) -> None:
        """Record the end of a run after the program that embeds it has closed the cluster."""
        left = self._cluster.possibly_left() if self._cluster.is_draining else None
        if left is not None:
            self.service.finalize_results(self._cluster, {lease.node for lease in left})
        self.service.end(left, errors.leftover_reason(left) if left else None)

    # -- in a process of its own ------------------------------------------------------------------

    def load_shape(self) -> LoadedShape | RunEnd | None:
        """Return the shape file to start from, or a `RunEnd` if the run ends at once.

        Return None for a reconciler that only removes the machines of `RunSettings.finish`.
        """
        settings = self._settings
        if settings.watch:
            record_warning = self.service.record_warning_event
            self._watcher = FileWatcher(settings.file, self._listener, record_warning)
        if settings.pass_of is not None:
            passes = self._pass_scheduler_for(RunFolder(settings.pass_of))
            inherited = passes.load_inherited_settings()
            return RunEnd.COMPLETED if passes.defer_to_lock_holder() else inherited
        if settings.finish is not None:
            return None
        loaded = self._loaded = self._load_shape_file()
        if loaded is None:
            return RunEnd.REFUSED
        if settings.once and settings.timeout is None:
            self._limit = TimeLimit(default_startup_timeout(loaded.shape), is_default=True)
        return loaded

    def is_start_abandoned(self) -> bool:
        """Return whether the start should stop waiting, because of a signal or a shutdown."""
        return self.reporter.signal is not None or self.service.is_ending

    def schedule_passes(self, plan: StartPlan) -> None:
        """Begin to queue the reconciler's Slurm jobs, if the planned run uses them."""
        folder = plan.folder
        if folder and (plan.to_run.has_passes or folder.has_passes()):
            passes = self._pass_scheduler_for(folder)
            if not self.service.is_ending:
                run = self.service.locked_run
                passes.start_scheduling(run, plan.to_run, self.is_start_abandoned)

    def attach(self, cluster: RunningCluster, plan: StartPlan) -> ShapeFileApplier:
        """Take charge of the cluster that was started for `plan`, and let subcommands reach it."""
        if self._passes is not None:
            cluster.internals.copies.are_wanted = self._passes.should_copy_checkpoints
        desired = self.service.attach(cluster, plan)
        # Subscribe to the cluster's events at once, because only the latest ones are buffered.  A
        # resumed run could overflow that buffer, since it emits an event for each reused result.
        self._subscription = cluster.internals.subscriptions.subscribe_batched()
        self.service.begin(desired)
        return desired

    def watch(self) -> RunEnd:
        """Supervise the attached cluster until the reconciler must stop, and return why."""
        # Add the leftover machines to the report without printing them, since they are already
        # logged.
        self.reporter.update_report(
            leftovers=tuple(map(errors.describe_leftover, self._cluster.leftovers))
        )
        dispatch = partial(self._dispatch_events, self._subscription)
        self._events = self._run_in_background(_EVENTS, dispatch)
        self._start_convergence_wait()
        if self._desired.ending.ended_services:
            self._tasks.put(partial(self._end_if_finished, is_news=False))
        if self._watcher is not None:
            self._run_in_background("`--watch`", partial(self._watch_file, self._watcher))
        return self._run_main_loop()

    def handle_error(self, error: BaseException) -> RunEnd:
        """Report an error that has ended the start or `watch`, and return how the run ends."""
        ending = self._report_and_classify_error(error)
        if ending is RunEnd.FAILED and self.reporter.signal is None:
            self.note_departure(Departure.FAILED)
        return ending

    def end_run(self) -> None:
        """Send the last notifications, and cancel needless Slurm passes, once no cluster runs.

        If there are `results` to show, the run's folder stays locked until `release` is called.
        """
        left = self.leftover_machines()
        cause = self.reporter.report.error
        self.service.send_final_notifications(left, cause)
        if self._passes and self.service.desired is None:
            self._passes.cancel_after_failed_start()
        elif self._passes and left == ():
            self._passes.cancel_queued_passes()
        if self.results is None:
            self.service.end(left, cause)
        else:
            self.release = partial(self.service.end, left, cause)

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
    def drains_on_exit(self) -> bool:
        """Return whether the reconciler would remove the nodes if it exited now, rather than leave
        them running.
        """
        return not self._may_leave_nodes_running or self._phase.is_ending

    @property
    def _may_leave_nodes_running(self) -> bool:
        """Return whether the reconciler may exit and leave the nodes running.

        That is allowed in a background run, and after a departure that leaves the jobs.
        """
        if self._settings.background:
            return True
        if self._departure is None or not self._finishes_jobs:
            return False
        desired = self._desired
        return self._departure.leaves_jobs(desired.file, desired.unattended_jobs)

    @property
    def _finishes_jobs(self) -> bool:
        """Return whether the cluster has started, and has jobs that need no reconciler to end."""
        desired = self.service.desired
        return bool(desired and desired.unattended_jobs.finishes and has_jobs(desired.file.shape))

    def note_departure(self, departure: Departure) -> None:
        """Note why the reconciler is about to exit.  Call this before `interrupt`."""
        if self._phase.now is ServicePhase.RUNNING:
            self._departure = departure

    @property
    def outlives_terminal(self) -> bool:
        """Return whether the reconciler carries on after its terminal or stdout was closed.

        It does so if the run ends by itself with its jobs, unless `unattended` has a time.
        """
        settings, file = self._settings, self._loaded
        if settings.background:
            return False
        if (desired := self.service.desired) is not None:
            return self._finishes_jobs and desired.ending.ends_with_jobs(desired.file.shape)
        if not (file and file.resolve_jobs(settings.unattended).finishes and has_jobs(file.shape)):
            return False
        ending = RunEnding(lambda: file.shape, is_kept=settings.keep, is_once=settings.once)
        return ending.ends_with_jobs(file.shape)

    def lose_stdout(self, cause: str | None) -> None:
        """Ask the run to end because stdout cannot be written, unless it outlives its terminal.

        `cause` is for a message, which is left out if it is None.
        """

        def decide() -> RunEnd | None:
            """Decide on the main loop, where the run's settings are known."""
            if self.reporter.signal is not None:
                # Let the signal decide.  Ctrl-C also ends the reader, as in `up | tee log`.
                return None
            if self.outlives_terminal:
                wait, down = map(self.service.hint, ("wait", "down"))
                ways = f"{wait} gives the results, and Ctrl-C or {down} ends the run"
                self._listener.warn(f"{cause or 'stdout is lost'}, but the jobs go on; {ways}")
                return None
            self.note_departure(Departure.UNWATCHED)
            if cause and self.drains_on_exit:
                self._listener.warn(f"stopping the run, because {cause}")
            return RunEnd.UNREAD

        self._tasks.put(decide)

    def leftover_machines(self) -> tuple[errors.LeftLease, ...] | None:
        """Return the machines that may still exist although they should be removed.

        Return None if no cluster was started, or if the nodes are deliberately left running.
        """
        return (
            self._cluster.possibly_left() if self.service.desired and self.drains_on_exit else None
        )

    def report(self) -> UpReport:
        """Return the report for the run's current state, without an exit code."""
        left = self.leftover_machines()
        is_drained = left == () or (self.service.desired is None and self.results is not None)
        return replace(
            self.reporter.report,
            drained=is_drained and not self._has_unconfirmed_nodes,
            left=left or (),
            signal=self.reporter.signal,
        )

    def _report_and_classify_error(self, error: BaseException) -> RunEnd:
        """Return the `RunEnd` that this exception implies, and report it if it is a failure."""
        if isinstance(error, errors.BudgetSpent):
            return RunEnd.COMPLETED
        if isinstance(error, errors.NotConverged):
            return self._report_timeout("nodes are running", error.status)
        if isinstance(error, ShapeFileError):
            self._listener.faults(error.faults, ())
            self.reporter.update_report(faults=error.faults, error="the shape file has errors")
            return RunEnd.REFUSED
        self.reporter.record_exception(error)
        if isinstance(error, BudgetUsedUp):
            return RunEnd.BUDGET_USED_UP
        # REFUSED promises that no machines are left.  That holds if the cluster never started
        # (`desired` is None).  The exception is a ControlError, which means that an earlier
        # shutdown is incomplete.
        is_clean = self.service.desired is None and type(error) is not ControlError
        return RunEnd.REFUSED if is_clean else RunEnd.FAILED

    # -- helpers of the start ---------------------------------------------------------------------

    def _watch_file(self, watcher: FileWatcher) -> None:
        applied = partial(self._tasks.put, self._start_convergence_wait)
        with self.service.background.timed("`--watch`") as deadline:
            watcher.run(self._desired, applied, deadline)

    def _pass_scheduler_for(self, folder: RunFolder) -> SlurmPassScheduler:
        """Return the object that queues the reconciler's Slurm jobs, creating it on first use."""
        is_job = self._settings.is_slurm_job
        self._passes = self._passes or SlurmPassScheduler(folder, self.service.warn, is_job=is_job)
        return self._passes

    def _load_shape_file(self) -> LoadedShape | None:
        settings = self._settings
        loading = load_shape_with_provider(
            settings.file,
            settings.provider,
            run=settings.takes_over,
            starts=True,
            checks_staleness=settings.mode is Mode.STALE,
        )
        self._listener.loaded(loading)
        if (loaded := loading.loaded) is None:
            self.reporter.update_report(faults=loading.faults, error="the shape file has errors")
        else:
            self.reporter.update_report(
                run_id=loaded.shape.run_id, generation=loaded.shape.generation
            )
        return loaded

    # -- the loop ---------------------------------------------------------------------------------

    def _run_main_loop(self) -> RunEnd:
        """Run queued callbacks and periodic checks until the reconciler must stop.  Return why."""
        while True:
            task = None
            with suppress(Empty):
                task = self._tasks.get(timeout=min(POLL_S, self._limit.seconds_left()))
            with self.service.background.timed("the supervision of the run"):
                ending = task() if task else None
                if (
                    ending := ending
                    or self._end_if_timed_out()
                    or self._end_if_refused_or_out_of_budget()
                ):
                    return ending
                if self._should_end_slurm_pass():
                    return RunEnd.COMPLETED

    def _should_end_slurm_pass(self) -> bool:
        """Return whether this reconciler should exit, and let the next Slurm pass continue."""
        settings, service, desired = self._settings, self.service, self._desired
        if self._passes is None or service.is_ending:
            return False
        is_done = self._passes.reschedule_and_may_exit(
            service.locked_run,
            desired.file,
            lambda: service.status(desired),
            desired.start_login_node_work,
        )
        may_exit = (settings.is_detached or settings.is_slurm_job) and not settings.stays
        # A provider has refused to create a machine, and we have not yet decided whether that ends
        # the run.  Stay until then, because a later pass would not end the run for this error.
        if desired.provisioning.has_unchecked_error:
            return False
        return is_done and may_exit and service.stop_serving_if_unused()

    def _run_in_background(
        self, name: str, work: Callable[[], object], then: Callable[..., Any] = Future.result
    ) -> Future[Any]:
        """Run `work` on another thread, and then call `then` with its future on the main loop.

        If the system refuses the thread, the work begins as soon as one is available.
        """
        future: Future[Any] = Future()
        future.add_done_callback(lambda done: self._tasks.put(partial(then, done)))

        def run_once() -> None:
            try:
                future.set_result(work())
            except BaseException as error:  # noqa: BLE001 - the main loop raises it
                future.set_exception(error)

        loop = self.service.background.repeat(name, run_once, thread="supervisor", limit_s=NO_LIMIT)
        # Print this warning directly, because the runner's warnings are printed as events.
        if loop.has_fault and name == _EVENTS:
            self._listener.warn(no_thread_text(name))
        return future

    def _dispatch_events(self, events: Iterable[ClusterEvent]) -> None:
        """Read the cluster's events in a loop, and dispatch each to its handlers.  This runs on a
        worker thread.

        It never returns normally: once the cluster stops, it raises an error that gives the reason.
        """
        cluster = self._cluster
        provisioning = self._desired.provisioning
        failures = RepeatedFailureCounter()
        deadline = self.service.background.timed(_EVENTS)
        for event in events:
            with deadline:
                if not self.service.outcome.is_finished_job_cleanup(event):
                    self._listener.event(event)
                self._limit.record_node_if_ready(event)
                provisioning.record_event(event, cluster)
                self._queue_reaction_to_event(event, cluster)
            why = self._limit.is_default and failures.count_failure_and_why_give_up(event)
            if why and not _is_job(str(event.node), cluster.shape):
                self._tasks.put(partial(self._fail_run_because_of_node, str(event.node), why))
        cluster.status()
        raise errors.ClusterError("the cluster stopped unexpectedly")

    def _queue_reaction_to_event(self, event: ClusterEvent, cluster: RunningCluster) -> None:
        """Queue the work that the main loop must do for this event, such as ending the run."""
        match event.kind:
            case EventKind.FINISHED:
                self._tasks.put(partial(self._end_if_finished, is_news=True))
            case EventKind.DROPPED if not is_about_output(event):
                self._tasks.put(partial(self._end_if_finished, is_news=False))
            case EventKind.DESTROYED if is_pool_name(group_of(str(event.node))):
                self._tasks.put(partial(self._end_if_finished, is_news=False))
            case EventKind.GENERATION if has_nothing_to_run(cluster.internals.shape):
                self._tasks.put(self._start_convergence_wait)
            case EventKind.GENERATION if self._has_outlived_jobs:
                self._tasks.put(partial(self._end_if_finished, is_news=False))
            case EventKind.CONVERGED if not has_jobs(cluster.internals.shape):
                # A cluster also converges when a shutdown has removed all its nodes.  Do not report
                # that case, because a script would conclude that its nodes are ready.
                if not (event.generation == cluster.internals.generation and cluster.is_draining):
                    self._listener.converged(event)
                    self._tasks.put(self._ensure_convergence_wait)

    def _start_convergence_wait(self) -> None:
        """Start the timeout for the run's services to start, or for its jobs to end.

        If the run has no jobs, also start a thread that waits until all nodes are running.
        """
        is_of_jobs = has_jobs(self._cluster.internals.shape)
        self._limit.begin(for_jobs=is_of_jobs)
        self._converging = None
        if not is_of_jobs:
            self._converging = self._run_in_background(
                "the wait for the nodes", self._cluster.wait_converged, self._handle_convergence
            )

    def _ensure_convergence_wait(self) -> None:
        """Watch for all nodes to become ready, in case a shape change has removed the last job.

        A run without jobs must tell the user when it is ready.
        """
        if self._converging is None:
            self._start_convergence_wait()

    def _handle_convergence(self, done: Future[ClusterStatus]) -> RunEnd | None:
        """React when all nodes are running: tell the user, or end the run as with `--once`."""
        if done is not self._converging:
            # Ignore a wait that was started for an earlier shape.
            return None
        status = done.result()
        # The startup is complete, so cancel its timeout.  Otherwise the timeout could end the run
        # later, while a change of the shape is in progress.
        self._limit.cancel()
        if status.open_for or any(node.is_job for node in status.nodes):
            # Do not treat this as a finished startup, because `apply` has added jobs during the
            # wait.
            self._converging = None
            return None
        if ending := self._end_if_nothing_to_run():
            return ending
        if self._settings.once:
            self.reporter.record_status(status)
            return RunEnd.COMPLETED
        # Announce only once per generation that all nodes are running.  After two quick shape
        # changes, this handler can be called twice for the second shape.
        if status.generation != self._running_generation:
            self._running_generation = status.generation
            self._listener.running(status)
        return None

    def _end_if_nothing_to_run(self) -> RunEnd | None:
        """End the run if it should end with its jobs, and every group now has zero nodes."""
        # Check the shape under the lock, because `scale` can add nodes at any time.
        with self._desired.lock:
            shape = self._cluster.shape
            if not (self._desired.ending.ends_with_jobs(shape) and has_nothing_to_run(shape)):
                return None
            status = self._cluster.status(details=False)
            if status.nodes:
                # Do not end the run while nodes of an earlier shape still exist.  This method is
                # called again when the cluster next converges.
                return None
            self._phase.advance(ServicePhase.ENDING)
        self.reporter.record_status(status)
        self._listener.inform(f"{NOTHING_TO_RUN}, so the run ends")
        return RunEnd.COMPLETED

    def _end_if_finished(self, *, is_news: bool) -> RunEnd | None:
        """End the run if all its jobs have ended, unless the run is meant to stay up.

        If it stays up, `is_news` says whether to tell the user that the jobs have ended.
        """
        desired, cluster = self._desired, self._cluster
        # Confirm under the lock that all jobs have ended.  The user might have restarted one since
        # this call was queued.
        with desired.lock:
            internals = cluster.internals
            shape, ending = internals.shape, desired.ending
            have_ended = has_jobs(shape) and internals.take_snapshot().have_jobs_ended()
            # Build a status only for a service that would keep the run up, and may be skipped.
            may_last = have_ended and not (ending.is_kept or ending.ends_with_jobs(shape))
            nodes = cluster.status(details=False).nodes if may_last else ()
            ends = have_ended and ending.ends_with_jobs(shape, nodes)
            if ends and not (
                desired.stays_warm and machines_kept_for_reuse(self.service.status(desired))
            ):
                self._phase.advance(ServicePhase.ENDING)
                return RunEnd.COMPLETED
            self._has_outlived_jobs = may_last
            if (may_last or ending.ended_services) and not cluster.is_draining:
                self.service.stop_or_start_other_services(desired, have_jobs_ended=have_ended)
        if not have_ended:
            return None
        self._limit.cancel()
        if is_news:
            fingerprinter = internals.recorder.fingerprinter
            self._listener.report_jobs_ended_run_kept(
                with_staleness(self.service.status(desired), cluster, fingerprinter, desired.file)
            )
        return None

    def _end_if_timed_out(self) -> RunEnd | None:
        """End the run if its services have not started, or its jobs have not ended, in time."""
        cluster, limit = self._cluster, self._limit
        if not limit.has_just_passed(cluster):
            return None
        if not limit.is_for_jobs:
            # Raise NotConverged if some nodes are still not running.  The zero timeout avoids
            # waiting.
            cluster.wait_converged(timedelta(0))
            return None
        status = cluster.status()
        shape = cluster.shape
        if status.finished or not has_jobs(shape) or not limit.should_abort_run(status, shape):
            return None
        return self._report_timeout(
            "services are running" if limit.is_default else "jobs have ended", status
        )

    def _report_timeout(self, goal: str, status: ClusterStatus) -> RunEnd:
        """Report that the run has timed out before reaching `goal`, such as "jobs have ended"."""
        self.reporter.record_status(status)
        self.reporter.report_error(f"not all {goal} in time: {describe_node_counts(status)}")
        return RunEnd.NOT_CONVERGED

    def _fail_run_because_of_node(self, name: str, why: str) -> RunEnd:
        """Report that the run fails because the node `name` is abandoned, for the reason `why`."""
        status = self._cluster.status()
        text = "nothing, it is given up"
        given_up = {"waits_for": text, "wait_kind": WaitKind.GIVEN_UP, "until": None}
        nodes = (replace(n, **given_up) if n.node == name else n for n in status.nodes)
        self.reporter.record_status(replace(status, nodes=tuple(nodes)))
        self.reporter.report_error(why)
        return RunEnd.NOT_CONVERGED

    def _end_if_refused_or_out_of_budget(self) -> RunEnd | None:
        """End the run if it cannot get the machines to start, or if its budget is spent."""
        desired = self._desired
        desired.provisioning.check_blocked_nodes(desired.cluster, self.service.warn)
        if (refusal := desired.provisioning.refusal) is not None:
            self._phase.advance(ServicePhase.ENDING)
            self.reporter.report_error(refusal)
            self._cluster.internals.recorder.is_refused = True
            return RunEnd.REFUSED
        return RunEnd.COMPLETED if desired.is_budget_spent else None

    # -- the end ----------------------------------------------------------------------------------

    def close_cluster(self, ending: RunEnd) -> RunEnd:
        """Close the cluster, first removing its nodes unless they are meant to keep running.

        Return how the run ended.  If no cluster was attached, that is `ending`.
        """
        service, reporter = self.service, self.reporter
        if service.desired is None:
            return ending
        if self._watcher is not None:
            self._watcher.ended.set()
        may_leave = self._may_leave_nodes_running and not service.is_ending
        self._phase.advance(ServicePhase.LEAVING if may_leave else ServicePhase.ENDING)
        if not self.drains_on_exit:
            unread = "its stdout cannot be written" if ending is RunEnd.UNREAD else None
            service.leave_nodes_running(reporter.signal or reporter.report.error or unread)
        elif not self._drain():
            ending = RunEnd.FAILED
        self._cluster.close(drain=False)
        if self._events is not None:
            wait([self._events], service.background.limit_s)
        if not self.drains_on_exit:
            return RunEnd.COMPLETED if reporter.signal and self._settings.background else ending
        return self._finalize_results(ending)

    def _finalize_results(self, ending: RunEnd) -> RunEnd:
        """Collect the final results after the shutdown, and report any machines or outputs left
        behind.

        Return `ending`, or FAILED if the cleanup was incomplete.
        """
        service = self.service
        reporter = self.reporter
        left = self._cluster.possibly_left()
        self.results = service.finalize_results(self._cluster, {lease.node for lease in left})
        if left:
            if ending is not RunEnd.FAILED:
                reporter.report_error(errors.leftover_reason(left))
            for text in service.unreachable_host_warnings():
                reporter.report_error(text)
            ending = RunEnd.FAILED
        unchecked, kept = service.finish_cleanup_and_report(self._cluster)
        reporter.update_report(
            unchecked=tuple(entry.text for entry in unchecked), kept_outputs=kept
        )
        self._has_unconfirmed_nodes = any(entry.is_doubtful for entry in unchecked)
        # Fail the run if a host could not be checked for leftover nodes.  Exempt a run with job
        # results, because those results determine the exit code.  Also exempt a background run,
        # because a service manager would restart it after a failure.
        is_unconfirmed = (
            self._has_unconfirmed_nodes and self.results is None and not self._settings.background
        )
        return RunEnd.FAILED if is_unconfirmed and ending is RunEnd.COMPLETED else ending

    def _drain(self) -> bool:
        """Remove all nodes, and leave the cluster open.  Return False after an unexpected error."""
        cluster = self._cluster
        limit = self._cluster.drain_timeout()
        # Ignore errors here, because the drain below meets and reports the same ones.
        with suppress(errors.ClusterError):
            self.service.prepare_shutdown(self._desired)
        self._announce_drain(limit)
        if self._settings.reports_nodes and self.reporter.report.counts is None:
            # Save the nodes' final status for the report, if possible.  Ignore errors, because the
            # drain below reports any error of the cluster.
            with suppress(Exception):
                before = cluster.internals.before_drain
                if before and before.status:
                    self.reporter.record_status(before.status)
                else:
                    self.reporter.record_status(self._threads.submit(cluster.status).result(4.0))
        drained = threading.Event()
        # If no thread can be started, drain without progress reports.
        with suppress(RuntimeError):
            self._threads.submit(self._report_drain_waits, drained, limit)
        try:
            # Do not report remaining machines yet, because they may still be removed during
            # `close`.
            with suppress(errors.DrainIncomplete):
                cluster.drain()
            if self._settings.background:
                self._keep_draining()
        except Exception as error:  # noqa: BLE001 - what may be left must still be reported
            self.reporter.record_exception(error)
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
        while (left := self._billed_leftovers()) and self.reporter.signal is None:
            if not reported:
                machines = counted(len(left), "machine")
                self.service.warn(
                    f"timed out removing {machines}, which may still cost money; "
                    "the reconciler keeps trying"
                )
            if left != reported:
                reported = left
                self.service.report_machines_left(left, errors.leftover_reason(left))
            sleep(RETRY_POLL_S)
            # Query the status only to raise an error if the driver has died.
            self._cluster.status(details=False)
        if reported and not left:
            with suppress(errors.DrainIncomplete):
                # The known machines are gone.  Drain once more, because a drain also asks the
                # providers whether any other machines are left.
                self._cluster.drain()

    def _billed_leftovers(self) -> list[errors.LeftLease]:
        """Return the machines that may cost money, and that the cluster still tries to remove."""
        providers = self._cluster.internals.providers
        left = self._cluster.possibly_left()
        paid = {provider.kind for provider in providers if Capabilities.of(provider).is_paid}
        return [
            lease
            for lease in left
            if lease.provider in paid and type(lease) is not errors.StrayLease
        ]

    def has_outputs_to_fetch(self) -> bool:
        """Return whether the run has outputs to download from its nodes when it shuts down."""
        if (desired := self.service.desired) is None:
            return False
        if (status := self.service.outcome.status) is not None:
            return any(group.outputs_to for group in status.groups)
        lifecycles = (group.boot.lifecycle for group in desired.file.shape.groups)
        return any(lifecycle and lifecycle.outputs for lifecycle in lifecycles)

    def cleanup_advice(self) -> str | None:
        """Return instructions for removing the machines that remain after the run's shutdown.

        Return None unless those machines may cost money or have outputs to fetch.
        """
        if not self.leftover_machines():
            return None
        again, abandon = map(self.service.hint, ("down", "down --abandon-outputs"))
        how = f"{again} removes them"
        if self.has_outputs_to_fetch():
            how = f"{again} fetches their outputs and ends them; {abandon} only ends them"
        if not self._billed_leftovers():
            return how if self.has_outputs_to_fetch() else None
        spend = self.reporter.report.spend
        bills = spend and unattended_charges_text(
            with_spend_end_time(spend, self.service.machines_last)
        )
        return f"{bills or 'rented machines bill until they are removed'}\n{how}"

    def _announce_drain(self, limit: timedelta) -> None:
        """Tell the user that all nodes are being stopped, and how long that may take."""
        status = self.service.outcome.status
        most = f"for at most {format_duration(limit)}"
        if status is not None and all(node.state == node.result for node in status.nodes):
            return
        if not self.has_outputs_to_fetch():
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
            # Stay silent after the time limit: only downloads continue then, and they report their
            # own progress.
            if status.nodes and not drained.is_set() and left > timedelta(0):
                self._listener.draining(status, left)
            pause = min(pause * 4, 60.0)


def _is_job(node: str, shape: ClusterShape) -> bool:
    """Return whether the named node belongs to a job, rather than to a service."""
    return any(g.boot.is_job for g in shape.with_pools() if g.group_id == group_of(node))
