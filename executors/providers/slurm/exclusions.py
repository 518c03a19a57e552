"""Lets a queued job use the suspected hosts that it excludes, once no other host is left for it.

Slurm gives the same pending reason for hosts that are down as for hosts that are promised to other
jobs, so `sinfo` decides.  The job is edited in place, and so a wrong guess cancels nothing.
"""

import re
import time
from collections.abc import Collection, Iterator, Mapping
from functools import cache, partial

from cluster_reconciler.executors.providers.remote.machines.unfit_hosts import UNFIT_S
from cluster_reconciler.executors.providers.slurm.clients import SlurmCommands, failure_of_sbatch
from cluster_reconciler.executors.providers.slurm.jobs import Job

_BROKEN = re.compile(r"(?!.*reboot).*\b(down|drain|fail|inval)")
_UNAVAILABLE = re.compile(rf"{_BROKEN.pattern}|.*(maint|reserved|future)")


def is_overdue(job: Job) -> bool:
    """Return whether the job was submitted so long ago that its suspicions have lapsed."""
    return job.submitted.isdecimal() and time.time() > int(job.submitted) + UNFIT_S


def _needs_suspects(job: Job, states: Collection[str]) -> bool:
    """Return whether to lift the suspicions of a job whose other hosts are in these `states`.

    We cannot tell which hosts fit the job.  So once it is overdue, one unavailable host is enough.
    """
    if is_overdue(job):
        return not states or any(map(_UNAVAILABLE.match, states))
    return bool(states) and all(map(_BROKEN.match, states))


def expand_hosts(clients: SlurmCommands, hosts: str) -> set[str]:
    """Return the names in a Slurm host list such as "n[1-3]"."""
    output = clients.output_or_throttle("scontrol", "show", "hostnames", hosts) if hosts else ""
    return set(re.findall(r"(?m)^[\w.-]+$", output))


def lift_suspicions(clients: SlurmCommands, stuck: Mapping[str, Job]) -> Iterator[tuple[Job, bool]]:
    """Edit the jobs that need their suspects.  Yield each, with whether Slurm allowed the edit."""
    queue = clients.output("squeue", "--me", "--all", "--noheader", "--format=job|%i|%x")
    # An old `sinfo` lacks StateComplete.  Without states, a job is edited once it is overdue.
    listed = clients.run("sinfo", "-ahN", "--Format=NodeList:|,PartitionName:|,StateComplete:|")
    hosts = re.findall(r"(?m)^(\S+?)\|(\S+?)\|(\S+)\|", listed.stdout)
    expand = cache(partial(expand_hosts, clients))
    for job_id, names in re.findall(r"(?m)^job\|(\d+)\|(\S*)", queue):
        if job := stuck.get(job_id):
            among, excluded = job.partitions.split(","), expand(names)
            states = [state for host, at, state in hosts if at in among and host not in excluded]
            if _needs_suspects(job, states):
                kept = ",".join(sorted(excluded - job.suspects))
                done = clients.run("scontrol", "update", f"JobId={job_id}", f"ExcNodeList={kept}")
                # Yield nothing after an outage, so that the edit is tried again.
                if not done.code or failure_of_sbatch(done).error.needs_user:
                    yield job, not done.code
