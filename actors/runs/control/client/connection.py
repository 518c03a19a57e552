"""Reaches a run from another process: through its socket, or else by reading its folder."""

import os
import socket
import threading
import time
from collections.abc import Callable, Container
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import msgspec

from cluster_reconciler.actors.results.logs.segments import RotatedLogReader
from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.api.costs import unattended_charges_text
from cluster_reconciler.actors.runs.control.api.jobs import has_reportable_outcome
from cluster_reconciler.actors.runs.control.api.reports import RunEvent, RunInfo, RunStatus
from cluster_reconciler.actors.runs.control.api.stale_jobs import (
    mark_staleness_unchecked,
)
from cluster_reconciler.actors.runs.control.api.variables import Variables
from cluster_reconciler.actors.runs.control.client.selection import (
    current_run_files,
    down_command_hint,
    hint,
    up_command_hint,
)
from cluster_reconciler.actors.runs.control.errors import ControlError, NoAnswer, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.archive import is_archived
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.stored import (
    RunFiles,
    StoredSource,
    as_folder,
    saved_status_source,
)
from cluster_reconciler.executors.redaction import handed_over
from cluster_reconciler.executors.support.durations import format_duration
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages.money import ALONE_MAX
from cluster_reconciler.messages.uncoded import is_unknown_request_error
lazy from cluster_reconciler.actors.runs.control.client.launch import ReconcilerLaunch
lazy from cluster_reconciler.actors.runs.control.run_dir import passes
lazy from cluster_reconciler.executors.providers import ssh_agents

HELLO_TIMEOUT_S, ANSWER_TIMEOUT_S = 5.0, 75.0
"""The timeouts for the reconciler's greeting and for its answer, in seconds.

The second is longer, because a reconciler that is starting or busy greets at once but answers late.
"""
POLL_S = 0.1
PASS_TIMEOUT_S, KEEPALIVE_S = 150.0, 1.0
"""The seconds to wait for a pass on another host, and between keep-alives to a local pass."""

_REPEATABLE = (
    protocol.Status
    | protocol.Plan
    | protocol.PlanExit
    | protocol.Price
    | protocol.PriceReplace
    | protocol.CheckInputs
    | protocol.Resolve
    | protocol.Down
    | protocol.Jobs
)


