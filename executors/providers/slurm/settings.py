"""Decides which of the Slurm variables in the user's environment `sbatch` and its job get."""

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple, Self

_SETTING = re.compile(
    r"(?!SLURM_(CONF\w*|CLUSTERS|JWT|JOB_?ID|JOB_\w+|TIME_FORMAT)$)(SLURMD?|SBATCH|SRUN)_[A-Z\d_]+"
)
"""Matches a name that may be a setting.  Every Slurm command inherits the cluster and the token."""
_SET_BY_SLURM = {
    "SLURM_JOB_ID": (
        r"SLURM_(ARRAY|CLUSTER_NAME|CONTAINER|CPU_FREQ|CPUS|DIST|EXPORT_ENV|GET_USER_ENV|GPU|GTIDS"
        r"|HET|HOSTFILE|LOCALID|MEM|N(NODES|ODE|PROCS|TASKS)|OOM|OPEN_MODE|OVERCOMMIT|PACK|PRIO"
        r"|PROCID|PROFILE|RESTART|RLIMIT|SCRIPT|SHARDS|SPANK|STEP|SUBMIT|TASK_PID|TASKS|THREADS_PER"
        r"|TOPOLOGY|TRES|WORKING_CLUSTER|ACCTG|ARBITRARY|NETWORK|\w+_HET_GROUP)"
        r"|SLURMD_|SBATCH_MEM_BIND|SRUN_CPUS_PER_TASK"
    ),
    "SLURM_STEP_ID": (
        r"SLURM_(CPU_BIND|EXTERNAL|LABELIO|LAUNCH|OVERLAP|PMI2|PMIXP|PMIX_MAPPING|PTY|SRUN_COMM"
        r"|UMASK)|SRUN_DEBUG"
    ),
}
"""Maps the sign of an enclosing job or step to the prefixes of the variables that describe it."""
_BREAKING = re.compile(
    r"SBATCH_(ARRAY_INX|CLUSTERS|DEBUG|ERROR|INPUT|JOB_NAME|OUTPUT|REQUEUE|SIGNAL|WAIT)="
    r"|SLURM_EXIT_ERROR=|SLURM_EXPORT_ENV=(?!ALL$)"
)
"""Matches the settings that would change how we submit, find or stop a job, or read its output."""
_OVERRIDES = {
    r"--mem(-per-[cg]pu)?=": r"(SBATCH|SLURM)_MEM_PER_",
    r"--gpus|--gres=(none|.*\bgpu\b)": r"SBATCH_(GPUS|GRES=.*\bgpu\b)",
    r"--cpus-per-task=": r"\w+_CPUS_PER_(GPU|TASK)=",
}
"""Maps options to the settings that request the same resource.  Slurm may add up or refuse both."""


class UserSettings(NamedTuple):
    """The user's settings for `sbatch` and `srun`, such as SLURM_MPI_TYPE."""

    variables: Mapping[str, str]
    ignored: Sequence[str]
    """The names of the settings that are removed, because they would break our request."""

    @classmethod
    def from_environment(cls, env: Mapping[str, str], withheld: Sequence[str] = ()) -> Self:
        """Pick the settings out of `env`, without those that describe an enclosing job."""
        of_job = [prefixes for sign, prefixes in _SET_BY_SLURM.items() if sign in env]
        own = {
            name: value
            for name, value in sorted(env.items())
            if _SETTING.fullmatch(name) and not any(re.match(one, name) for one in of_job)
        }
        ignored = [n for n in own if n in withheld or _BREAKING.match(f"{n}={own[n]}")]
        return cls({name: own[name] for name in own if name not in ignored}, ignored)

    def warnings(self) -> dict[str, str]:
        """Return the warning that names the ignored settings, if any, mapped to its advice."""
        names = ", ".join(self.ignored)
        why = "the reconciler must control how Slurm jobs are submitted and run"
        advice = "set SLURM_CLUSTERS to choose a cluster" if "CLUSTERS" in names else "unset them"
        return {f"ignoring {names}, because {why}": advice} if names else {}

    def beside(self, options: Sequence[str]) -> list[str]:
        """Return the names of the settings that still apply beside these `sbatch` options."""
        lost = [lose for win, lose in _OVERRIDES.items() if any(re.match(win, o) for o in options)]
        pairs = self.variables.items()
        return [n for n, value in pairs if not any(re.match(one, f"{n}={value}") for one in lost)]
