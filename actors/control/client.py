"""`connect`: the verbs for a run that `up` keeps in another process."""

import os
import socket
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from cluster_reconciler.actors.control import protocol
from cluster_reconciler.actors.control.archive import archive, ended_runs, id_of, is_archived
from cluster_reconciler.actors.control.errors import (
    ControlError,
    NoAnswer,
    NotReady,
    RequestRefused,
)
from cluster_reconciler.actors.control.folder import RunFolder
from cluster_reconciler.actors.control.journal import EventReader, OutputReader, by_time
from cluster_reconciler.actors.control.launch import Launch
from cluster_reconciler.actors.control.reports import (
    DownReport,
    LogLine,
    NodeView,
    RunEvent,
    RunPlan,
    RunStatus,
)
from cluster_reconciler.actors.control.segments import Cursor
from cluster_reconciler.actors.control.selection import end_hint, find_run, hint, start_hint
from cluster_reconciler.executors.durations import duration, format_duration

HELLO_S, ANSWER_S = 5.0, 75.0
"""The greeting needs only a thread.  An answer may wait for the start, and for the driver."""
POLL_S = 0.1
WAIT = timedelta(minutes=10)
LAST_LINES = 10
_STEPS = {"stage", "destroyed", "diverged"}

T = TypeVar("T")
Span = timedelta | float


def connect(
    name: str | None = None,
    *,
    progress: Callable[[RunEvent], None] | None = None,
    ended: bool = False,
) -> "Run":
    """The run of this name, or the one that the command line would choose in this directory.

    `progress` gets the events while a call waits.  `ended`: also accept a run that has ended, for
    its `logs` and `events`.  Raises RequestRefused.
    """
    return Run(find_run(name, ended=ended), progress)