class Connection:
    """Sends requests to a run's reconciler.

    Each request opens a new socket, so the object stays usable when the reconciler restarts.
    """

    _collect_at = 0.0
    _attached_by = 0.0
    """The time until which a pass that this client has launched may still be reaching the nodes."""

    def __init__(
        self, files: RunFiles, progress: Callable[[RunEvent], None] | None, *, polls: bool = False
    ) -> None:
        """Prepare to send requests to the reconciler of the run with these files.

        Creating a connection has two side effects.  The reconciler is given access to this
        process's ssh-agent.  On a controller host, it is also sent the secrets that came from the
        user's machine.

        A client that connects again and again should pass `polls=True`.  Its ssh-agent is then not
        shared, so it does not displace the agent of the user's shell.
        """
        folder = as_folder(files)
        self.folder = folder
        self._files = files
        self._polls = polls
        self.name = saved_status_source(self.current_files()).info().name
        self.progress = progress or (lambda _: None)
        if not (polls or self.has_ended()):
            ssh_agents.share_agent(folder.path)
        if handed_over.HELD and folder.pid() is not None:
            # Ignore a failure here, because the caller's next request will report the same error.
            with suppress(ControlError):
                self.ask(protocol.HandOver(handed_over.HELD), protocol.Done)

    def hint(self, verb: str, *words: str) -> str:
        """Return a command to suggest to the user for this run, such as `logs -r demo`."""
        return hint(self.current_files(), verb, *words)

    def outdated_input_warnings(self) -> tuple[str, ...]:
        """Ask the reconciler for warnings about services whose input files have changed.

        Return an empty tuple if no reconciler answers.
        """
        with suppress(ControlError):
            if self.folder.pid() is not None:
                return self.ask(protocol.CheckInputs(), protocol.Done).lines
        return ()

    def has_ended(self) -> bool:
        """Return whether the run has ended, leaving only its logs, events and results."""
        return is_archived(self.folder) or not self.folder.path.exists()

    def current_files(self) -> RunFiles:
        """Return the files from which the run's logs and events can be read now.

        This is the run's usual folder until the run ends, and its folder in the archive afterwards.
        """
        return current_run_files(self._files)

    def status(
        self, *, details: bool = False, verdicts: bool = False, short: bool = False
    ) -> RunStatus:
        """Ask the reconciler for the run's status.  If the run had jobs and has ended, return its
        stored final status instead.

        With `short`, a large sweep may answer with a `ShortStatus`.
        """
        if is_archived(self.folder):
            return saved_status_source(self._files).last_status()
        try:
            variables = Variables.from_environment() if details else None
            return self.ask(protocol.Status(details, verdicts, short, variables), RunStatus)
        except RequestRefused:
            results = (
                saved_status_source(self.current_files()).results() if self.has_ended() else None
            )
            if results and has_reportable_outcome(results):
                return results
            raise

    def report_events(self, news: RotatedLogReader[RunEvent], only: str = "") -> list[RunEvent]:
        """Read the run's new events from `news`, pass each to `progress`, and return them.

        With `only`, events of other steps are skipped.  This keeps working after the run has ended,
        when its event log has moved to the archive.
        """
        news.folder = self.current_files().path / "events"
        events = [event for event in news.read() if only in {"", event.step}]
        for event in events:
            self.progress(event)
        return events

    def warn(self, text: str, step: str = "") -> None:
        """Pass a client-side warning to the progress callback."""
        self.progress(RunEvent(datetime.now(UTC), "warning", None, None, text, step=step))

    def reader_for_new_events(self) -> RotatedLogReader[RunEvent]:
        """Return a reader of the run's event log that skips the events logged so far."""
        cursor = RotatedLogReader(self.folder.path / "events", RunEvent)
        cursor.read()
        return cursor

    def ask[T](self, request: protocol.Request, kind: type[T]) -> T:
        """Send a request, and return its answer, which must be a `kind`.  Raises ControlError."""
        answer = self.send_request(request)
        assert isinstance(answer, kind), f"the reconciler answered {type(answer)}"
        return answer

    def send_request(self, request: protocol.Request) -> protocol.Answer | socket.socket:
        """Send a request, retrying briefly if that is safe, and return the answer.

        Raises ControlError if the request fails or no reconciler answers.
        """
        if not self._polls:
            ssh_agents.share_agent(self.folder.path)
        deadline = time.monotonic() + HELLO_TIMEOUT_S
        while (answer := self._send_once(request) or self._ask_slurm_reconciler(request)) is None:
            pid = self.folder.pid()
            if self.has_ended():
                raise RequestRefused(f"run {self.name} has ended")
            if pid is None and (why := self.folder.newer_format_error()):
                raise RequestRefused(why)
            if self.folder.is_reconciler_being_replaced() and not self.folder.is_ending():
                # Extend the deadline, because a replacement reconciler is starting.
                deadline = time.monotonic() + HELLO_TIMEOUT_S
            elif pid is None:
                raise NoAnswer(self.no_reconciler_message())
            if host := self.folder.remote_reconciler_host():
                raise NoAnswer(
                    f"the reconciler of run {self.name} runs on {host}, and answers only there; "
                    f"log in to {host}, and repeat the command"
                )
            if time.monotonic() > deadline:
                host = self.folder.host()
                where = f" on {host}" if host else ""
                raise NoAnswer(
                    f"the reconciler of run {self.name} does not answer: it may be paused; "
                    f"continue it with `kill -CONT {pid or 'PID'}`{where}, "
                    f"or kill it and run {self._how_to_restart_reconciler()}"
                )
            time.sleep(POLL_S / 2)
        if isinstance(answer, protocol.Failed):
            if isinstance(request, protocol.Open) and time.monotonic() < self._attached_by:
                time.sleep(POLL_S)
                return self.send_request(request)
            if is_unknown_request_error(answer.error):
                raise RequestRefused(self._old_version_message())
            raise (RequestRefused if answer.refused else ControlError)(answer.error)
        if isinstance(answer, socket.socket) and self.folder.has_passes():
            threading.Thread(target=self._keep_pass_alive, args=[answer], daemon=True).start()
        return answer

    # -- if Slurm runs the reconciler, in passes --------------------------------------------------

    def _ask_slurm_reconciler(
        self, request: protocol.Request
    ) -> protocol.Answer | socket.socket | None:
        """Answer a request for a run whose reconciler runs as short Slurm jobs, called passes.

        The answer comes from the run's files, or from a pass that is started on this host.  Return
        None if neither can give it.
        """
        folder = self.folder
        if not folder.has_passes():
            return None
        if isinstance(request, protocol.Status):
            status = StoredSource(folder).status_from_last_pass()
            return (
                mark_staleness_unchecked(status)
                if status and status.run.pid is not None
                else status
            )
        if isinstance(request, protocol.Down | protocol.HandOver):
            # These requests need not be delivered.  A pass learns of `Down` from a marker file, and
            # inherits the secrets in `HandOver` when it starts.
            abandons = isinstance(request, protocol.Down) and request.abandon_outputs
            return None if abandons or folder.pid() is None else protocol.Done()
        deadline = time.monotonic() + PASS_TIMEOUT_S
        while folder.is_up() and time.monotonic() < deadline:
            self._launch_pass()
            if answer := self._send_once(request):
                return answer
            folder.request_lock_release()
            time.sleep(POLL_S)
        if host := folder.host():
            raise NoAnswer(
                f"the reconciler of run {self.name} is busy on {host}, for example with `exec` or "
                "a large fetch; try again when that has ended"
            )
        return None

    def _launch_pass(self) -> None:
        """Start a short-lived reconciler on this host, if the Slurm run has none at present."""
        if self.folder.pid() is None and self.folder.is_up():
            launch = ReconcilerLaunch([f"--pass-of={self.folder.path}"])
            error = launch.wait_for_start_error(ANSWER_TIMEOUT_S)
            self._attached_by = time.monotonic() + 2 * HELLO_TIMEOUT_S
            if error and self.folder.pid() in {None, launch.pid} and not self.has_ended():
                raise RequestRefused(error)

    def _keep_pass_alive(self, session: socket.socket) -> None:
        """Ping the short-lived local reconciler until `session` closes, to keep it running."""
        while session.fileno() >= 0 and self._send_once(protocol.Jobs(())):
            time.sleep(KEEPALIVE_S)

    def launch_pass_to_update_logs(self, *, follows: bool) -> None:
        """Start a short-lived reconciler to update the logs, if the run is managed by Slurm passes.

        With `follows`, return at once.  Repeated calls then keep that reconciler alive.
        """
        folder, now = self.folder, time.monotonic()
        if now < self._collect_at:
            return
        self._collect_at = now + KEEPALIVE_S
        if not folder.has_passes() or (follows and folder.is_lock_requested()):
            return
        try:
            self._launch_pass()
        except RequestRefused as refused:
            self._collect_at = now + PASS_TIMEOUT_S
            self.warn(f"the log may be out of date: {refused}")
        if follows:
            self._send_once(protocol.Jobs(()))
        deadline = time.monotonic() + HELLO_TIMEOUT_S
        while not follows and folder.pid() is not None and time.monotonic() < deadline:
            time.sleep(POLL_S)

    # -- the socket -------------------------------------------------------------------------------

    def _send_once(self, request: protocol.Request) -> protocol.Answer | socket.socket | None:
        """Send the request once, and return the answer.

        If no answer comes, return None if the request can safely be sent again, and otherwise raise
        NoAnswer.
        """
        is_sent = False
        try:
            with socket.socket(socket.AF_UNIX) as peer:
                peer.settimeout(HELLO_TIMEOUT_S)
                with protocol.socket_path(self.folder.path) as path:
                    peer.connect(path)
                if not protocol.is_same_user(peer):
                    raise RequestRefused(
                        f"run {self.name} belongs to another user; run the command as that user"
                    )
                hello = msgspec.json.decode(
                    protocol.receive(peer, HELLO_TIMEOUT_S), type=protocol.ServerHello
                )
                if hello.version != protocol.VERSION:
                    raise RequestRefused(
                        f"another version of cluster-reconciler manages run {self.name}; use that "
                        "version, or end the reconciler with `kill` and run "
                        f"{self._how_to_restart_reconciler()}"
                    )
                _refuse_oversized_request(request)
                protocol.send(peer, request, HELLO_TIMEOUT_S)
                is_sent = True
                return _receive_answer(peer)
        except UnicodeError:
            raise RequestRefused(
                "cannot send the request to the reconciler: an argument, such as a node or file "
                "name, is not valid UTF-8; retype the argument, or rename the file"
            ) from None
        except OSError, msgspec.DecodeError:
            if not is_sent or isinstance(request, _REPEATABLE):
                return None
            if isinstance(request, protocol.Open):
                raise NoAnswer(
                    f"the reconciler of run {self.name} has not answered; "
                    f"see {self.hint('status')}, and try again"
                ) from None
            raise NoAnswer(
                f"the reconciler of run {self.name} has not confirmed the change; "
                f"{self.hint('status')} shows whether it was made"
            ) from None

    def _why_slurm_passes_stopped(self) -> str:
        """Explain why Slurm has stopped running the reconciler, or return ""."""
        if not self.folder.has_passes() or self.folder.is_ending():
            return ""
        return passes.why_no_pass(self.folder.path)

    def _old_version_message(self) -> str:
        """Explain that the reconciler is too old for a request, and what the user can do."""
        cause = (
            f"{protocol.NOT_UNDERSTOOD}, because run {self.name} was started by an older version"
        )
        run = StoredSource(self.folder).info()
        if not (run.background or run.unattended):
            return (
                f"{cause}; its nodes cannot outlive that reconciler, "
                "so let their work finish, and start the next run with this version"
            )
        there = " on the controller" if handed_over.is_controller() else ""
        # Suggest SIGKILL for a foreground reconciler, because SIGTERM would also stop its nodes.
        kill = "kill" if run.background else "kill -9"
        return (
            f"{cause}; end only its reconciler with `{kill} {self.folder.pid() or 'PID'}`{there}, "
            "which leaves the nodes running, "
            f"and run {self._how_to_restart_reconciler()} with the same options; "
            "`down` would end them"
        )

    def _how_to_restart_reconciler(self) -> str:
        """Return the `up` command to suggest, or "its program" for a run without a shape file."""
        return up_command_hint(self.folder) if self.folder.origin().file else "its program"

    def no_reconciler_message(self, ended: Container[str] | None = None) -> str:
        """Return a message which says that the run's reconciler is not running, what follows from
        that, and what the user can do.

        If the caller has checked which jobs finished in the meantime, it passes their names as
        `ended`.  Those jobs are then not described as queued.
        """
        run = StoredSource(self.folder).info()
        queued = self._queued_nodes_text(
            ended or (), may_be_behind=ended is None and run.finishes_jobs
        )
        parts = (
            self._why_slurm_passes_stopped(),
            self._recovery_advice(run),
            queued,
            unattended_charges_text(run.spend, finishes_jobs=run.finishes_jobs),
            self._pod_outputs_warning(),
        )
        return "; ".join(filter(None, parts))

    def _queued_nodes_text(self, ended: Container[str], *, may_be_behind: bool) -> str:
        """Return a message that explains what happens to nodes in a scheduler's queue while the
        reconciler is down.

        Some jobs start by themselves, and other nodes need the reconciler.  Nodes named in `ended`
        are not mentioned.  `may_be_behind` adds a caveat that the jobs may already have finished.
        """
        stored = () if self.folder.is_ending() else StoredSource(self.folder).queued_nodes()
        nodes = [node for node in stored if node.node not in ended]
        parts = []
        if alone := [node.node for node in nodes if node.starts_alone]:
            since = f" and may have ended, which {self.hint('status')} shows" * may_be_behind
            parts.append(f"queued jobs ({join_first_few(alone)}) start by themselves{since}")
        if others := [node.node for node in nodes if not node.starts_alone]:
            parts.append(
                f"queued nodes ({join_first_few(others)}) do not start "
                "their commands until a reconciler is "
                "back, and a machine that gets its turn idles for 5 to 15 minutes and then ends"
            )
        return "; ".join(parts)

    def _pod_outputs_warning(self) -> str:
        """Return a warning on how long pods keep unfetched outputs without a reconciler, or ""."""
        record = self.folder.record()
        if record is None or record.outputs_last is None or not record.nodes_outlive_reconciler:
            return ""
        if record.finishes_jobs:
            return (
                "the pods of finished jobs keep their outputs and GPUs until they are collected, "
                f"but for at most {format_duration(ALONE_MAX)}"
            )
        try:
            alone = time.time() - self.folder.lock.stat().st_mtime
        except OSError:
            return ""
        if (left := round(record.unattended + record.outputs_last - alone)) <= 0:
            return "outputs that were not fetched may have ended with their pods"
        lasts = format_duration(timedelta(seconds=left))
        return f"pods keep the outputs that are not fetched for about {lasts}"

    def _recovery_advice(self, run: RunInfo) -> str:
        """Explain what happens to a run without a reconciler, and how to continue or end it."""
        if run.state == "damaged":
            return damaged_run_message(self.folder)
        if self.folder.is_ending():
            return (
                f"the shutdown of run {run.name} was not finished; {self.hint('down')} finishes it"
            )
        source = StoredSource(self.folder)
        saved = source.raw_status()
        if saved and saved.is_warm and source.last_status().is_warm:
            return (
                f"no reconciler manages run {run.name}, whose jobs have ended; "
                f"{self.hint('down')} ends its idle machines"
            )
        left = format_duration(timedelta(seconds=round(run.unattended_left or 0)))
        nodes = f"go on for at most {left}" if run.unattended_left else "have run out of time"
        if run.finishes_jobs and run.file:
            has_services = saved is not None and any(node.is_service for node in saved.nodes)
            return (
                f"no reconciler manages run {run.name}: jobs that have started run to their "
                f"end{f', and services {nodes}' * has_services}; {self.hint('wait')} collects the "
                f"results, {up_command_hint(self.folder)} takes over, "
                f"{self.hint('down')} ends the run"
            )
        if run.finishes_jobs:
            nodes = f"that are jobs run to their end, while others {nodes}"
        # Say how long the nodes keep running, unless rented machines have a shutdown time.  In that
        # case, `unattended_charges_text` reports the time.
        nodes = "" if run.spend and run.spend.ends_in is not None else f", and its nodes {nodes}"
        if not run.file:
            them = "them" if nodes else "its nodes"
            return (
                f"the Python program of run {run.name} has ended{nodes}; "
                f"start it again, or remove {them} with {down_command_hint(self.folder)}"
            )
        return (
            f"no reconciler manages run {run.name}{nodes}; "
            f"{up_command_hint(self.folder)} takes over, "
            f"{self.hint('down')} ends {'their machines' if nodes else 'the run'}"
        )


