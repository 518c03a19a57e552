"""Shows, cordons and drains the hosts of a run from another process."""

import time
from collections.abc import Collection, Iterable, Sequence
from datetime import UTC, datetime, timedelta
from itertools import islice
from math import inf

from msgspec.structs import replace

from cluster_reconciler.actors.results.logs.segments import RotatedLogReader
from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.api.host_reports import HostList
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunEvent, RunStatus
from cluster_reconciler.actors.runs.control.client import waiting
from cluster_reconciler.actors.runs.control.client.connection import ANSWER_TIMEOUT_S, Connection
from cluster_reconciler.actors.runs.control.client.launch import run_subcommand_for_report
from cluster_reconciler.actors.runs.control.errors import (
    ControlError,
    NoAnswer,
    NotReady,
    RequestRefused,
    RunFailed,
)
from cluster_reconciler.actors.runs.control.run_dir.archive import run_id_from_folder
from cluster_reconciler.executors.fleet import NO_OTHER_PROVIDER, Cordon
from cluster_reconciler.executors.support.durations import checked_timeout
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages.codes import FOR_CAPACITY
from cluster_reconciler.messages.money import dollars
lazy from cluster_reconciler.actors.runs.control.client import repeated_failures

ACTIONS: dict[str, Cordon | None] = {"drain": "drained", "gone": "gone", "resume": None}
"""Maps each action of the `hosts` subcommand to the state that it gives a host.  None puts the host
back into use.
"""
POLL_INTERVAL_S = 0.5
NO_CAPACITY_TIMEOUT_S = 3.0
"""The seconds after which a service that finds no free slot counts as stuck."""
_BUSY_JOB_STATES = {"running", "setup"}
_SETTLED_SERVICE_STATES = {"running", "stopped"}
_START_S = waiting.DEFAULT_TIMEOUT.total_seconds()


def send_hosts_request(run: Connection, request: protocol.Hosts | protocol.MarkHosts) -> HostList:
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
                _wait_for_reconciler_exit(run)
            # Raise only if the reconciler is still running.  If it has just exited, fall back to
            # the subprocess below.
            if run.folder.pid() is not None:
                raise
    arguments = ["hosts", f"--run={run_id_from_folder(run.folder)}"]
    if isinstance(request, protocol.MarkHosts):
        action = next(word for word, mark in ACTIONS.items() if mark == request.mark)
        arguments += ["--no-wait", "--", action, *request.hosts]
    return run_subcommand_for_report(arguments, HostList)


def _wait_for_reconciler_exit(run: Connection) -> None:
    """Wait for the reconciler to exit, if its run is ending.

    The reconciler closes its providers before it saves the last results, so for a moment it still
    runs but cannot list hosts.
    """
    deadline = time.monotonic() + ANSWER_TIMEOUT_S
    while run.folder.is_ending() and run.folder.pid() is not None and time.monotonic() < deadline:
        time.sleep(0.05)


def set_host_availability(
    run: Connection, request: protocol.MarkHosts, *, wait: bool, timeout: timedelta | float | None
) -> HostList:
    """Take hosts out of use or put them back, as `request` says, and return the list of hosts.

    When taking hosts out of use, `wait` makes this block until their nodes have moved elsewhere.
    """
    limit = checked_timeout(timeout)
    before = live_status(run) if wait and request.mark == "drained" else None
    news = run.reader_for_new_events()
    answer = send_hosts_request(run, request)
    if not wait or request.mark is None:
        return answer
    there = (node for node in before.nodes if node.host in answer.marked) if before else ()
    services = {node.node for node in there if node.is_service and node.state == "running"}
    moves = _NodeMoveWaiter(run, news, answer, services)
    if request.mark == "gone":
        return moves.wait_until_nodes_running(limit)
    answer = moves.wait_until_hosts_empty(limit)
    moves.wait_until_services_running(services, limit)
    return answer


