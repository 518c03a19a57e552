"""Reaches a run from another process: through its socket, or else by reading its folder."""

import os
import socket
import threading
import time
from collections.abc import Callable, Container
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import TypeVar

import msgspec

from cluster_reconciler.actors.control.api import protocol
from cluster_reconciler.actors.control.api.costs import billing_text
from cluster_reconciler.actors.control.api.jobs import is_of_jobs
from cluster_reconciler.actors.control.api.reports import RunEvent, RunInfo, RunStatus
from cluster_reconciler.actors.control.api.stale_jobs import (
    unchecked,
)
from cluster_reconciler.actors.control.client.selection import end_hint, hint, start_hint
from cluster_reconciler.actors.control.errors import ControlError, NoAnswer, RequestRefused
from cluster_reconciler.actors.control.run_dir.archive import ended_runs, id_of, is_archived
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.control.run_dir.stored import (
    RunFiles,
    StoredSource,
    as_folder,
    saved_source,
)
from cluster_reconciler.actors.logs.segments import Cursor
from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.executors.providers import ssh_agents
from cluster_reconciler.executors.redaction import handed_over
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages.uncoded import is_not_understood

HELLO_S, ANSWER_S = 5.0, 75.0
"""The timeouts for the reconciler's greeting and for its answer, in seconds.

The second is longer, because a reconciler that is starting or busy greets at once but answers late.
"""
POLL_S = 0.1
PASS_S, KEEP_S = 150.0, 1.0
"""The seconds to wait for a pass on another host, and between requests that keep one here."""

_REPEATABLE = (
    protocol.Status
    | protocol.Plan
    | protocol.PlanExit
    | protocol.Price
    | protocol.Resolve
    | protocol.Down
    | protocol.Jobs
)

