"""Runs Slurm's commands, and says what their failures mean."""

import os
import re
from collections.abc import Callable, Sequence
from hashlib import sha256

from cluster_reconciler.executors.machines import CommandAddress, SshAddress, Throttled
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.remote.transport.programs import (
    Finished,
    NotRun,
    Programs,
)
from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE
from cluster_reconciler.messages import Disposition

Variable = tuple[str, str]
"""A name, and a value of one line that may be a secret."""

FULL_S, AWAY_S = 30.0, 10.0
"""Until the next `sbatch`, when Slurm takes no further job, and when it does not answer."""

_ENV = "env", "SLURM_TIME_FORMAT=%s"
_CLUSTER = "SLURM_(CONF|CONF_SERVER|CLUSTERS)"
_KEPT = f"{_CLUSTER}|SLURM_JWT|SBATCH_(ACCOUNT|PARTITION|QOS|RESERVATION)"
"""These choose the cluster, or are defaults that sites have their users set."""
_UNSET = (
    rf"(?!(?:{_KEPT})$)(SLURMD?|SBATCH|SRUN|SQUEUE|SCANCEL|SINFO|SCONTROL)_.*"
    "|(CUDA|ROCR|HIP)_VISIBLE_DEVICES|GPU_DEVICE_ORDINAL|ZE_AFFINITY_MASK"
)
"""They would change what the commands do or print, or describe the job that we run in."""
_BESIDE = "SLURM_EXTERNAL_LAUNCHER=1"
"""Since Slurm 23.11, a step without this keeps the job's own `srun` waiting, despite `--overlap`.
Older releases refuse the option, and ignore the variable."""
_STEP = (
    "--overlap",
    "--nodes=1",
    "--ntasks=1",
    "--quiet",
    "--mpi=none",
    "--chdir=/",
    "--job-name=cluster-reconciler",
    "--mem=0",
    "--gres=none",  # Before Slurm 22.05, steps that overlap share only their CPUs.
    "--unbuffered",  # Else output without a line break is held back.
)

_AWAY = re.compile(r"Unable to contact slurm controller \(connect|in standby mode")
_LOST = re.compile(
    r"(?i)timed out|zero bytes|unable to contact|communication|unexpected (message|missing socket)"
    r"|message (send|receive) failure|connection reset|broken pipe|transport endpoint"
)
_FULL = re.compile(r"\w*Submit\w*(Limit|PerAccount)|temporarily|try again|partition not available")
_PASSING = re.compile(r"(?i)authentication|munge|I/O error|configuration source")
_KEYS = {
    "account or account/partition": "`account`, and whether it may use this `partition`",
    "(?:invalid|no) partition": "`partition`",
    "time limit is invalid|time specification|WallDuration|PartitionTimeLimit": "`time`",
    "memory|M(?:ax|in)Mem": "`memory`",
    r"gres|\bGPUs?\b": "`gpu`",
    "CPU|processors": "`cpus`",
    "invalid qos|qos not permitted": "`qos`",
    r"\baccount\b": "`account`",
    "feature|reservation|licen[sc]e|dependency|unrecognized option|is ambiguous": "`sbatch`",
    "node configuration": "whether a host of `partition` has so much `gpu`, `cpus` and `memory`",
    "partition|access/permission denied": "`partition`",
}
"""What to check after a refusal with these words.  The first that fits counts."""
_ALL_KEYS = "`partition`, `account`, `qos`, `time`, `cpus`, `memory`, `gpu` and `sbatch`"
_PREFIX = re.compile(r"^(s[a-z]+: )?((error|fatal): )?(Batch job submission failed: )?")


