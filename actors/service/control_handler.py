"""Serves a run to other processes: answers on its socket, and writes its status and journal."""

import os
import socket
import threading
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from time import monotonic
from typing import NoReturn, assert_never

from msgspec.structs import replace

from cluster_reconciler.actors.control.api import protocol
from cluster_reconciler.actors.control.api.jobs import FetchProgress, with_counts
from cluster_reconciler.actors.control.api.reports import RunEvent, RunStatus
from cluster_reconciler.actors.control.api.short_status import all_nodes
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.moved_outputs import with_moves
from cluster_reconciler.actors.control.run_dir.projects import full_name
from cluster_reconciler.actors.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.control.server import Server
from cluster_reconciler.actors.driver.moment import Moment
from cluster_reconciler.actors.logs.journal import UNREAD, Journal
from cluster_reconciler.actors.logs.scalars_follower import ScalarsFollower
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind, queued_text
from cluster_reconciler.actors.reports.unlisted import EXAMPLES, NONE_UNLISTED, Unlisted
from cluster_reconciler.actors.runtime.errors import ClusterClosed, ClusterError
from cluster_reconciler.actors.runtime.subscriptions import UnreadEvents, is_about_output
from cluster_reconciler.actors.service import hosts
from cluster_reconciler.actors.service.callers import Callers
from cluster_reconciler.actors.service.changes import file_edits, warm
from cluster_reconciler.actors.service.changes.desired_shape import DesiredShape
from cluster_reconciler.actors.service.changes.other_values import other_values
from cluster_reconciler.actors.service.exec import ExecRouter
from cluster_reconciler.actors.service.own_files import OwnRunFiles, output_event
from cluster_reconciler.actors.service.phase import RunPhase, ServicePhase
from cluster_reconciler.actors.service.run_results import RunResults
from cluster_reconciler.actors.service.status_file import StatusFile
from cluster_reconciler.actors.service.status_view import job_views, run_status
from cluster_reconciler.actors.service.stored_run import StoredRun
from cluster_reconciler.actors.service.verdicts import judged
from cluster_reconciler.actors.shapes.shape_file import Loading, load
from cluster_reconciler.executors.redaction import handed_over
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages import AttemptIdentity, ShapeError, Step
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.shape import ShapeRefused

TICK_S = 0.2
START_S = 40.0
"""The seconds for which a request waits for the cluster to start."""
LINGER_S = 6.0
"""The seconds for which a pass on a login node waits for a client's next request."""
QUEUED_NODES_MAX = 1000
"""The maximum number of job names in one "queued" event.

Queued jobs are reported in batches, because one event per job could crowd everything else out of
the event log.
"""

_Order = (
    protocol.Scale
    | protocol.Remove
    | protocol.Restart
    | protocol.Rerun
    | protocol.Stop
    | protocol.Cancel
    | protocol.Start
)
_Change = _Order | protocol.Price | protocol.Plan | protocol.Again | protocol.Apply
_OfExec = protocol.Resolve | protocol.Open


def _pause_after(began: float) -> float:
    """Return the seconds until work that began at this time, and has just ended, is due again."""
    return min(30.0, 50 * (monotonic() - began))


