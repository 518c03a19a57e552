"""Runs Slurm's commands, and says what their failures mean."""

import os
import re
import threading
from collections.abc import Callable, Sequence
from functools import cache, partial
from hashlib import sha256

from cluster_reconciler.executors.machines import CommandAddress, SshAddress, Throttled
from cluster_reconciler.executors.node.machine import FUNCTIONS_VARIABLE
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.remote.transport.programs import (
    AT_ONCE,
    NotRun,
    ProgramResult,
    ProgramRunner,
)
from cluster_reconciler.executors.providers.slurm.jobs import SPENT
from cluster_reconciler.executors.providers.slurm.login_shell import read_environments
from cluster_reconciler.executors.providers.slurm.peers import HostAddressResolver
from cluster_reconciler.executors.providers.slurm.settings import UserSettings
from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE, is_controller
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.messages import Disposition

Variable = tuple[str, str]
"""An environment variable's name and its one-line value, which may be a secret."""

FULL_S, AWAY_S = 30.0, 10.0
"""The seconds before `sbatch` is retried: FULL_S if Slurm accepts no more jobs, and AWAY_S if Slurm
does not answer.
"""

FIRST_CONF = "SLURM_CONF_AT_UP"
"""The variable that has the SLURM_CONF of `up` in a reconciler's job, where Slurm sets its own."""
PASS_JOB = "SLURM_JOB_OF_PASS"  # noqa: S105
"""The variable that has the job id of a pass.  It is "" on a login node, and unset for `up`."""

_ENV = "env", "SLURM_TIME_FORMAT=%s"
_CLUSTER = "SLURM_(CONF|CONF_SERVER|CLUSTERS)"
_KEPT = f"{_CLUSTER}|SLURM_JWT|SBATCH_(ACCOUNT|PARTITION|QOS|RESERVATION)"
"""Matches the user's Slurm environment variables that every command and every pass gets.
They select the cluster (SLURM_CONF), authenticate (SLURM_JWT), or set defaults (SBATCH_ACCOUNT).
"""
_UNSET = (
    rf"(?!(?:{_KEPT})$)(SLURMD?|SBATCH|SRUN|SQUEUE|SCANCEL|SINFO|SCONTROL|SACCT)_.*"
    "|(CUDA|ROCR|HIP)_VISIBLE_DEVICES|GPU_DEVICE_ORDINAL|ZE_AFFINITY_MASK"
)
"""A regex for the environment variables to remove before running Slurm commands.  They would change
those commands' behaviour, or describe a Slurm job in which this process itself runs.  Only `sbatch`
also gets the `UserSettings`.
"""
_WITH_CLUSTERS = 'exec "$@" ${SLURM_CLUSTERS:+"--clusters=$SLURM_CLUSTERS"}'
"""A wrapper script for `sacct`, which ignores SLURM_CLUSTERS, unlike `squeue` and `sbatch`."""
_EXTERNAL_LAUNCHER = "SLURM_EXTERNAL_LAUNCHER=1"
"""The environment setting that keeps our `srun` connection from blocking the user's own `srun` in
the same job.  Since Slurm 23.11, `--overlap` is not enough for that.  It is a variable because
older releases would reject the equivalent option.
"""
_STEP = (
    "--overlap",
    "--nodes=1",
    "--ntasks=1",
    "--quiet",
    "--mpi=none",
    "--chdir=/",
    "--job-name=cluster-reconciler",
    "--mem=0",
    # Request no GPUs for this `srun`.  Before Slurm 22.05, the steps of a job cannot share GPUs.
    "--gres=none",
    # Without this option, `srun` holds back output until a line break.
    "--unbuffered",
)
_IF_SILENT = (
    "`srun` needs the compute nodes to connect back to {host}, so ask the administrators whether "
    "a firewall closes its SrunPortRange, or use another login node"
)
_SLEEPS = "sleeping and retrying", "temporarily disabled, retrying"
"""The messages with which `sbatch` announces a retry after a refusal.  It retries for two minutes.
"""
_FOR_JOB = f"""
unset SLURM_TIME_FORMAT
export {FUNCTIONS_VARIABLE}="$(grep -az ^BASH_FUNC_ /proc/$$/environ | head -c 90000 | base64)"
"""
_SUBMIT = f"""{_FOR_JOB}exec 3>&1
exit $({{ {{ "$@" 2>&1 >&3 3>&- 4>&-; echo $? >&4; }} | while IFS= read -r line || [ "$line" ]; do
  printf '%s\\n' "$line" >&2
  case $line in *"{_SLEEPS[0]}"* | *"{_SLEEPS[1]}"*) kill -s KILL -- -$$ ;; esac
done; }} 4>&1)
"""
"""A wrapper script that runs `sbatch`, and kills it if it starts to sleep and retry.

The script must be a process group leader.  It also passes exported Bash functions to the job,
truncated to fit Linux's limit of 128 kB per environment variable.
"""

