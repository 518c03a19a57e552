"""The messages about hosts that are avoided because jobs have failed there."""

import shlex
from collections.abc import Collection

from cluster_reconciler.actors.reports.event_kinds import EventKind
from cluster_reconciler.actors.system.text import listed
from cluster_reconciler.decider import Life
from cluster_reconciler.decider.lives.hosts import Standing


def why_avoided(
    host: str, group: str, standing: Standing, jobs: Collection[str]
) -> tuple[EventKind, str]:
    """Return the kind and text of an event that says why a host gets no more of a group's jobs.

    `jobs` names the jobs that failed on the host.  If they then succeeded on another host, the
    event is a warning.  Otherwise the host is only suspected, and it is a progress event.
    """
    names, way = _names(jobs), _way_back(host)
    if standing is Standing.BAD:
        why = f"{names} failed there and succeeded on another host"
        return EventKind.WARNING, f"host {host} gets no more jobs of {group}: {why}; {way}"
    why = f"{names} failed there in a row, and another host does better"
    return EventKind.PROGRESS, f"host {host} gets no jobs of {group} for now: {why}; {way}"


def why_waiting(host: str, jobs: Collection[str]) -> str:
    """Return the status warning for jobs that are waiting for a host other than this one."""
    return f"the next try of {_names(jobs)} waits for another host than {host}; {_way_back(host)}"


def _names(jobs: Collection[str]) -> str:
    return listed(sorted(jobs, key=lambda job: (len(job), job)))


def _way_back(host: str) -> str:
    return f"`hosts resume {shlex.quote(host)}` lets it back in"


def why_leaving(was: Life, now: Life, host: str) -> str:
    """Return a message that explains why a job moves from `host` to another host.

    `was` and `now` are the job's state before and after that decision.  The message says either
    that the job gets extra tries elsewhere after failing, or that it leaves `host` without having
    run there.
    """
    if not (more := now.returned - was.returned):
        return f"gives its machine back unused, because host {host} is avoided"
    tries = "another try" if more == 1 else f"{more} more tries"
    hosts = listed([setback.host for setback in now.setbacks])
    return f"gets {tries} on another host, because it has failed on {hosts} and others do better"