class ControlHandler:
    """Answers commands such as `status` and `scale`, and saves the run's status, events and logs.

    It is thread-safe.  Disk access happens on separate threads, so a slow disk does not block the
    cluster.
    """

    def __init__(
        self,
        run: StoredRun,
        phase: RunPhase,
        outcome: RunResults,
        down: Callable[[], None],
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
        self._options = options
        self.unread: set[AttemptIdentity] = set()
        """The node attempts whose last lines of output are missing from the log.  Their provider
        may still recover those lines when it removes the machine.
        """
        self._has_read: set[AttemptIdentity] = set()
        self._latest: dict[str | None, ClusterEvent] = {}
        """Maps each existing node to its most recent event."""
        self._abandons = False
        self._phase, self._outcome = phase, outcome
        self._run, self._down, self._watched = run, down, watched and full_name(watched)
        self._journal = Journal(run.folder.path, self._catch_up, self._is_job)
        self._has_jobs: dict[str, bool] = {}
        """A cache of whether each group is a job, by group name.  It includes groups that were
        removed from the run.
        """
        self._generation: int | None = None
        self._scalars: ScalarsFollower | None = None
        self._server: Server | None = None
        self._desired: DesiredShape | None = None
        self._started, self._closed = threading.Event(), threading.Event()
        self._threads: list[threading.Thread] = []
        self._has_news = True
        self._is_awaited = False
        """Whether a program adds rows, and so waits for each result in the event log."""
        self._has_new_result = False
        self._using = threading.Lock()
        self._users, self._used_until, self._is_retired = 0, 0.0, False
        self._storing = threading.Lock()
        self._status_file = StatusFile(run.folder)
        self._file_check = file_edits.FileCheck(run.folder)
        self._queues = _QueueEvents()
        self._events: UnreadEvents | None = None
        self._recording = threading.Lock()
        self._progress, self._attempts = FetchProgress(), dict[str | None, int | None]()

    def listen(self, inform: Callable[[str], None]) -> None:
        """Open the run's control socket.  If that fails, report it and continue without one."""
        try:
            self._server = Server(self._run.folder.path, self._serve)
        except OSError as error:
            inform(f"no socket can be made in {self._run.folder.path}: {error}; only `down` works")

    def note(self, text: str, kind: EventKind = EventKind.PROGRESS) -> None:
        """Add a message from the reconciler itself to the run's events."""
        self._journal.add(RunEvent(datetime.now(UTC), kind, None, None, text))

    def note_unread(self, identity: AttemptIdentity) -> None:
        """Append a line to a node's log, saying that whatever the node printed after the previous
        reconciler exited is missing here.
        """
        self._add_output(identity, "stderr", None, UNREAD)

    def take_unread(self, identity: AttemptIdentity, stream: str, number: int, line: str) -> None:
        """Store a line of output that was read from a machine just before its removal."""
        self._has_read.add(identity)
        self._add_output(identity, stream, number, line)

    def _add_output(self, of: AttemptIdentity, stream: str, number: int | None, line: str) -> None:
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

    def begin(self, desired: DesiredShape) -> None:
        """Start recording the events, output and status of the now running cluster.

        Raises RuntimeError if no thread can be started.
        """
        subscriptions = desired.cluster.internals.subscriptions
        events = subscriptions.reader(past=True)
        subscriptions.tap_output(self._journal.add_output)
        self.note(f"the reconciler has started as process {os.getpid()}", EventKind.GENERATION)
        self._desired, self._events = desired, events
        recorder = desired.cluster.internals.recorder
        recorder.flush_logs = self._journal.flush
        recorder.run_folder = self._run.folder.path
        scalars = ScalarsFollower(self._run.folder.path, recorder, self._journal.flush)
        self._scalars = scalars
        recorder.settle_numbers = partial(scalars.settle, is_last=True)
        read = partial(self._step_table, desired)
        desired.cluster.internals.offer_tables(self._run.folder.path, read)
        self._started.set()
        began = monotonic()
        self._store_status()
        tick = partial(self._tick, began + _pause_after(began))
        for work in (lambda: self._record(events), tick, lambda: scalars.run(self._closed)):
            thread = threading.Thread(target=work, name="journal", daemon=True)
            thread.start()
            self._threads.append(thread)

    def _step_table(self, desired: DesiredShape, folders: Mapping[str, str | None]) -> bytes:
        from cluster_reconciler.actors.service.step_table import step_table  # noqa: PLC0415  # slow

        return step_table(OwnRunFiles(desired.cluster, desired.file, self._run.folder), folders)

    def leave(self) -> None:
        """Save a final status and stop serving the cluster.  Call this when the reconciler exits
        but leaves the nodes running.
        """
        with self._storing:  # An older release may come next, and it reads no changes.
            self._status_file, self._has_news = StatusFile(self._run.folder), True
        self._store_status()
        with self._storing:
            self._closed.set()
            self._desired = None

    def close(self) -> None:
        """Flush the run's events and logs to disk, and stop accepting commands.

        Call this after the cluster is closed.
        """
        self._closed.set()
        self._started.set()
        for thread in self._threads:
            thread.join(2.0)
        for identity in self.unread - self._has_read:
            self.note_unread(identity)
        self._journal.flush()
        if self._scalars is not None:
            self._scalars.settle(is_last=True)
        if self._server is not None:
            self._server.close()

    def _record(self, events: UnreadEvents) -> None:
        while events.gather(EventKind.RESULT if self._is_awaited else None):
            self._catch_up()
            if self._is_awaited and self._has_new_result:
                self._has_new_result = False
                self._journal.flush()
        self._journal.flush()

    def _catch_up(self) -> None:
        """Add the cluster's unread events to the run's event log."""
        with self._recording:
            for event in self._events.take_all() if self._events else ():
                if event.kind is EventKind.REAPED:
                    self._latest.pop(event.node, None)
                elif event.kind is EventKind.REFUSED or is_about_output(event):
                    continue
                elif event.node is not None and event.kind is not EventKind.RESULT:
                    self._latest[event.node] = event
                if not self._outcome.is_noise(event):
                    self._add(event)

    def _add(self, event: ClusterEvent) -> None:
        if self._progress.is_too_soon(event.node, event.step, event.at):
            return
        is_same = self._attempts.get(event.node) == event.attempt
        if event.kind is not EventKind.RESULT:  # It may come after the node has gone on.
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
            )
        )
        self._has_news = True
        self._has_new_result = self._has_new_result or event.kind is EventKind.RESULT

    def _tick(self, status_due: float) -> None:
        """Do the periodic work.  The status is not stored again before the time `status_due`."""
        due, callers = 0.0, Callers()
        while not self._closed.wait(TICK_S):
            self._journal.flush()
            desired = self._desired
            if desired and desired.is_spent and self._phase.advance(ServicePhase.ENDING):
                self._down()
            if self._abandons and desired and desired.cluster.is_draining:
                with suppress(ClusterError):  # Repeat on each tick, as more commands end.
                    desired.cluster.abandon_outputs()
            if desired and not self._phase.is_ending:
                for group in callers.due(desired.file.shape):
                    with suppress(
                        ClusterError, ShapeError, ShapeRefused
                    ):  # The run is busy or ending.
                        desired.cluster.add_rows(group, [])
            if (began := monotonic()) < due:
                continue
            self._run.folder.beat()
            self._run.update()
            if self._run.folder.is_ending() and not (desired and desired.is_spent):
                self._end()
            if began >= status_due:
                self._store_status()
            due = began + max(1.0, _pause_after(began))

    def _store_status(self) -> None:
        """Write the status to the run's folder if it has changed.

        It is read by `logs`, by shell completion, and by `status` while no reconciler runs.
        """
        with self._storing:
            if not self._has_news or self._closed.is_set():
                return
            self._has_news = False
            try:
                self._write_status()
            except (OSError, UnicodeError, ClusterError):
                self._has_news = True

    def _write_status(self) -> None:
        desired, moment, short = self._desired, None, None
        # Between two passes, the file is all that clients have, including those of older releases.
        if desired and not desired.has_passes:
            moment = desired.cluster.internals.look()
            short = self._status_file.add_changes(
                moment, lambda tasks: self._status(details=False, moment=moment, unlisted=tasks)
            )
        status = short or self._status(details=False, moment=moment)
        for event in self._queues.news(status):
            self._journal.add(event)
        if short is not None:
            self._has_news = True  # For `status.json`, which must catch up even if nothing happens.
        # `logs` needs the names of the last nodes after the end.
        elif status.groups or status.run.state != "stopping":
            self._journal.prune({node.node for node in status.nodes})
            self._status_file.write(status, moment)

    def _end(self) -> None:
        if self._phase.advance(ServicePhase.ENDING):
            self.note("`down` ends the run")
            self._down()

    def _is_stuck(self) -> bool:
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

    def _give_way(self) -> NoReturn:
        """Exit this reconciler process at once, because it has failed to remove the run's machines.

        The `down` command then starts a fresh reconciler to try again.
        """
        self.note("the reconciler cannot remove the machines, and makes way for a new one")
        self._run.update(error=None, left=(), keeps_trying=False)
        self._run.folder.mark_handed_over()
        self._journal.flush()
        os._exit(1)

    def _status(
        self, *, details: bool, moment: Moment | None = None, unlisted: Unlisted = NONE_UNLISTED
    ) -> RunStatus:
        folder, desired = self._run.folder, self._desired
        if desired is None:
            return StoredSource(folder).last_status()
        run = replace(StoredSource(folder).info(), pid=os.getpid())
        is_ending = self._phase.is_ending or run.state == "stopping" or desired.cluster.is_draining
        run = replace(run, state="stopping" if is_ending else "running")
        unlisted = NONE_UNLISTED if is_ending else unlisted
        internals = desired.cluster.internals
        seen = internals.status_at(moment or internals.look(), unlisted, details=details)
        status = run_status(run, desired, seen, unlisted)
        status = with_moves(status) if details else status
        if is_ending and (results := self._outcome.status):
            return _during_drain(results, status)
        if details and not is_ending:
            status = file_edits.with_edited_code(status, desired, folder, seen.nodes)
        faults = filter(None, (self._run.fault, self._journal.fault))
        edits = (
            file_edits.differences(desired, self._file_check)
            if details and desired.file.file
            else ()
        )
        return replace(
            status, warnings=(*status.warnings, *faults), differences=status.differences + edits
        )

    def retire(self) -> bool:
        """Stop taking requests and return True, unless a client is using this process."""
        with self._using:
            if self._users or monotonic() < self._used_until:
                return False
            self._is_retired = self._has_news = True
        if self._server is not None:
            self._server.close()
        return True

    def _serve(self, request: protocol.Request) -> protocol.Answer | socket.socket:
        if isinstance(request, protocol.Status | protocol.HandOver | protocol.Down):
            return self._handle(request)
        with self._using:
            if self._is_retired:
                raise RequestRefused("the reconciler is starting or ending; try again")
            self._users += 1
        try:
            return self._handle(request)
        finally:
            with self._using:
                self._users -= 1
                self._used_until = monotonic() + LINGER_S

    def _handle(self, request: protocol.Request) -> protocol.Answer | socket.socket:
        if isinstance(request, protocol.Down):
            return self._if_warm(request) if request.only_idle else self._take_down(request)
        if isinstance(request, protocol.HandOver):
            handed_over.take(request.secrets)
            return protocol.Done()
        if isinstance(request, protocol.Status):
            return self._fresh_status(request)
        self._started.wait(START_S)
        if isinstance(request, protocol.Jobs):
            return self._jobs(request.names)
        is_change = not isinstance(request, hosts.HostRequest | _OfExec)
        if is_change and (self._phase.is_ending or self._run.folder.is_ending()):
            raise RequestRefused("the run is ending, so it cannot be changed")
        desired = self._running()
        if isinstance(request, hosts.HostRequest):
            return hosts.answer(request, desired.cluster)
        if isinstance(request, _OfExec):
            return ExecRouter(desired.cluster, self._run.folder).answer(request)
        if isinstance(request, protocol.OfRows):
            return self._change_rows(request, desired)
        if isinstance(request, protocol.OfExit):
            return self._make_way(request, desired)
        return self._change(request, desired)

    def _running(self) -> DesiredShape:
        """Return the running cluster with its shape file.  Raises RequestRefused without one."""
        if (desired := self._desired) is None:
            raise RequestRefused("the reconciler is starting or ending; try again")
        return desired

    def _change(self, request: _Change, desired: DesiredShape) -> protocol.Answer:
        """Change the run, or work out what a change would do or cost."""
        if isinstance(request, protocol.Price):
            return desired.quote(desired.scaled(request.counts)) or protocol.Done()
        if isinstance(request, protocol.Plan):
            loading = self._load(request.file, desired)
            restart = not isinstance(request, protocol.PlanNoRestart)
            plan = desired.plan(loading, restart=restart)
            assert loading.loaded is not None, "a file with faults has no plan"
            shape = desired.shape_for(loading.loaded, keeps_scales=False, restart=restart)
            notices = other_values(shape, request.variables, self._run.folder)
            return replace(plan, other_values=tuple(notices), quote=desired.quote(shape))
        if isinstance(request, protocol.Again):
            desired.before_repeat()
            return self._if_warm(request)
        if isinstance(request, protocol.Apply):
            self._apply(request, desired)
            notices = other_values(desired.file.shape, request.variables, self._run.folder)
        else:
            self._order(request, desired)
            notices = []
        self._has_news = True
        self._store_status()
        return protocol.Done(tuple(notices))

    def _jobs(self, names: tuple[str, ...]) -> protocol.JobViews:
        if self._desired is None or self._phase.is_ending:
            raise RequestRefused("the reconciler is starting or ending; ask for the whole status")
        return protocol.JobViews(job_views(self._desired.cluster, names))

    def _change_rows(self, request: protocol.OfRows, desired: DesiredShape) -> protocol.Names:
        """Change an open matrix.  Saving the status would be slow, so the next tick does that."""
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
        if request.replaces and self._is_detached and self._is_stuck():
            self._give_way()
        self._abandons |= request.abandon_outputs
        self._end()
        return protocol.Done()

    def _make_way(self, request: protocol.OfExit, desired: DesiredShape) -> protocol.Answer:
        """Check that a new reconciler could take over, and exit if the request says so."""
        from cluster_reconciler.actors.service.changes import succession  # noqa: PLC0415  # rare

        folder = self._run.folder
        if not self._is_detached:
            raise RequestRefused(succession.why_not_detached(folder))
        loading = self._load(desired.file.file, desired)
        with desired.lock:
            desired.refuse_if_ending()
            if self._status(details=False).is_warm:
                raise RequestRefused(succession.ONLY_IDLE_MACHINES)
            succession.refuse_to_disturb_nodes(desired, loading, folder)
            if isinstance(request, protocol.PlanExit):
                return protocol.Successor(os.getpid(), loading.file, self._options)
            if request.pid != os.getpid() or not self._phase.advance(ServicePhase.LEAVING):
                raise RequestRefused("another command has just restarted the reconciler")
        folder.mark_handed_over()
        self._down()
        return protocol.Done()

    def _if_warm(self, request: protocol.Again | protocol.Down) -> protocol.Done:
        """Carry out a request that is only valid while the run is idle: to run its jobs again, or
        to shut it down.

        Raises RequestRefused if the jobs are running again by now.  That happens when two `up`
        commands find the same idle run, and the other one got there first.
        """
        desired = self._running()
        with desired.lock:
            if not (self._phase.is_ending or self._status(details=False).is_warm):
                raise RequestRefused("the jobs of the run have just been started again")
            if isinstance(request, protocol.Down):
                return self._take_down(request)
            if (loaded := self._load(request.file, desired).loaded) is None:
                raise RequestRefused(f"{request.file} has faults")
            lines = warm.run_again(desired, loaded, request)
        self._has_news = True
        self._store_status()
        return protocol.Done(lines)

    def _fresh_status(self, request: protocol.Status) -> RunStatus:
        if (desired := self._desired) is not None:
            desired.cluster.internals.usage.look()
        with suppress(ClusterClosed):
            moment = desired.cluster.internals.look() if desired else None
            unlisted = moment.unlisted(EXAMPLES) if moment and request.short else NONE_UNLISTED
            status = self._status(details=request.details, moment=moment, unlisted=unlisted)
            if desired and moment and (request.details or request.verdicts):
                cluster = desired.cluster
                fingerprinter = cluster.internals.recorder.fingerprinter
                nodes = moment.state.nodes if unlisted else {}
                status = judged(status, cluster, fingerprinter, desired.file, nodes)
            self._journal.flush()
            if status.finished and self._scalars:  # The client may read the records next.
                self._scalars.settle()
            # The next subcommand may need the names of new nodes.
            if (status.converged or status.started) and not unlisted:
                self._store_status()
            return status
        return StoredSource(self._run.folder).last_status()

    def _order(self, request: _Order, desired: DesiredShape) -> None:
        with desired.lock:
            desired.refuse_if_ending()
            match request:
                case protocol.Scale(counts):
                    desired.cluster.update_desired(desired.scaled(counts))
                    self.note(f"scaled: {', '.join(f'{g}={n}' for g, n in counts.items())}")
                case protocol.Remove(names, counts):
                    desired.refuse_other_counts(names, counts)
                    desired.cluster.remove_nodes(names)
                case protocol.Restart(names):
                    desired.cluster.restart(names)
                    self._warn_of_edit(desired)
                case protocol.Rerun(names):
                    file_edits.refuse_rerun_in_vain(desired, self._run.folder, names)
                    desired.cluster.rerun_failed(names or None)
                    self._warn_of_edit(desired)
                case protocol.Stop(names):
                    desired.cluster.stop_nodes(names)
                case protocol.Cancel(names):
                    desired.cluster.cancel(names)
                case protocol.Start(names):
                    desired.cluster.start_nodes(names)
                case _:
                    assert_never(request)

    def _warn_of_edit(self, desired: DesiredShape) -> None:
        if text := file_edits.warning_for_restart(desired, self._run.folder):
            self.note(text, EventKind.WARNING)

    def _load(self, named: str, desired: DesiredShape) -> Loading:
        if not desired.file.file:
            raise RequestRefused("this run has no shape file; change it in its Python program")
        file = full_name(named)
        if self._watched not in {None, file}:
            raise RequestRefused(
                f"`up --watch` follows {self._watched}, whose next edit would undo this; "
                "edit that file"
            )
        loading = load(file, provider=desired.file.default_provider)
        if loading.loaded and not loading.loaded.has_passes and self._run.folder.has_passes():
            raise RequestRefused(
                'reconciler = "job" holds until the run ends; keep it, or use `down` and '
                "`up --resume`"
            )
        return loading

    def _apply(self, request: protocol.Apply, desired: DesiredShape) -> None:
        loading = self._load(request.file, desired)
        restart = not isinstance(request, protocol.ApplyNoRestart)
        if request.token is None and loading.loaded is not None:  # Else its plan was checked.
            desired.check_later_steps(loading.loaded.shape)
        with desired.lock:
            plan = desired.plan(loading, restart=restart)
            if request.token not in {None, plan.token}:
                raise RequestRefused(
                    "the run or the file has changed since the plan was made; repeat the command"
                )
            assert loading.loaded is not None, "a file with faults has no plan"
            cluster = desired.cluster
            update = partial(
                cluster.internals.update_with_code, edited=plan.edited_code, restart=restart
            )
            desired.keep_earlier_results(loading.loaded)
            desired.use(loading.loaded, keeps_scales=False, update=update)
            if request.keep:
                desired.ends_with_jobs = False
                self._run.update(keep=True)
            if restart:
                _restart_plain_services(desired, plan.edited_code)
        self.note(f"applied {loading.file}: {plan.summary}")


