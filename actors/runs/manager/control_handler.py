"""Serves a run to other processes: answers on its socket, and writes its status and journal."""

import os
import socket
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from time import monotonic
from typing import NoReturn, assert_never

from msgspec.structs import replace

from cluster_reconciler.actors.driver.moment import ClusterSnapshot
from cluster_reconciler.actors.reports.changes import provider_limit_warnings
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind, queued_text
from cluster_reconciler.actors.reports.unlisted import EXAMPLES, NONE_UNLISTED, Unlisted
from cluster_reconciler.actors.results.logs.journal import UNREAD, Journal
from cluster_reconciler.actors.results.logs.journal_writer import WRITING, JournalWriter
from cluster_reconciler.actors.results.logs.scalars_follower import READING
from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.api.jobs import FetchProgressThrottle, with_job_counts
from cluster_reconciler.actors.runs.control.api.reports import RunEvent, RunStatus
from cluster_reconciler.actors.runs.control.api.short_status import node_views_with_names
from cluster_reconciler.actors.runs.control.api.variables import Variables
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.moved_outputs import with_moved_outputs
from cluster_reconciler.actors.runs.control.run_dir.projects import canonical_path
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.runs.control.server import Server
from cluster_reconciler.actors.runs.manager import hosts
from cluster_reconciler.actors.runs.manager.callers import OpenMatrixRenewal
from cluster_reconciler.actors.runs.manager.changes import file_edits, warm
from cluster_reconciler.actors.runs.manager.changes.desired_shape import (
    ShapeFileApplier,
    node_counts_by_group,
)
from cluster_reconciler.actors.runs.manager.changes.new_versions import (
    other_plain_values,
    outdated_inputs,
)
from cluster_reconciler.actors.runs.manager.changes.newer_results import newer_result_lines
from cluster_reconciler.actors.runs.manager.changes.other_values import env_mismatch_notices
from cluster_reconciler.actors.runs.manager.changes.user_files import refuse_unapplied_inputs
from cluster_reconciler.actors.runs.manager.costs.quotes import quote_replacement
from cluster_reconciler.actors.runs.manager.exec import ExecRouter
from cluster_reconciler.actors.runs.manager.own_files import OwnRunFiles, output_event
from cluster_reconciler.actors.runs.manager.phase import RunPhaseTracker, ServicePhase
from cluster_reconciler.actors.runs.manager.run_results import RunResults
from cluster_reconciler.actors.runs.manager.status_file import StatusFile
from cluster_reconciler.actors.runs.manager.status_view import build_run_status, job_views
from cluster_reconciler.actors.runs.manager.stored_run import StoredRun
from cluster_reconciler.actors.runs.manager.verdicts import with_staleness
from cluster_reconciler.actors.runs.shape_files.shape_file import Loading, load
from cluster_reconciler.actors.runtime.errors import ClusterClosed, ClusterError
from cluster_reconciler.actors.runtime.subscriptions import UnreadEvents, is_about_output
from cluster_reconciler.executors.redaction import handed_over
from cluster_reconciler.executors.support.background import (
    LIMIT_S,
    NO_LIMIT,
    BackgroundRunner,
    Loop,
)
from cluster_reconciler.executors.support.locks import held
from cluster_reconciler.executors.support.login_requests import request_login_try
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages import AttemptIdentity, OrderNodes, ShapeError, Step
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.shape import ShapeRefused
lazy from cluster_reconciler.actors.runs.manager.changes import succession
lazy from cluster_reconciler.actors.runs.manager.step_table import build_results_file

TICK_S = 0.2
IDLE_S = 2.0
"""The pause between writes of the logs after this long without an event or a line of output."""
FLUSH_S, LAST_FLUSH_S = 5.0, 30.0
"""The seconds for which `status` waits until the logs are written: while the jobs run, and once
they have finished.  Both are well below the time for which a client waits.
"""
START_S = 40.0
"""The seconds for which a request waits for the cluster to start."""
LINGER_S = 6.0
"""The seconds for which a pass on a login node waits for a client's next request."""
QUEUED_NODES_MAX = 1000
"""The maximum number of job names in one "queued" event.

Queued jobs are reported in batches, because one event per job could crowd everything else out of
the event log.
"""

_RECORDING = "the recording of the run's events"
_UPKEEP = "the upkeep of the run's folder"

_Preview = protocol.Price | protocol.PriceReplace | protocol.Plan
_Change = protocol.Order | _Preview | protocol.Again | protocol.Apply
_ExecRequest = protocol.Resolve | protocol.Open


def _pause_seconds(began: float) -> float:
    """Return how long to pause after periodic work that started at `began`.  Slower work gets a
    longer pause.
    """
    return min(30.0, 50 * (monotonic() - began))