_CONTROLLER_DOWN = re.compile(r"Unable to contact slurm controller \(connect|in standby mode")
_LOST = re.compile(
    r"(?i)timed out|zero bytes|unable to contact|communication|unexpected (message|missing socket)"
    r"|message (send|receive) failure|connection reset|broken pipe|transport endpoint"
    r"|connection (forced closed|rejected)"
    # The login node is out of processes, which may have struck after `sbatch` had begun.
    r"|can(no|')t fork|fork: |pthread_create"
)
_FULL = re.compile(
    r"\w*Submit\w*(Limit|PerAccount)|temporarily|try again|partition not available|in DOWN state"
    r"|MaxJobCount|Rate limit exceeded|nodes are busy|connect to database"
)
_TRANSIENT = re.compile(r"(?i)authentication|munge|I/O error|configuration source")
_MISUSED = re.compile(r'(?m)^(Try "sbatch|sbatch: error|sbatch: .*option).*\s*\Z')
_KEYS = {
    "option '--|invalid --": "`sbatch`",
    "account or account/partition": "`account`, and whether it may use this `partition`",
    SPENT: "whether the allocation of `account` or `qos` is spent, or too small for `time`",
    "(?:invalid|no) partition": "`partition`",
    "time limit is invalid|time specification|WallDuration|PartitionTimeLimit": "`time`",
    "memory|M(?:ax|in)Mem": "`memory`",
    r"gres|\bGPUs?\b": "`gpu`",
    "CPU|processors": "`cpus`",
    "invalid qos|qos not permitted": "`qos`",
    r"\baccount\b": "`account`",
    "dependency": "`sbatch`, and remove a --dependency on a job that Slurm has forgotten",
    "feature|reservation|licen[sc]e": "`sbatch`",
    "node configuration": "whether a host of `partition` has so much `gpu`, `cpus` and `memory`",
    "partition|access/permission denied": "`partition`",
}
"""Maps patterns in `sbatch` error messages to the settings that the user should check.  The first
match wins.
"""
_ALL_KEYS = "`partition`, `account`, `qos`, `time`, `cpus`, `memory`, `gpu` and `sbatch`"
_ONE_HOST = "the reconciler passes --nodes=1, so add --nodes=N to `sbatch` if the job needs N hosts"
_SPANS_HOSTS = re.compile(r"--(ntasks=(?!1$)|gpus=|nodelist=)|SBATCH_GPUS$")
"""Matches the options and settings for which plain `sbatch` takes as many hosts as it needs."""
_PREFIX = re.compile(r"^(s[a-z]+: )?((error|fatal): )?(Batch job submission failed: )?")
_warn_once = cache(logger.warning)


