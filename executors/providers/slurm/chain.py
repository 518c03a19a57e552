"""Submits and steers the Slurm jobs that run a reconciler, each of which is called a pass.

All these jobs of a run have one name, by which they are found.  Up to two are queued: the next
pass, and a backup that starts if that one is cancelled, killed or held.  Methods raise
ProviderError.
"""

import math
import os
import re
import shlex
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.node import trust
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.slurm.clients import Clients
from cluster_reconciler.executors.providers.slurm.jobs import FORMAT, Job
from cluster_reconciler.executors.providers.slurm.request import excluding

FAILURES_FILE, FAILURES_MAX = "passes", 10
"""The file to which each pass adds a line, and the number of lines at which the chain ends.  A pass
that ends in good order removes the file.
"""
PROBED_FILE = "probed"
"""The file that the trial job creates as it ends, so that nobody has to poll Slurm for that."""
CLEAR_S = 30.0
LATE_S, CHECK_MINUTES = 300, 60
"""A held pass never ends, so its backup also starts LATE_S after that pass's time, or else when an
awaited job has run for another CHECK_MINUTES.
"""
_NEEDED = (
    r"PATH|HOME|USER|LOGNAME|LANG|LC_(ALL|CTYPE)|TZ|LD_LIBRARY_PATH|PYTHON[A-Z8]+|XDG_\w+|KRB5\w+"
    rf"|SUDO_UID|{trust.VARIABLE}"
)
"""Matches the variables that a pass needs to start.  Slurm stores a job's environment in clear."""
_SEALED = "# sealed: "
_OWN_SCRIPT, _HAS_SUCCESSOR = "CLUSTER_RECONCILER_PASS_SCRIPT", "CLUSTER_RECONCILER_PASS_FOLLOWS"
"""The variables in which the batch script tells the pass what it would otherwise ask Slurm."""
_SCRIPT = """#!/bin/sh
trap '' TERM
[ -w {parent} ] && [ ! -e {folder} ] && exit 1
if ! {{ command -v {program} && cd {folder} && echo "$SLURM_JOB_ID" >>{failures}; }}; then
  set -- "$@" "$SLURMD_NODENAME"
  [ $# -lt {most} ] || exit 1
  others=$(squeue --me --all -h -t PENDING -n {name} -o %i)
  sbatch {excluding}"$(IFS=,; echo "$*")" "$0" "$@" ||
    sbatch {options} --begin=now+{late} "$0" "$@" || exit 1
  [ "$others" ] && scancel --state=PENDING $others
  exit 1
fi
count=$(wc -l <{failures})
[ $count -le {most} ] || exit 1
squeue --me --all -h -t PENDING -n {name} -o %r | grep -qvi 'h[eo]ld' ||
  sbatch {options} --dependency="afterany:$SLURM_JOB_ID" \\
    --begin="now+$((count > 5 ? 60 * (count - 5) : 0))" "$0" &&
  export {has_successor}=1
export {own_script}="$0"
trap - TERM
exec {command} 2>pass.log
"""
"""The batch script of a pass.  It makes sure of a successor before Python can fail or be killed.

On a host that cannot run the pass, the script submits itself to another host, or for later if there
is none.  Its arguments are the hosts that were tried, because it cannot count them on the disk.
"""
_PROBE = """#!/bin/sh
trap {mark} EXIT
for folder in {folders}; do [ -w "$folder" ] || exit 10; done
{python} -P -c 'import cluster_reconciler.actors.service.supervisor' || exit 11
{python} -P -c '
from cluster_reconciler.executors.providers.state_dir import foreign_state_refusal
raise SystemExit(foreign_state_refusal() or 0)' || exit 15
{python} -I -c '
import fcntl, sys
try: fcntl.lockf(open(sys.argv[1]), fcntl.LOCK_SH | fcntl.LOCK_NB)
except BlockingIOError: sys.exit(0)
sys.exit(1)' {lock} || exit 12
scontrol write batch_script "$SLURM_JOB_ID" - | grep -q batch_script || exit 13
scontrol update JobId="$SLURM_JOB_ID" Requeue=1 || exit 13
said=$(sbatch --test-only {options} "$0" 2>&1) && exit 0
case $said in *Submit*Limit* | *Submit*PerAccount*) exit 14 ;; esac
exit 13
"""
_FAULTS = {
    10: "{host} cannot write to the project's folder, the state directory or `state_dir`",
    11: "{host} cannot run this installation of cluster-reconciler, or needs a higher --mem in "
    "`reconciler_sbatch`",
    12: "{host} does not see this host's file locks, so two reconcilers could run at once "
    "(XDG_STATE_HOME can name another disk)",
    13: "jobs on {host} cannot use `sbatch` and `scontrol`",
    14: "your limit on submitted jobs leaves no room for a task beside two jobs of the reconciler",
    15: "{host} sees the state directory as another user's, or as open to anybody (if you trust "
    f"it, list it in {trust.VARIABLE})",
}
_CANNOT_RUN, _NO_ROOM = 11, 14


