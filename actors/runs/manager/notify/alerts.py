"""Derives alerts for the user from a run's status and events."""

import os
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta

from msgspec import Struct

from cluster_reconciler.actors.reports.changes import StuckRollout
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.runs.control.api import costs
from cluster_reconciler.actors.runs.control.api.jobs import (
    is_budget_spent,
    job_counts_text,
    job_nodes,
    machines_kept_for_reuse,
    uses_provider_lists,
)
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunStatus, SpendView
from cluster_reconciler.actors.runs.control.run_dir.pass_waits import (
    UnfinishedWait,
    describe_stalled_waits,
)
from cluster_reconciler.actors.runs.manager.notify.notification import Alert
from cluster_reconciler.actors.runs.shape_files.schema.notify_targets import Event
from cluster_reconciler.actors.system.text import counted, short_name_list
from cluster_reconciler.executors.redaction.login_prompts import quotes_prompt
from cluster_reconciler.executors.support.durations import format_duration
from cluster_reconciler.messages.codes import WaitKind
from cluster_reconciler.messages.matrix import row_text
from cluster_reconciler.messages.money import dollars
from cluster_reconciler.messages.uncoded import command_and_output, node_in_failure

LOOP_FAILURES, LOOP_TIME = 3, timedelta(hours=1)
"""A node is in a crash loop if it fails `LOOP_FAILURES` times within `LOOP_TIME`."""
REMOVAL_FAILURES = 5
"""How many times the removal of a machine must fail before the user is alerted."""
SILENCE_TIME = timedelta(minutes=10)
"""How long a host must be unreachable to cause an alert.  A shorter outage may be a reboot."""
LOGIN_TIME = timedelta(minutes=1)
"""How long a login must be needed to cause an alert.  A user who is present has logged in by then.
"""
_HOUR_S = 3600.0
_OUTPUT_MAX = 600
_FOLDERS = re.compile(r'(?<=File ")/[^"]{20,}(?=/[^/"]+/[^/"]+")')
_ONCE = {"": 1}
_ENDS_OF_TRIES = EventKind.SUCCEEDED, EventKind.GIVEN_UP
"""The events that reset a node's failure count for crash loop detection."""


class RecentNodeFailures(Struct):
    """The recent failures of one node."""

    latest: tuple[datetime, ...] = ()
    count: int = 0
    in_loop: int = 0
    """The number of the node's failures in its current series of crashes, including those before
    the series counted as a crash loop.
    """
    summary: str = ""
    details: str = ""
    """The command and last output of the latest failure."""


