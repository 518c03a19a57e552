"""Shows, cordons and drains the hosts of a run from another process."""

import time
from collections.abc import Collection, Sequence
from datetime import UTC, datetime, timedelta
from itertools import islice
from math import inf

from msgspec.structs import replace

from cluster_reconciler.actors.control.api import protocol
from cluster_reconciler.actors.control.api.host_reports import HostList
from cluster_reconciler.actors.control.api.reports import RunEvent, RunStatus
from cluster_reconciler.actors.control.client import waiting
from cluster_reconciler.actors.control.client.connection import ANSWER_S, Connection
from cluster_reconciler.actors.control.client.launch import report_of
from cluster_reconciler.actors.control.client.teardown import silent_hosts
from cluster_reconciler.actors.control.errors import (
    ControlError,
    NoAnswer,
    NotReady,
    RequestRefused,
    RunFailed,
)
from cluster_reconciler.actors.control.run_dir.archive import id_of
from cluster_reconciler.actors.logs.segments import Cursor
from cluster_reconciler.executors.durations import checked_timeout
from cluster_reconciler.executors.fleet import Cordon
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages.codes import FOR_CAPACITY

ACTIONS: dict[str, Cordon | None] = {"drain": "drained", "gone": "gone", "resume": None}
"""Maps each action of the `hosts` subcommand to the state that it gives a host.  None puts the host
back into use.
"""
LOOK_S = 0.5
NO_ROOM_S = 3.0
"""The seconds after which a service that finds no free slot counts as stuck."""
_AT_WORK = {"running", "setup"}
_AT_REST = {"running", "stopped"}
_START_S = waiting.WAIT.total_seconds()


def ask(run: Connection, request: protocol.Hosts | protocol.MarkHosts) -> HostList:
    """Ask the run's reconciler to list its hosts or to change their state, and return the resulting
    list.

    If the reconciler is not running, this runs the `hosts` subcommand in a subprocess instead.
    That subcommand talks to the providers directly.
    """
    if run.folder.pid() is not None:
        try:
            return run.ask(request, HostList)
        except ControlError as error:
            is_provider_error = not isinstance(error, NoAnswer | RequestRefused)
            if is_provider_error and isinstance(request, protocol.Hosts):
                _await_exit(run)
            if run.folder.pid() is not None:  # Otherwise it has just ended, as after its last job.
                raise
    arguments = ["hosts", f"--run={id_of(run.folder)}"]
    if isinstance(request, protocol.MarkHosts):
        action = next(word for word, mark in ACTIONS.items() if mark == request.mark)
        arguments += ["--no-wait", "--", action, *request.hosts]
    return report_of(arguments, HostList)


def _await_exit(run: Connection) -> None:
    """Wait for the reconciler to exit, if its run is ending.

    The reconciler closes its providers before it saves the last results, so for a moment it still
    runs but cannot list hosts.
    """
    deadline = time.monotonic() + ANSWER_S
    while run.folder.is_ending() and run.folder.pid() is not None and time.monotonic() < deadline:
        time.sleep(0.05)


def set_cordon(
    run: Connection, request: protocol.MarkHosts, *, wait: bool, timeout: timedelta | float | None
) -> HostList:
    """Take hosts out of use or put them back, as `request` says, and return the list of hosts.

    When taking hosts out of use, `wait` makes this block until their nodes have moved elsewhere.
    """
    limit = checked_timeout(timeout)
    before = status_of(run) if wait and request.mark == "drained" else None
    news = run.news()
    answer = ask(run, request)
    if not wait or request.mark is None:
        return answer
    moves = _Moves(run, news, answer)
    if request.mark == "gone":
        return moves.await_running(limit)
    there = (node for node in before.nodes if node.host in answer.marked) if before else ()
    services = {node.node for node in there if node.is_service and node.state == "running"}
    answer = moves.await_empty(limit)
    moves.await_services(services, limit)
    return answer