T = TypeVar("T")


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
        self.name = saved_source(self.readable()).info().name
        self.progress = progress or (lambda _: None)
        if not (polls or self.has_ended()):
            ssh_agents.offer(folder.path)
        if handed_over.HELD and folder.pid() is not None:
            with suppress(ControlError):  # The request that follows meets the same fault.
                self.ask(protocol.HandOver(handed_over.HELD), protocol.Done)

    def hint(self, verb: str, *words: str) -> str:
        """Format a subcommand for this run as the user would type it in the current directory."""
        return hint(self.readable(), verb, *words)

    def has_ended(self) -> bool:
        """Return whether the run has ended, leaving only its logs, events and results."""
        return is_archived(self.folder) or not self.folder.path.exists()

    def readable(self) -> RunFiles:
        """Return the files from which the run's logs and events can be read now.

        This is the run's usual folder until the run ends, and its folder in the archive afterwards.
        """
        if self.folder.path.exists():
            return self.folder
        return next((f for f in ended_runs() if id_of(f) == id_of(self.folder)), self._files)

    def status(
        self, *, details: bool = False, verdicts: bool = False, short: bool = False
    ) -> RunStatus:
        """Ask the reconciler for the run's status.  If the run had jobs and has ended, return its
        stored final status instead.

        With `short`, a large sweep may answer with a `ShortStatus`.
        """
        if is_archived(self.folder):
            return saved_source(self._files).last_status()
        try:
            return self.ask(protocol.Status(details, verdicts, short), RunStatus)
        except RequestRefused:
            results = saved_source(self.readable()).results() if self.has_ended() else None
            if results and is_of_jobs(results):
                return results
            raise

    def report_events(self, news: Cursor[RunEvent]) -> list[RunEvent]:
        """Read the new events, pass each to the progress callback, and return them.

        The cursor follows the run's folder when that moves to the archive.
        """
        news.folder = self.readable().path / "events"
        events = news.read()
        for event in events:
            self.progress(event)
        return events

    def warn(self, text: str, step: str = "") -> None:
        """Pass a client-side warning to the progress callback."""
        self.progress(RunEvent(datetime.now(UTC), "warning", None, None, text, step=step))

    def news(self) -> Cursor[RunEvent]:
        """Return a reader of the run's event log that skips the events logged so far."""
        cursor = Cursor(self.folder.path / "events", RunEvent)
        cursor.read()
        return cursor

    def ask(self, request: protocol.Request, kind: type[T]) -> T:
        """Send a request, and return its answer, which must be a `kind`.  Raises ControlError."""
        answer = self.answer_to(request)
        assert isinstance(answer, kind), f"the reconciler answered {type(answer)}"
        return answer

    def answer_to(self, request: protocol.Request) -> protocol.Answer | socket.socket:
        """Send a request, retrying briefly if that is safe, and return the answer.

        Raises ControlError if the request fails or no reconciler answers.
        """
        if not self._polls:
            ssh_agents.offer(self.folder.path)
        deadline = time.monotonic() + HELLO_S
        while (answer := self._try(request) or self._ask_passes(request)) is None:
            pid = self.folder.pid()
            if self.has_ended():
                raise RequestRefused(f"run {self.name} has ended")
            if pid is None and (why := self.folder.why_too_new()):
                raise RequestRefused(why)
            if self.folder.is_handed_over() and not self.folder.is_ending():
                deadline = time.monotonic() + HELLO_S  # The next reconciler is on its way.
            elif pid is None:
                raise NoAnswer(self.no_reconciler_message())
            if host := self.folder.other_host():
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
                    f"or kill it and run {self._start_again()}"
                )
            time.sleep(POLL_S / 2)
        if isinstance(answer, protocol.Failed):
            if isinstance(request, protocol.Open) and time.monotonic() < self._attached_by:
                time.sleep(POLL_S)
                return self.answer_to(request)
            if is_not_understood(answer.error):
                raise RequestRefused(self._too_old())
            raise (RequestRefused if answer.refused else ControlError)(answer.error)
        if isinstance(answer, socket.socket) and self.folder.has_passes():
            threading.Thread(target=self._keep_for, args=[answer], daemon=True).start()
        return answer

    # -- if Slurm runs the reconciler, in passes --------------------------------------------------

    def _ask_passes(self, request: protocol.Request) -> protocol.Answer | socket.socket | None:
        """Answer from the run's files, or by a pass on this host.  Return None if neither can."""
        folder = self.folder
        if not folder.has_passes():
            return None
        if isinstance(request, protocol.Status):
            status = StoredSource(folder).status_of_passes()
            return unchecked(status) if status and status.run.pid is not None else status
        if isinstance(request, protocol.Down | protocol.HandOver):
            # A pass sees the marker of `down`, and has inherited its secrets.
            abandons = isinstance(request, protocol.Down) and request.abandon_outputs
            return None if abandons or folder.pid() is None else protocol.Done()
        deadline = time.monotonic() + PASS_S
        while folder.is_up() and time.monotonic() < deadline:
            self._launch_pass()
            if answer := self._try(request):
                return answer
            folder.mark_wanted()
            time.sleep(POLL_S)
        if host := folder.host():
            raise NoAnswer(
                f"the reconciler of run {self.name} is busy on {host}, for example with `exec` or "
                "a large fetch; try again when that has ended"
            )
        return None

    def _launch_pass(self) -> None:
        from cluster_reconciler.actors.control.client.launch import Launch  # noqa: PLC0415  # slow

        if self.folder.pid() is None and self.folder.is_up():
            launch = Launch([f"--pass-of={self.folder.path}"])
            error = launch.error(ANSWER_S)
            self._attached_by = time.monotonic() + 2 * HELLO_S
            if error and self.folder.pid() in {None, launch.pid} and not self.has_ended():
                raise RequestRefused(error)

    def _keep_for(self, session: socket.socket) -> None:
        """Keep the pass on this host from exiting while it serves `session`."""
        while session.fileno() >= 0 and self._try(protocol.Jobs(())):
            time.sleep(KEEP_S)

    def collect_logs(self, *, follows: bool) -> None:
        """Have a pass collect the nodes' output.  With `follows`, repeated calls keep it up."""
        folder, now = self.folder, time.monotonic()
        if now < self._collect_at:
            return
        self._collect_at = now + KEEP_S
        if not folder.has_passes() or (follows and folder.is_wanted()):
            return
        try:
            self._launch_pass()
        except RequestRefused as refused:
            self._collect_at = now + PASS_S
            self.warn(f"the log may be behind: {refused}")
        if follows:
            self._try(protocol.Jobs(()))
        deadline = time.monotonic() + HELLO_S
        while not follows and folder.pid() is not None and time.monotonic() < deadline:
            time.sleep(POLL_S)

    # -- the socket -------------------------------------------------------------------------------

    def _try(self, request: protocol.Request) -> protocol.Answer | socket.socket | None:
        """Send the request once, and return the answer.

        If no answer comes, return None if the request can safely be sent again, and otherwise raise
        NoAnswer.
        """
        is_sent = False
        try:
            with socket.socket(socket.AF_UNIX) as peer:
                peer.settimeout(HELLO_S)
                with protocol.socket_path(self.folder.path) as path:
                    peer.connect(path)
                if not protocol.is_own(peer):
                    raise RequestRefused(f"run {self.name} is another user's; ask as that user")
                hello = msgspec.json.decode(protocol.receive(peer, HELLO_S), type=protocol.Hello)
                if hello.version != protocol.VERSION:
                    raise RequestRefused(
                        f"another version keeps run {self.name}; use that one, or end the "
                        f"reconciler with `kill` and run {self._start_again()}"
                    )
                _refuse_too_many_rows(request)
                protocol.send(peer, request, HELLO_S)
                is_sent = True
                return _receive_answer(peer)
        except UnicodeError:
            raise RequestRefused("a name is no text; write it in UTF-8") from None
        except (OSError, msgspec.DecodeError):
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

    def _why_no_pass(self) -> str:
        if not self.folder.has_passes() or self.folder.is_ending():
            return ""
        from cluster_reconciler.actors.control.run_dir import passes  # noqa: PLC0415  # slow

        return passes.why_no_pass(self.folder.path)

    def _too_old(self) -> str:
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
        kill = "kill" if run.background else "kill -9"  # In the foreground TERM ends the nodes.
        return (
            f"{cause}; end only its reconciler with `{kill} {self.folder.pid() or 'PID'}`{there}, "
            f"which leaves the nodes running, and run {self._start_again()} with the same options; "
            "`down` would end them"
        )

    def _start_again(self) -> str:
        return start_hint(self.folder) if self.folder.origin().file else "its program"

    def no_reconciler_message(self, ended: Container[str] | None = None) -> str:
        """Return a message which says that the run's reconciler is not running, what follows from
        that, and what the user can do.

        If the caller has checked which jobs finished in the meantime, it passes their names as
        `ended`.  Those jobs are then not described as queued.
        """
        run = StoredSource(self.folder).info()
        queued = self._queued(ended or (), may_be_behind=ended is None and run.finishes_jobs)
        parts = (
            self._why_no_pass(),
            self._way_back(run),
            queued,
            billing_text(run.spend),
            self._outputs_left(),
        )
        return "; ".join(filter(None, parts))

    def _queued(self, ended: Container[str], *, may_be_behind: bool) -> str:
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
            parts.append(f"queued jobs ({some(alone)}) start by themselves{since}")
        if others := [node.node for node in nodes if not node.starts_alone]:
            parts.append(
                f"queued nodes ({some(others)}) do not start their commands until a reconciler is "
                "back, and a machine that gets its turn idles for 5 to 15 minutes and then ends"
            )
        return "; ".join(parts)

    def _outputs_left(self) -> str:
        record = self.folder.record()
        if record is None or record.outputs_last is None or not record.leaves_nodes:
            return ""
        if record.finishes_jobs:
            return "the pods of jobs keep their GPUs until their results are collected"
        try:
            alone = time.time() - self.folder.lock.stat().st_mtime
        except OSError:
            return ""
        if (left := round(record.unattended + record.outputs_last - alone)) <= 0:
            return "outputs that were not fetched may have ended with their pods"
        lasts = format_duration(timedelta(seconds=left))
        return f"pods keep the outputs that are not fetched for about {lasts}"

    def _way_back(self, run: RunInfo) -> str:
        if run.state == "damaged":
            return damaged(self.folder)
        if self.folder.is_ending():
            return f"the end of run {run.name} was not finished; {self.hint('down')} finishes it"
        source = StoredSource(self.folder)
        saved = source.as_saved()
        if saved and saved.is_warm and source.last_status().is_warm:
            return (
                f"no reconciler keeps run {run.name}, whose jobs have ended; "
                f"{self.hint('down')} ends its idle machines"
            )
        left = format_duration(timedelta(seconds=round(run.unattended_left or 0)))
        nodes = f"go on for at most {left}" if run.unattended_left else "have run out of time"
        if run.finishes_jobs and run.file:
            has_services = saved is not None and any(node.is_service for node in saved.nodes)
            return (
                f"no reconciler keeps run {run.name}: jobs that have started run to their end"
                f"{f', and services {nodes}' * has_services}; "
                f"{self.hint('wait')} collects the results, "
                f"{start_hint(self.folder)} takes over, {self.hint('down')} ends the run"
            )
        if run.finishes_jobs:
            nodes = f"that are jobs run to their end, while others {nodes}"
        # Rented machines end by their own timers, which `billing_text` describes.
        nodes = "" if run.spend and run.spend.ends_in is not None else f", and its nodes {nodes}"
        if not run.file:
            them = "them" if nodes else "its nodes"
            return (
                f"the Python program of run {run.name} has ended{nodes}; "
                f"start it again, or remove {them} with {end_hint(self.folder)}"
            )
        return (
            f"no reconciler keeps run {run.name}{nodes}; {start_hint(self.folder)} takes over, "
            f"{self.hint('down')} ends {'their machines' if nodes else 'the run'}"
        )


