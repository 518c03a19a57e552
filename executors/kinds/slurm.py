"""The kind `slurm`: each node is a job of a Slurm cluster."""

import os
import re
import shlex
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Annotated

from cluster_reconciler.executors.kinds import VARIABLES, common_keys, login
from cluster_reconciler.executors.kinds.key import (
    OPTION,
    Alternatives,
    Findings,
    Key,
    Path,
    Texts,
    as_text,
    declared,
)
from cluster_reconciler.executors.kinds.kind import GroupTable, Request, Usage, Values
from cluster_reconciler.executors.kinds.paths import full_path, is_rooted
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.providers.common.options import OF_REMOTE
from cluster_reconciler.executors.providers.slurm import request as asked
from cluster_reconciler.executors.text import quoted
from cluster_reconciler.messages import RunNodeGroupSpec
from cluster_reconciler.messages.addresses import references_in
from cluster_reconciler.messages.uncoded import split_cause

if TYPE_CHECKING:
    from cluster_reconciler.executors.kinds.entry import ProviderEntry

_JOINS = re.compile(r"torchrun|torch\.distributed|RANK|MASTER_ADDR")
"""Matches a command that sets up distributed training from variables such as RANK."""
WITHOUT_PASSES = (
    'replace `reconciler` by unattended = "finish" at the top of the file, and keep `up -d` '
    "running on a login node or a `controller`"
)
"""The advice for a site or a shape with which Slurm cannot run the reconciler."""


def _name(text: str) -> None:
    if not re.fullmatch(r"\S+", text):
        raise ValueError("a name without blanks")


def _host(text: str) -> None:
    from cluster_reconciler.executors.providers.remote.transport.host_names import parse_host

    parse_host(text)


def _pass_options(text: str) -> None:
    asked.pass_options(text, asked.SlurmOptions())
    given = tuple(word.partition("=")[0] for word in shlex.split(text))
    for option in ("--dependency", "--begin", "--hold", "--no-requeue"):
        if option.startswith(given):  # sbatch also takes the beginning of a name.
            raise ValueError(f"an option other than {option}; the reconciler times its own jobs")


def _check(findings: Findings, key_path: Path, value: object) -> None:
    readers: dict[str, Callable[[str], object]] = {
        "time": asked.minutes,
        "sbatch": asked.further_options,
        "login": _host,
        "reconciler_sbatch": _pass_options,
    }
    try:
        if text := as_text(value):  # "" undoes the provider's default.
            readers.get(str(key_path[-1]), _name)(text)
    except ValueError as error:
        expected, hint = split_cause(str(error))
        findings.fault(key_path, expected, quoted(as_text(value)), hint=hint or None)


_option = partial(Key, to=OPTION, check=_check)


class GroupKeys(login.SchedulerKeys, common_keys.WorkdirKeys, total=False):
    """Declares the settings that a group can have when it runs on Slurm."""

    partition: Annotated[str | None, _option("One partition, or several with commas.")]
    account: Annotated[str | None, _option("The account that Slurm charges.")]
    qos: Annotated[str | None, _option("The quality of service.")]
    time: Annotated[
        str | int | None,  # A number is refused, with the advice to add its unit.
        _option('The wall time of each job, such as "4h" or "2-00:00:00".'),
    ]
    sbatch: Annotated[
        Texts | str | None, _option('Further options of sbatch, such as "--constraint=ib".')
    ]


class _Settings:
    login: Annotated[
        str | None,
        Key(
            "The host on which Slurm's commands run, as for ssh.  Default: this machine.",
            check=_check,
            locates=True,
        ),
    ]
    reconciler: Annotated[
        str | None,
        Key("Lets Slurm run the reconciler, so that nobody need stay logged in.", choices=("job",)),
    ]
    reconciler_sbatch: Annotated[
        str | Alternatives | None,
        Key(
            'Options of sbatch for the jobs of the reconciler, such as "--partition=cpu".',
            separator=" ",
            check=_check,
        ),
    ]
    build_on_login: Annotated[
        bool | None,
        Key("Builds `requirements` on the login node, before a job is submitted.  Default: false."),
    ]


def _text(name: str, group: GroupTable, settings: Values) -> str:
    """Return the group's value for the setting `name` as a string, falling back to the provider's
    `settings`.  Return "" if neither sets it.
    """
    return as_text(group.option(name, settings) or "")


def why_no_passes(group: RunNodeGroupSpec, provider: "ProviderEntry") -> tuple[str, str] | None:
    """Return the cause and the remedy if the group rules out `reconciler = "job"`."""
    if provider.kind == "slurm" and (host := provider.settings.get("login")):
        remedy = f'replace `login` by controller = "{host}" at the top of the file'
        return "Slurm can run only a reconciler that is installed on the cluster", remedy
    job = group.boot.lifecycle
    needs = {
        "is not on Slurm": provider.kind != "slurm",
        "is a service": not (job and job.is_job),
        "has `reuse`": job and job.reuse,
        "has `prune`": job and job.prune,
        "has an open matrix": group.open_matrix,
        "has an `address:` in `env`": any(references_in(group.boot.env)),
    }
    if why := next(filter(needs.get, needs), None):
        return f"group {group.group_id} {why}, so it needs a reconciler that stays", WITHOUT_PASSES
    return None


