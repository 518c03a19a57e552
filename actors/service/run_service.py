"""Starts and shuts down a cluster together with its run folder, state file and control socket."""

import sys
from collections.abc import Callable, Collection, Sequence
from contextlib import closing, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.costs import view_of
from cluster_reconciler.actors.control.api.jobs import is_cut_short
from cluster_reconciler.actors.control.api.reports import Quote, RunInfo, RunStatus
from cluster_reconciler.actors.control.client.selection import hint
from cluster_reconciler.actors.control.errors import BudgetUsedUp, RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.reports.event_kinds import EventKind
from cluster_reconciler.actors.resume.state_file import stored_in
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.service import later_steps, spent_budget
from cluster_reconciler.actors.service.changes.desired_shape import DesiredShape
from cluster_reconciler.actors.service.changes.file_edits import old_code_warnings
from cluster_reconciler.actors.service.control_handler import ControlHandler
from cluster_reconciler.actors.service.costs.quotes import machines_last, quote_start
from cluster_reconciler.actors.service.given_up import Search
from cluster_reconciler.actors.service.phase import RunPhase, ServicePhase
from cluster_reconciler.actors.service.run_results import (
    RunResults,
    at_the_end,
    final_results,
    has_jobs,
    has_results,
    recovered,
)
from cluster_reconciler.actors.service.status_view import run_status, view_of_run
from cluster_reconciler.actors.service.stored_run import StoredRun
from cluster_reconciler.actors.service.verdicts import judged
from cluster_reconciler.actors.service.wakefulness import Wakefulness, needs_computer
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.durations import DRAIN_TIMEOUT, Unattended, in_seconds
from cluster_reconciler.executors.made_from import Fingerprinter
from cluster_reconciler.executors.outages import Unchecked
from cluster_reconciler.executors.provider import LeaseState, Provider
from cluster_reconciler.messages.start_mode import Mode

if TYPE_CHECKING:
    from cluster_reconciler.actors.service.notify.notifier import Notifier


class RunSettings(Struct, frozen=True, kw_only=True):
    """The options that control how a supervisor manages its run."""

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


Start = Callable[[LoadedShape, RunFolder | None], RunningCluster]
"""A function that starts the cluster for a shape file, saving its state in the given run folder
unless that is None.
"""