def _refuse_too_many_rows(request: protocol.Request) -> None:
    """Raise RequestRefused for a request so long that the reconciler would hang up on it."""
    has_rows = isinstance(request, protocol.OfRows | protocol.Jobs)
    if has_rows and len(msgspec.json.encode(request)) >= protocol.REQUEST_MAX:
        limit = f"a request holds at most {protocol.REQUEST_MAX} bytes"
        raise RequestRefused(f"{limit}; pass fewer or shorter rows in each call")


def _receive_answer(peer: socket.socket) -> protocol.Answer | socket.socket:
    """Read the reconciler's reply to a request from `peer`.

    If the reply passes a file descriptor, as for an `exec` session, return that as a socket.
    Otherwise return the decoded message.  Raises OSError or DecodeError.
    """
    peer.settimeout(ANSWER_S)
    first, descriptors, flags, _ = socket.recv_fds(peer, 1, 1)
    if descriptors:
        os.set_inheritable(descriptors[0], False)
        session = socket.socket(fileno=descriptors[0])
        session.setblocking(True)
        return session
    if flags & socket.MSG_CTRUNC:
        raise ControlError("this process has too many open files; raise `ulimit -n`")
    line = first + protocol.receive(peer, ANSWER_S)
    answer: protocol.Answer = msgspec.json.decode(line, type=protocol.Answer)
    return answer


def damaged(folder: RunFolder) -> str:
    """Return the message for a run whose `run.json` cannot be read."""
    return f"{folder.path}/run.json is damaged; {start_hint(folder)} finds the machines again"