class SlurmCommands:
    """Runs Slurm's commands, locally or on a login host.  Thread-safe.  Methods raise
    ProviderError.
    """

    def __init__(
        self,
        login: SshAddress | None,
        python: str,
        ssh_config: str | None,
        only: str = "",
        withheld: Sequence[str] = (),
    ) -> None:
        """Prepare to run Slurm's commands.

        With the regex `only`, they get just the matching environment variables and Slurm's own.
        They never get the variables in `withheld`.
        """
        self.login = login
        self.host_name = login.host if login else THIS_MACHINE
        # Inside a Slurm job, do not pass TMPDIR on: that folder exists only for this job.
        is_in_job = login is None and "SLURM_JOB_ID" in os.environ
        self._unset = f"{_UNSET}|TMPDIR" if is_in_job else _UNSET
        if only:
            self._unset = f"(?!(?:{_KEPT}|{only})$).*"
        self._unset = "|".join((self._unset, *map(re.escape, withheld)))
        self._programs = ProgramRunner(
            login, python=python, ssh_config=ssh_config, unset=self._unset
        )
        self._env: tuple[str, ...] = _ENV
        self._only, self._withheld = only, withheld
        self._settings: UserSettings | None = None
        self._of_login_shell: dict[str, str] = {}
        """The variables that only a login shell has."""
        self.warnings: dict[str, str] = {}
        """Maps each warning about ignored settings to its advice.  `user_settings` fills it."""
        self._reading = threading.Lock()
        # Allow one `sbatch` fewer than the limit on concurrent commands, so that slow submissions
        # cannot block `squeue`.
        self._submitting = threading.Semaphore(AT_ONCE - 1)
        self.peers = HostAddressResolver(self.output)

    def close(self) -> None:
        """End the unanswered queries, and release the connection to the login host."""
        self._programs.kill("squeue", "sacct", "sinfo")
        self._programs.close()

    def cluster_id(self) -> str:
        """Return a short id that distinguishes this cluster from the user's other clusters."""
        env = dict(os.environ)
        if FIRST_CONF in env:
            env.pop("SLURM_CONF", None)
            env |= {"SLURM_CONF": env[FIRST_CONF]} if env[FIRST_CONF] else {}
        chosen = sorted(item for item in env.items() if re.fullmatch(_CLUSTER, item[0]))
        selector = (self.login.host, self.login.port, self.login.user) if self.login else chosen
        return sha256(repr(selector).encode()).hexdigest()[:12]

    def run(self, *words: str, script: str = "", within: str = "") -> ProgramResult:
        """Run a Slurm command with `script` as its stdin, and return its result even if it fails.

        The command is set up to print times as Unix timestamps.  `within` is an optional wrapper
        script that gets the command as its arguments.
        """
        env, unset = self._env, self._unset
        within = _WITH_CLUSTERS if words[0] == "sacct" else within
        line = ("/bin/sh", "-c", within, "sh", *words) if within else words
        if words[0] == "sbatch":
            names, added = self.user_settings().beside(words), self._of_login_shell
            unset = f"(?!(?:{'|'.join(names)})$)(?:{unset})"
            line = *(f"{name}={added[name]}" for name in names if name in added), *line
        run = partial(self._programs.run, input=script, name=_program_name(words), unset=unset)
        done = run((*env, *line))
        is_over_ssh = self.login or is_controller()
        if done.code == 127 and is_over_ssh and self._load_login_shell_env() != env:
            done = run((*self._env, *line))
        if done.code == 127:
            advice = (
                f"check `{'login' if self.login else 'controller'}`, "
                "or add Slurm to the PATH in ~/.bash_profile there"
                if is_over_ssh
                else 'run this on a login node, or name one in the provider: login = "host"'
            )
            raise NotRun(
                f"`{_program_name(words)}` is not found on {self.host_name}; {advice}",
                needs_user=True,
            )
        return done

    def _load_login_shell_env(self) -> tuple[str, ...]:
        """Load PATH and Slurm's variables from a login shell, and return the new `env` prefix.

        Many sites add Slurm to the PATH in login scripts, which ssh skips when it runs a command.
        If only a command such as `sacct` is missing, stay on the cluster that has our jobs.
        """
        lacks_slurm = self._programs.run((*_ENV, "squeue", "--version"), name="squeue").code == 127
        wanted = f"PATH|{_CLUSTER}" if lacks_slurm else "PATH"
        login = read_environments(self._programs)[1]
        self._env = *_ENV, *(f"{n}={login[n]}" for n in login if re.fullmatch(wanted, n))
        return self._env

    def user_settings(self) -> UserSettings:
        """Return the settings that `sbatch` would find in the user's shell.  They are read once.

        Over SSH, that is a login shell.  A temporary failure raises Throttled.
        """
        with self._reading:
            if self._settings is None:
                try:
                    env = self._read_shell() if self.login or is_controller() else {**os.environ}
                except ProviderError as error:
                    raise _throttled_unless_needs_user(error) from None
                if self._only:
                    env = {name: env[name] for name in env if re.fullmatch(_KEPT, name)}
                self._settings = UserSettings.from_environment(env, self._withheld)
                self.warnings |= self._settings.warnings()
                if PASS_JOB not in os.environ:
                    for cause, advice in self.warnings.items():
                        _warn_once(f"{cause}; {advice}")
            return self._settings

    def _read_shell(self) -> dict[str, str]:
        """Return a login shell's variables, and record a warning if some cannot take effect."""
        env, login, why_unread = read_environments(self._programs)
        self._of_login_shell = added = dict(login.items() - env.items())
        # Use a login shell's cluster only together with its PATH, which the first Slurm command
        # loads if needed.  Otherwise we would lose sight of the jobs on the default cluster.
        if chosen := sorted(name for name in added if re.fullmatch(_CLUSTER, name)):
            self.run("squeue", "--version")
        unused = ", ".join(name for name in chosen if f"{name}={added[name]}" not in self._env)
        if what := "the Slurm settings" if why_unread else unused:
            why = why_unread or "Slurm's commands are found without one"
            cause = f"ignoring {what} of your login shell on {self.host_name}, because {why}"
            self.warnings[cause] = f"export {what} for `ssh HOST COMMAND` too, as in ~/.bashrc"
        return env | login

    def output(self, *words: str) -> str:
        """Run a command that is safe to repeat, and return its output.  Raises if the command
        fails.
        """
        done = self.run(*words)
        if done.code:
            raise ProviderError(f"{_program_name(words)} has failed: {error_text(done)}")
        return done.stdout

    def output_or_throttle(self, *words: str) -> str:
        """Run a Slurm command that is needed to prepare a job, and return its output.  A temporary
        failure raises Throttled, so that the submission is retried later.
        """
        try:
            return self.output(*words)
        except ProviderError as error:
            raise _throttled_unless_needs_user(error) from None

    def submit(self, options: Sequence[str], script: str, variable: Variable | None = None) -> str:
        """Submit a batch script with `sbatch`, and return the job's id."""
        within = _SUBMIT
        # Pass the variable through stdin, because other users can read a command line.
        if variable is not None:
            name = variable[0]
            script = f"{variable[1]}\n{script}"
            within = f"IFS= read -r {name}; export {name}{_SUBMIT}"
        try:
            with self._submitting:
                done = self.run("sbatch", "--parsable", *options, script=script, within=within)
        except NotRun as error:
            raise _throttled_unless_needs_user(error) from None
        if ids := re.findall(r"(?m)^(\d+)(?:;\S+)?$", done.stdout):
            return str(ids[-1])
        raise self.sbatch_failure(done, options)

    def sbatch_failure(self, done: ProgramResult, options: Sequence[str]) -> ProviderError:
        """Build the exception for an `sbatch` with these options that has failed."""
        settings = [n for n in self.user_settings().beside(options) if n.startswith("SBATCH_")]
        return failure_of_sbatch(done, self.partitions, options, settings)

    def partitions(self) -> Sequence[str]:
        """Return the names of the cluster's partitions, or an empty list if `sinfo` fails."""
        try:
            output = self.output("sinfo", "--noheader", "--format=partition|%R")
        except ProviderError:
            return []
        return sorted({*re.findall(r"(?m)^partition\|(\S+)", output)})

    def login_node_command_prefix(self) -> CommandAddress:
        """Return the prefix that runs a command on the login node, in a job's environment."""
        # Run any Slurm command first, for its side effect.  If Slurm is not on the PATH, `run`
        # loads a login shell's PATH into `self._env`, which is used below.
        self.run("sbatch", "--version")
        words = *self._env, "/bin/sh", "-c", f'{_FOR_JOB}cd 2>/dev/null; exec "$@"', "sh"
        return CommandAddress(words, login=self.login, unset=self._unset)

    def srun_address(self, job: str, host: str, words: Sequence[str]) -> CommandAddress:
        """Return the `srun` command line that runs `words` on one host of a running job, as a
        `CommandAddress`.
        """
        at_home = "/bin/sh", "-c", 'cd 2>/dev/null; exec "$@"', "sh"
        target = f"--jobid={job}", f"--nodelist={host}"
        return CommandAddress(
            (*self._env, _EXTERNAL_LAUNCHER, "srun", *target, *_STEP, *at_home, *words),
            self.peers.address_of(host),
            name=f"job {job} on {host}",
            login=self.login,
            is_relayed=True,
            # Unset the authentication token SLURM_JWT.  `srun` also talks to compute nodes, but
            # only Slurm's controller accepts such tokens.
            unset=f"{self._unset}|SLURM_JWT",
            if_silent=_IF_SILENT.format(host=self.host_name),
        )


