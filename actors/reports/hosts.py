"""The messages about hosts that are avoided because jobs have failed there."""

import shlex
from collections.abc import Collection, Iterable, Mapping

from cluster_reconciler.actors.reports.event_kinds import EventKind, News
from cluster_reconciler.actors.system.text import listed
from cluster_reconciler.decider import Life
from cluster_reconciler.decider.lives.hosts import Standing
from cluster_reconciler.decider.notices import HostAvoided


def why_avoided(verdict: HostAvoided) -> News:
    """Return the news that a group stops using a host, because jobs have failed there.

    If the same jobs have succeeded elsewhere, that is a warning.  A mere suspicion is progress.
    """
    host = verdict.host
    names = _names(verdict.jobs)
    if verdict.standing is Standing.BAD:
        why = f"{names} failed there and succeeded on another host"
        text = f"host {host} gets no more jobs of {verdict.group}: {why}"
        return News(EventKind.WARNING, f"{text}; {_way_back(host)}")
    why = f"{names} failed there in a row, and another host does better"
    text = f"host {host} gets no jobs of {verdict.group} for now: {why}"
    return News(EventKind.PROGRESS, f"{text}; {_way_back(host)}")


def host_warnings(
    verdicts: Iterable[HostAvoided], waiting: Mapping[str, Collection[str]]
) -> tuple[str, ...]:
    """Return the status's warnings about the hosts that groups or single jobs avoid."""
    avoided = (why_avoided(verdict).text for verdict in verdicts)
    return (*avoided, *(why_waiting(host, waiting[host]) for host in sorted(waiting)))


def why_waiting(host: str, jobs: Collection[str]) -> str:
    """Return a warning that `jobs` will not be retried on `host`, and are waiting for a different
    host.
    """
    return f"the next try of {_names(jobs)} waits for another host than {host}; {_way_back(host)}"


def _names(jobs: Collection[str]) -> str:
    return listed(sorted(jobs, key=lambda job: (len(job), job)))


def _way_back(host: str) -> str:
    return f"`hosts resume {shlex.quote(host)}` lets it back in"


def why_leaving(was: Life, now: Life, host: str) -> str:
    """Return a message that tells the user why a job is moved off `host`.

    Either the job failed there and gets extra tries on another host, or `host` was ruled out before
    the job could start.  To tell which, this compares the job's state before (`was`) and after
    (`now`) the decision to move it.
    """
    if not (more := now.returned - was.returned):
        return f"gives its machine back unused, because host {host} is avoided"
    tries = "another try" if more == 1 else f"{more} more tries"
    hosts = listed([setback.host for setback in now.setbacks])
    return f"gets {tries} on another host, because it has failed on {hosts} and others do better"
