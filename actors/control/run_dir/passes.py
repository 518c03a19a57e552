"""Asks Slurm about a run whose reconciler runs as short jobs (passes), between two of those."""

import time
from collections.abc import Mapping
from contextlib import closing, suppress
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import NodeView
from cluster_reconciler.actors.control.run_dir import pass_waits
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.slurm.chain import (
    CLEAR_S,
    FAILURES_FILE,
    FAILURES_MAX,
    Chain,
)
from cluster_reconciler.executors.providers.slurm.jobs import Job
from cluster_reconciler.messages.codes import WaitKind

LISTING_S = 10.0
"""The least seconds for which a client reuses Slurm's answer, unless a pass has run since."""


class Queue(NamedTuple):
    """What Slurm says about a run's jobs."""

    next_pass: str
    """What the next pass waits for, or "" if there will be none."""
    jobs: Mapping[str, Job] | None
    is_blocked: bool = False
    """Whether the next pass is held, or its partition is closed."""

    def updated(self, node: NodeView) -> NodeView:
        """Bring a node from the last pass's status up to date."""
        if node.result or not node.machine:
            return node
        if self.jobs is None:
            return node.at_rest("unknown")
        job = self.jobs.get(job_of(node.machine))
        if job is None or job.is_over or job.state == "COMPLETING" or job.was_requeued:
            text = f"the reconciler's next pass, since its Slurm job {_how_ended(job)}"
            # Outputs that are here already are those of an earlier try.
            ended = replace(node.at_rest("finishing"), outputs=None, origin=None)
            return replace(ended, waits_for=text, wait_kind=WaitKind.OTHER)
        if job.state != "RUNNING":
            kind = WaitKind.NEVER_STARTS if job.never_starts else node.wait_kind
            return replace(
                node,
                waits_for=f"Slurm job {job.id}, which {job.waiting}",
                wait_kind=kind,
                needs_user=job.lacks_allocation,
            )
        if node.starts_alone:
            return replace(
                node.at_rest("running"),
                host=job.host if job.id == node.machine else node.host,
                starts_alone=False,
            )
        return replace(node, usage=None, needs_user=False)


def _how_ended(job: Job | None) -> str:
    if job is None:
        return "has ended"
    return "was requeued" if job.was_requeued else f"has ended ({job.state})"


def job_of(machine: str) -> str:
    """Return the id of a machine's Slurm job.  The machine "48-1" is a host of job 48."""
    return machine.partition("-")[0]


def queue_of(folder: Path, name: str, variables: Mapping[str, str], poll_s: float = 0) -> Queue:
    """Return what Slurm says about the run in `folder`, whose passes are called `name`."""
    written = 0
    with suppress(OSError):
        written = (folder / "status.json").stat().st_mtime_ns
    period = time.monotonic() // max(LISTING_S, poll_s)
    return _listed(name, tuple(variables.items()), (written, period))


@lru_cache(maxsize=32)
def _listed(name: str, variables: tuple[tuple[str, str], ...], _version: object) -> Queue:
    with closing(Chain(name, dict(variables))) as chain:
        try:
            jobs = chain.jobs()
        except ProviderError as error:
            return Queue(f"unknown, because {error}", None)
        passes = [job for job in chain.passes(jobs) if job.state != "COMPLETING"]
        if not passes or passes[0].never_starts:
            return Queue("", jobs)
        if chain.is_shut_out(job := passes[0]):
            return Queue(f"Slurm job {job.id} is in a closed partition", jobs, is_blocked=True)
    text = "starts when a job of the run ends" if job.reason_code == "Dependency" else job.waiting
    text = "is starting" if job.state == "RUNNING" else text
    return Queue(f"Slurm job {job.id} {text}", jobs, job.is_held)


def obstacle(folder: Path, queue: Queue | None) -> str:
    """Return why the passes of the run in `folder` do not keep it going at present, or ""."""
    if queue and queue.is_blocked:
        return f"the reconciler's {queue.next_pass}"
    if _unfinished(folder) > 2:  # A pass and its backup may both be running.
        return (
            f"the reconciler's Slurm jobs keep failing; read {folder / 'pass.log'}, "
            "and check --mem and --time in `reconciler_sbatch`"
        )
    return pass_waits.describe(pass_waits.stalled(folder))


def _unfinished(folder: Path) -> int:
    """Return how many passes have begun since the last one that ended in good order."""
    with suppress(OSError):
        return len((folder / FAILURES_FILE).read_bytes().split())
    return 0


def await_last_pass(name: str, variables: Mapping[str, str]) -> None:
    """Wait a limited time for the job that has ended the run to leave Slurm's queue."""
    deadline, pause = time.monotonic() + CLEAR_S, 0.5
    with closing(Chain(name, variables)) as chain, suppress(ProviderError):
        while chain.passes(chain.jobs()) and time.monotonic() < deadline:
            time.sleep(pause)
            pause *= 1.5


def why_no_pass(folder: Path) -> str:
    """Explain why Slurm will run no further pass for the run in `folder`."""
    if _unfinished(folder) >= FAILURES_MAX:
        log = folder / "pass.log"
        return f"the reconciler's Slurm job has failed {FAILURES_MAX} times in a row ({log})"
    return "the reconciler's Slurm jobs were cancelled, or cannot start"