class PassTrigger(NamedTuple):
    """The events that start the next pass.  The first of them counts."""

    ends: tuple[str, ...] = ()
    """The ids of the jobs whose end is awaited."""
    starts: tuple[str, ...] = ()
    seconds: float | None = None
    earliest: float = 0.0
    """The seconds before which none of these events starts the pass."""

    @property
    def dependency(self) -> str:
        """Return the value for Slurm's `--dependency`, in which `?` means "or"."""
        ends = (f"afterany:{job}" for job in self.ends)
        return "?".join([*ends, *(f"after:{job}" for job in self.starts)])


def is_pass_of_earlier_release() -> bool:
    """Return whether this pass runs in a job whose script and variables are those of 0.5.0."""
    return "SLURM_JOB_ID" in os.environ and _OWN_SCRIPT not in os.environ


def _check_after(job: Job) -> str:
    """Return a dependency that is met when `job` has run for another CHECK_MINUTES."""
    elapsed = max(0.0, time.time() - int(job.start)) if job.start.isdecimal() else 0.0
    return f"after:{job.id}+{int(elapsed / 60) + CHECK_MINUTES}"


class Chain:
    """The Slurm jobs that run one run's reconciler."""

    def __init__(self, name: str, variables: Mapping[str, str], own_job: str = "") -> None:
        """Prepare to manage the jobs of one run's reconciler.

        `variables` select the cluster, and `own_job` is the job that this process runs in.
        """
        self.name, self._own_job = name, own_job
        self._clients = Clients(None, "python3", None, only=_NEEDED)
        pairs = [f"{key}={value}" for key, value in variables.items()]
        self._env = ("env", *pairs) if pairs else ()
        self._options: Sequence[str] = ()
        self._script = self._probe = ""
        self._folder = Path()
        self._own_script = os.environ.get(_OWN_SCRIPT, "") if own_job else ""
        self.began_with_successor = bool(own_job and os.environ.get(_HAS_SUCCESSOR))
        """Whether the batch script of this pass has found or queued a successor."""
        self.close = self._clients.close

    def _run(self, *words: str) -> str:
        return self._clients.output(*self._env, *words)

    def jobs(self) -> dict[str, Job]:
        """Return all of the user's jobs by id, including those that have just ended."""
        text = self._run("squeue", "--me", "--all", "--states=all", "-h", f"--Format={FORMAT}")
        return {job.id: job for job in map(Job.read, text.split("\n")) if job}

    def passes(self, jobs: Mapping[str, Job]) -> list[Job]:
        """Return the queued and running passes among `jobs`, oldest first."""
        ours = (job for job in jobs.values() if job.name == self.name and not job.is_over)
        return sorted(ours, key=lambda job: int(job.id))

    def define(
        self, options: Sequence[str], folder: Path, command: Sequence[str], sealed: str
    ) -> None:
        """Set the options, the command and the inherited data of passes submitted from now on."""
        self._options = f"--job-name={self.name}", "--output=/dev/null", "--chdir=/", *options
        self._folder = folder
        script = _SCRIPT.format(
            own_script=_OWN_SCRIPT,
            has_successor=_HAS_SUCCESSOR,
            folder=shlex.quote(str(folder)),
            parent=shlex.quote(str(folder.parent)),
            program=shlex.quote(command[0]),
            excluding=shlex.join(excluding(self._options, [""])),
            late=LATE_S,
            failures=FAILURES_FILE,
            most=FAILURES_MAX,
            name=shlex.quote(self.name),
            options=shlex.join(self._options),
            command=shlex.join(command),
        )
        self._script = f"{script}{_SEALED}{sealed}\n"

    def sealed(self) -> str:
        """Return the encrypted text that the passes carry in their batch script."""
        if not (found := re.search(rf"(?m)^{_SEALED}(\S+)", self._script_of_a_pass())):
            raise ProviderError("Slurm has no job of the run's reconciler any more")
        return found[1]

    def _script_of_a_pass(self) -> str:
        if self._own_script:
            with suppress(OSError):
                return Path(self._own_script).read_text(errors="replace")
        job = self._own_job or "".join(job.id for job in self.passes(self.jobs())[-1:])
        return self._run("scontrol", "write", "batch_script", job, "-") if job else ""

    def begin(self, seconds: float) -> None:
        """Queue the first pass of an empty chain, to start in `seconds`."""
        job = self._queue((), "", seconds)
        self._queue([job], "", seconds)  # Some sites refuse to change a queued job.

    def arm(self, trigger: PassTrigger, *, adds_backup: bool = False) -> None:
        """Make sure that a pass is queued, and that `trigger` starts it."""
        jobs = self.jobs()
        queued = [job.id for job in self.passes(jobs) if job.state == "PENDING"]
        # A subcommand respects holds, so holding both passes pauses the run.
        if self._own_job and (held := [job for job in queued if jobs[job].is_held]):
            self._cancel(held)
            queued = [job for job in queued if job not in held]
        if not jobs.keys() >= {*trigger.ends, *trigger.starts}:
            # Slurm ignores or refuses a job that it has forgotten.
            trigger = PassTrigger(seconds=trigger.earliest)
        dependency, seconds = trigger.dependency, trigger.seconds
        first = self._queue(queued[:1], dependency, trigger.earliest if dependency else seconds)
        if adds_backup or queued[1:]:
            with suppress(ProviderError):  # A limit on submitted jobs may leave no room.
                # One job cannot wait for a time or a dependency, so the backup takes the time.
                if dependency and seconds is not None:
                    self._queue(queued[1:2], "", seconds)
                elif trigger.ends:
                    check = _check_after(jobs[trigger.ends[0]])
                    self._queue(queued[1:2], f"afterany:{first}?{check}", None)
                else:
                    self._queue(queued[1:2], "", (seconds or 0) + LATE_S)
        self._cancel(queued[2:])

    def renew(self, seconds: float) -> None:
        """Submit a pass that starts in `seconds`, and then cancel the passes that it replaces."""
        old = [job.id for job in self.passes(self.jobs())]
        try:
            new = self._queue((), "", seconds)
        except Throttled:
            self._cancel(old[1:])  # The backup makes room.
            new = self._queue((), "", seconds)
        self.clear(keep=new)

    def _cancel(self, queued: Sequence[str]) -> None:
        if queued:
            self._run("scancel", "--quiet", "--state=PENDING", *queued)

    def _queue(self, existing: Sequence[str], dependency: str, seconds: float | None) -> str:
        """Set when the `existing` job starts, or else submit a new job.  Return the job's id."""
        begin = f"now+{math.ceil(seconds or 0)}"
        for job in existing:
            changes = f"Dependency={dependency}", f"StartTime={begin}"
            self._run("scontrol", "update", f"JobId={job}", *changes)
            return job
        when = [f"--dependency={dependency}"] if dependency else []
        if seconds or not dependency:
            when.append(f"--begin={begin}")
        return self._clients.submit((*self._options, *when), self._script)

    def is_shut_out(self, job: Job) -> bool:
        """Return whether the job's partitions are closed, which a dependency hides in `squeue`."""
        with suppress(ProviderError):
            states = self._run("sinfo", "-h", f"--partition={job.partitions}", "-o%a").split()
            return bool(states) and "up" not in states
        return False

    def requeue(self) -> None:
        """Put this pass back into the queue, which ends it but needs no room for another job."""
        self._run("scontrol", "requeue", self._own_job)

    def clear(self, keep: str = "") -> None:
        """Cancel any probe and all other passes but `keep`, and wait a while for their end."""
        names, deadline = {self.name, f"{self.name}.probe"}, time.monotonic() + CLEAR_S
        pause = 0.2
        while time.monotonic() < deadline:  # A pass that has just started may queue another.
            jobs = (job for job in self.jobs().values() if job.name in names and not job.is_over)
            if not (others := [job.id for job in jobs if job.id not in {self._own_job, keep}]):
                return
            self._run("scancel", "--quiet", *others)
            time.sleep(pause)
            pause *= 1.5

    def probe(self, python: str, lock: Path, folders: Sequence[str]) -> None:
        """Submit a trial job, which checks that a compute node could run the reconciler.

        The job must be able to run `python`, write to `folders`, and see the POSIX lock that the
        caller holds on the file `lock`.
        """
        script = _PROBE.format(
            mark=shlex.quote(f"true >{shlex.quote(str(self._folder / PROBED_FILE))}"),
            folders=shlex.join(folders),
            python=shlex.quote(python),
            lock=shlex.quote(str(lock)),
            options=shlex.join(self._options),
        )
        options = *self._options, f"--job-name={self.name}.probe"
        self._probe = self._clients.submit(options, script)

    def probe_is_ending(self) -> bool:
        """Return True once, when the trial job has left its mark.  This does not ask Slurm."""
        with suppress(OSError):
            os.listdir(self._folder)  # This makes NFS forget that the name was missing.
            (self._folder / PROBED_FILE).unlink()
            return True
        return False

    def fault(self, *, has_tasks: bool) -> str | None:
        """Return why passes cannot work here, "" if they can, or None until the probe has ended."""
        job = self.jobs().get(self._probe)
        if job is None or job.name != f"{self.name}.probe":
            return "this cluster renames or hides its jobs"
        if not job.is_over:
            return f"its trial job {job.waiting}" if job.never_starts else None
        code = _CANNOT_RUN if job.state == "OUT_OF_MEMORY" else job.own_code
        if code == 0 or (code == _NO_ROOM and has_tasks):
            return ""
        other = f"its trial job {job.id} has ended as {job.state}"
        return _FAULTS.get(code or 0, other).format(host=f"the compute node {job.host}")