def _restart_plain_services(desired: DesiredShape, edited: Sequence[str]) -> None:
    """Restart the services that still run old code in the groups named by `edited`.

    Groups with `boot.lifecycle` settings, such as `setup`, are skipped because applying the edit
    has already restarted them.
    """
    groups = (group for group in desired.file.shape.groups if group.boot.lifecycle is None)
    names = [group.group_id for group in groups if group.group_id in edited]
    outdated = desired.cluster.edited_code() if names else {}
    if nodes := [node for name in names for node in outdated.get(name, ())]:
        desired.cluster.restart(nodes)


class _QueueEvents:
    """Creates events for jobs entering and leaving the queue, by comparing successive statuses.

    The cluster itself emits no events for queued jobs.
    """

    def __init__(self) -> None:
        self._queued: set[str] = set()

    def news(self, status: RunStatus) -> list[RunEvent]:
        """Compare `status` with that of the previous call, and return events for the changes to the
        job queue.

        Jobs are reported when they become queued, and when they are skipped, stopped or removed
        while queued.
        """
        before = self._queued
        queued: set[str] = set()
        removed = before.copy()
        changes: dict[tuple[Step, str], list[str]] = defaultdict(list)
        for node, names in all_nodes(status):
            removed.difference_update(names)
            if node.state == "queued":
                queued.update(names)
                if new := [name for name in names if name not in before]:
                    changes[Step.QUEUED, queued_text(node.waits_for or "its turn")] += new
            elif node.state in {"skipped", "stopped", "cancelled"}:
                if left := [name for name in names if name in before]:
                    changes[Step.UNQUEUED, f"no longer queued: {node.error or node.state}"] += left
            elif node.attempt is None:  # While a slot is free, the whole queue is "starting".
                queued.update(before.intersection(names))
        self._queued = queued
        if removed:
            changes[Step.UNQUEUED, "no longer queued: removed"] = sorted(removed)
        events = []
        for (step, text), names in changes.items():
            event = RunEvent(status.at, EventKind.STAGE, None, None, text, step=step)
            for at in range(0, len(names), QUEUED_NODES_MAX):
                part = tuple(names[at : at + QUEUED_NODES_MAX])
                events.append(replace(event, details=f" ({some(part)})", nodes=part))
        return events


def _during_drain(results: RunStatus, status: RunStatus) -> RunStatus:
    """Return the status to show while a run shuts down.

    Finished jobs come from `results`, which was saved when the shutdown began.  Nodes that are
    still stopping come from the live `status`.
    """
    going = {node.node: node for node in status.nodes if node.state != "stopped"}
    nodes = tuple(n if n.state == n.result else going.get(n.node, n) for n in results.nodes)
    run = with_counts(status.run, nodes, groups=status.groups)
    return replace(
        results,
        run=run,
        at=status.at,
        nodes=nodes,
        warnings=status.warnings,
        silent_hosts=status.silent_hosts,
    )
