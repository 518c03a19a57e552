"""Connects a cluster to its run folder, state file and control socket, until it has shut down."""

import sys
import threading
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from datetime import timedelta
from functools import partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.reports.event_kinds import EventKind
from cluster_reconciler.actors.runs.control.api.costs import spend_view
from cluster_reconciler.actors.runs.control.api.jobs import ran_out_of_money_or_machines
from cluster_reconciler.actors.runs.control.api.reports import Quote, RunInfo, RunStatus
from cluster_reconciler.actors.runs.control.client.selection import hint
from cluster_reconciler.actors.runs.control.errors import BudgetUsedUp, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.runs.manager import later_steps, spent_budget
from cluster_reconciler.actors.runs.manager.changes.desired_shape import ShapeFileApplier
from cluster_reconciler.actors.runs.manager.changes.file_edits import old_code_warnings
from cluster_reconciler.actors.runs.manager.control_handler import ControlHandler
from cluster_reconciler.actors.runs.manager.costs.quotes import max_unattended_lifetime, quote_start
from cluster_reconciler.actors.runs.manager.given_up import AbandonedNodeCleaner
from cluster_reconciler.actors.runs.manager.phase import RunPhaseTracker, ServicePhase
from cluster_reconciler.actors.runs.manager.run_results import (
    RunResults,
    final_results,
    has_jobs,
    has_jobs_or_outputs,
    preliminary_results,
    recover_results,
)
from cluster_reconciler.actors.runs.manager.status_view import basic_run_status, build_run_status
from cluster_reconciler.actors.runs.manager.stored_run import StoredRun
from cluster_reconciler.actors.runs.manager.verdicts import with_staleness
from cluster_reconciler.actors.runs.manager.wakefulness import (
    SleepPreventer,
    jobs_need_computer_awake,
)
from cluster_reconciler.actors.runs.resume.state_file import read_stored_state
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.made_from import Fingerprinter
from cluster_reconciler.executors.outages import UncheckedHost
from cluster_reconciler.executors.provider import LeaseState, Provider
from cluster_reconciler.executors.support.background import BackgroundRunner
from cluster_reconciler.executors.support.durations import DRAIN_TIMEOUT, Unattended, in_seconds
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs
from cluster_reconciler.messages import ShapeRefused
from cluster_reconciler.messages.start_mode import Mode
lazy from cluster_reconciler.actors.runs.manager.notify import notifier
lazy from cluster_reconciler.actors.runs.manager.notify.notifier import Notifier


class RunSettings(Struct, frozen=True, kw_only=True):
    """The options that control how a reconciler manages its run, such as those given to `up`."""

    file: str = ""
    background: bool = False
    """Whether the nodes keep running when this process exits.  This requires saving the run's state
    to disk.
    """
    is_detached: bool = False
    """Whether this reconciler runs without a terminal or service manager, as after `up -d`.  Only
    then may `down` replace it with a new process when it is stuck.
    """
    once: bool = False
    """Whether the run ends as soon as its nodes are running."""
    unattended: Unattended | None = None
    """How long nodes keep running without a reconciler.  If set, it overrides the shape file's
    `unattended`.
    """
    watch: bool = False
    """Whether edits of the shape file are applied automatically."""
    timeout: timedelta | None = None
    """The time within which all nodes must run, or all jobs must end."""
    drain_timeout: timedelta = DRAIN_TIMEOUT
    trace: Path | None = None
    finish: Path | None = None
    """The folder of a run to tear down, instead of starting a shape file."""
    pass_of: Path | None = None
    """The folder of a run whose reconciler Slurm runs, to continue instead of a shape file."""
    stays: bool = False
    """Whether an option needs this very process, even if Slurm could run the reconciler."""
    takes_over: str | None = None
    """The name of the run to take over, even if it was started from another file."""
    only_takes_over: bool = False
    """Whether this reconciler may only resume an existing run.  If that run has already ended, the
    start is refused, so that its jobs do not run again.
    """
    in_program: bool = False
    """Whether the run is served from a Python program, which decides when it ends."""
    reports_nodes: bool = True
    """Whether anybody sees the last status of the nodes, for which every provider is asked."""
    keep: bool = False
    """Whether the run stays up after its jobs have ended."""
    mode: Mode = Mode.PLAIN
    """Which jobs keep their earlier results."""
    rerun: tuple[str, ...] = ()
    """The words that select the jobs that run from scratch in spite of `mode`."""
    provider: str | None = None
    """The provider of the groups that name none.  By default a stored run keeps its provider."""
    lasting_options: tuple[str, ...] = ()
    """The words of the command line that `restart --reconciler` repeats."""

    @property
    def is_slurm_job(self) -> bool:
        """Return whether Slurm has started this reconciler, and not a subcommand."""
        return self.pass_of is not None and not self.is_detached