class ControlHandler:
    """Answers commands such as `status` and `scale`, and saves the run's status, events and logs.

    It is thread-safe.  Disk access happens on separate threads, so a slow disk does not block the
    cluster.
    """

    def __init__(
        self,
        run: StoredRun,
        phase: RunPhaseTracker,
        outcome: RunResults,
        down: Callable[[], None],
        background: BackgroundRunner,
        *,
        watched: str | None,
        is_detached: bool,
        options: tuple[str, ...],
    ) -> None:
        """Create the handler for requests that commands such as `status` and `scale` send to a run.

        Args:
            down: called to begin shutting the run down, or, in the phase LEAVING, to exit.
            watched: the shape file that `--watch` follows, if any.
            is_detached: the reconciler runs in the background.  If its shutdown gets stuck, it may
                then exit so that a new reconciler can try.
            options: what `restart --reconciler` passes to the next reconciler.
        """
        self._is_detached = is_detached
        self._options, self._background = options, background
        self.unread: set[AttemptIdentity] = set()
        """The node attempts whose last lines of output are missing from the log.  Their provider
        may still recover those lines when it removes the machine.
        """
        self._has_read: set[AttemptIdentity] = set()
        self._latest: dict[str | None, ClusterEvent] = {}
        """Maps each existing node to its most recent event."""
        self._abandons = False
        self._phase, self._outcome = phase, outcome
        self._run, self._down, self._watched = run, down, watched and canonical_path(watched)
        self._journal = Journal(run.folder.path, self._record_unread_events, self._is_job)
        self._has_jobs: dict[str, bool] = {}
        """A cache of whether each group is a job, by group name.  It includes groups that were
        removed from the run.
        """
        self._generation: int | None = None
        self._writer: JournalWriter | None = None
        self._server: Server | None = None
        self._desired: ShapeFileApplier | None = None
        self._started, self._closed = threading.Event(), threading.Event()
        self._loops: list[Loop] = []
        self._busy_until = 0.0
        self._callers, self._upkeep_due, self._status_due = OpenMatrixRenewal(), 0.0, 0.0
        self._has_news = True
        self._is_awaited = False
        """Whether a program adds rows, and so waits for each result in the event log."""
        self._has_new_result = False
        self._using = threading.Lock()
        self._users, self._used_until, self._is_retired = 0, 0.0, False
        self._storing = threading.Lock()
        self._status_file = StatusFile(run.folder)
        self._file_check = file_edits.ShapeFileCheck(run.folder)
        self._queues = _QueueEventDetector()
        self._events: UnreadEvents | None = None
        self._unrecorded: deque[ClusterEvent] = deque()
        self._recording = threading.Lock()
        self._progress, self._attempts = FetchProgressThrottle(), dict[str | None, int | None]()

    def listen(self, inform: Callable[[str], None]) -> None:
        """Open the run's control socket.  If that fails, report it and continue without one."""
        try:
            self._server = Server(
                self._run.folder.path, self._track_and_handle_request, self._background
            )
        except OSError as error:
            inform(
                f"the run's control socket cannot be created in {self._run.folder.path}: {error}; "
                "only `down` works"
            )

    def note(self, text: str, kind: EventKind = EventKind.PROGRESS) -> None:
        """Add a message from the reconciler itself to the run's events."""
        self._journal.add(RunEvent(datetime.now(UTC), kind, None, None, text), may_wait=False)
        self._write_soon()

    def note_missing_output(self, identity: AttemptIdentity) -> None:
        """Append a line to a node's log, saying that whatever the node printed after the previous
        reconciler exited is missing here.
        """
        self._append_to_node_log(identity, "stderr", None, UNREAD)

    def store_recovered_line(
        self, identity: AttemptIdentity, stream: str, number: int, line: str
    ) -> None:
        """Store a line of output that was read from a machine just before its removal."""
        self._has_read.add(identity)
        self._append_to_node_log(identity, stream, number, line)

    def _append_to_node_log(
        self, of: AttemptIdentity, stream: str, number: int | None, line: str
    ) -> None:
        """Append a line to the log of the node whose attempt is `of`."""
        self._journal.add_output(output_event(of, stream, number, line))

    def _is_job(self, node: str) -> bool:
        """Return whether the node is a job rather than a service, which decides how much of its log
        is kept.

        Jobs keep more, so the safe answer for an unknown node is True.
        """
        desired = self._desired
        if desired and (generation := desired.cluster.internals.generation) != self._generation:
            self._generation = generation
            for group in (*desired.file.shape.groups, *desired.cluster.internals.shape.groups):
                self._has_jobs[group.group_id] = group.boot.is_job
        return self._has_jobs.get(group_of(node), True)

    def begin(self, desired: ShapeFileApplier) -> None:
        """Start recording the events, output and status of the now running cluster."""
        subscriptions = desired.cluster.internals.subscriptions
        events = subscriptions.open_reader(past=True)
        subscriptions.add_output_listener(self._journal.add_output)
        self.note(f"the reconciler has started as process {os.getpid()}", EventKind.GENERATION)
        self._desired, self._events = desired, events
        recorder = desired.cluster.internals.recorder
        writer = JournalWriter(self._journal, self._run.folder.path, recorder, self._background)
        read = partial(self._build_results_file, desired)
        desired.cluster.internals.set_results_source(self._run.folder.path, read)
        repeat = partial(self._background.repeat, thread="journal")
        self._writing = repeat(WRITING, partial(self._write_logs, writer), after=TICK_S)
        self._writer = writer
        self._started.set()
        began = monotonic()
        self._save_status_if_changed()
        self._status_due = began + _pause_seconds(began)
        reading = repeat(READING, writer.scalars.poll, after=TICK_S)
        writer.scalars.renew_deadline = reading.renew
        self._loops = [
            repeat(_RECORDING, partial(self._record_next_events, events), limit_s=NO_LIMIT),
            repeat(_UPKEEP, self._do_upkeep, after=TICK_S),
            reading,
        ]

    def _build_results_file(
        self, desired: ShapeFileApplier, folders: Mapping[str, str | None]
    ) -> bytes:
        """Build a pipeline step's `results_file`, the JSON table of the earlier jobs' results."""
        return build_results_file(
            OwnRunFiles(desired.cluster, desired.file, self._run.folder), folders
        )

    def save_status_and_detach(self) -> None:
        """Save a final status and stop serving the cluster.  Call this when the reconciler exits
        but leaves the nodes running.
        """
        # Replace the `StatusFile`, so that the next write saves the whole status and not only the
        # changes.  `status.json` is then complete for scripts that read that file.
        with self._background.guarded("the saving of the last status", "`status` may be outdated"):
            with held(self._storing, self._background.limit_s):
                self._status_file, self._has_news = StatusFile(self._run.folder), True
            self._save_status_if_changed()
        with suppress(TimeoutError), held(self._storing):
            self._closed.set()
            self._desired = None

    def close(self) -> None:
        """Flush the run's events and logs to disk, and stop accepting commands.

        Call this after the cluster is closed.
        """
        self._closed.set()
        self._started.set()
        for loop in self._loops:
            loop.stop()
            loop.join(2.0)
        for identity in self.unread - self._has_read:
            self.note_missing_output(identity)
        if self._writer is not None:
            self._writing.stop()
            self._writer.finish()
        else:
            self._journal.flush()
        if self._server is not None:
            self._server.close()

    def _write_logs(self, writer: JournalWriter) -> float:
        writer.flush()
        return TICK_S if monotonic() < self._busy_until else IDLE_S

    def _write_soon(self) -> None:
        """Have the logs written within `TICK_S`, even if the run has been idle."""
        was_idle = monotonic() >= self._busy_until
        self._busy_until = monotonic() + IDLE_S
        if was_idle and self._writer is not None:
            self._writing.wake()

    def _record_next_events(self, events: UnreadEvents) -> float | None:
        """Wait for the cluster's next events and record them.  Return None after the last one."""
        is_open = events.wait_for_batch(EventKind.RESULT if self._is_awaited else None)
        with self._background.timed(_RECORDING):
            self._record_unread_events()
        self._write_soon()
        if not is_open or (self._is_awaited and self._has_new_result):
            self._has_new_result = False
            self._writing.wake()
        return 0.0 if is_open else None

    def _record_unread_events(self) -> None:
        """Add the cluster's unread events to the run's event log."""
        with self._recording:
            # Queue the events, so that an exception at one of them does not lose the later ones.
            self._unrecorded += self._events.take_all() if self._events else ()
            while self._unrecorded:
                event = self._unrecorded.popleft()
                if event.kind is EventKind.REAPED:
                    self._latest.pop(event.node, None)
                elif event.kind is EventKind.REFUSED or is_about_output(event):
                    continue
                elif event.node is not None and event.kind is not EventKind.RESULT:
                    self._latest[event.node] = event
                if not self._outcome.is_finished_job_cleanup(event):
                    self._add_to_event_log(event)

    def _add_to_event_log(self, event: ClusterEvent) -> None:
        """Add a cluster event to the run's event log, skipping too frequent progress messages."""
        if self._progress.should_suppress_event(event.node, event.step, event.at):
            return
        is_same = self._attempts.get(event.node) == event.attempt
        # Remember the node's current attempt.  Skip RESULT events, because they may arrive after
        # the next attempt has begun.
        if event.kind is not EventKind.RESULT:
            self._attempts[event.node] = event.attempt
        if event.kind is EventKind.REAPED:
            del self._attempts[event.node]
        self._journal.add(
            RunEvent(
                event.at,
                event.kind,
                event.node,
                event.attempt,
                event.summary,
                event.details,
                event.exit_code,
                event.host,
                same_machine=event.kind is EventKind.RESTARTED and is_same,
                step=event.step,
                cause=event.cause,
                result=event.result,
                outputs=event.outputs,
                provider=event.provider,
            )
        )
        self._has_news = True
        self._has_new_result = self._has_new_result or event.kind is EventKind.RESULT

    def _do_upkeep(self) -> float | None:
        """Record a heartbeat, save the status and check whether to shut down, as far as each is
        due.  Return the pause until the next round, or None once the handler is closed.
        """
        if self._closed.is_set():
            return None
        desired = self._desired
        if desired and desired.is_budget_spent and self._phase.advance(ServicePhase.ENDING):
            self._down()
        if self._abandons and desired and desired.cluster.is_draining:
            # The user ran `down --abandon-outputs`.  Repeat the request on every tick, to cover
            # the commands that have ended since the last tick.
            with suppress(ClusterError):
                desired.cluster.abandon_outputs()
        if desired and not self._phase.is_ending:
            for group in self._callers.groups_to_renew(desired.file.shape):
                with suppress(ClusterError, ShapeError, ShapeRefused):
                    # The script that adds rows to this group is still alive, so reset the group's
                    # `idle_timeout` by adding zero rows.  A busy or ending run refuses this.
                    desired.cluster.add_rows(group, [])
        if (began := monotonic()) >= self._upkeep_due:
            self._run.folder.record_heartbeat()
            self._run.update()
            if self._run.folder.is_ending() and not (desired and desired.is_budget_spent):
                self._begin_shutdown()
            if began >= self._status_due:
                self._save_status_if_changed()
            self._upkeep_due = began + max(1.0, _pause_seconds(began))
        return TICK_S

    def _save_status_if_changed(self, wait_s: float = LIMIT_S) -> None:
        """Write the status to the run's folder if it has changed.

        It is read by `logs`, by shell completion, and by `status` while no reconciler runs.  Raises
        TimeoutError if another write is still running after `wait_s`.
        """
        with held(self._storing, wait_s):
            if not self._has_news or self._closed.is_set():
                return
            self._has_news = False
            try:
                self._write_status()
            except OSError, UnicodeError, ClusterError:
                self._has_news = True
            except BaseException:
                self._has_news = True
                raise

    def _write_status(self) -> None:
        """Save the run's status to its folder, appending only the changes where possible."""
        desired, moment, short = self._desired, None, None
        # Try to append only the changes to the saved status.  A run with Slurm passes always needs
        # a full write: clients read the file between passes, and older clients cannot read appended
        # changes.
        if desired and not desired.has_passes:
            moment = desired.cluster.internals.take_snapshot()
            short = self._status_file.append_changes(
                moment, lambda tasks: self._status(details=False, moment=moment, unlisted=tasks)
            )
        status = short or self._status(details=False, moment=moment)
        for event in self._queues.events_for_changes(status):
            self._journal.add(event)
        if short is not None:
            # Only the changes were appended.  Keep the status marked as unsaved, so that a later
            # call rewrites `status.json` in full even if nothing else happens.
            self._has_news = True
        # Write the full status, unless the run is stopping and has no groups left.  That empty
        # status would erase the node names, which `logs` still needs.
        elif status.groups or status.run.state != "stopping":
            self._journal.delete_removed_node_logs({node.node for node in status.nodes})
            self._status_file.write_full(status, moment)

    def _begin_shutdown(self) -> None:
        if self._phase.advance(ServicePhase.ENDING):
            self.note("`down` ends the run")
            self._down()

    def _is_shutdown_stuck(self) -> bool:
        """Return whether the shutdown keeps failing to remove rented machines, so that a fresh
        reconciler process is worth a try.

        A shutdown that is fetching outputs, or waiting for an unreachable SSH host, is only slow.
        A fresh process would be no faster.
        """
        latest = self._latest.copy().values()
        record = self._run.record
        if not self._phase.is_ending or any(event.step is Step.FETCHING for event in latest):
            return False
        if record is not None and record.keeps_trying:
            return True
        spend = StoredSource(self._run.folder).spend()
        is_rented = spend is not None and bool(spend.machines + spend.unpriced)
        return is_rented and any(event.kind is EventKind.RETRY for event in latest)

    def _exit_for_retry(self) -> NoReturn:
        """Exit this reconciler process at once, because it has failed to remove the run's machines.

        The `down` command then starts a fresh reconciler to try again.
        """
        self.note(
            "this reconciler failed to remove the machines and is exiting; "
            "`down` starts a new reconciler to try again"
        )
        self._run.update(error=None, left=(), keeps_trying=False)
        self._run.folder.mark_reconciler_handover()
        with suppress(Exception):
            self._journal.flush()
        os._exit(1)

    def _status(
        self,
        *,
        details: bool,
        moment: ClusterSnapshot | None = None,
        unlisted: Unlisted = NONE_UNLISTED,
    ) -> RunStatus:
        """Return the run's status for a subcommand: live if the cluster runs, or else as saved.

        `moment` is the cluster state to use, by default the current one.  The tasks in `unlisted`
        are given only by name.
        """
        folder, desired = self._run.folder, self._desired
        if desired is None:
            return StoredSource(folder).last_status()
        run = replace(StoredSource(folder).info(), pid=os.getpid())
        is_ending = self._phase.is_ending or run.state == "stopping" or desired.cluster.is_draining
        run = replace(run, state="stopping" if is_ending else "running")
        unlisted = NONE_UNLISTED if is_ending else unlisted
        internals = desired.cluster.internals
        seen = internals.status_at(moment or internals.take_snapshot(), unlisted, details=details)
        status = build_run_status(run, desired, seen, unlisted)
        status = with_moved_outputs(status) if details else status
        if is_ending and (results := self._outcome.status):
            return _status_during_drain(results, status)
        if details and not is_ending:
            status = file_edits.with_old_code_notes(status, desired, folder, seen.nodes)
            lines = *outdated_inputs(desired.cluster, folder), *newer_result_lines(desired.cluster)
            status = replace(status, outdated_inputs=lines)
        faults = filter(None, [self._run.fault])
        edits = (
            file_edits.describe_unapplied_edits(desired, self._file_check)
            if details and desired.file.file
            else ()
        )
        return replace(
            status, warnings=(*status.warnings, *faults), differences=status.differences + edits
        )

    def stop_serving_if_unused(self) -> bool:
        """Stop accepting requests if no client is being served or was served just now.  Return
        whether serving has stopped.
        """
        with self._using:
            if self._users or monotonic() < self._used_until:
                return False
            self._is_retired = self._has_news = True
        if self._server is not None:
            self._server.close()
        return True

    def _track_and_handle_request(
        self, request: protocol.Request
    ) -> protocol.Answer | socket.socket:
        """Answer a request, and count its client as active so that `stop_serving_if_unused` does
        not cut the client off.  `Status`, `HandOver` and `Down` requests are not counted.
        """
        if isinstance(request, protocol.Status | protocol.HandOver | protocol.Down):
            return self._handle(request)
        with self._using:
            if self._is_retired:
                raise RequestRefused(
                    "the reconciler is exiting and accepts no more requests; "
                    "repeat the command to reach the next reconciler"
                )
            self._users += 1
        try:
            return self._handle(request)
        finally:
            with self._using:
                self._users -= 1
                self._used_until = monotonic() + LINGER_S

    def _handle(self, request: protocol.Request) -> protocol.Answer | socket.socket:
        """Carry out a subcommand's request from the control socket, and return the answer."""
        if isinstance(request, protocol.Down):
            return self._handle_if_idle(request) if request.only_idle else self._take_down(request)
        if isinstance(request, protocol.HandOver):
            handed_over.store_secrets(request.secrets)
            return protocol.Done()
        if isinstance(request, protocol.Status):
            return self._answer_status_request(request)
        self._started.wait(START_S)
        if isinstance(request, protocol.Jobs):
            return self._job_views(request.names)
        is_change = not isinstance(request, hosts.HostRequest | _ExecRequest)
        if is_change and (self._phase.is_ending or self._run.folder.is_ending()):
            raise RequestRefused("the run is ending, so it cannot be changed")
        desired = self._require_cluster()
        if isinstance(request, protocol.Order | protocol.MarkHosts):
            request_login_try()
        if isinstance(request, hosts.HostRequest):
            return hosts.answer_hosts_request(request, desired.cluster)
        if isinstance(request, _ExecRequest):
            return ExecRouter(desired.cluster, self._run.folder).answer(request)
        if isinstance(request, protocol.CheckInputs):
            return protocol.Done(outdated_inputs(desired.cluster, self._run.folder))
        if isinstance(request, protocol.MatrixRequest):
            return self._change_open_matrix(request, desired)
        if isinstance(request, protocol.ExitRequest):
            return self._handle_exit_request(request, desired)
        return self._handle_change(request, desired)

    def _require_cluster(self) -> ShapeFileApplier:
        """Return the running cluster with its shape file.  Raises RequestRefused without one."""
        if (desired := self._desired) is None:
            raise RequestRefused(
                "the reconciler cannot accept this request while it starts up or shuts down; "
                "check `status`, and try again if the run is still up"
            )
        return desired

    def _handle_change(self, request: _Change, desired: ShapeFileApplier) -> protocol.Answer:
        """Change the run, or work out what a change would do or cost."""
        if isinstance(request, protocol.Price):
            return desired.quote(desired.scaled_shape(request.counts)) or protocol.Done()
        if isinstance(request, protocol.PriceReplace):
            order = OrderNodes("restart", request.names, new_machine=True)
            desired.cluster.internals.versions.new_versions(desired.cluster.shape, restart=order)
            quote = quote_replacement(desired.cluster, desired.started, request.names)
            return quote or protocol.Done()
        if isinstance(request, protocol.Plan):
            loading = self._load_shape_file(request.file, desired, request.variables)
            restart = not isinstance(request, protocol.PlanNoRestart)
            preview = desired.preview(loading, _plain_values(request.variables), restart=restart)
            assert loading.loaded is not None, "a plan requires a valid shape file"
            shape = desired.shape_after_applying(
                loading.loaded, keeps_scales=False, restart=restart
            )
            notices = env_mismatch_notices(shape, request.variables, self._run.folder)
            plan = replace(
                preview.plan,
                other_values=tuple(notices),
                outdated_inputs=outdated_inputs(desired.cluster, self._run.folder),
                quote=desired.quote(shape),
            )
            desired.previews.add(replace(preview, plan=plan))
            return plan
        if isinstance(request, protocol.Again):
            desired.before_repeat()
            return self._handle_if_idle(request)
        if isinstance(request, protocol.Apply):
            self._apply(request, desired)
            notices = env_mismatch_notices(desired.file.shape, request.variables, self._run.folder)
        else:
            self._handle_node_request(request, desired)
            notices = []
        self._has_news = True
        self._save_status_if_changed()
        return protocol.Done(tuple(notices))

    def _job_views(self, names: tuple[str, ...]) -> protocol.JobViews:
        """Return the named jobs' status.  Raise RequestRefused during startup or shutdown."""
        if self._desired is None or self._phase.is_ending:
            raise RequestRefused(
                "the status of individual jobs is unavailable while the reconciler starts up or "
                "shuts down; use `status` to see the whole run"
            )
        return protocol.JobViews(job_views(self._desired.cluster, names))

    def _change_open_matrix(
        self, request: protocol.MatrixRequest, desired: ShapeFileApplier
    ) -> protocol.Names:
        """Add rows to an open matrix, cancel waiting rows, or close the matrix.

        Saving the new status is slow, so that is left to the periodic background work.
        """
        names: list[str] = []
        with desired.lock:
            desired.refuse_if_ending()
            if isinstance(request, protocol.AddRows):
                self._is_awaited = True
                names = desired.cluster.add_rows(request.group, request.rows)
            elif isinstance(request, protocol.CancelWaiting):
                names = desired.cluster.cancel_waiting(request.names)
            else:
                desired.cluster.close_matrix(request.group)
        self._has_news = self._has_news or bool(names)
        return protocol.Names(names)

    def _take_down(self, request: protocol.Down) -> protocol.Done:
        """Handle the `down` subcommand by beginning the run's shutdown."""
        if request.replaces and self._is_detached and self._is_shutdown_stuck():
            self._exit_for_retry()
        # The first `down` gets its login when the drain begins.
        if self._desired is not None and self._desired.cluster.is_draining:
            request_login_try()
        self._abandons |= request.abandon_outputs
        self._begin_shutdown()
        return protocol.Done()

    def _handle_exit_request(
        self, request: protocol.ExitRequest, desired: ShapeFileApplier
    ) -> protocol.Answer:
        """Check that a new reconciler could take over, and exit if the request says so."""
        folder = self._run.folder
        if not self._is_detached:
            raise RequestRefused(succession.why_reconciler_cannot_restart(folder))
        loading = self._load_shape_file(desired.file.file, desired)
        with desired.lock:
            desired.refuse_if_ending()
            if self._status(details=False).is_warm:
                raise RequestRefused(succession.ONLY_IDLE_MACHINES)
            succession.refuse_disruptive_takeover(desired, loading, folder)
            if isinstance(request, protocol.PlanExit):
                return protocol.Successor(os.getpid(), loading.file, self._options)
            if request.pid != os.getpid() or not self._phase.advance(ServicePhase.LEAVING):
                raise RequestRefused(
                    "restart skipped: another command has just restarted the reconciler"
                )
        folder.mark_reconciler_handover()
        self._down()
        return protocol.Done()

    def _handle_if_idle(self, request: protocol.Again | protocol.Down) -> protocol.Done:
        """Carry out a request that is only valid while the run is idle: to run its jobs again, or
        to shut it down.

        Raises RequestRefused if the jobs are running again by now.  That happens when two `up`
        commands find the same idle run, and the other one got there first.
        """
        desired = self._require_cluster()
        with desired.lock:
            if not (self._phase.is_ending or self._status(details=False).is_warm):
                raise RequestRefused(
                    "another command has just started this run's jobs again, so this command "
                    "changed nothing; use `status` to see the jobs"
                )
            if isinstance(request, protocol.Down):
                return self._take_down(request)
            if (loaded := self._load_shape_file(request.file, desired).loaded) is None:
                raise RequestRefused(f"{request.file} has errors; run `validate` to see them")
            lines = warm.rerun_on_idle_machines(desired, loaded, request)
        self._has_news = True
        self._save_status_if_changed()
        return protocol.Done(lines)

    def _answer_status_request(self, request: protocol.Status) -> RunStatus:
        if (desired := self._desired) is not None:
            desired.cluster.internals.usage.record_status_view()
        with suppress(ClusterClosed):
            moment = desired.cluster.internals.take_snapshot() if desired else None
            unlisted = (
                moment.choose_tasks_to_omit(EXAMPLES) if moment and request.short else NONE_UNLISTED
            )
            status = self._status(details=request.details, moment=moment, unlisted=unlisted)
            if desired and moment and (request.details or request.verdicts):
                cluster = desired.cluster
                fingerprinter = cluster.internals.recorder.fingerprinter
                nodes = moment.state.nodes if unlisted else {}
                status = with_staleness(status, cluster, fingerprinter, desired.file, nodes)
            if not self._save_for_client(status, is_whole=not unlisted) and status.finished:
                late = "the jobs' last lines and metrics are not written yet; check the disk"
                status = replace(status, warnings=(*status.warnings, late))
            if desired:
                notes = other_plain_values(desired.cluster, self._run.folder, request.variables)
                status = replace(status, differences=(*status.differences, *notes))
            return status
        return StoredSource(self._run.folder).last_status()

    def _save_for_client(self, status: RunStatus, *, is_whole: bool) -> bool:
        """Write the files that a client may read next.  Return False if the logs are late."""
        if self._writer is None:
            return True
        is_needed = status.finished and not self._writing.has_fault
        if not self._writing.flush(LAST_FLUSH_S if is_needed else FLUSH_S):
            # Write nothing else, because it would wait for the same disk.  A stopped loop is not
            # late, since `close` writes the rest.
            return not self._writing.is_active
        # Answer in spite of a fault, which the background work meets too, and reports.
        with suppress(Exception):
            if status.finished:
                self._writer.scalars.record_final_metrics()
            # The user's next subcommand, such as `logs`, may look up new nodes in the saved status.
            if (status.converged or status.started) and is_whole:
                self._save_status_if_changed(FLUSH_S)
        return True

    def _handle_node_request(self, request: protocol.Order, desired: ShapeFileApplier) -> None:
        """Carry out a subcommand that changes nodes, such as `scale`, `restart` or `stop`."""
        _refuse_secret_upload(request, desired)
        with desired.lock:
            desired.refuse_if_ending()
            match request:
                case protocol.Scale(counts):
                    present = node_counts_by_group(desired.cluster.shape)
                    growing = (g for g, count in counts.items() if count > present.get(g, count))
                    refuse_unapplied_inputs(desired.cluster, growing)
                    desired.cluster.update_desired(desired.scaled_shape(counts))
                    self.note(f"scaled: {', '.join(f'{g}={n}' for g, n in counts.items())}")
                    for text in provider_limit_warnings(
                        counts, desired.cluster.internals.view.desired
                    ):
                        self.note(text, EventKind.WARNING)
                case protocol.Remove(names, counts):
                    desired.check_counts_after_removal(names, counts)
                    desired.cluster.remove_nodes(names)
                case protocol.Restart(names):
                    desired.cluster.restart(names)
                    self._warn_of_unapplied_edit(desired, names)
                case protocol.Replace(names):
                    order = OrderNodes("restart", names, new_machine=True)
                    desired.cluster.internals.order_with_code(order)
                    self._warn_of_unapplied_edit(desired, names)
                case protocol.Rerun(names):
                    file_edits.refuse_pointless_rerun(desired, self._run.folder, names)
                    desired.cluster.rerun_failed(names or None)
                    self._warn_of_unapplied_edit(desired)
                case protocol.Stop(names):
                    desired.cluster.stop_nodes(names)
                case protocol.Cancel(names):
                    desired.cluster.cancel(names)
                case protocol.Start(names):
                    desired.cluster.start_nodes(names)
                case _:
                    assert_never(request)

    def _warn_of_unapplied_edit(
        self, desired: ShapeFileApplier, names: tuple[str, ...] = ()
    ) -> None:
        """Add a warning to the run's events for the edits that a restart of `names` leaves out."""
        if text := file_edits.restart_ignores_edits_warning(desired, self._run.folder):
            self.note(text, EventKind.WARNING)
        if text := file_edits.restart_keeps_code_warning(names, desired.cluster, self._run.folder):
            self.note(text, EventKind.WARNING)

    def _load_shape_file(
        self, named: str, desired: ShapeFileApplier, variables: Variables | None = None
    ) -> Loading:
        if not desired.file.file:
            raise RequestRefused("this run has no shape file; change it in its Python program")
        file = canonical_path(named)
        if self._watched not in {None, file}:
            raise RequestRefused(
                f"cannot apply another shape file while `up --watch` is watching {self._watched}; "
                "edit that file instead"
            )
        names = frozenset(variables.digests if variables else ())
        loading = load(
            file,
            provider=desired.file.default_provider,
            shell_variables=names,
            plain_values=_plain_values(variables),
        )
        if loading.loaded and not loading.loaded.has_passes and self._run.folder.has_passes():
            raise RequestRefused(
                'cannot remove `reconciler = "job"` from the shape file while the run is up; '
                "put the setting back, or run `down` and then `up --resume`"
            )
        return loading

    def _apply(self, request: protocol.Apply, desired: ShapeFileApplier) -> None:
        """Handle the `apply` subcommand: load the shape file, and apply it to the cluster."""
        loading = self._load_shape_file(request.file, desired, request.variables)
        restart = not isinstance(request, protocol.ApplyNoRestart)
        # Check that every pipeline step could get a machine.  Skip this if the request has a
        # `token` from a preview of the change, because the preview has run the same check.
        if request.token is None and loading.loaded is not None:
            desired.refuse_unstartable_changes(loading.loaded.shape)
        values = _plain_values(request.variables)
        with desired.approved_plan(loading, values, request.token, restart=restart) as preview:
            assert loading.loaded is not None, "a plan requires a valid shape file"
            cluster, plan = desired.cluster, preview.plan
            update = partial(
                cluster.internals.update_with_code,
                edited=plan.edited_code,
                restart=restart,
                versions=preview.versions,
            )
            desired.reuse_results_of_added_rows(loading.loaded)
            desired.apply_file(loading.loaded, keeps_scales=False, update=update)
            if request.keep:
                desired.ending.is_kept = True
                self._run.update(keep=True)
        self.note(f"applied {loading.file}: {plan.summary}")


