"""Shows and marks the hosts of a run from another process."""

import time
from datetime import UTC, datetime, timedelta
from math import inf

from msgspec.structs import replace

from cluster_reconciler.actors.control import protocol, waiting
from cluster_reconciler.actors.control.archive import id_of
from cluster_reconciler.actors.control.connection import Connection
from cluster_reconciler.actors.control.errors import NoAnswer, NotReady, RequestRefused
from cluster_reconciler.actors.control.host_reports import HostList
from cluster_reconciler.actors.control.jobs import some
from cluster_reconciler.actors.control.launch import report_of
from cluster_reconciler.actors.control.reports import RunEvent, RunStatus
from cluster_reconciler.actors.control.segments import Cursor
from cluster_reconciler.executors.durations import duration
from cluster_reconciler.executors.fleet import HostMark

ACTIONS: dict[str, HostMark | None] = {"drain": "drained", "gone": "gone", "resume": None}
"""The words of the command line."""
LOOK_S = 0.5
_AT_WORK = {"running", "setup"}


def ask(run: Connection, request: protocol.Hosts | protocol.MarkHosts) -> HostList:
    """Without a reconciler the command line is asked, because it makes the run's providers."""
    if run.folder.pid() is None:
        words = ["hosts", f"--run={id_of(run.folder)}"]
        if isinstance(request, protocol.MarkHosts):
            action = next(word for word, mark in ACTIONS.items() if mark == request.mark)
            words += ["--no-wait", "--", action, *request.hosts]
        return report_of(words, HostList)
    return run.ask(request, HostList)


def mark(
    run: Connection, request: protocol.MarkHosts, *, wait: bool, timeout: timedelta | float | None
) -> HostList:
    """See `Run.drain_hosts` and `Run.declare_gone`."""
    limit = None if timeout is None else duration("timeout", timeout)
    news, answer = run.news(), ask(run, request)
    if not wait or request.mark is None:
        return answer
    if request.mark == "drained":
        return _await_empty(run, answer, news, limit)
    if (status := status_of(run)) is None or status.run.state != "running":
        return answer
    waiting.wait_after(run, news, limit)
    return _again(run, answer)


def _await_empty(
    run: Connection, answer: HostList, news: Cursor[RunEvent], limit: timedelta | None
) -> HostList:
    """There is no default limit, because a job may run for days."""
    deadline, told = time.monotonic() + (inf if limit is None else limit.total_seconds()), ""
    while full := not_empty(answer):
        if (status := status_of(run)) is None:
            if full := not_empty(answer := _again(run, answer)):
                raise NoAnswer(full if run.has_ended() else f"{full}; {run.why_alone()}")
            break
        run.tell(news)
        force = run.hint("hosts drain --force", *answer.marked)
        if status.stalled and limit is None:
            raise NotReady(f"{full}\n{status.stalled}\n{force} stops them anyway", status)
        if time.monotonic() > deadline:
            raise NotReady(f"the time is up; {full}", status)
        left = {node for host in answer.of_marked() for node in host.nodes}
        jobs = [n.node for n in status.nodes if n.node in left and n.is_job and n.state in _AT_WORK]
        if jobs and not told:
            told = f"waits for the end of {some(jobs)}; {force} starts jobs anew on other hosts"
            run.progress(note(told))
        time.sleep(LOOK_S)
        answer = _again(run, answer)
    run.tell(news)
    return answer


def _again(run: Connection, answer: HostList) -> HostList:
    try:
        return replace(ask(run, protocol.Hosts()), marked=answer.marked)
    except (NoAnswer, RequestRefused):
        if run.folder.pid() is not None:
            raise
        # The reconciler has ended in this moment, as it does after its last job.
        return replace(ask(run, protocol.Hosts()), marked=answer.marked)


def not_empty(answer: HostList) -> str:
    """Which nodes the marked hosts still have.  Empty: none."""
    full = (host for host in answer.of_marked() if host.nodes)
    return "; ".join(f"{host.name} still has {some(host.nodes)}" for host in full)


def note(text: str) -> RunEvent:
    """A line of progress."""
    return RunEvent(datetime.now(UTC), "progress", None, None, text)


def status_of(run: Connection) -> RunStatus | None:
    """None: no reconciler runs."""
    try:
        return run.ask(protocol.Status(details=False), RunStatus)
    except (NoAnswer, RequestRefused):
        if run.folder.pid() is not None:
            raise
        return None