def _check_login_build(
    findings: Findings, key_path: Path, group: GroupTable, settings: Values
) -> None:
    """Refuse a group whose jobs would not use the environment that the login node builds."""
    from cluster_reconciler.executors.requirements import installs_packages

    if installs_packages(group.of_lifecycle("setup") or ""):
        findings.conflict(
            key_path,
            "its `setup` installs packages, so each node needs an environment of its own, which "
            "`build_on_login` cannot build",
            "list the packages in `requirements`, and name your own code in env.PYTHONPATH",
        )
    if re.search(r"(^|\s)--export=(?!(?i:ALL)(\s|$))", _text("sbatch", group, settings)):
        findings.conflict(
            key_path,
            "with --export, its jobs may have another Python or index than `build_on_login` has",
            "remove one of them, and set variables with `env`",
        )
    env = {**group.boot.env, **group.short.get("env", {})}
    sbatch = _text("sbatch", group, settings)
    has_gpus = _text("gpu", group, settings) not in {"", "0"} or re.search(
        r"--gpus|--gres=\S*gpu", sbatch
    )
    is_conda = str(group.of_lifecycle("requirements")).endswith((".yml", ".yaml"))
    cause = "with `build_on_login`, the installer cannot see the GPUs that it chooses packages for"
    if has_gpus and is_conda and "CONDA_OVERRIDE_CUDA" not in env:
        remedy = 'give their CUDA version, as in env.CONDA_OVERRIDE_CUDA = "12.4"'
        findings.conflict(key_path, cause, remedy)
    if has_gpus and env.get("UV_TORCH_BACKEND") == "auto":
        findings.conflict(key_path, cause, 'name a backend, as in env.UV_TORCH_BACKEND = "cu128"')


class _Slurm(login.SchedulerKind):
    settings = declared(_Settings) | login.SchedulerKind.settings
    group_keys = declared(GroupKeys)
    opt_in = OF_REMOTE
    variables = VARIABLES["slurm"]
    unread = "a slurm provider does not read this; ask for it with an option in sbatch"

    def make(self, request: Request) -> Provider:
        from cluster_reconciler.executors.providers.slurm import SlurmProvider

        own = {k: v for k, v in request.settings.items() if not k.startswith("reconciler")}
        provider = SlurmProvider(**{**own, **login.provider_arguments(request)})
        provider.is_pass = "reconciler" in request.settings
        return provider

    def check(self, findings: Findings, usage: Usage) -> None:
        """Warn if a group's `workdir` does not exist on this machine.  The user would otherwise
        find out only after the job has waited in the queue.  Refuse `reconciler_sbatch` alone.
        """
        super().check(findings, usage)
        if usage.settings.get("reconciler_sbatch") and not usage.settings.get("reconciler"):
            findings.conflict(
                (*usage.key_path, "reconciler_sbatch"),
                "this has no effect without `reconciler`",
                'add reconciler = "job", or remove this',
            )
        for path, group in () if usage.settings.get("login") else usage.groups.items():
            folder = _text("workdir", group, usage.settings)
            if is_rooted(folder) and not os.path.isdir(full_path(findings.file, folder)):
                cause = f"its workdir {quoted(folder)} is no folder on this machine"
                findings.caution(path, f"{cause}; correct it, unless the compute nodes have it")

    def check_group(
        self, findings: Findings, key_path: Path, group: GroupTable, settings: Values
    ) -> None:
        common_keys.check_workdir(findings, key_path, group, settings)
        if settings.get("build_on_login") and group.of_lifecycle("requirements"):
            _check_login_build(findings, key_path, group, settings)
        if re.search(r"(^|\s)--ch(d|di|dir)=", _text("sbatch", group, settings)):
            text = "--chdir in sbatch does not choose the folder in which the command runs"
            findings.notice(key_path, f'{text}; write workdir = "FOLDER" in its place')
        options = {name: _text(name, group, settings) for name in ("gpu", "memory", "sbatch")}
        with suppress(ValueError):  # The key itself has that fault.
            if cause := asked.clash(asked.SlurmOptions.of(options)):
                findings.conflict(key_path, cause, "remove one of them")
        line = str(group.short.get("command") or group.boot.start_swactor_command)
        is_gang = group.of_lifecycle("together") and group.count > 1
        if is_gang and asked.runs_srun(line) and not _JOINS.search(line):
            findings.caution(
                key_path,
                "in a gang, each member's `srun` has only that member's host, so each may train "
                "alone; for one `srun` on all hosts, replace count and together by "
                f'sbatch = "--nodes={group.count} --ntasks-per-node=1"',
            )

    def shares_ports(self, settings: Values, group: GroupTable) -> bool:
        return group.at_once > 1 and "--exclusive" not in _text("sbatch", group, settings).split()


KIND = _Slurm()