class Clients:
    """For any thread.  Methods raise ProviderError."""

    def __init__(self, login: SshAddress | None, python: str, ssh_config: str | None) -> None:
        self.login, self.place = login, login.host if login else THIS_MACHINE
        # The temporary folder of the job that we run in exists only there.
        is_in_job = login is None and "SLURM_JOB_ID" in os.environ
        self._unset = f"{_UNSET}|TMPDIR" if is_in_job else _UNSET
        self._programs = Programs(login, python=python, ssh_config=ssh_config, unset=self._unset)
        self._env: tuple[str, ...] = _ENV
        self.close = self._programs.close

    def cluster(self) -> str:
        """A word that tells it from the user's other clusters."""
        chosen = sorted(one for one in os.environ.items() if re.fullmatch(_CLUSTER, one[0]))
        place = (self.login.host, self.login.port, self.login.user) if self.login else chosen
        return sha256(repr(place).encode()).hexdigest()[:12]

    def run(self, *words: str, script: str = "", variable: Variable | None = None) -> Finished:
        """Any exit code of the command is returned.  Times are printed as seconds since 1970."""
        env, line = self._env, words
        if variable is not None:  # Through its input, because others can read a command line.
            name, script = variable[0], f"{variable[1]}\n{script}"
            line = "/bin/sh", "-c", f'IFS= read -r {name}; export {name}; exec "$@"', "sh", *words
        done = self._programs.run((*env, *line), input=script, name=words[0])
        if done.code == 127 and self.login and self._read_profile() != env:
            done = self._programs.run((*self._env, *line), input=script, name=words[0])
        if done.code == 127:
            advice = (
                "check `login`, or add Slurm to the PATH in ~/.bash_profile there"
                if self.login
                else 'run this on a login node, or name one in the provider: login = "host"'
            )
            raise NotRun(f"`{words[0]}` is not found on {self.place}; {advice}", needs_user=True)
        return done

    def _read_profile(self) -> tuple[str, ...]:
        """Many sites add Slurm to the PATH in the login scripts, which ssh skips for a command."""
        done = self._programs.run(("env", "bash", "-lc", "echo; env"), name="bash -l")
        lines = done.stdout.splitlines()
        self._env = *_ENV, *(line for line in lines if re.match(rf"(PATH|{_CLUSTER})=", line))
        return self._env

    def output(self, *words: str) -> str:
        """Of a command that may be repeated."""
        if (done := self.run(*words)).code:
            raise ProviderError(f"{words[0]} has failed: {said(done)}")
        return done.stdout

    def before_submit(self, *words: str) -> str:
        """As `output`, but a node waits if the cluster does not answer."""
        try:
            return self.output(*words)
        except ProviderError as error:
            raise _as_wait(error) from None

    def submit(self, options: Sequence[str], script: str, variable: Variable | None = None) -> str:
        """Returns the job's id."""
        try:
            done = self.run("sbatch", "--parsable", *options, script=script, variable=variable)
        except NotRun as error:
            raise _as_wait(error) from None
        if ids := re.findall(r"(?m)^(\d+)(?:;\S+)?$", done.stdout):
            return str(ids[-1])
        raise failure_of_sbatch(done, self.partitions)

    def partitions(self) -> Sequence[str]:
        """Their names, or none if Slurm does not tell."""
        try:
            output = self.output("sinfo", "--noheader", "--format=partition|%R")
        except ProviderError:
            return []
        return sorted({*re.findall(r"(?m)^partition\|(\S+)", output)})

    def step(self, job: str, host: str, words: Sequence[str]) -> CommandAddress:
        """How these words, and those that are appended, run in a job."""
        at_home = "/bin/sh", "-c", 'cd 2>/dev/null; exec "$@"', "sh"
        place = f"--jobid={job}", f"--nodelist={host}"
        return CommandAddress(
            (*self._env, _BESIDE, "srun", *place, *_STEP, *at_home, *words),
            host,
            name=f"job {job} on {host}",
            login=self.login,
            is_relayed=True,
            unset=self._unset,
        )


def _as_wait(error: ProviderError) -> ProviderError:
    return error if error.error.needs_user else Throttled(str(error), retry_after=AWAY_S)


def said(done: Finished) -> str:
    """The errors of a command in one line."""
    lines = (_PREFIX.sub("", line).strip(" .") for line in done.stderr.splitlines())
    useful = [line for line in lines if re.search(r"\w", line) and not line.startswith('Try "')]
    text = ": ".join([*dict.fromkeys(useful)][-4:]).replace("; ", ", ")
    return text[-500:] or f"exit code {done.code}"


def failure_of_sbatch(
    done: Finished, partitions: Callable[[], Sequence[str]] = list
) -> ProviderError:
    """It is definite only if sbatch itself says that the job was refused, or never sent."""
    text = said(done)
    if _AWAY.search(text):
        return Throttled(f"Slurm's controller does not answer ({text})", retry_after=AWAY_S)
    if done.code <= 0 or _LOST.search(text) or not done.stderr.strip():
        return ProviderError(f"sbatch has not confirmed the job: {text}", Disposition.AMBIGUOUS)
    if _FULL.search(text):
        return Throttled(f"Slurm takes no further job now ({text})", retry_after=FULL_S)
    if _PASSING.search(text):
        return ProviderError(
            f"sbatch has failed: {text}", advice="check whether `sinfo` works there"
        )
    # This sentence ends every refusal by a limit, whichever that is.
    own = text.partition("Job violates accounting/QOS policy")[0]
    keys = next((key for words, key in _KEYS.items() if re.search(f"(?i){words}", own)), _ALL_KEYS)
    if keys == "`partition`" and (names := partitions()):
        keys += f" (Slurm lists {', '.join(names)})"
    return ProviderError(f"Slurm refuses the job: {text}", needs_user=True, advice=f"check {keys}")