class AlertBuilder:
    """Tracks a run's failures, and builds the alerts that currently apply.  Not thread-safe."""

    def __init__(self, failures: dict[str, RecentNodeFailures] | None = None) -> None:
        """Continue from the nodes' earlier `failures`, if given, and keep that dict up to date."""
        self._failures = {} if failures is None else failures
        self._removals: Counter[str] = Counter()
        """The number of failed provider calls for each node whose machine is being removed."""
        self._silent_since: dict[str, datetime] = {}
        """Maps each warning about an unreachable host to the time when it first appeared."""
        self._login_since: datetime | None = None
        """Since when some warning has said that a login is needed."""

    def record_event(self, event: ClusterEvent) -> None:
        """Update the failure counts from a cluster event.  Call this for every event."""
        if (node := event.node) is None:
            return
        if event.kind is EventKind.FAILED:
            failures = self._failures.setdefault(node, RecentNodeFailures())
            if failures.count >= LOOP_FAILURES and event.at - failures.latest[0] > LOOP_TIME:
                failures.in_loop = 0
            failures.latest = (*failures.latest, event.at)[-LOOP_FAILURES:]
            failures.in_loop += 1
            failures.count += 1
            failures.summary, failures.details = event.summary, event.details
        elif event.kind in _ENDS_OF_TRIES and node in self._failures:
            self._failures[node] = RecentNodeFailures(details=self._failures[node].details)
        elif event.kind is EventKind.DELETING:
            self._removals[node] = 0
        elif event.kind is EventKind.RETRY and node in self._removals:
            self._removals[node] += 1
        elif event.kind in {EventKind.DESTROYED, EventKind.REAPED}:
            self._removals.pop(node, None)

    def current_alerts(
        self,
        status: RunStatus,
        stalls: Sequence[StuckRollout],
        blocked: str | None,
        waits: Mapping[str, UnfinishedWait] | None = None,
    ) -> Iterator[Alert]:
        """Yield all alerts that apply to the run now.

        `stalls` are the rolling updates that cannot continue.  `blocked` says why nodes get no
        machines.  `waits` has the nodes that have been stuck for several passes.
        """
        names = {node.node for node in status.nodes if node.state != "stopped" or node.result}
        for name in self._failures.keys() - names:
            del self._failures[name]
        failed = [job for job in job_nodes(status) if job.result == "failed"]
        # Alert only while other jobs still have work.  Otherwise the run's final notification
        # follows at once, and reports the failures.
        if failed and any(not job.result and job.state != "finishing" for job in job_nodes(status)):
            head = f"{counted(len(failed), 'job')} failed, and the run goes on"
            lines = head, _job_counts_text(status), *self._failure_lines(status, failed[0])
            yield _alert_for_nodes("job_failed", failed, *lines)
        yield from self._crash_loop_alerts(status)
        yield from self._stall_alerts(status, stalls, waits or {})
        yield from _no_machine_alerts(status, blocked)
        yield from budget_alerts(status.run.spend, has_list=uses_provider_lists(status))
        if idle := [node for node in status.nodes if node.is_idle]:
            head = (
                f"{_node_names_text(idle)} {'is' if len(idle) == 1 else 'are'} "
                f"idle{_price_text(idle)}"
            )
            head += _silence_duration_text(idle)
            cancel = " `cancel` ends a job," if any(node.is_job for node in idle) else ""
            advice = f"`logs` shows the last output,{cancel} and `down` ends the run"
            yield _alert_for_nodes("idle", idle, head, advice)
        paid = (node for node in status.nodes if node.price)
        if stuck := [node for node in paid if self._removals[node.node] >= REMOVAL_FAILURES]:
            head = f"the machine of {_node_names_text(stuck)} cannot be removed{_price_text(stuck)}"
            cause = stuck[0].last_failure or ""
            yield _alert_for_nodes(
                "machines_left", stuck, head, cause, "the reconciler keeps trying"
            )

    def _stall_alerts(
        self, status: RunStatus, stalls: Sequence[StuckRollout], waits: Mapping[str, UnfinishedWait]
    ) -> Iterator[Alert]:
        """Yield one alert if part of the run cannot make progress.

        The causes are blocked rolling updates (`stalls`), hosts that stay unreachable, a login that
        waits for the user, and nodes that have been stuck for several passes (`waits`).
        """
        known, now = self._silent_since, status.at
        self._silent_since = {text: known.get(text, now) for text in status.silent_hosts or ()}
        hosts = [text for text, since in self._silent_since.items() if now - since >= SILENCE_TIME]
        logins = [*filter(quotes_prompt, status.warnings)][:1]
        self._login_since = (self._login_since or now) if logins else None
        if now - (self._login_since or now) < LOGIN_TIME:
            logins = []
        if stalls or hosts or waits or logins:
            keys = *(f"{stall.group} {status.generation}" for stall in stalls), *hosts
            keys += ("login",) * len(logins)
            keys += tuple(f"{node} {wait.attempt} {wait.state}" for node, wait in waits.items())
            waiting = (node.node for node in status.nodes if hosts and node.state == "unreachable")
            nodes = *(stall.node for stall in stalls), *waiting, *waits
            lines = *logins, *map(str, stalls), *hosts
            if waits:
                lines += (describe_stalled_waits(waits),)
            yield Alert("stalled", lines, dict.fromkeys(keys, 1), nodes)

    def _crash_loop_alerts(self, status: RunStatus) -> Iterator[Alert]:
        """Yield one alert about all the nodes that have failed repeatedly within `LOOP_TIME`."""
        looping: dict[str, RecentNodeFailures] = {}
        for node in status.nodes:
            failures = self._failures.get(node.node)
            if failures is None or node.result or node.state == "finishing":
                continue
            if failures.count >= LOOP_FAILURES and status.at - failures.latest[0] <= LOOP_TIME:
                looping[node.node] = failures
        if looping:
            name, last = max(looping.items(), key=lambda item: item[1].latest[-1])
            head = (
                f"{short_name_list([*looping])} {'keeps' if len(looping) == 1 else 'keep'} failing"
            )
            cause = f"{name}, failure {last.count}: {last.summary}"
            counts = {node: failures.in_loop for node, failures in looping.items()}
            lines = head, cause, *_command_output_lines(last.details, cause)
            yield Alert("crash_loop", lines, counts, (*looping,))

    def jobs_finished_alerts(self, status: RunStatus) -> Iterator[Alert]:
        """Yield an alert with the job results of a run that stays up after its jobs have ended.

        A run that shuts down gets this alert from `final_alerts()` instead.
        """
        if (status.finished and not status.ends_with_jobs) or machines_kept_for_reuse(status):
            yield self._outcome_alert(status, None)

    def final_alerts(self, results: RunStatus | None, error: str | None) -> Iterator[Alert]:
        """Yield the alerts for a run that has shut down.

        `error` is the error that ended the run, if there was one.
        """
        if results is not None and is_budget_spent(results):
            yield from budget_alerts(results.run.spend)
        if results is not None and results.refusal is not None:
            yield Alert("no_machines", (results.refusal, "the run has ended"), {"end": 1})
        elif results is not None and (job_nodes(results) or results.unfetched):
            yield self._outcome_alert(results, error)
        elif error:
            yield run_stopped_alert("the run has ended", error)

    def _outcome_alert(self, status: RunStatus, error: str | None) -> Alert:
        """Build the alert that sums up how the run's jobs ended, with their outputs and cost."""
        jobs = job_nodes(status)
        failed = [job for job in jobs if job.result == "failed"]
        # A failed `setup` can leave jobs skipped, with no job failed.  Report the skipped jobs
        # then.
        failed = failed or [job for job in jobs if job.result == "skipped"]
        event: Event = "failed" if failed or status.unfetched else "succeeded"
        head = _job_counts_text(status)
        cancelled = [job.node for job in jobs if job.result == "cancelled"]
        if event == "succeeded" and len(cancelled) == len(jobs):
            event = "stopped"
        if not jobs or not all(job.result for job in jobs):
            why = (
                "the budget has stopped the run" if is_budget_spent(status) else "the run was ended"
            )
            event, head = "stopped", "; ".join(filter(None, (why, error, head)))
        folders = [*dict.fromkeys(node.outputs for node in status.nodes if node.outputs)]
        if len(folders) > 1:
            folders = [*dict.fromkeys(map(os.path.dirname, folders))]
        succeeded = (job for job in jobs if job.result == "succeeded")
        lacking = [f"{job.node}: {path}" for job in succeeded for path in job.missing_outputs]
        spend = status.run.spend
        lines = (
            head,
            f"cancelled: {short_name_list(cancelled)}" if cancelled else "",
            f"outputs: {short_name_list(folders)}" if folders else "",
            f"outputs that were not found: {short_name_list(lacking)}" if lacking else "",
            costs.spent_text(spend) if spend and costs.has_cost_or_budget(spend) else "",
            *status.unfetched[:3],
            *(self._failure_lines(status, failed[0]) if failed else ()),
        )
        # An alert is sent again when one of its `counts` rises.  Include the unfetched outputs, so
        # that the user is notified again if outputs are lost at shutdown.
        counts = _ONCE | {"unfetched": len(status.unfetched)}
        return Alert(event, lines, counts, tuple(job.node for job in failed), tuple(folders))

    def _failure_lines(self, status: RunStatus, job: NodeView) -> tuple[str, ...]:
        """Return an alert's lines about a failure: its cause, matrix row and last output."""
        cause = status.failure or f"{job.node}: {job.error}"
        name = node_in_failure(cause)
        tasks = (node for node in status.nodes if node.node == name and node.values)
        values = (f"values: {row_text(task.values)}" for task in tasks)
        return (
            cause,
            *values,
            *_command_output_lines(self._failures.get(name, RecentNodeFailures()).details, cause),
        )