class _NodeMoveWaiter:
    """Lets a client wait while nodes move to other hosts, after the user has taken their hosts out
    of use.
    """

    def __init__(
        self,
        run: Connection,
        news: RotatedLogReader[RunEvent],
        answer: HostList,
        services: Collection[str],
    ) -> None:
        self._run = run
        self._news = news
        self._answer = answer
        self._began = self._had_room_at = time.monotonic()
        self._failures = repeated_failures.RepeatedFailureCounter(only_waits=True)
        self._hopeless: dict[str | None, str] = {}
        """Maps each node that keeps failing to a message that explains why the client stops waiting
        for it.
        """
        self._reported = set[str]()
        self._leaving = {
            *services,
            *(node for host in answer.changed_hosts() for node in host.nodes),
        }

    def wait_until_hosts_empty(self, limit: timedelta | None) -> HostList:
        """Wait until no nodes are left on the hosts that the user has taken out of use.

        There is no default time limit, because a job may run for days.
        """
        run = self._run
        force = run.hint("hosts drain --force", *self._answer.marked)
        while full := remaining_nodes_text(self._answer):
            if (status := live_status(run)) is None:
                if full := remaining_nodes_text(self._refresh_hosts()):
                    raise NoAnswer(
                        full if run.has_ended() else f"{full}; {run.no_reconciler_message()}"
                    )
                break
            self._report_new_events()
            self._report_rental_prices(status)
            left = {node for host in self._answer.changed_hosts() for node in host.nodes}
            there = [node for node in status.nodes if node.node in left]
            is_held = any(node.is_service and node.state == "running" for node in there)
            staying = [node for host in self._answer.changed_hosts() for node in host.staying]
            stuck = [*services_awaiting_capacity(status), *staying]
            why = status.stalled or self._why_no_capacity(stuck, status)
            if why and (is_held or staying) and limit is None:
                raise NotReady(
                    f"the drain is blocked: {full}\n{why}\n"
                    f"to stop the host's remaining nodes anyway, run {force}",
                    status,
                )
            if self._time_left(limit) <= 0:
                raise NotReady(f"timed out; {full}", status)
            texts = [*(status.silent_hosts or ()), *_provider_delay_messages(there, status)]
            if jobs := [
                node.node for node in there if node.is_job and node.state in _BUSY_JOB_STATES
            ]:
                texts.append(
                    f"waiting for {join_first_few(jobs)} to finish; "
                    f"{force} restarts running jobs instead"
                )
            self._report_once(texts)
            time.sleep(POLL_INTERVAL_S)
            self._refresh_hosts()
        self._report_new_events()
        return self._answer

    def wait_until_services_running(self, names: Collection[str], limit: timedelta | None) -> None:
        """Wait until these service nodes run again, after their old hosts were taken out of use."""
        until = time.monotonic() + min(self._time_left(limit), inf if limit else _START_S)
        while names and (status := live_status(self._run)) and status.run.state == "running":
            self._report_new_events()
            self._report_rental_prices(status)
            down = [
                n
                for n in status.nodes
                if n.node in names and n.state not in _SETTLED_SERVICE_STATES
            ]
            if not down:
                return
            why = self._why_no_capacity(
                [node for node in services_awaiting_capacity(status) if node in names], status
            )
            why = why or next(filter(None, (self._hopeless.get(n.node) for n in down)), "")
            if (why and limit is None) or time.monotonic() > until:
                causes = (f"{n.node}: {cause}" for n in down if (cause := n.error or n.waits_for))
                has, does = ("has", "does") if len(down) == 1 else ("have", "do")
                lead = (
                    f"{join_first_few([n.node for n in down])} {has} left "
                    f"{join_first_few(self._answer.marked)}"
                )
                lines = f"{lead}, but {does} not run again", why, *islice(causes, 3)
                raise NotReady("\n".join(filter(None, lines)), status)
            time.sleep(POLL_INTERVAL_S)

    def _report_new_events(self) -> None:
        """Show the run's new events to the user, and note which nodes keep failing."""
        for event in self._run.report_events(self._news):
            self._reported.add(event.text)
            if why := self._failures.count_failure_and_why_give_up(event):
                self._hopeless[event.node] = why

    def _report_rental_prices(self, status: RunStatus) -> None:
        """Tell the user the price of each machine that was rented for a moving node."""
        self._report_once(
            f"{node.node} has rented a machine on {node.provider} "
            f"for {dollars(node.price)} per hour"
            for node in status.nodes
            if node.price and node.node in self._leaving
        )

    def _report_once(self, texts: Iterable[str]) -> None:
        """Show the user each of these progress messages that has not been shown before."""
        for text in sorted({*texts} - self._reported):
            self._reported.add(text)
            self._run.progress(progress_event(text))

    def wait_until_nodes_running(self, limit: timedelta | None) -> HostList:
        """Wait until the nodes are running again after moving between hosts, and return the updated
        list of hosts.

        Raises NotReady after the timeout `limit`.  If `limit` is None, a default timeout applies,
        and NotReady is also raised when the hosts lack capacity for the nodes.
        """
        while (status := live_status(self._run)) and status.run.state == "running":
            try:
                waiting.wait_after_change(self._run, self._news, timedelta(seconds=POLL_INTERVAL_S))
                return self._refresh_hosts()
            except RunFailed:
                raise
            except NotReady as late:
                stuck = services_awaiting_capacity(late.status)
                if limit is None and (why := self._why_no_capacity(stuck, late.status)):
                    raise NotReady(why, late.status) from None
                if self._time_left(waiting.DEFAULT_TIMEOUT if limit is None else limit) <= 0:
                    raise
        return self._answer

    def _refresh_hosts(self) -> HostList:
        self._answer = replace(
            send_hosts_request(self._run, protocol.Hosts()), marked=self._answer.marked
        )
        return self._answer

    def _time_left(self, limit: timedelta | None) -> float:
        """Return the seconds left of the timeout `limit`, or infinity if there is no timeout."""
        return inf if limit is None else self._began + limit.total_seconds() - time.monotonic()

    def _why_no_capacity(self, nodes: Sequence[str], status: RunStatus) -> str:
        """Return an error if nodes have found no free host for `NO_CAPACITY_TIMEOUT_S`, or ""."""
        if not nodes:
            self._had_room_at = time.monotonic()
        if time.monotonic() <= self._had_room_at + NO_CAPACITY_TIMEOUT_S:
            return ""
        text = f"the other hosts have no capacity for {join_first_few(nodes)}"
        groups = {node.group for node in status.nodes if node.node in nodes}
        has_list = any(group.providers for group in status.groups if group.group in groups)
        return f"{text}, and {NO_OTHER_PROVIDER}" if has_list else text