class StartPlan(Struct, frozen=True, kw_only=True):
    """What this process must start, now that the previous run has been dealt with."""

    file: LoadedShape
    """What the run's shape file says."""
    to_run: LoadedShape
    """What to start: `file`, adjusted for earlier results and for subcommands such as `scale`."""
    folder: RunFolder | None
    """The run's folder, which stays locked until `RunService.end`.  None if it cannot be stored."""


class RunService:
    """Connects a cluster to its run folder, control socket and notifications.

    It is not thread-safe.  Until a cluster is attached, most methods do nothing.
    """

    def __init__(
        self, settings: RunSettings, warn: Callable[[str], None], down: Callable[[], None]
    ) -> None:
        """Create the service.  `down` is called, on any thread, when the run should end."""
        self.settings = settings
        self.tell = warn
        """A function that shows a text to the user, without adding it to the run's events."""
        self._down = down
        self.background = BackgroundRunner(self._show_fault)
        """Runs the service's work, which begins before the cluster and ends after it."""
        self._faults: dict[str, str | None] = {}
        """The warnings of `background`, which a cluster that starts later shows too."""
        self._showing = threading.Lock()
        self._run: StoredRun | None = None
        self._handler: ControlHandler | None = None
        self.phase = RunPhaseTracker()
        self.desired: ShapeFileApplier | None = None
        """The running cluster with its shape file, or None until the cluster has started."""
        self._has_worked = False
        """Whether some jobs of this run had already ended under an earlier reconciler.  If so, a
        failure to get machines is not treated as a failed start of the run.
        """
        self._search: AbandonedNodeCleaner | None = None
        self._notifier: Notifier | None = None
        self._wakefulness: SleepPreventer | None = None
        self._readers: set[str] = set()
        """The names of the providers that recover a node's last log lines before destroying its
        machine.
        """
        self._late_readers: set[str] = set()
        """The providers that can read a node's last output even after its machine has ended."""
        self.is_new_run = False
        """Whether the run begins now, and so has no failed jobs from an earlier reconciler."""
        self.repeats: str | None = None
        """A warning that the previous run already spent this same budget, or None.  If it is set,
        the user must confirm the start explicitly.
        """
        self.machines_last: float | None = None
        """The seconds after which the run's machines stop or end without a reconciler."""
        self.outcome = RunResults()

    @property
    def is_ending(self) -> bool:
        """Return whether `down` was requested, or the budget has stopped the run."""
        is_asked = self.phase.is_ending or (
            self.desired is not None and self.desired.is_budget_spent
        )
        return is_asked or (self._run is not None and self._run.folder.is_ending())

    @property
    def locked_run(self) -> StoredRun:
        """Return the object that holds the lock on the run's folder and writes its `run.json`."""
        assert self._run is not None, "the run must be stored first"
        return self._run

    @property
    def folder(self) -> RunFolder | None:
        """Return the run's folder, or None if the run is not stored."""
        return self._run.folder if self._run else None

    def stop_serving_if_unused(self) -> bool:
        """Stop serving subcommands and return True, or return False if a subcommand is being
        served.
        """
        if self._handler is None or not self._handler.stop_serving_if_unused():
            return False
        if self._notifier is not None:
            self._notifier.check_alerts()
        return True

    @property
    def _may_remove_nodes(self) -> bool:
        """Return whether the shutdown has reached the point where the jobs' results are saved and
        nodes may be removed.

        A reconciler that the `down` command launched just to clean up begins at that point.
        """
        return self.phase.now is ServicePhase.SEALED

    def plan_drain(self) -> StartPlan:
        """Plan a cluster with no desired nodes, which only removes the run's machines."""
        run = self.locked_run
        run.update_paths_if_project_moved(self.print_and_record)
        file = run.config_for_cleanup()
        self.phase.advance(ServicePhase.SEALED)
        self._save_results(recover_results(run.folder))
        run.rebuild_lost_state_file()
        self.print_and_record("a new reconciler carries out `down`")
        self._down()
        return StartPlan(file=file, to_run=file, folder=run.folder)

    def listen(self) -> None:
        """Open the control socket of a stored run, so that it answers while the cluster starts.

        A reconciler that runs as a Slurm job opens none.  Serving subcommands would make that job
        occupy its CPU for longer.
        """
        if self._handler is not None and not self.settings.is_slurm_job:
            self._handler.listen(self.print_and_record)

    def attach(self, cluster: RunningCluster, plan: StartPlan) -> ShapeFileApplier:
        """Take charge of the cluster that was started for `plan`."""
        if plan.folder is None:
            return self.attach_unstored(cluster, plan.file)
        settings = self.settings
        run = self.locked_run
        handler = self._handler
        assert handler is not None, "the run must be locked first"
        start = plan.to_run
        self.desired = ShapeFileApplier(
            cluster, self.phase, plan.file, start, run.folder, settings.unattended
        )
        providers = cluster.internals.providers
        warns = not (settings.background or self._may_remove_nodes)
        if warns and start.unattended_jobs is UnattendedJobs.FINISH:
            # Warn about providers that ignore `unattended = "finish"`.  A background run needs no
            # warning, because it tells the user whether the computer can be switched off.
            for kind in (p.kind for p in providers if Capabilities.of(p).finishing is None):
                self.print_and_record(
                    f'provider {kind} ignores unattended = "finish"; its jobs may stop'
                )
        self._search = AbandonedNodeCleaner(
            start.shape.run_id, providers, self.background, is_named=bool(start.name)
        )
        if not self._may_remove_nodes:
            run.folder.delete_results()
            if run.record is not None:
                spent_budget.clear_budget_exhausted(run.record)
        if cluster.found and not settings.pass_of:
            self.print_and_record(str(cluster.found))
        self._log_nodes_ended_unattended(cluster, handler)
        return self.desired

    def _log_nodes_ended_unattended(self, cluster: RunningCluster, handler: ControlHandler) -> None:
        """Log which nodes of an earlier reconciler ended before this reconciler started.

        Also note for each node whether its last output is still to be read, or is missing.
        """
        for leftover in cluster.leftovers:
            is_read = (
                leftover.lease.provider in self._late_readers and leftover.state is LeaseState.DEAD
            )
            if is_read or (self._may_remove_nodes and leftover.lease.provider in self._readers):
                handler.unread.add(leftover.identity)
            elif leftover.state is LeaseState.DEAD or self._may_remove_nodes:
                handler.note_missing_output(leftover.identity)
            if leftover.state is LeaseState.DEAD and not self.settings.pass_of:
                why = (
                    leftover.detail
                    or f"its machine with the id {leftover.lease.lease_id} no longer runs"
                )
                handler.note(f"{leftover.identity.node} had ended: {why}")

    def attach_unstored(self, cluster: RunningCluster, loaded: LoadedShape) -> ShapeFileApplier:
        """Take charge of a started cluster that has no run folder on disk."""
        self.desired = ShapeFileApplier(cluster, self.phase, loaded)
        return self.desired

    def attach_without_file(self, cluster: RunningCluster) -> ShapeFileApplier:
        """Take charge of a started cluster whose shape comes from a program, not from a file."""
        no_file = LoadedShape((), file="", shape=cluster.shape, run_id_line=None, is_short=False)
        self.desired = ShapeFileApplier(cluster, self.phase, no_file)
        return self.desired

    def adopt_run(self, run: StoredRun) -> None:
        """Take charge of a locked run folder.  `end` releases the lock."""
        settings = self.settings
        self._run = run
        self._handler = ControlHandler(
            run,
            self.phase,
            self.outcome,
            self._down,
            self.background,
            watched=settings.file if settings.watch else None,
            is_detached=settings.is_detached,
            options=settings.lasting_options,
        )

    def quote(self, loaded: LoadedShape, providers: Sequence[Provider]) -> Quote | None:
        """Return the price quote for starting the run, or None if the run rents nothing.

        Raises RequestRefused.
        """
        reruns = self.settings.mode.resumes
        stored = read_stored_state(self._run.folder) if self._run else None
        self._has_worked = bool(stored and stored.resting) and not reruns
        # Check that every group could get a machine, but only for a new run.  Refusing a run that
        # has started would leave its nodes without a reconciler.
        if not (self._has_worked or self.settings.pass_of or (stored and stored.attempts)):
            later_steps.refuse_unstartable_run(loaded.shape, providers, stored)
        try:
            quote = quote_start(loaded, providers, stored, reruns=reruns)
        except RequestRefused as refused:
            if not self.repeats:
                raise
            # Raise BudgetUsedUp, whose exit code keeps a service manager from restarting the run.
            raise BudgetUsedUp(f"{self.repeats}; change budget.total\n{refused}") from None
        return quote and replace(quote, repeats=self.repeats)

    def recover_unread_output(self, providers: Sequence[Provider]) -> None:
        """Ask the providers to add to the run's logs any output that nodes printed while no
        reconciler ran.

        Call it before the cluster starts.
        """
        for provider in providers:
            can = Capabilities.of(provider)
            if self._handler and can.send_unread_to:
                can.send_unread_to(self._handler.store_recovered_line)
                self._readers.add(provider.kind)
                if can.reads_ended_machines:
                    self._late_readers.add(provider.kind)

    def hint(self, verb: str, *words: str) -> str:
        """Return a command line to suggest to the user: the subcommand `verb` with the arguments
        `words`.

        The command names this run, so it works from any directory.
        """
        return hint(self._run.folder, verb, *words, anywhere=True) if self._run else f"`{verb}`"

    def print_and_record(self, text: str) -> None:
        """Show the user a message, and add it to the run's event log."""
        self.tell(printable(text))
        self.add_to_event_log(text)

    def add_to_event_log(self, text: str) -> None:
        """Add a message to the run's event log, without printing it."""
        if self._handler is not None:
            self._handler.note(text)

    def record_warning_event(self, text: str) -> None:
        """Add a warning to the run's events.  Any thread may call it."""
        if self._handler is not None:
            self._handler.note(text, EventKind.WARNING)

    def begin(self, desired: ShapeFileApplier) -> None:
        """Start serving control requests and sending notifications for the started cluster."""
        settings = self.settings
        self.background.limit_s = desired.cluster.internals.background.limit_s
        with self._showing:
            for topic, text in self._faults.items():
                desired.cluster.internals.background.warn(topic, text)
        record = self._run and self._run.record
        is_kept = settings.keep or bool(record and record.keep)
        desired.ending.is_kept = settings.in_program or is_kept
        desired.ending.is_once = settings.once
        desired.ending.ended_services = record.ended_services if record else ()
        desired.stays_warm = settings.background and not desired.ending.is_kept
        # A managed run belongs to a Python program or to a service manager such as systemd.  Ending
        # the run would only make systemd restart it and rent machines again.
        is_managed = settings.in_program or (settings.background and not settings.is_detached)
        # Errors in getting machines must not end a managed run, or a run that already has nodes or
        # results.
        desired.provisioning.goes_on = is_managed or bool(desired.cluster.found) or self._has_worked
        shape = desired.cluster.internals.shape
        if (
            settings.mode.resumes
            and not (self.is_new_run or self._may_remove_nodes)
            and has_jobs(shape)
        ):
            # Resuming a stored run also repeats the jobs that failed before the takeover.
            desired.cluster.rerun_failed()
        if self._run is not None:
            desired.cluster.internals.hosts.set_cli_callbacks(
                self.hint, self._run.folder.skips_unreachable_hosts
            )
            # After a takeover, warn about nodes that still run old code.  Skip this in a pass,
            # which may have been started for a `restart` or `apply` that updates the code.
            is_takeover = (desired.cluster.found or self._has_worked) and not settings.pass_of
            if is_takeover and not self._may_remove_nodes:
                for text in old_code_warnings(desired, self._run.folder):
                    self.print_and_record(text)
        self.machines_last = record.machines_last if record else None
        if not self._may_remove_nodes:
            desired.changed = partial(self._record_shape_change, desired)
            desired.changed()
        if self._handler is not None:
            self._handler.begin(desired)
        if self._may_remove_nodes:
            self._update_notify_targets(desired)
        if sys.platform == "darwin":
            is_needed = partial(self._must_stay_awake, desired)
            self._wakefulness = SleepPreventer(is_needed, self.background)

    def stop_or_start_other_services(
        self, desired: ShapeFileApplier, *, have_jobs_ended: bool
    ) -> None:
        """Let the services that end with the jobs follow them, and store which were stopped."""
        try:
            desired.ending.stop_or_start_other_services(
                desired.cluster, have_jobs_ended=have_jobs_ended
            )
        except ShapeRefused as error:
            self.warn(f"cannot stop or start the services that end with the jobs: {error.reason}")
        if self._run is not None:
            self._run.update(ended_services=desired.ending.ended_services)

    def _show_fault(self, topic: str, text: str | None) -> None:
        """Set or clear a warning in the cluster's status, or print it while no cluster runs."""
        with self._showing:
            before, self._faults[topic] = self._faults.get(topic), text
            if self.desired is not None and not self.desired.cluster.internals.is_closed:
                self.desired.cluster.internals.background.warn(topic, text)
                return
        if text is not None and text != before:
            self.warn(text)

    def _must_stay_awake(self, desired: ShapeFileApplier) -> bool:
        """Return whether this computer must be kept from sleeping, because jobs still need it."""
        # During the drain, stay awake to fetch the jobs' outputs and remove their machines.
        if desired.cluster.is_draining:
            return has_jobs(desired.file.shape)
        return has_jobs(desired.cluster.internals.shape) and jobs_need_computer_awake(
            self.status(desired)
        )

    def _update_notify_targets(self, desired: ShapeFileApplier) -> None:
        """Pass the shape file's notification targets to the notifier, creating the notifier if
        these are the first targets.
        """
        if self._notifier is not None:
            self._notifier.outbox.update_targets(desired.file)
        elif desired.file.notify:
            info = partial(self._run_info, desired)
            self._notifier = notifier.Notifier(
                desired, info, self.folder, self.warn, self.background
            )
            self._notifier.begin(watches=not self._may_remove_nodes)

    def _record_shape_change(self, desired: ShapeFileApplier) -> None:
        """Update `run.json` and the notification targets after the run's shape has changed."""
        cluster = desired.cluster
        shape = cluster.internals.shape
        # Update how long machines survive without a reconciler.  A spent budget empties the shape
        # while its machines still exist, so keep the old value if there are no groups.
        if shape.groups:
            lasts = max_unattended_lifetime(shape, cluster.internals.providers)
            self.machines_last = in_seconds(lasts)
        if self._run is not None:
            if desired.file.file:
                cluster.internals.hosts.unattended_jobs = desired.unattended_jobs
                self._run.update(unattended_jobs=desired.unattended_jobs)
            self._run.record_shape_file(desired.file, cluster.drain_timeout(), self.machines_last)
        self._update_notify_targets(desired)

    def warn(self, text: str) -> None:
        """Print a warning, and add it to the run's events."""
        self.tell(printable(text))
        self.record_warning_event(text)

    def unreachable_host_warnings(self) -> tuple[str, ...]:
        """Return a warning, with advice, for each unreachable host that is holding up nodes."""
        if self._run is None or self.desired is None:
            return ()
        return tuple(self.desired.cluster.internals.hosts.warnings.values())

    def status(self, desired: ShapeFileApplier) -> RunStatus:
        """Return the run's status, without provider details.  The cluster's errors propagate."""
        return build_run_status(
            self._run_info(desired), desired, desired.cluster.status(details=False)
        )

    def _run_info(self, desired: ShapeFileApplier) -> RunInfo:
        """Return the run's general details, such as its name, with the state "running"."""
        run = self._run
        name = desired.file.name or str(desired.file.shape.run_id)
        info = StoredSource(run.folder).info() if run else RunInfo(name, name, "", "running", None)
        return replace(info, state="running")

    def prepare_shutdown(self, desired: ShapeFileApplier) -> None:
        """Prepare the run for shutdown: reject further changes, and save the job results before the
        nodes are removed.
        """
        cluster, providers = desired.cluster, desired.cluster.internals.providers
        has_prices = any(Capabilities.of(provider).prices == "known" for provider in providers)
        shape = cluster.internals.shape
        needs_report = has_jobs_or_outputs(shape) or has_prices or desired.provisioning.refusal
        if self._may_remove_nodes or not (needs_report or desired.is_budget_spent):
            return
        with desired.lock:
            if not self.phase.advance(ServicePhase.SEALED):
                return
            before = cluster.internals.save_final_job_status(partial(cluster.status, details=False))
            seen = before.status or cluster.status(details=False)
            status = basic_run_status(self._run_info(desired), desired, before.desired.shape, seen)
            self._save_results(preliminary_results(status, before))
        if self._run is not None and (status.finished or ran_out_of_money_or_machines(status)):
            self._run.folder.mark_ending()
            if status.finished and not (self.settings.in_program or self.settings.background):
                self._run.folder.mark_results_unseen()

    def finalize_results(self, cluster: RunningCluster, left: Collection[str]) -> RunStatus | None:
        """Complete the run's results after its shutdown, save them and return them.  Return None if
        the run has no results.

        `left` names the nodes whose machines could not be removed.
        """
        if self.desired is not None and self.desired.is_budget_spent:
            # Make sure that the jobs' results are saved.  After the budget has run out, the user's
            # program may close the cluster before `prepare_shutdown` has been called.
            self.prepare_shutdown(self.desired)
        if self.outcome.status is None or self.desired is None:
            return None
        internals = cluster.internals
        last = internals.last_known_node_states()
        recorded = internals.recorder.ended_task_outcomes()
        results = final_results(self.outcome.status, internals.before_drain, last, left, recorded)
        spend = spend_view(cluster.internals.spend())
        if spend is not None and (before := results.run.spend) is not None:
            spend = replace(
                spend,
                budget_per_hour=before.budget_per_hour,
                budget_total=before.budget_total,
                stops_in=None,
                is_spent=before.is_spent,
                rentals_ended=before.rentals_ended,
            )
        elif spend is not None and not (spend.machines or spend.unpriced):
            # The results have no earlier spend, which happens if the state file was lost.  Hide the
            # new figure, because it covers only the shutdown and not the whole run.
            spend = None
        # Mark the stale results.  This needs a new `Fingerprinter` to hash the files, because the
        # cluster has closed its own.
        with closing(Fingerprinter()) as fingerprinter:
            results = with_staleness(results, cluster, fingerprinter, self.desired.file)
        self._save_results(replace(results, run=replace(results.run, spend=spend)))
        return self.outcome.status

    def _save_results(self, results: RunStatus | None) -> None:
        """Keep the jobs' results in memory and in the run's folder, so they outlast the nodes."""
        self.outcome.remember_status(results)
        if results is not None and self._run is not None:
            try:
                spend = results.run.spend
                if spend and spend.is_spent and self._run.record:
                    spent_budget.mark_budget_exhausted(self._run.record, spend)
                self._run.folder.write_results(results)
            except OSError as error:
                where = f"{self._run.folder.path}: {error.strerror}"
                self.print_and_record(
                    f"the results cannot be stored in {where}; a later `up` runs all jobs"
                )

    def report_machines_left(self, left: Sequence[object], error: str) -> None:
        """Record, and send a notification, that the machines in `left` were not removed within the
        shutdown timeout and that the reconciler is still trying.
        """
        if self._notifier is not None:
            self._notifier.notify_machines_left(left, self.outcome.status, self.machines_last)
        if self._run is not None:
            names = tuple(map(str, left))
            is_detached = self.settings.is_detached
            self._run.update(left=names, error=error, keeps_trying=True, is_detached=is_detached)

    def leave_nodes_running(self, why: str | None) -> None:
        """Save a final status, and tell the user that the nodes stay up as the reconciler exits."""
        if self._handler is not None:
            self._handler.save_status_and_detach()
        if why or not (self._run and self._run.folder.has_passes()):
            why = why or "`restart --reconciler`"
            self.print_and_record(
                f"the reconciler ends and leaves the nodes for the next one: {why}"
            )

    def finish_cleanup_and_report(
        self, cluster: RunningCluster
    ) -> tuple[tuple[UncheckedHost, ...], tuple[str, ...]]:
        """Try once more to remove the abandoned nodes of a run that has shut down.  Return a pair
        that says what may be left behind.

        The first item lists the hosts and providers that could not be checked, and so may still
        have machines.  The second lists the folders that still hold outputs which were not fetched.
        """
        unchecked = []
        kept = {*cluster.internals.kept_outputs()}
        if (search := self._search) is not None:
            search.stop_cleaning(tries=True)
            unchecked, kept = search.abandoned_node_warnings(), kept | search.kept
        return (*cluster.unchecked(), *unchecked), tuple(sorted(kept))

    def send_final_notifications(self, left: Sequence[object] | None, error: str | None) -> None:
        """Send the run's final notifications, and wait a limited time for their delivery."""
        if self._notifier is not None:
            results = self.outcome.status
            down = self.hint("down")
            self._notifier.end(left, results, error, self.machines_last, down)

    def end(self, left: Sequence[object] | None, error: str | None) -> None:
        """Send the final notifications, close the socket, and archive or unlock the run's folder.

        `left` lists the machines that could not be removed, or is None if no removal was attempted.
        """
        self.send_final_notifications(left, error)
        if self._wakefulness is not None:
            self._wakefulness.close()
        if self._handler is not None:
            self._handler.close()
        self.background.close()
        if self._run is not None and self.desired is not None:
            if left is not None:
                unchecked, kept = self.finish_cleanup_and_report(self.desired.cluster)
                self._run.update(unchecked=unchecked, kept_outputs=kept)
            if self._search is not None:
                self._search.stop_cleaning(tries=False)
            try:
                if warning := self.desired.cluster.internals.recorder.save_logs():
                    self.warn(warning)
            except Exception as fault:  # noqa: BLE001 - the run's folder must still be released
                self.tell(printable(f"the logs are not kept with the results: {fault}"))
            self._run.end(left, error)
        elif self._run is not None:
            self._run.undo_failed_start()