def _plain_values(caller: Variables | None) -> dict[str, str]:
    """Return the caller's values for `plain-env:`.  An older client sends none."""
    return caller.plain if caller else {}


def _refuse_secret_upload(request: protocol.Order, desired: ShapeFileApplier) -> None:
    """Raise RequestRefused if the request would send a secret that was saved after the start."""
    if isinstance(request, protocol.Restart | protocol.Replace | protocol.Rerun):
        file_edits.refuse_exposed_secrets(desired)
    elif isinstance(request, protocol.Scale):
        present = node_counts_by_group(desired.cluster.shape)
        if any(count > present.get(group, count) for group, count in request.counts.items()):
            file_edits.refuse_exposed_secrets(desired, sends_code=False)


class _QueueEventDetector:
    """Creates events for jobs entering and leaving the queue, by comparing successive statuses.

    The cluster itself emits no events for queued jobs.
    """

    def __init__(self) -> None:
        self._queued: set[str] = set()

    def events_for_changes(self, status: RunStatus) -> list[RunEvent]:
        """Compare `status` with that of the previous call, and return events for the changes to the
        job queue.

        Jobs are reported when they become queued, and when they are skipped, stopped or removed
        while queued.
        """
        before = self._queued
        queued: set[str] = set()
        removed = before.copy()
        changes: dict[tuple[Step, str], list[str]] = defaultdict(list)
        for node, names in node_views_with_names(status):
            removed.difference_update(names)
            if node.state == "queued":
                queued.update(names)
                if new := [name for name in names if name not in before]:
                    changes[Step.QUEUED, queued_text(node.waits_for or "its turn")] += new
            elif node.state in {"skipped", "stopped", "cancelled"}:
                if left := [name for name in names if name in before]:
                    changes[Step.UNQUEUED, f"no longer queued: {node.error or node.state}"] += left
            elif node.attempt is None:
                # Treat a job as still queued until it has an attempt.  `node.state` is unreliable
                # here: as soon as one job can start, all queued jobs show as "starting".
                queued.update(before.intersection(names))
        self._queued = queued
        if removed:
            changes[Step.UNQUEUED, "no longer queued: removed"] = sorted(removed)
        events = []
        for (step, text), names in changes.items():
            event = RunEvent(status.at, EventKind.STAGE, None, None, text, step=step)
            for at in range(0, len(names), QUEUED_NODES_MAX):
                part = tuple(names[at : at + QUEUED_NODES_MAX])
                events.append(replace(event, details=f" ({join_first_few(part)})", nodes=part))
        return events


def _status_during_drain(results: RunStatus, status: RunStatus) -> RunStatus:
    """Return the status to show while a run shuts down.

    Finished jobs come from `results`, which was saved when the shutdown began.  Nodes that are
    still stopping come from the live `status`.
    """
    going = {node.node: node for node in status.nodes if node.state != "stopped"}
    nodes = tuple(n if n.state == n.result else going.get(n.node, n) for n in results.nodes)
    run = with_job_counts(status.run, nodes, groups=status.groups)
    return replace(
        results,
        run=run,
        at=status.at,
        nodes=nodes,
        warnings=status.warnings,
        silent_hosts=status.silent_hosts,
    )