def _refuse_oversized_request(request: protocol.Request) -> None:
    """Raise RequestRefused if a request with matrix rows or job names exceeds the size limit.

    The reconciler would close the connection without an answer.
    """
    has_rows = isinstance(request, protocol.MatrixRequest | protocol.Jobs)
    if has_rows and len(msgspec.json.encode(request)) >= protocol.REQUEST_MAX:
        limit = f"a request holds at most {protocol.REQUEST_MAX} bytes"
        raise RequestRefused(f"{limit}; pass fewer or shorter rows in each call")


def _receive_answer(peer: socket.socket) -> protocol.Answer | socket.socket:
    """Read the reconciler's reply to a request from `peer`.

    If the reply passes a file descriptor, as for an `exec` session, return that as a socket.
    Otherwise return the decoded message.  Raises OSError or DecodeError.
    """
    peer.settimeout(ANSWER_TIMEOUT_S)
    first, descriptors, flags, _ = socket.recv_fds(peer, 1, 1)
    if descriptors:
        os.set_inheritable(descriptors[0], False)
        session = socket.socket(fileno=descriptors[0])
        session.setblocking(True)
        return session
    if flags & socket.MSG_CTRUNC:
        raise ControlError("this process has too many open files; raise `ulimit -n`")
    line = first + protocol.receive(peer, ANSWER_TIMEOUT_S)
    answer: protocol.Answer = msgspec.json.decode(line, type=protocol.Answer)
    return answer


def damaged_run_message(folder: RunFolder) -> str:
    """Return the message for a run whose `run.json` cannot be read."""
    return f"{folder.path}/run.json is damaged; {up_command_hint(folder)} finds the machines again"