class RunService:
    """Connects a cluster to its run folder, control socket and notifications.

    It is not thread-safe.  Until a start method is called, the other methods do nothing.
    """

    def __init__(
        self, settings: RunSettings, warn: Callable[[str], None], down: Callable[[], None]
    ) -> None:
        """Create the service.  `down` is called, on any thread, when the run should end."""
        self.settings = settings
        self.tell = warn
        """A function that shows a text to the user, without adding it to the run's events."""
        self._down = down
        self._run: StoredRun | None = None
        self._handler: ControlHandler | None = None
        self.phase = RunPhase()
        self.desired: DesiredShape | None = None
        """The running cluster with its shape file, or None until the cluster has started."""
        self._has_worked = False
        """Whether some jobs of this run had already ended under an earlier reconciler.  If so, a
        failure to get machines is not treated as a failed start of the run.
        """
        self._search: Search | None = None
        self._notifier: Notifier | None = None
        self._wakefulness: Wakefulness | None = None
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
        """The seconds after which the run's machines destroy themselves without a reconciler."""
        self.outcome = RunResults()

    @property
    def is_ending(self) -> bool:
        """Return whether `down` was requested, or the budget has stopped the run."""
        is_asked = self.phase.is_ending or (self.desired is not None and self.desired.is_spent)
        return is_asked or (self._run is not None and self._run.folder.is_ending())

    @property
    def stored(self) -> StoredRun:
        """Return the locked folder and record of a run that is stored."""
        assert self._run is not None, "the run is stored"
        return self._run

    @property
    def folder(self) -> RunFolder | None:
        """Return the run's folder, or None if the run is not stored."""
        return self._run.folder if self._run else None

    def retire(self) -> bool:
        """Stop serving subcommands and return True, or return False if a subcommand is being
        served.
        """
        if self._handler is None or not self._handler.retire():
            return False
        if self._notifier is not None:
            self._notifier.look()
        return True

    @property
    def _is_sealed(self) -> bool:
        """Return whether the shutdown has reached the point where the jobs' results are saved and
        nodes may be removed.

        A reconciler that the `down` command launched just to clean up begins at that point.
        """
        return self.phase.now is ServicePhase.SEALED

    def start_draining(self, start_cluster: Start) -> DesiredShape:
        """Start a cluster that only removes the machines of the run that this service holds."""
        run = self.stored
        run.find_moved_project(self.report)
        file = run.to_finish()
        self.phase.advance(ServicePhase.SEALED)
        self._keep_results(recovered(run.folder))
        run.replace_lost_store()
        self.report("a new reconciler carries out `down`")
        self._down()
        return self.start(file, file, start_cluster)

    def start(self, file: LoadedShape, start: LoadedShape, start_cluster: Start) -> DesiredShape:
        """Start the cluster of the run that this service holds, by calling `start_cluster`.

        `file` is what the run's shape file says, and `start` is what to run.
        """
        settings = self.settings
        run = self.stored
        handler = self._handler
        assert handler is not None, "the run is held"
        if not settings.is_slurm_job:  # No client may make the job hold its CPU for longer.
            handler.listen(self.report)
        cluster = start_cluster(start, run.folder)
        self.desired = DesiredShape(cluster, self.phase, file, start, run.folder)
        providers = cluster.internals.providers
        if start.finishes_jobs and not (settings.background or self._is_sealed):
            # A background run says so in its answer on leaving.
            for kind in (p.kind for p in providers if Capabilities.of(p).finishing is None):
                self.report(f'provider {kind} ignores unattended = "finish"; its jobs may stop')
        self._search = Search(start.shape.run_id, providers, is_named=bool(start.name))
        if not self._is_sealed:
            run.folder.forget_results()
            if run.record is not None:
                spent_budget.forget_spent(run.record)
        if cluster.found and not settings.pass_of:
            self.report(str(cluster.found))
        self._note_leftovers(cluster, handler)
        return self.desired

    def _note_leftovers(self, cluster: RunningCluster, handler: ControlHandler) -> None:
        """Record which nodes had ended before this start, and whose last output is unread."""
        for leftover in cluster.leftovers:
            is_read = (
                leftover.lease.provider in self._late_readers and leftover.state is LeaseState.DEAD
            )
            if is_read or (self._is_sealed and leftover.lease.provider in self._readers):
                handler.unread.add(leftover.identity)
            elif leftover.state is LeaseState.DEAD or self._is_sealed:
                handler.note_unread(leftover.identity)
            if leftover.state is LeaseState.DEAD and not self.settings.pass_of:
                why = (
                    leftover.detail
                    or f"its machine with the id {leftover.lease.lease_id} no longer runs"
                )
                handler.note(f"{leftover.identity.node} had ended: {why}")

    def start_unstored(self, cluster: RunningCluster, loaded: LoadedShape) -> DesiredShape:
        """Attach this service to a cluster that is already running and has no run folder on disk.

        Call this method instead of `start`.
        """
        self.desired = DesiredShape(cluster, self.phase, loaded)
        return self.desired

    def hold(self, run: StoredRun) -> ControlHandler:
        """Take charge of a locked run, which `end` will release."""
        settings = self.settings
        self._run = run
        self._handler = ControlHandler(
            run,
            self.phase,
            self.outcome,
            self._down,
            watched=settings.file if settings.watch else None,
            is_detached=settings.is_detached,
            options=settings.lasting_options,
        )
        return self._handler

    def quote(self, loaded: LoadedShape, providers: Sequence[Provider]) -> Quote | None:
        """Return the price quote for the start, or None if it is free.  Raises RequestRefused."""
        reruns, background = self.settings.mode.resumes, self.settings.background
        stored = stored_in(self._run.folder) if self._run else None
        self._has_worked = bool(stored and stored.resting) and not reruns
        # A refusal would leave a run that has begun without a reconciler.
        if not (self._has_worked or self.settings.pass_of or (stored and stored.attempts)):
            later_steps.check_start(loaded.shape, providers, stored)
        try:
            quote = quote_start(loaded, providers, stored, reruns=reruns, background=background)
        except RequestRefused as refused:
            if not self.repeats:
                raise
            # Only its exit code keeps a service manager from trying again and again.
            raise BudgetUsedUp(f"{self.repeats}; change budget.total\n{refused}") from None
        return quote and replace(quote, repeats=self.repeats)

    def keep_unread(self, providers: Sequence[Provider]) -> None:
        """Ask the providers to add to the run's logs any output that nodes printed while no
        reconciler ran.

        Call it before the cluster starts.
        """
        for provider in providers:
            can = Capabilities.of(provider)
            if self._handler and can.send_unread_to:
                can.send_unread_to(self._handler.take_unread)
                self._readers.add(provider.kind)
                if can.reads_ended_machines:
                    self._late_readers.add(provider.kind)

    def start_unfiled(self, cluster: RunningCluster) -> DesiredShape:
        """Attach this service to a cluster whose shape comes from a program, not from a file."""
        no_file = LoadedShape((), file="", shape=cluster.shape, run_id_line=None, is_short=False)
        self.desired = DesiredShape(cluster, self.phase, no_file)
        return self.desired

    def hint(self, verb: str, *words: str) -> str:
        """Return a command line to suggest to the user: the subcommand `verb` with the arguments
        `words`.

        The command names this run, so it works from any directory.
        """
        return hint(self._run.folder, verb, *words, anywhere=True) if self._run else f"`{verb}`"

    def report(self, text: str) -> None:
        """Tell the user something about the start or the end, and add it to the run's events."""
        self.tell(printable(text))
        self.note(text)

    def note(self, text: str) -> None:
        """Add something that the user was told to the run's events."""
        if self._handler is not None:
            self._handler.note(text)

    def note_warning(self, text: str) -> None:
        """Add a warning to the run's events.  Any thread may call it."""
        if self._handler is not None:
            self._handler.note(text, EventKind.WARNING)

    def begin(self, desired: DesiredShape) -> None:
        """Start serving control requests and sending notifications for the started cluster."""
        settings = self.settings
        record = self._run and self._run.record
        is_kept = settings.keep or bool(record and record.keep)
        desired.ends_with_jobs = not (settings.in_program or is_kept)
        desired.stays_warm = desired.ends_with_jobs and settings.background
        # A service manager would answer an end with a new start, which rents again.
        is_managed = settings.in_program or (settings.background and not settings.is_detached)
        desired.provisioning.goes_on = is_managed or bool(desired.cluster.found) or self._has_worked
        shape = desired.cluster.internals.shape
        if settings.mode.resumes and not (self.is_new_run or self._is_sealed) and has_jobs(shape):
            desired.cluster.rerun_failed()  # Those of a stored run that was taken over.
        if self._run is not None:
            desired.cluster.internals.hosts.serve(self.hint, self._run.folder.is_hurried)
            # A pass may serve `restart` or `apply`, which is about to bring the new code.
            is_takeover = (desired.cluster.found or self._has_worked) and not settings.pass_of
            if is_takeover and not self._is_sealed:
                for text in old_code_warnings(desired, self._run.folder):
                    self.report(text)
        self.machines_last = record.machines_last if record else None
        if not self._is_sealed:
            desired.changed = partial(self._note_change, desired)
            desired.changed()
        if self._handler is not None:
            with suppress(RuntimeError):  # There is no thread, which the caller finds out next.
                self._handler.begin(desired)
        if self._is_sealed:
            self._follow_targets(desired)
        if sys.platform == "darwin":
            with suppress(RuntimeError):  # There is no thread, as above.
                self._wakefulness = Wakefulness(partial(self._needs_computer, desired), self.warn)

    def _needs_computer(self, desired: DesiredShape) -> bool:
        if desired.cluster.is_draining:  # Outputs are being fetched, and machines removed.
            return has_jobs(desired.file.shape)
        return has_jobs(desired.cluster.internals.shape) and needs_computer(self.status(desired))

    def _follow_targets(self, desired: DesiredShape) -> None:
        """Pass the shape file's notification targets to the notifier, creating the notifier if
        these are the first targets.
        """
        if self._notifier is not None:
            self._notifier.outbox.use(desired.file)
        elif desired.file.notify:
            from cluster_reconciler.actors.service.notify import notifier  # noqa: PLC0415  # slow

            info = partial(self._info, desired)
            self._notifier = notifier.Notifier(desired, info, self.folder, self.warn)
            self._notifier.begin(watches=not self._is_sealed)

    def _note_change(self, desired: DesiredShape) -> None:
        cluster = desired.cluster
        shape = cluster.internals.shape
        if shape.groups:  # The budget may have drained it already.
            lasts = machines_last(shape, cluster.internals.providers)
            self.machines_last = in_seconds(lasts)
        if self._run is not None:
            if desired.file.file:
                self._run.note_finishing(desired.finishes_jobs)
            self._run.note_file(desired.file, cluster.drain_timeout(), self.machines_last)
        self._follow_targets(desired)

    def warn(self, text: str) -> None:
        """Print a warning, and add it to the run's events."""
        self.tell(printable(text))
        self.note_warning(text)

    def silent_hosts(self) -> tuple[str, ...]:
        """Return a warning, with advice, for each unreachable host that is holding up nodes."""
        if self._run is None or self.desired is None:
            return ()
        return tuple(self.desired.cluster.internals.hosts.warnings.values())

    def status(self, desired: DesiredShape) -> RunStatus:
        """Return the run's status, without provider details.  The cluster's errors propagate."""
        return run_status(self._info(desired), desired, desired.cluster.status(details=False))

    def _info(self, desired: DesiredShape) -> RunInfo:
        run = self._run
        name = desired.file.name or str(desired.file.shape.run_id)
        info = StoredSource(run.folder).info() if run else RunInfo(name, name, "", "running", None)
        return replace(info, state="running")

    def seal(self, desired: DesiredShape) -> None:
        """Prepare the run for shutdown: reject further changes, and save the job results before the
        nodes are removed.
        """
        cluster, providers = desired.cluster, desired.cluster.internals.providers
        has_prices = any(Capabilities.of(provider).prices == "known" for provider in providers)
        shape = cluster.internals.shape
        needs_report = has_results(shape) or has_prices or desired.provisioning.refusal
        if self._is_sealed or not (needs_report or desired.is_spent):
            return
        with desired.lock:
            if not self.phase.advance(ServicePhase.SEALED):
                return
            before = cluster.internals.keep_last_jobs(partial(cluster.status, details=False))
            seen = before.status or cluster.status(details=False)
            status = view_of_run(self._info(desired), desired, before.desired.shape, seen)
            self._keep_results(at_the_end(status, before))
        if self._run is not None and (status.finished or is_cut_short(status)):
            self._run.folder.mark_ending()
            if status.finished and not (self.settings.in_program or self.settings.background):
                self._run.folder.mark_unreported()

    def settle(self, cluster: RunningCluster, left: Collection[str]) -> RunStatus | None:
        """Complete the run's results after its shutdown, save them and return them.  Return None if
        the run has no results.

        `left` names the nodes whose machines could not be removed.
        """
        if self.desired is not None and self.desired.is_spent:
            self.seal(self.desired)  # A program may have closed the cluster at once.
        if self.outcome.status is None or self.desired is None:
            return None
        internals = cluster.internals
        last = internals.last_nodes()
        recorded = internals.recorder.accounts()
        results = final_results(self.outcome.status, internals.before_drain, last, left, recorded)
        spend = view_of(cluster.internals.spend())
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
            spend = None  # The store was lost, so this is only what the drain itself has cost.
        with closing(Fingerprinter()) as fingerprinter:  # That of the cluster is closed by now.
            results = judged(results, cluster, fingerprinter, self.desired.file)
        self._keep_results(replace(results, run=replace(results.run, spend=spend)))
        return self.outcome.status

    def _keep_results(self, results: RunStatus | None) -> None:
        self.outcome.begin(results)
        if results is not None and self._run is not None:
            try:
                spend = results.run.spend
                if spend and spend.is_spent and self._run.record:
                    spent_budget.remember_spent(self._run.record, spend)
                self._run.folder.write_results(results)
            except OSError as error:
                where = f"{self._run.folder.path}: {error.strerror}"
                self.report(f"the results cannot be stored in {where}; a later `up` runs all jobs")

    def keep_trying(self, left: Sequence[object], error: str) -> None:
        """Record, and send a notification, that the machines in `left` were not removed within the
        shutdown timeout and that the reconciler is still trying.
        """
        if self._notifier is not None:
            self._notifier.keep_trying(left, self.outcome.status, self.machines_last)
        if self._run is not None:
            names = tuple(map(str, left))
            is_detached = self.settings.is_detached
            self._run.update(left=names, error=error, keeps_trying=True, is_detached=is_detached)

    def leave(self, why: str | None) -> None:
        """Save a final status, and tell the user that the nodes stay up as the reconciler exits."""
        if self._handler is not None:
            self._handler.leave()
        if why or not (self._run and self._run.folder.has_passes()):
            why = why or "`restart --reconciler`"
            self.report(f"the reconciler ends and leaves the nodes for the next one: {why}")

    def remains(self, cluster: RunningCluster) -> tuple[tuple[Unchecked, ...], tuple[str, ...]]:
        """Report the loose ends of a run that has shut down, as a pair.

        The first item lists the hosts and providers that could not be checked, and so may still
        have machines.  The second lists the folders that still hold outputs which were not fetched.
        """
        unchecked = []
        kept = {*cluster.internals.kept_outputs()}
        if (search := self._search) is not None:
            search.end(tries=True)
            unchecked, kept = search.unchecked(), kept | search.kept
        return (*cluster.unchecked(), *unchecked), tuple(sorted(kept))

    def send_last_notices(self, left: Sequence[object] | None, error: str | None) -> None:
        """Send the run's final notifications, and wait a limited time for their delivery."""
        if self._notifier is not None:
            results = self.outcome.status
            down = self.hint("down")
            self._notifier.end(left, results, error, self.machines_last, down)

    def end(self, left: Sequence[object] | None, error: str | None) -> None:
        """Send the final notifications, close the socket, and archive or unlock the run's folder.

        `left` lists the machines that could not be removed, or is None if no removal was attempted.
        """
        self.send_last_notices(left, error)
        if self._wakefulness is not None:
            self._wakefulness.close()
        if self._handler is not None:
            self._handler.close()
        if self._run is not None and self.desired is not None:
            if left is not None:
                unchecked, kept = self.remains(self.desired.cluster)
                self._run.update(unchecked=unchecked, kept_outputs=kept)
            if self._search is not None:
                self._search.end(tries=False)
            try:
                if warning := self.desired.cluster.internals.recorder.keep_logs():
                    self.warn(warning)
            except OSError as fault:
                self.tell(printable(f"the logs are not kept with the results: {fault}"))
            self._run.end(left, error)
        elif self._run is not None:
            self._run.abandon()