def _no_machine_alerts(status: RunStatus, blocked: str | None) -> Iterator[Alert]:
    """Yield a single alert about all nodes that cannot get a machine.

    `blocked` describes the refused requests.  Nodes that are stuck in a scheduler's queue until the
    user acts are included too.
    """
    causes = {"": blocked} if blocked else {}
    barred = [n for n in status.nodes if n.needs_user and n.wait_kind == WaitKind.QUEUE]
    for node in barred:
        causes.setdefault(node.group, f"{node.node} waits for {node.waits_for}")
    if causes:
        lines = *causes.values(), "the run continues, and keeps requesting machines"
        names = tuple(node.node for node in barred)
        yield Alert("no_machines", lines, dict.fromkeys(causes, 1), names)


def _command_output_lines(details: str, cause: str) -> list[str]:
    """Return the lines of an alert that show a failed command and its last output.

    The final line of output is left out if the error message `cause` already quotes it.
    """
    command, lines = command_and_output(details, cause)
    lines = [f"  {_FOLDERS.sub('…', line)}" for line in lines]
    while len(lines) > 1 and sum(map(len, lines)) > _OUTPUT_MAX:
        del lines[0]
    head = [f"command: {command}"] if command else []
    return [*head, "output:", *lines] if lines else head


def budget_alerts(spend: SpendView | None, *, has_list: bool = False) -> Iterator[Alert]:
    """Yield an alert if the budget is spent or running low.

    Each alert is sent once per value of `budget.total`, so it can recur after the user raises the
    budget.  `has_list` says that a job lists providers, so that only the rentals end.
    """
    if spend is None or (total := spend.budget_total) is None:
        return
    if spend.is_spent:
        head = f"the budget stops the run: {costs.spent_text(spend)}"
        yield Alert("budget_spent", (head, "to go on, raise budget.total"), {str(total): 1})
    elif spend.rentals_ended:
        head = f"the budget ends the rentals, and free work goes on: {costs.spent_text(spend)}"
        advice = "to rent again, raise budget.total and run `apply`"
        yield Alert("budget_spent", (head, advice), {f"rentals {total}": 1})
    elif spend.stops_in is not None and spend.per_hour:
        lasts = total / spend.per_hour * _HOUR_S
        if spend.stops_in <= max(lasts / 5, min(_HOUR_S, lasts / 2)):
            when = costs.format_approximate_duration(spend.stops_in)
            effect = "ends the rentals" if has_list else "stops the run"
            head = f"the budget {effect} in {when}: {costs.spent_text(spend)}"
            advice = "to go on, raise budget.total and run `apply`"
            yield Alert("budget_low", (head, advice), {str(total): 1})


