"""Finds ended jobs with `sacct`, since `squeue` forgets them after a few minutes."""

import re
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from time import monotonic

from msgspec.structs import replace

from cluster_reconciler.executors.machines import CommandAddress, Machine
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.slurm.allocations import shared_job_id
from cluster_reconciler.executors.providers.slurm.jobs import BLANK, Job

IDS_PER_QUERY = 2000
"""The most job ids in one query.  Linux limits the length of an argument."""
RETRY_S = 30.0
"""The seconds after a failure in which `sacct` is not run, since each try may take a minute."""
_FORMAT = "JobIDRaw,State,ExitCode,Timelimit,NodeList,JobName"
_LINE = re.compile(r"(?m)^(\d+)\|(\w+)[^|\n]*\|(\d+:\d+)\|([^|\n]*)\|([^|\n]*)\|(.*)$")
"""Matches a line in `_FORMAT`.  A state may go on, as in "CANCELLED by 1500"."""


class JobAccounting:
    """Looks up jobs in Slurm's accounting, and remembers the answers.  Thread-safe."""

    def __init__(self, output: Callable[..., str], prefix: str) -> None:
        """Prepare to look up the jobs whose names contain `prefix`.

        `output` runs a Slurm command.
        """
        self._output, self._prefix = output, prefix
        self._lock = threading.Lock()
        self._jobs: dict[str, Job | None] = {}
        self._retry_at = 0.0

    def ended_machines(self, machines: Collection[str]) -> dict[str, Machine]:
        """Return those of these machines whose jobs have ended, by id.

        Raises ProviderError if `sacct` fails, as at a site without accounting.
        """
        ids = {machine: shared_job_id(machine) or machine for machine in machines}
        with self._lock:
            new = sorted({*ids.values()} - self._jobs.keys())
            for at in range(0, len(new), IDS_PER_QUERY):
                batch = new[at : at + IDS_PER_QUERY]
                found = {job.id: job for job in self._query_sacct(batch)}
                self._jobs.update((job_id, found.get(job_id)) for job_id in batch)
            return {
                machine: replace(job.to_machine(CommandAddress(())), id=machine)
                for machine in machines
                if (job := self._jobs[ids[machine]]) and job.is_over
            }

    def _query_sacct(self, ids: Sequence[str]) -> Iterator[Job]:
        if monotonic() < self._retry_at:
            raise ProviderError(
                "cannot look up finished Slurm jobs: `sacct` failed; retrying later"
            )
        try:
            output = self._output("sacct", "-nPX", f"--jobs={','.join(ids)}", f"--format={_FORMAT}")
        except ProviderError:
            self._retry_at = monotonic() + RETRY_S
            raise
        for job, state, code, limit, hosts, name in _LINE.findall(output):
            # Check the job's name too, because Slurm reuses job ids.
            if self._prefix in name:
                # A job's host is reported only if the job has a start time.  So give the job a
                # dummy start time if `hosts` is the name of a single host.
                start = "0" if re.fullmatch(r"[\w.-]+", hosts) else ""
                yield BLANK._replace(
                    start=start,
                    id=job,
                    state=state,
                    exit_code=code,
                    time_limit=limit,
                    host=hosts,
                    name=name,
                )
