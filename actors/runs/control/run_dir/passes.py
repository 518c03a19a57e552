"""Asks Slurm about a run whose reconciler runs as short jobs (passes), between two of those."""

import time
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.reports import NodeView
from cluster_reconciler.actors.runs.control.run_dir import pass_waits
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.slurm.chain import (
    CLEAR_S,
    FAILURES_FILE,
    FAILURES_MAX,
    ReconcilerJobChain,
)
from cluster_reconciler.executors.providers.slurm.jobs import Job
from cluster_reconciler.messages.codes import WaitKind

LISTING_S = 10.0
"""The least seconds for which a client reuses Slurm's answer, unless a pass has run since."""
BETWEEN_TRIES = WaitKind.RESTART, WaitKind.GANG
"""The waits of a failed node and of its gang's other members.  These nodes may keep an ended Slurm
job until the retry.
"""


class SlurmQueueState(NamedTuple):
    """The state of a run's Slurm jobs, including the job that will run its reconciler next."""

    next_pass: str
    """What the next pass waits for, or "" if there will be none."""
    jobs: Mapping[str, Job] | None
    is_blocked: bool = False
    """Whether the next pass is held, or its partition is closed."""

    def with_slurm_job_states(self, nodes: Sequence[NodeView]) -> tuple[NodeView, ...]:
        """Return `nodes` with the state of their Slurm jobs, unless they wait for a retry."""
        retrying = {node.group for node in nodes if node.wait_kind == WaitKind.RESTART}
        return tuple(
            node
            if node.group in retrying and node.wait_kind in BETWEEN_TRIES
            else self.with_slurm_job_state(node)
            for node in nodes
        )

    def with_slurm_job_state(self, node: NodeView) -> NodeView:
        """Return a node's saved status, updated with the current state of its Slurm job."""
        if node.result or not node.machine:
            return node
        if self.jobs is None:
            return node.without_live_state("unknown")
        job = self.jobs.get(slurm_job_id(node.machine))
        if job is None or job.is_over or job.state == "COMPLETING" or job.was_requeued:
            text = f"the reconciler's next pass, since its Slurm job {_describe_slurm_job_end(job)}"
            # Clear `outputs`.  The reconciler has not yet fetched this try's outputs, so the saved
            # value can only describe an earlier try.
            ended = replace(node.without_live_state("finishing"), outputs=None, origin=None)
            return replace(ended, waits_for=text, wait_kind=WaitKind.OTHER)
        if job.state != "RUNNING":
            kind = WaitKind.NEVER_STARTS if job.never_starts else node.wait_kind
            return replace(
                node,
                waits_for=f"Slurm job {job.id}, which {job.wait_reason}",
                wait_kind=kind,
                needs_user=job.is_out_of_compute_time,
            )
        if node.starts_alone:
            return replace(
                node.without_live_state("running"),
                host=job.host if job.id == node.machine else node.host,
                starts_alone=False,
            )
        return replace(node, usage=None, needs_user=False)


def _describe_slurm_job_end(job: Job | None) -> str:
    """Describe the end of a Slurm job, such as "has ended (TIMEOUT)" or "was requeued"."""
    if job is None:
        return "has ended"
    return "was requeued" if job.was_requeued else f"has ended ({job.state})"


def slurm_job_id(machine: str) -> str:
    """Return the id of a machine's Slurm job.  The machine "48-1" is a host of job 48."""
    return machine.partition("-")[0]


def cached_slurm_queue(
    folder: Path, name: str, variables: Mapping[str, str], poll_s: float = 0
) -> SlurmQueueState:
    """Return the state of the run's Slurm jobs.  `name` is the Slurm job name of its passes."""
    written = 0
    with suppress(OSError):
        written = (folder / "status.json").stat().st_mtime_ns
    period = time.monotonic() // max(LISTING_S, poll_s)
    return _query_slurm_queue(name, tuple(variables.items()), (written, period))


@lru_cache(maxsize=32)
def _query_slurm_queue(
    name: str, variables: tuple[tuple[str, str], ...], _version: object
) -> SlurmQueueState:
    """Ask Slurm about the run's jobs.  `_version` serves only as part of the cache key."""
    with closing(ReconcilerJobChain(name, dict(variables))) as chain:
        try:
            jobs = chain.jobs()
        except ProviderError as error:
            return SlurmQueueState(f"unknown, because {error}", None)
        passes = [job for job in chain.select_reconciler_jobs(jobs) if job.state != "COMPLETING"]
        if not passes or passes[0].never_starts:
            return SlurmQueueState("", jobs)
        if chain.are_all_partitions_down(job := passes[0]):
            return SlurmQueueState(
                f"Slurm job {job.id} is in a closed partition", jobs, is_blocked=True
            )
    text = (
        "starts when a job of the run ends" if job.reason_code == "Dependency" else job.wait_reason
    )
    text = "is starting" if job.state == "RUNNING" else text
    return SlurmQueueState(f"Slurm job {job.id} {text}", jobs, job.is_held)


def why_passes_are_stuck(folder: Path, queue: SlurmQueueState | None) -> str:
    """Return why the reconciler's Slurm jobs (passes) make no progress, or "" if they do."""
    if queue and queue.is_blocked:
        return f"the reconciler's {queue.next_pass}"
    # Two unfinished passes are normal, because two can run at the same time.  A higher count means
    # that passes have failed.
    if _count_unfinished_passes(folder) > 2:
        return (
            f"the reconciler's Slurm jobs keep failing; read {folder / 'pass.log'}, "
            "and check --mem and --time in `reconciler_sbatch`"
        )
    return pass_waits.describe_stalled_waits(pass_waits.stalled_waits(folder))


def _count_unfinished_passes(folder: Path) -> int:
    """Return how many passes have begun since the last one that ended in good order."""
    with suppress(OSError):
        return len((folder / FAILURES_FILE).read_bytes().split())
    return 0


def await_last_pass(name: str, variables: Mapping[str, str]) -> None:
    """Wait briefly until an ended run's last reconciler job has left Slurm's queue."""
    deadline, pause = time.monotonic() + CLEAR_S, 0.5
    with closing(ReconcilerJobChain(name, variables)) as chain, suppress(ProviderError):
        while chain.select_reconciler_jobs(chain.jobs()) and time.monotonic() < deadline:
            time.sleep(pause)
            pause *= 1.5


def why_no_pass(folder: Path) -> str:
    """Explain why Slurm will run no further pass for the run in `folder`."""
    if _count_unfinished_passes(folder) >= FAILURES_MAX:
        log = folder / "pass.log"
        return f"the reconciler's Slurm job has failed {FAILURES_MAX} times in a row ({log})"
    return "the reconciler's Slurm jobs were cancelled, or cannot start"