class _Moves:
    """Lets a client wait while nodes move to other hosts, after the user has taken their hosts out
    of use.
    """

    def __init__(self, run: Connection, news: Cursor[RunEvent], answer: HostList) -> None:
        from cluster_reconciler.actors.control.client import repeated_failures  # noqa: PLC0415 - slow

        self._run = run
        self._news = news
        self._answer = answer
        self._began = self._had_room_at = time.monotonic()
        self._failures = repeated_failures.RepeatedFailures(only_waits=True)
        self._hopeless: dict[str | None, str] = {}
        """Maps each node that keeps failing to a message that explains why the client stops waiting
        for it.
        """

    def await_empty(self, limit: timedelta | None) -> HostList:
        """Wait until no nodes are left on the hosts that are being drained.

        There is no default time limit, because a job may run for days.
        """
        run = self._run
        reported = set[str]()
        force = run.hint("hosts drain --force", *self._answer.marked)
        while full := not_empty(self._answer):
            if (status := status_of(run)) is None:
                if full := not_empty(self._look()):
                    raise NoAnswer(
                        full if run.has_ended() else f"{full}; {run.no_reconciler_message()}"
                    )
                break
            reported |= {event.text for event in self._report()}
            left = {node for host in self._answer.of_marked() for node in host.nodes}
            there = [node for node in status.nodes if node.node in left]
            is_held = any(node.is_service and node.state == "running" for node in there)
            staying = [node for host in self._answer.of_marked() for node in host.staying]
            why = status.stalled or self._lack_of_room([*waiting_for_capacity(status), *staying])
            if why and (is_held or staying) and limit is None:
                raise NotReady(f"{full}\n{why}\n{force} stops the rest anyway", status)
            if self._time_left(limit) <= 0:
                raise NotReady(f"the time is up; {full}", status)
            texts = silent_hosts(status)
            if jobs := [node.node for node in there if node.is_job and node.state in _AT_WORK]:
                texts.append(f"waits for the end of {some(jobs)}; {force} starts jobs anew")
            for text in sorted({*texts} - reported):
                run.progress(note(text))
            reported.update(texts)
            time.sleep(LOOK_S)
            self._look()
        self._report()
        return self._answer

    def await_services(self, names: Collection[str], limit: timedelta | None) -> None:
        """Wait until these service nodes, which have left the drained hosts, are running on other
        hosts.
        """
        until = time.monotonic() + min(self._time_left(limit), inf if limit else _START_S)
        while names and (status := status_of(self._run)) and status.run.state == "running":
            self._report()
            down = [n for n in status.nodes if n.node in names and n.state not in _AT_REST]
            if not down:
                return
            why = self._lack_of_room(
                [node for node in waiting_for_capacity(status) if node in names]
            )
            why = why or next(filter(None, (self._hopeless.get(n.node) for n in down)), "")
            if (why and limit is None) or time.monotonic() > until:
                causes = (f"{n.node}: {cause}" for n in down if (cause := n.error or n.waits_for))
                has, does = ("has", "does") if len(down) == 1 else ("have", "do")
                lead = f"{some([n.node for n in down])} {has} left {some(self._answer.marked)}"
                lines = f"{lead}, but {does} not run again", why, *islice(causes, 3)
                raise NotReady("\n".join(filter(None, lines)), status)
            time.sleep(LOOK_S)

    def _report(self) -> Sequence[RunEvent]:
        events = [*self._run.report_events(self._news)]
        for event in events:
            if why := self._failures.why_give_up(event):
                self._hopeless[event.node] = why
        return events

    def await_running(self, limit: timedelta | None) -> HostList:
        """Wait until the nodes are running again after moving between hosts, and return the updated
        list of hosts.

        Raises NotReady after the timeout `limit`.  If `limit` is None, a default timeout applies,
        and NotReady is also raised when the hosts lack room for the nodes.
        """
        while (status := status_of(self._run)) and status.run.state == "running":
            try:
                waiting.wait_after(self._run, self._news, timedelta(seconds=LOOK_S))
                return self._look()
            except RunFailed:
                raise
            except NotReady as late:
                if limit is None and (why := self._lack_of_room(waiting_for_capacity(late.status))):
                    raise NotReady(why, late.status) from None
                if self._time_left(waiting.WAIT if limit is None else limit) <= 0:
                    raise
        return self._answer

    def _look(self) -> HostList:
        self._answer = replace(ask(self._run, protocol.Hosts()), marked=self._answer.marked)
        return self._answer

    def _time_left(self, limit: timedelta | None) -> float:
        return inf if limit is None else self._began + limit.total_seconds() - time.monotonic()

    def _lack_of_room(self, nodes: Sequence[str]) -> str:
        if not nodes:
            self._had_room_at = time.monotonic()
        is_lasting = time.monotonic() > self._had_room_at + NO_ROOM_S
        return f"the other hosts have no room for {some(nodes)}" if is_lasting else ""


def waiting_for_capacity(status: RunStatus) -> list[str]:
    """Return the names of the services that are waiting for a host with free capacity or GPUs."""
    return [n.node for n in status.nodes if n.is_service and n.wait_kind in FOR_CAPACITY]


def not_empty(answer: HostList) -> str:
    """Describe which nodes are still on the hosts being drained, or return "" if there are none."""
    full = (host for host in answer.of_marked() if host.nodes)
    return "; ".join(f"{host.name} still has {some(host.nodes)}" for host in full)


def note(text: str) -> RunEvent:
    """Create a progress event with this text."""
    return RunEvent(datetime.now(UTC), "progress", None, None, text)


def status_of(run: Connection) -> RunStatus | None:
    """Return the run's status, or None if no reconciler runs."""
    try:
        return run.ask(protocol.Status(details=False), RunStatus)
    except (NoAnswer, RequestRefused):
        if run.folder.pid() is not None:
            raise
        return None
