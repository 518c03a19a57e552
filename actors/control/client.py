"""`connect`: the verbs for a run that `up` keeps in another process."""

import os
import socket
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from math import inf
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
    RunFailed,
)
from cluster_reconciler.actors.control.folder import RunFolder
from cluster_reconciler.actors.control.jobs import (
    FETCHING,
    ends_for_lack_of_jobs,
    is_of_jobs,
    is_under_way,
    rerun_command,
    stopped_jobs,
    why_unsuccessful,
)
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
FETCH_S = 60.0
"""For so long after the progress of a fetch, a drain goes on."""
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
    its `logs` and `events`.  One with jobs is always accepted, for its results.  Raises
    RequestRefused.
    """
    return Run(find_run(name, ended=ended, results=True), progress)


class Run:
    """A run of this machine.  It holds nothing open, and outlasts restarts of the reconciler.

    All methods raise ControlError.  A change waits until all nodes run and jobs have begun, unless
    `wait=False`.  Durations are timedeltas or seconds.
    """

    def __init__(
        self, folder: RunFolder, progress: Callable[[RunEvent], None] | None = None
    ) -> None:
        """Use `connect`."""
        self._folder = folder
        self.name = self._readable().info().name
        self._progress = progress or (lambda _: None)

    def hint(self, verb: str, *words: str) -> str:
        """The subcommand for this run as a user would type it here, for messages."""
        return hint(self._readable(), verb, *words)

    # -- reading ----------------------------------------------------------------------------------

    def status(self, node: str | None = None, *, details: bool = True) -> RunStatus:
        """Of all nodes, a group, or one node with its last output.  Without a reconciler it is
        what was stored.  `details`: also ask the providers, which may take three seconds."""
        try:
            status = self._status(details=details)
        except NoAnswer:
            if self._folder.pid() is not None:
                raise
            status = self._folder.last_status()
            status = replace(status, warnings=(self._why_alone(),))
        if node is None:
            return status
        if not (nodes := _named(status, [node])):
            raise unknown_name(node, [group.group for group in status.groups])
        lines = OutputReader(self._readable().path).read(node)[-LAST_LINES:]
        return replace(status, nodes=nodes, output=tuple(lines))

    def _status(self, *, details: bool = False) -> RunStatus:
        """The reconciler's answer, or the results of a run with jobs that has ended."""
        try:
            return self._ask(protocol.Status(details), RunStatus)
        except RequestRefused:
            results = self._readable().results() if self.has_ended() else None
            if results and is_of_jobs(results):
                return results
            raise

    def logs(
        self, *names: str, tail: int | None = None, previous: bool = False, follow: bool = False,
        idle: Callable[[], None] = lambda: None,
    ) -> Iterator[LogLine]:  # fmt: skip
        """The output of these nodes or groups, or of all: of the command's present start, or the
        one before.  `tail` counts for each node.  `follow` goes on until the run has ended, and
        calls `idle` between its looks."""
        folder = self._readable()
        status, reader = folder.last_status(), OutputReader(folder.path)
        groups = [group.group for group in status.groups]
        for name in names:
            if not (name in groups or _named(status, [name]) or reader.attempts(name)):
                raise unknown_name(name, groups)

        def nodes() -> list[str]:
            return sorted({*names, *self.node_names(*names)})

        chosen = {node: reader.starts(node)[::-1][previous:][:1] for node in nodes()}
        if previous and not any(chosen.values()):
            raise RequestRefused("there was no restart, so there is no previous output")
        lines: list[LogLine] = []
        for node, start in chosen.items():
            # A start that has come since the choice is not skipped.
            shown = [
                line
                for line in reader.read(node)
                if (its := (line.attempt, line.life)) in start or (not previous and [its] > start)
            ]
            lines += _last(shown, tail)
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
        """Whether only its `logs`, `events` and results are left."""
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
        self, file: Path | str | RunPlan, *, wait: bool = True, timeout: Span | None = None,
        keep: bool = False,
    ) -> RunStatus:  # fmt: skip
        """Make the run match the file.  A plan is refused if the file or the run has changed.
        `keep`: from now on, the run goes on when its jobs have ended."""
        if isinstance(file, RunPlan):
            return self._change(protocol.Apply(file.file, file.token, keep), wait, timeout)
        return self._change(protocol.Apply(os.path.abspath(file), None, keep), wait, timeout)

    def scale(
        self, counts: Mapping[str, int], *, wait: bool = True, timeout: Span | None = None
    ) -> RunStatus:
        """Set the number of nodes of these groups."""
        return self._change(protocol.Scale(dict(counts)), wait, timeout)

    def restart(self, *names: str, wait: bool = True, timeout: Span | None = None) -> RunStatus:
        """Replace these nodes or groups, a few at a time."""
        return self._change(protocol.Restart(names), wait, timeout)

    def rerun_failed(
        self, *names: str, wait: bool = True, timeout: Span | None = None
    ) -> RunStatus:
        """Run the jobs again that have failed: all, or those among these nodes or groups."""
        if self.has_ended() and (results := self._readable().results()) and results.run.jobs:
            run = results.run
            if run.file:
                again = rerun_command(run.file, *["-d"] * run.background)
                if self._readable().origin().is_command:
                    again = "the same `run` with its `--name` and `--failed`"
                raise RequestRefused(
                    f"run {run.name} has ended; {again} runs its failed jobs again"
                )
        return self._change(protocol.Rerun(names), wait, timeout)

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
        and gives up when a change stalls or a node has failed five times the same way.

        If the run has jobs, wait without a default limit until all have ended, and until the run
        has if it ends with them.  Raises RunFailed unless all have succeeded.
        """
        limit = None if timeout is None else duration("timeout", timeout)
        news, began = self.news(), time.monotonic()
        while True:
            left = None if limit is None else limit - timedelta(seconds=time.monotonic() - began)
            if status := self._wait_for_jobs(news, left):
                if status.run.state == "ended":
                    RunFolder(Path(status.run.folder)).mark_told()
                if why := why_unsuccessful(status):
                    raise RunFailed(why, status)
                return status
            if not (status := self.wait_after(news, left)).run.jobs:
                return status

    def _wait_for_jobs(self, news: Cursor[RunEvent], limit: timedelta | None) -> RunStatus | None:
        """None: there are none, or no more."""
        deadline = time.monotonic() + (inf if limit is None else limit.total_seconds())
        told = ""
        while True:
            began = time.monotonic()
            try:
                status = self._status()
            except NoAnswer:
                results = self._folder.results()
                if self._folder.pid() is not None or not (results and results.run.jobs):
                    raise
                return self.complete_ending()
            if not status.run.jobs and status.run.state != "starting":
                return None
            pause = max(POLL_S, 5 * (time.monotonic() - began))
            self._tell(news)
            goes_on = status.run.state == "running" and not status.ends_with_jobs
            if status.run.state == "ended" or (status.finished and goes_on):
                return status
            held = self._why_held(status)
            if (left := deadline - time.monotonic()) <= 0:
                raise _late([n for n in status.nodes if n.is_job and not n.result], status, held)
            if held and held != told:
                self._progress(RunEvent(datetime.now(UTC), "warning", None, None, held))
            told = held
            time.sleep(min(pause, 2.0, left))

    def _why_held(self, status: RunStatus) -> str:
        """The stopped jobs, with the ways out.  Empty: there is none."""
        if not (stopped := stopped_jobs(status)):
            return ""
        names = stopped
        if len(stopped) > 5:
            names = [*dict.fromkeys(name.rpartition("-")[0] for name in stopped)]
        are, them = ("is", "it") if len(stopped) == 1 else ("are", "them")
        return (
            f"the jobs cannot finish while {_some(stopped)} {are} stopped; "
            f"{self.hint('start', *names)} runs {them}, {self.hint('down')} ends the run"
        )

    def complete_ending(self) -> RunStatus:
        """Carry on with an end that was interrupted, and return the results of the run.  They
        count as untold until the caller says otherwise."""
        self._folder.mark_untold()
        report = self._down(None, abandon_outputs=False)
        if not report.drained or (results := self._readable().results()) is None:
            lines = report.error or "the results are lost", *(f"  {one}" for one in report.left)
            raise ControlError("\n".join([*lines, way_out(self._folder)]))
        return results

    def _tell(self, news: Cursor[RunEvent]) -> list[RunEvent]:
        """Pass the new events on.  At the run's end they move with its folder."""
        news.folder = self._readable().path / "events"
        events = news.read()
        for event in events:
            self._progress(event)
        return events

    def news(self) -> Cursor[RunEvent]:
        """A reader of the events from now on."""
        cursor = Cursor(self._folder.path / "events", RunEvent)
        cursor.read()
        return cursor

    def wait_after(
        self, news: Cursor[RunEvent], timeout: timedelta | None, default: timedelta = WAIT
    ) -> RunStatus:
        """Wait until all nodes run and jobs have begun, with the events from an earlier moment."""
        from cluster_reconciler.actors.control.giving_up import Failures  # noqa: PLC0415 - slow

        deadline = time.monotonic() + (default if timeout is None else timeout).total_seconds()
        failures = Failures(only_waits=True)
        while True:
            began = time.monotonic()
            status = self._status()
            pause, why = max(POLL_S, 5 * (time.monotonic() - began)), status.stalled
            jobs = {node.node for node in status.nodes if node.is_job}
            for event in self._tell(news):
                # A job has its own count of tries, and may wait for the machine of another.
                if event.node not in jobs or (event.kind != "failed" and not is_under_way(status)):
                    why = why or failures.why_give_up(event)
            if status.finished and status.run.state in {"stopping", "ended"}:
                return status
            if ends_for_lack_of_jobs(status):
                if status.run.state == "ended":
                    return status
            elif status.run.state in {"stopping", "ended"}:
                raise RequestRefused(f"run {self.name} is ending")
            elif status.started if jobs else status.converged:
                return status
            if timeout is None and any(map(_has_own_limit, status.nodes)):
                deadline = time.monotonic() + default.total_seconds()
            if why and timeout is None:
                raise NotReady(why, status)
            if (left := deadline - time.monotonic()) <= 0:
                calm = {"running", "stopped", "queued"}
                raise _late(
                    [n for n in status.nodes if n.state not in calm and not n.result], status
                )
            time.sleep(min(pause, 2.0, left))

    def down(self, timeout: Span | None = None, *, abandon_outputs: bool = False) -> DownReport:
        """End all nodes and the run, and wait for that.  If no reconciler runs, one is started for
        it.  `timeout` ends only the wait; the default is longer than the drain may take, and grows
        while outputs arrive.  `abandon_outputs`: do not wait for those."""
        self._folder.mark_told()
        return self._down(timeout, abandon_outputs=abandon_outputs)

    def _down(self, timeout: Span | None, *, abandon_outputs: bool) -> DownReport:
        folder, record, news = self._folder, self._folder.record(), self.news()
        default = (record.drain_seconds if record else 0) + ANSWER_S
        limit = duration("timeout", default if timeout is None else timeout)
        deadline, tries, error = time.monotonic() + limit.total_seconds(), 0, None
        if self.has_ended():
            return DownReport(self.name, True)
        if why := folder.why_too_new():
            raise RequestRefused(why)
        if record and not record.file and folder.pid() is None and not abandon_outputs:
            self._refuse_to_forget_outputs()
        folder.mark_ending()
        asked: int | None = None
        # The open file tells this run from a later one in the same place.
        with suppress(FileNotFoundError), folder.lock.open("ab") as lock:
            while True:
                pid, record = folder.pid(), folder.record()
                if not os.path.samestat(os.fstat(lock.fileno()), folder.lock.stat()):
                    break
                if any(x.text.startswith(FETCHING) for x in self._tell(news)) and timeout is None:
                    deadline = max(deadline, time.monotonic() + FETCH_S + ANSWER_S)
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
                    self._ask_to_end(protocol.Down(abandon_outputs))
                if time.monotonic() > deadline:
                    late = f"not all nodes have ended within {format_duration(limit)}"
                    return DownReport(self.name, False, error=f"{late}; the reconciler goes on")
                time.sleep(POLL_S / 2)
        return self._ended(news)

    def _ended(self, news: Cursor[RunEvent]) -> DownReport:
        """The results, and the events after the last look, have moved with the folder."""
        results = None
        if ended := next((f for f in ended_runs() if id_of(f) == id_of(self._folder)), None):
            news.folder = ended.path / "events"
            for event in news.read():
                self._progress(event)
            results = ended.results()
        return DownReport(self.name, True, unfetched=results.unfetched if results else ())

    def _refuse_to_forget_outputs(self) -> None:
        """`gc` removes the machines of a run that is forgotten, and fetches nothing."""
        status = self._folder.last_status()
        groups = {group.group for group in status.groups if group.outputs_to}
        if owing := [n.node for n in status.nodes if n.group in groups and n.machine]:
            raise RequestRefused(
                f"the Python program of run {self.name} has ended before it fetched the outputs of "
                f"{_some(owing)}; start it again, or give them up with "
                f"{self.hint('down --abandon-outputs')}"
            )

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

    def _ask_to_end(self, request: protocol.Down) -> None:
        try:
            self._ask(request, protocol.Done)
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


def way_out(folder: RunFolder) -> str:
    """What to do when a drain has left machines that may have outputs."""
    again, abandon = hint(folder, "down"), hint(folder, "down --abandon-outputs")
    return f"{again} tries again; {abandon} ends the machines without their outputs"


def _has_own_limit(node: NodeView) -> bool:
    """A setup and a fetch may take far longer than a start."""
    is_fetched = (node.waits_for or "").startswith("the fetch of its outputs: ") and not node.error
    return is_fetched or (node.state == "setup" and not node.last_failure)


def _some(names: Sequence[str]) -> str:
    return ", ".join(names[:5]) + f" and {len(names) - 5} more" * (len(names) > 5)


def _late(nodes: Sequence[NodeView], status: RunStatus, more: str = "") -> NotReady:
    named = _some([node.node for node in sorted(nodes, key=lambda node: node.state == "queued")])
    text = f"the time is up; waiting for {named or 'the reconciler'}"
    return NotReady(f"{text}\n{more}" if more else text, status)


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