def machines_left_alert(
    left: Sequence[str], results: RunStatus | None, lasts: float | None, advice: str
) -> Alert:
    """Build the alert for the machines in `left`, which the run's shutdown failed to remove.

    `lasts` is the number of seconds after which the machines stop or end by themselves.
    """
    spend = results and results.run.spend
    bills = costs.unattended_charges_text(costs.with_spend_end_time(spend, lasts)) if spend else ""
    head = f"{counted(len(left), 'machine')} could not be removed at the end of the run"
    lines = head, bills, advice, _job_counts_text(results) if results else "", *left[:3]
    return Alert("machines_left", lines, {"end": 1}, left=tuple(left))


def run_stopped_alert(headline: str, error: str | None = None) -> Alert:
    """Build the alert for a run that has ended without results to report."""
    return Alert("stopped", (f"{headline}: {error}" if error else headline,), {headline: 1})


def _alert_for_nodes(event: Event, nodes: Sequence[NodeView], *lines: str) -> Alert:
    """Build an alert with the text `lines`, which counts as one occurrence for each node."""
    names = tuple(node.node for node in nodes)
    return Alert(event, lines, dict.fromkeys(names, 1), names)


def _node_names_text(nodes: Sequence[NodeView]) -> str:
    return short_name_list([node.node for node in nodes])


def _price_text(nodes: Sequence[NodeView]) -> str:
    """Return ", at $X per hour" with the nodes' total price, or "" if they cost nothing."""
    price = sum(node.price or 0 for node in nodes)
    return f", at {dollars(price)} per hour" if price else ""


def _silence_duration_text(nodes: Sequence[NodeView]) -> str:
    """Return a clause on how long none of the nodes has printed anything, or "" if unknown."""
    usages = (node.usage for node in nodes if node.usage)
    known = [usage.silent_for for usage in usages if usage.silent_for is not None]
    if len(known) < len(nodes):
        return ""
    return f", with no output for {format_duration(timedelta(seconds=min(known)))}"


def _job_counts_text(status: RunStatus) -> str:
    """Return a text that counts the run's jobs by outcome, or "" if it has no jobs."""
    jobs = job_nodes(status)
    return job_counts_text(map(_job_outcome_label, jobs)) if jobs else ""


def _job_outcome_label(job: NodeView) -> str:
    """Return the word under which an alert counts the job: its result, or else its state."""
    return job.shown_state if job.pruned else job.result or job.state