def _program_name(words: Sequence[str]) -> str:
    """Return the program that a command line runs, skipping a prefix of `env NAME=VALUE`."""
    return next((word for word in words if word != "env" and "=" not in word), words[0])


def _throttled_unless_needs_user(error: ProviderError) -> ProviderError:
    """Turn a temporary error into Throttled, so that the call is retried later.  Return an error
    that the user must fix unchanged.
    """
    return error if error.error.needs_user else Throttled(str(error), retry_after=AWAY_S)


def error_text(done: ProgramResult) -> str:
    """Return a command's error output, condensed into one line."""
    lines = (_PREFIX.sub("", line).strip(" .") for line in done.stderr.splitlines())
    useful = [line for line in lines if re.search(r"\w", line) and not line.startswith('Try "')]
    text = ": ".join([*dict.fromkeys(useful)][-4:]).replace("; ", ", ")
    return text[-500:] or f"exit code {done.code}"


def failure_of_sbatch(
    done: ProgramResult,
    partitions: Callable[[], Sequence[str]] = list,
    options: Sequence[str] = (),
    settings: Sequence[str] = (),
) -> ProviderError:
    """Build the exception for a failed `sbatch` command from its exit code and output.

    Slurm may have queued the job despite the failure.  So the error is marked as ambiguous, unless
    the output shows that the job was rejected or never sent.  `partitions` returns the names to
    suggest if the partition was wrong.  `options`, and the variables `settings`, made the request.
    """
    text = error_text(done)
    if _CONTROLLER_DOWN.search(text):
        return Throttled(f"Slurm's controller does not answer ({text})", retry_after=AWAY_S)
    if any(words in text for words in _SLEEPS):
        why = f"{text.partition(', ')[0]}, as when the cluster has reached its MaxJobCount"
        return Throttled(f"Slurm takes no further job now ({why})", retry_after=FULL_S)
    # Recognize an invalid option by exit code 255 together with the error text.  The code is not
    # enough, because `sbatch` may be a wrapper around `ssh`, which also fails with 255.
    is_misused = done.code == 255 and _MISUSED.search(done.stderr)
    if not (is_misused or 0 < done.code <= 128) or _LOST.search(text) or not done.stderr.strip():
        return ProviderError(f"sbatch has not confirmed the job: {text}", Disposition.AMBIGUOUS)
    if _FULL.search(text):
        return Throttled(f"Slurm takes no further job now ({text})", retry_after=FULL_S)
    if _TRANSIENT.search(text):
        return ProviderError(
            f"sbatch has failed: {text}", advice="check whether `sinfo` works there"
        )
    # Work out which setting to suggest changing.  Ignore the generic sentence that Slurm appends
    # for every limit, because it says nothing about which one was exceeded.
    specific = text.partition("Job violates accounting/QOS policy")[0]
    keys = next(
        (key for words, key in _KEYS.items() if re.search(f"(?i){words}", specific)), _ALL_KEYS
    )
    if keys == "`partition`" and (names := partitions()):
        keys += f" (Slurm lists {', '.join(names)})"
    advice = f"check {keys}" + (f", and your shell's {', '.join(settings)}" if settings else "")
    is_ours = [word for word in options if word.startswith("--nodes=")] == ["--nodes=1"]
    may_span = "Node count" in text or any(map(_SPANS_HOSTS.match, (*options, *settings)))
    if is_ours and may_span and re.search(r"(?i)node (configuration|count)|processors", text):
        advice = f"{_ONE_HOST}, or {advice}"
    return ProviderError(f"Slurm refuses the job: {text}", needs_user=True, advice=advice)