def services_awaiting_capacity(status: RunStatus) -> list[str]:
    """Return the names of the services that are waiting for a host with free capacity or GPUs.

    A node is left out if another provider in its list is about to be asked.
    """
    passing = {g.group for g in status.groups if any(e.state == "open" for e in g.providers)}
    services = (node for node in status.nodes if node.is_service and node.group not in passing)
    return [node.node for node in services if node.wait_kind in FOR_CAPACITY]


def _provider_delay_messages(nodes: Sequence[NodeView], status: RunStatus) -> list[str]:
    """Return a message for each provider that these services cannot use until its `wait` ends."""
    services = {node.group for node in nodes if node.is_service}
    return [
        f"the nodes of {group.group} can move to {entry.provider} only after its `wait`; "
        "`status` shows the time left"
        for group in status.groups
        for entry in group.providers
        if group.group in services and entry.state == "closed" and entry.opens_in
    ]


def remaining_nodes_text(answer: HostList) -> str:
    """Say which nodes are still on the hosts that were taken out of use, or return "" if none."""
    full = (host for host in answer.changed_hosts() if host.nodes)
    return "; ".join(f"{host.name} still has {join_first_few(host.nodes)}" for host in full)


def progress_event(text: str) -> RunEvent:
    """Create a progress event with this text."""
    return RunEvent(datetime.now(UTC), "progress", None, None, text)


def live_status(run: Connection) -> RunStatus | None:
    """Return the run's status, or None if no reconciler runs."""
    try:
        return run.ask(protocol.Status(details=False), RunStatus)
    except NoAnswer, RequestRefused:
        if run.folder.pid() is not None:
            raise
        return None