class Run:
    """A run of this machine.  It holds nothing open, and outlasts restarts of the reconciler.

    All methods raise ControlError.  A change waits as `wait` does, unless `wait=False`.  Durations
    are timedeltas or seconds.
    """

    def __init__(
        self, folder: RunFolder, progress: Callable[[RunEvent], None] | None = None
    ) -> None:
        """Use `connect`."""
        self.name = folder.info().name
        self._folder = folder
        self._progress = progress or (lambda _: None)

    def hint(self, verb: str, *words: str) -> str:
        """The subcommand for this run as a user would type it here, for messages."""
        return hint(self._folder, verb, *words)

    # -- reading ----------------------------------------------------------------------------------

    def status(self, node: str | None = None, *, details: bool = True) -> RunStatus:
        """Of all nodes, a group, or one node with its last output.  Without a reconciler it is
        what was stored.  `details`: also ask the providers, which may take three seconds."""
        try:
            status = self._ask(protocol.Status(details), RunStatus)
        except NoAnswer:
            if self._folder.pid() is not None:
                raise
            status = self._folder.last_status()
            status = replace(status, warnings=(self._why_alone(),))
        if node is None:
            return status
        if not (nodes := _named(status, [node])):
            raise unknown_name(node, [group.group for group in status.groups])
        lines = OutputReader(self._folder.path).read(node)[-LAST_LINES:]
        return replace(status, nodes=nodes, output=tuple(lines))

    def logs(
        self, *names: str, tail: int | None = None, previous: bool = False, follow: bool = False,
        idle: Callable[[], None] = lambda: None,
    ) -> Iterator[LogLine]:  # fmt: skip
        """The output of these nodes or groups, or of all: of the present attempt, or the one
        before.  `tail` counts for each node.  `follow` goes on until the run has ended, and calls
        `idle` between its looks."""
        folder = self._readable()
        status, reader = folder.last_status(), OutputReader(folder.path)
        groups = [group.group for group in status.groups]
        for name in names:
            if not (name in groups or _named(status, [name]) or reader.attempts(name)):
                raise unknown_name(name, groups)

        def nodes() -> list[str]:
            return sorted({*names, *self.node_names(*names)})

        chosen = {node: reader.attempts(node)[::-1][previous:][:1] for node in nodes()}
        if previous and not any(chosen.values()):
            raise RequestRefused("there was no restart, so there is no previous output")
        lines: list[LogLine] = []
        for node, attempt in chosen.items():
            skipped = {*reader.attempts(node)} - {*attempt} if attempt or previous else set()
            lines += _last([x for x in reader.read(node) if x.attempt not in skipped], tail)
        if previous or not follow:
            return iter(by_time(lines))

        def read() -> list[LogLine]:
            reader.folder = self._readable().path
            return by_time(line for node in {*chosen, *nodes()} for line in reader.read(node))

        return self._follow(by_time(lines), read, idle)

    def node_names(self, *names: str) -> list[str]:
        """The nodes of these groups, or all, as stored last.  It never waits for the reconciler."""
        return [node.node for node in _named(self._readable().last_status(), names)]

    def events(
        self, *names: str, tail: int | None = None, steps: bool = False, follow: bool = False,
        idle: Callable[[], None] = lambda: None,
    ) -> Iterator[RunEvent]:  # fmt: skip
        """What has happened, also under earlier reconcilers.  `steps`: also each step of a start or
        stop.  The other arguments are those of `logs`."""
        folder = self._readable()
        reader, status = EventReader(folder.path), folder.last_status()

        def read() -> list[RunEvent]:
            reader.folder = self._readable().path
            shown = (event for event in reader.read() if steps or event.kind not in _STEPS)
            return [x for x in shown if not names or x.kind == "dropped" or _names_of(x) & {*names}]

        past = read()
        for name in names:
            if not _named(status, [name]) and not any(name in _names_of(one) for one in past):
                raise unknown_name(name, [group.group for group in status.groups])
        past = _last(past, tail)
        return self._follow(past, read, idle) if follow else iter(past)

    def _follow(
        self, past: list[T], read: Callable[[], list[T]], idle: Callable[[], None]
    ) -> Iterator[T]:
        yield from past
        while not self.has_ended():
            idle()
            time.sleep(POLL_S)
            yield from read()
        yield from read()  # A slow reader finds the rest in the folder of the ended run.

    def has_ended(self) -> bool:
        """Whether only its `logs` and `events` are left."""
        return is_archived(self._folder) or not self._folder.path.exists()

    def _readable(self) -> RunFolder:
        """The folder with the run's output and events, also after its end."""
        if self._folder.path.exists():
            return self._folder
        return next((f for f in ended_runs() if id_of(f) == id_of(self._folder)), self._folder)

    def plan(self, file: Path | str) -> RunPlan:
        """What `apply` would do with this file now."""
        return self._ask(protocol.Plan(os.path.abspath(file)), RunPlan)

    # -- changing ---------------------------------------------------------------------------------

    def apply(
        self, file: Path | str | RunPlan, *, wait: bool = True, timeout: Span | None = None
    ) -> RunStatus:
        """Make the run match the file.  A plan is refused if the file or the run has changed."""
        if isinstance(file, RunPlan):
            return self._change(protocol.Apply(file.file, file.token), wait, timeout)
        return self._change(protocol.Apply(os.path.abspath(file)), wait, timeout)

    def scale(
        self, counts: Mapping[str, int], *, wait: bool = True, timeout: Span | None = None
    ) -> RunStatus:
        """Set the number of nodes of these groups."""
        return self._change(protocol.Scale(dict(counts)), wait, timeout)

    def restart(self, *names: str, wait: bool = True, timeout: Span | None = None) -> RunStatus:
        """Replace these nodes or groups, a few at a time."""
        return self._change(protocol.Restart(names), wait, timeout)

    def stop(self, *names: str, wait: bool = True, timeout: Span | None = None) -> RunStatus:
        """End these nodes or groups with their machines, until `start`."""
        return self._change(protocol.Stop(names), wait, timeout)

    def start(self, *names: str, wait: bool = True, timeout: Span | None = None) -> RunStatus:
        """Start stopped nodes or groups again."""
        return self._change(protocol.Start(names), wait, timeout)

    def _change(self, request: protocol.Request, wait: bool, timeout: Span | None) -> RunStatus:
        limit = None if timeout is None else duration("timeout", timeout)
        news = self.news()
        self._ask(request, protocol.Done)
        return self.wait_after(news, limit) if wait else self.status(details=False)

    # -- waiting ----------------------------------------------------------------------------------

    def wait(self, timeout: Span | None = None) -> RunStatus:
        """Wait until all nodes run, or raise NotReady.  Without a timeout it waits ten minutes,
        and gives up when a change stalls or a node has failed five times the same way."""
        limit = None if timeout is None else duration("timeout", timeout)
        return self.wait_after(self.news(), limit)

    def news(self) -> Cursor[RunEvent]:
        """A reader of the events from now on."""
        cursor = Cursor(self._folder.path / "events", RunEvent)
        cursor.read()
        return cursor

    def wait_after(
        self, news: Cursor[RunEvent], timeout: timedelta | None, default: timedelta = WAIT
    ) -> RunStatus:
        """`wait`, with the events from an earlier moment on."""
        from cluster_reconciler.actors.control.giving_up import Failures  # noqa: PLC0415 - slow

        deadline = time.monotonic() + (default if timeout is None else timeout).total_seconds()
        failures = Failures(only_waits=True)
        while True:
            began = time.monotonic()
            status = self._ask(protocol.Status(details=False), RunStatus)
            pause, why = max(POLL_S, 5 * (time.monotonic() - began)), status.stalled
            for event in news.read():
                self._progress(event)
                why = why or failures.why_give_up(event)
            if status.run.state == "stopping":
                raise RequestRefused(f"run {self.name} is ending")
            if status.converged:
                return status
            if why and timeout is None:
                raise NotReady(why, status)
            if (left := deadline - time.monotonic()) <= 0:
                late = [n.node for n in status.nodes if n.state not in {"running", "stopped"}]
                named = ", ".join(late[:5]) + f" and {len(late) - 5} more" * (len(late) > 5)
                raise NotReady(f"the time is up; waiting for {named or 'the reconciler'}", status)
            time.sleep(min(pause, 2.0, left))

    def down(self, timeout: Span | None = None) -> DownReport:
        """End all nodes and the run, and wait for that.  If no reconciler runs, one is started for
        it.  `timeout` ends only the wait; the default is longer than the drain may take."""
        folder, record, news = self._folder, self._folder.record(), self.news()
        default = (record.drain_seconds if record else 0) + ANSWER_S
        limit = duration("timeout", default if timeout is None else timeout)
        deadline, tries, error = time.monotonic() + limit.total_seconds(), 0, None
        if self.has_ended():
            return DownReport(self.name, True)
        if why := folder.why_too_new():
            raise RequestRefused(why)
        folder.mark_ending()
        asked: int | None = None
        # The open file tells this run from a later one in the same place.
        with suppress(FileNotFoundError), folder.lock.open("ab") as lock:
            while True:
                pid, record = folder.pid(), folder.record()
                if not os.path.samestat(os.fstat(lock.fileno()), folder.lock.stat()):
                    break
                for event in news.read():
                    self._progress(event)
                if pid is None:
                    if record and record.error and (tries or asked is not None):
                        return DownReport(self.name, False, record.left, record.error)
                    if record and not record.file:
                        return self._forget()
                    if error or tries == 3:
                        return DownReport(self.name, False, error=error or self._why_alone())
                    tries += 1
                    error = Launch([f"--finish={folder.path}"]).error(deadline - time.monotonic())
                elif pid != asked:
                    asked, error = pid, None
                    self._ask_to_end()
                if time.monotonic() > deadline:
                    late = f"not all nodes have ended within {format_duration(limit)}"
                    return DownReport(self.name, False, error=f"{late}; the reconciler goes on")
                time.sleep(POLL_S / 2)
        self._tell_last(news)
        return DownReport(self.name, True)

    def _tell_last(self, news: Cursor[RunEvent]) -> None:
        """The events after the last look have moved with the folder."""
        if ended := next((f for f in ended_runs() if id_of(f) == id_of(self._folder)), None):
            news.folder = ended.path / "events"
            for event in news.read():
                self._progress(event)

    def _forget(self) -> DownReport:
        """End the run of a program that is gone.  Its providers cannot be made without it."""
        folder = self._folder
        nodes = (node for node in folder.last_status().nodes if node.state != "stopped")
        left = tuple(f"{n.node} at provider {n.provider}: {n.machine or 'unknown'}" for n in nodes)
        if not folder.acquire(create=False):
            raise RequestRefused(f"run {self.name} has just been started again; try again")
        archive(folder)
        folder.release()
        error = (
            f"the Python program of run {self.name} has ended without removing its machines; "
            "start it again, or remove them with `gc --yes` (for other hosts: `gc FILE --yes`)"
        )
        return DownReport(self.name, not left, left, error if left else None)

    def _ask_to_end(self) -> None:
        try:
            self._ask(protocol.Down(), protocol.Done)
        except NoAnswer as error:
            if self._folder.pid() is not None:
                raise NoAnswer(f"{error}.  The run ends as soon as a reconciler works") from None
        except RequestRefused:
            pass  # It has ended.  Or it is of another version, and acts on the mark.

    # -- the socket -------------------------------------------------------------------------------

    def _ask(self, request: protocol.Request, kind: type[T]) -> T:
        deadline = time.monotonic() + HELLO_S
        while (answer := self._try(request)) is None:
            pid = self._folder.pid()
            if self.has_ended():
                raise RequestRefused(f"run {self.name} has ended")
            if pid is None and (why := self._folder.why_too_new()):
                raise RequestRefused(why)
            if pid is None:
                raise NoAnswer(self._why_alone())
            if time.monotonic() > deadline:
                raise NoAnswer(
                    f"the reconciler of run {self.name} does not answer: it may be paused; "
                    f"continue it with `kill -CONT {pid or 'PID'}`, "
                    f"or kill it and run {self._start_again()}"
                )
            time.sleep(POLL_S / 2)
        if isinstance(answer, protocol.Failed):
            raise (RequestRefused if answer.refused else ControlError)(answer.error)
        assert isinstance(answer, kind), f"the reconciler answered {type(answer)}"
        return answer

    def _try(self, request: protocol.Request) -> protocol.Answer | None:
        """None: there was no answer, and the request can be repeated."""
        is_sent = False
        try:
            with socket.socket(socket.AF_UNIX) as peer:
                peer.settimeout(HELLO_S)
                with protocol.socket_path(self._folder.path) as path:
                    peer.connect(path)
                if not protocol.is_own(peer):
                    raise RequestRefused(f"run {self.name} is another user's; ask as that user")
                hello = msgspec.json.decode(protocol.receive(peer, HELLO_S), type=protocol.Hello)
                if hello.version != protocol.VERSION:
                    raise RequestRefused(
                        f"another version keeps run {self.name}; use that one, or end the "
                        f"reconciler with `kill` and run {self._start_again()}"
                    )
                protocol.send(peer, request, HELLO_S)
                is_sent = True
                line = protocol.receive(peer, ANSWER_S)
                answer: protocol.Answer = msgspec.json.decode(line, type=protocol.Answer)
                return answer
        except UnicodeError:
            raise RequestRefused("a name is no text; write it in UTF-8") from None
        except (OSError, msgspec.DecodeError):
            if not is_sent or isinstance(request, protocol.Status | protocol.Plan | protocol.Down):
                return None
            raise NoAnswer(
                f"the reconciler of run {self.name} has not confirmed the change; "
                f"{self.hint('status')} shows whether it was made"
            ) from None

    def _start_again(self) -> str:
        return start_hint(self._folder) if self._folder.origin().file else "its program"

    def _why_alone(self) -> str:
        run = self._folder.info()
        if run.state == "damaged":
            return damaged(self._folder)
        if self._folder.is_ending():
            return f"the end of run {run.name} was not finished; {self.hint('down')} finishes it"
        left = format_duration(timedelta(seconds=round(run.unattended_left or 0)))
        nodes = f"go on for at most {left}" if run.unattended_left else "have run out of time"
        if not run.file:
            return (
                f"the Python program of run {run.name} has ended, and its nodes {nodes}; "
                f"start it again, or remove them with {end_hint(self._folder)}"
            )
        return (
            f"no reconciler keeps run {run.name}, and its nodes {nodes}; "
            f"{start_hint(self._folder)} takes over, {self.hint('down')} ends their machines"
        )


def damaged(folder: RunFolder) -> str:
    """The message for a folder whose record cannot be read."""
    return f"{folder.path}/run.json is damaged; {start_hint(folder)} finds the machines again"


def unknown_name(name: str, groups: Sequence[str]) -> RequestRefused:
    """The error for a name that is neither a node nor a group."""
    known = ", ".join(groups) or "none"
    return RequestRefused(f"there is no node or group {name}; the groups are: {known}")


def _named(status: RunStatus, names: Sequence[str]) -> tuple[NodeView, ...]:
    return tuple(n for n in status.nodes if not names or n.node in names or n.group in names)


def _names_of(event: RunEvent) -> set[str]:
    return {event.node, event.node.rpartition("-")[0]} if event.node else set()


def _last(items: list[T], count: int | None) -> list[T]:
    return items if count is None else items[max(0, len(items) - count) :]
