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
    """Return (event kind, message) to announce that `group` stops using `host`, because `jobs`
    failed there.

    `standing` says how sure it is that the host is at fault.  If the same jobs succeeded elsewhere,
    the event is a warning.  A mere suspicion gives an ordinary progress event.
    """
    names, way = _names(jobs), _way_back(host)
    if standing is Standing.BAD:
        why = f"{names} failed there and succeeded on another host"
        return EventKind.WARNING, f"host {host} gets no more jobs of {group}: {why}; {way}"
    why = f"{names} failed there in a row, and another host does better"
    return EventKind.PROGRESS, f"host {host} gets no jobs of {group} for now: {why}; {way}"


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
