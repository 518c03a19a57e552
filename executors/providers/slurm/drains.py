"""Finds the drained host behind a cancelled job.  Slurm reports a failed Prolog in no other way."""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.slurm.jobs import Job

NEAR_S = 60
"""The most seconds between a drain and the end of a job that it explains."""
_HOSTS = 'scontrol show hostnames "$(squeue --noheader --states=all --jobs="$1" --format=%N)"'


def may_be_drained(job: Job) -> bool:
    """Return whether the job may have been cancelled by a failure of its host's Prolog."""
    if job.host == "n/a" or job.reason_code != "None" or not (job.start + job.end).isdecimal():
        return False
    # Every job passes through COMPLETING, so ask Slurm about the shortest only.
    is_short = job.state == "COMPLETING" and int(job.end) - int(job.start) < NEAR_S
    return is_short or job.state == "CANCELLED"


def describe_drains(output: Callable[..., str], jobs: Sequence[Job]) -> dict[str, str]:
    """Return, by job id, which host was drained as that job ended and why, or "" if none was."""
    causes = dict.fromkeys((job.id for job in jobs), "")
    with suppress(ProviderError):
        listed = output("sinfo", "--all", "--Node", "--noheader", "--format=drain|%N|%H|%E")
        drains = re.findall(r"(?m)^drain\|(\S+)\|(\d+)\|(.*)", listed)
        for job in jobs:
            earliest, latest = max(int(job.start), int(job.end) - NEAR_S), int(job.end) + NEAR_S
            near = {host: reason for host, at, reason in drains if earliest <= int(at) <= latest}
            hosts = output("/bin/sh", "-c", _HOSTS, "sh", job.id).split() if near else ()
            for host in near.keys() & hosts:
                causes[job.id] = f"Slurm ended it and drained the host {host}: {near[host]}"
    return causes
