"""The messages about hosts that are avoided because jobs have failed there."""

import shlex
from collections.abc import Collection, Iterable, Mapping

from cluster_reconciler.actors.reports.event_kinds import EventDraft, EventKind
from cluster_reconciler.actors.system.text import short_name_list
from cluster_reconciler.decider import Life
from cluster_reconciler.decider.lives.hosts import HostAvoidanceReason
from cluster_reconciler.decider.notices import HostAvoided


def host_avoided_event(verdict: HostAvoided) -> EventDraft:
    """Return the event that a group stops using a host, because jobs have failed there.

    Its kind is WARNING if the same jobs have succeeded on another host, and PROGRESS if the host is
    only suspected.
    """
    host = verdict.host
    names = _format_job_names(verdict.jobs)
    if verdict.standing is HostAvoidanceReason.BAD:
        why = f"{names} failed there and succeeded on another host"
        text = f"host {host} gets no more jobs of {verdict.group}: {why}"
        return EventDraft(EventKind.WARNING, f"{text}; {_host_resume_advice(host)}")
    why = f"{names} failed there in a row, and another host does better"
    text = f"host {host} gets no jobs of {verdict.group} for now: {why}"
    return EventDraft(EventKind.PROGRESS, f"{text}; {_host_resume_advice(host)}")


def avoided_host_warnings(
    verdicts: Iterable[HostAvoided], waiting: Mapping[str, Collection[str]]
) -> tuple[str, ...]:
    """Return the status's warnings about the hosts that groups or single jobs avoid."""
    avoided = (host_avoided_event(verdict).text for verdict in verdicts)
    return (*avoided, *(other_host_wait_text(host, waiting[host]) for host in sorted(waiting)))


def other_host_wait_text(host: str, jobs: Collection[str]) -> str:
    """Return a warning that `jobs` will not be retried on `host`, and are waiting for a different
    host.
    """
    return (
        f"the next try of {_format_job_names(jobs)} waits for a host other than {host}; "
        f"{_host_resume_advice(host)}"
    )


def _format_job_names(jobs: Collection[str]) -> str:
    return short_name_list(sorted(jobs, key=lambda job: (len(job), job)))


def _host_resume_advice(host: str) -> str:
    """Return the hint that `hosts resume` lets jobs run on an avoided host again."""
    return f"`hosts resume {shlex.quote(host)}` puts it back into use"


def moved_off_host_text(was: Life, now: Life, host: str) -> str:
    """Return a message that tells the user why a job is moved off `host`.

    Either the job failed there and gets extra tries on another host, or `host` was ruled out before
    the job could start.  To tell which, this compares the job's state before (`was`) and after
    (`now`) the decision to move it.
    """
    if not (more := now.returned - was.returned):
        return f"releases its machine unused, because host {host} is avoided"
    tries = "another try" if more == 1 else f"{more} more tries"
    hosts = short_name_list([setback.host for setback in now.setbacks])
    return f"gets {tries} on another host, because it has failed on {hosts} and others do better"
