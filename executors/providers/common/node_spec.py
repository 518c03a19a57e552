"""Builds the `Spec` that tells a keeper how to run its node.  The spec contains secrets."""

import math
import os
import re
import shlex
import shutil
import subprocess
from contextlib import suppress
from datetime import timedelta
from functools import lru_cache
from hashlib import sha256

from cluster_reconciler.executors import requirements
from cluster_reconciler.executors.durations import parse_text
from cluster_reconciler.executors.node.machine import INHERITED_VARIABLE, PACKAGE_PATHS
from cluster_reconciler.executors.node.protocol import Life, OwnPackage, Ready, Spec
from cluster_reconciler.executors.provider import BootstrapContext, ProviderError
from cluster_reconciler.executors.providers.common.keeper_program import environment_program
from cluster_reconciler.executors.providers.digest import life_digest, recipe_digest
from cluster_reconciler.executors.redaction.secret_references import parts_to_hide, resolve_env
from cluster_reconciler.executors.redaction.secret_words import secrets_of
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootSpec,
    BootstrapSessionSpec,
    Lifecycle,
    LifeSpec,
    ReadyCheck,
)
from cluster_reconciler.messages.boot import (
    PORT_MAX,
    port_of,
    ready_of,
    signal_name,
    time_before_stop,
)
from cluster_reconciler.messages.lifecycle import folder_and_extras

JOIN_AFTER = timedelta(seconds=1)
VERIFY_TIMEOUT = timedelta(seconds=60)
PARSING_SHELLS = ("bash", "ksh", "zsh")
"""The shells besides /bin/sh whose `-n` option is known to check syntax without running anything.
"""


def node_spec(
    session: BootstrapSessionSpec,
    context: BootstrapContext,
    *,
    run_name: str,
    join_after: timedelta,
    verify_timeout: timedelta = VERIFY_TIMEOUT,
) -> Spec:
    """Build the configuration from which a node's supervisor (keeper) runs its command.

    The provider still has to add the node's folder, the heartbeat server (`swarm`) and the
    machine's variables.  Raises OSError, or ProviderError if a command or variable cannot be
    encoded.
    """
    boot = session.boot_without_addresses
    identity = context.identity
    ticket = context.ticket
    life, shell = session.life, shell_of(boot)
    variables = {**_own_variables(identity, run_name), **(life.variables if life else {})}
    ready = boot.ready and ready_of(boot.ready, identity.node)
    if ready is not None and not (ready.command or ready.output):
        variables["CLUSTER_RECONCILER_PORT"] = str(_own_port(ready, identity.node))
    # Into a pipe Python prints in blocks: logs would be late, and lost at a KILL.
    env = {"PYTHONUNBUFFERED": "1", **variables, **context.env}
    commands = boot.start_swactor_command, boot.before_stop, *boot.args, *boot.verify_commands
    try:
        os.fsencode("".join((*commands, *env, *env.values())))
    except UnicodeError:  # Its text shows the value, perhaps a secret.
        cause = "a command or variable of the node is no text"
        raise ProviderError(f"{cause}; write it in UTF-8") from None
    # Mask only a user's own token, because no command knows a generated one.
    token = (ticket.token,) if session.swarm_join.join_token_ref else ()
    spec: Spec = {
        "folder": "",
        "verify": list(boot.verify_commands),
        "verify_time": (boot.verify_time or verify_timeout).total_seconds(),
        "command": _command_line(boot, shell),
        "env": env,
        "secrets": sorted(parts_to_hide((*secrets_of(boot, context.env), *token))),
        "sources": {"stdout": list(boot.stdout_sources), "stderr": list(boot.stderr_sources)},
        "ready": None if ready is None else _ready(ready),
        "ready_after": join_after.total_seconds(),
        "stop_time": boot.stop_time.total_seconds(),
        "orphan_after": 0,
        "open_files": None,
        "owner_pidfd": None,
        "swarm": None,
    }
    if shell:
        spec["shell"] = shell
    if boot.lifecycle and boot.lifecycle.environment_digest:
        _add_environment(spec, boot.lifecycle)
        if boot.lifecycle.install:
            spec["environment"]["install"] = _own_packages(boot.lifecycle, life or LifeSpec(0))
    if life and life.is_setup:
        spec["is_setup"] = True
    else:
        _add_way_to_stop(spec, boot)
    if life is not None:
        lifecycle = boot.lifecycle or Lifecycle()
        spec["life"] = _life(life, lifecycle, life_digest(session))
        spec["recipe"] = recipe_digest(session)
        # A task with `reuse` runs where the setup of its machine has run.
        if lifecycle.is_job and (life.is_setup or not lifecycle.reuse):
            _add_stable_name(spec, identity, is_pool=lifecycle.reuse)
        _add_limits(spec, lifecycle, life)
        if lifecycle.outputs and not life.is_setup:
            spec["fetch_timeout"] = lifecycle.fetch_timeout.total_seconds()
    return spec


def build_spec(boot: BootSpec) -> Spec:
    """Return the spec of a keeper that only builds the environment.  Raises ReferenceUnresolved."""
    env = resolve_env(boot.env, boot.env_file)
    spec: Spec = {
        "folder": "",
        "verify": [],
        "verify_time": 0,
        "command": "",
        "env": {"PYTHONUNBUFFERED": "1", **env},
        "secrets": sorted(parts_to_hide(secrets_of(boot, env))),
        "sources": {},
        "ready": None,
        "ready_after": 0,
        "stop_time": 0,
        "orphan_after": 0,
        "open_files": None,
        "owner_pidfd": None,
        "swarm": None,
    }
    if shell := shell_of(boot):
        spec["shell"] = shell
    _add_environment(spec, boot.lifecycle or Lifecycle())
    return spec


def is_job(boot: BootSpec | None) -> bool:
    """Return whether `boot` describes a job (a command that is meant to end) or a job's setup
    script.
    """
    return boot is not None and boot.lifecycle is not None and boot.lifecycle.is_job


def time_to_finish(boot: BootSpec | None) -> float:
    """Return the most seconds that a job may take, including `install` and the `verify` checks,
    which run before its command.

    The result is infinite for a job without a time limit, and 0 if `boot` does not describe a job.
    """
    if boot is None or boot.lifecycle is None or not boot.lifecycle.is_job:
        return 0.0
    checks = (boot.verify_time or VERIFY_TIMEOUT) * len(boot.verify_commands)
    limit = boot.lifecycle.time_limit
    return (boot.lifecycle.time_to_install + checks + limit).total_seconds() if limit else math.inf


def shell_of(boot: BootSpec) -> list[str]:
    """Split the `shell` setting into words.  The default shell gives [].  Raises ProviderError."""
    try:
        return shlex.split(boot.shell) if boot.shell else []
    except ValueError:
        raise ProviderError(
            f'shell has an open quote: {boot.shell!r}; give a program, such as "bash -l"'
        ) from None


def _add_environment(spec: Spec, lifecycle: Lifecycle) -> None:
    packed = requirements.with_digest(lifecycle.requirements_digest, lifecycle.requirements)
    of_login = (name for name in PACKAGE_PATHS if name not in spec["env"])
    spec["env"][INHERITED_VARIABLE] = " ".join(of_login)
    spec["environment"] = {
        "digest": lifecycle.environment_digest,
        "name": packed.name if packed else os.path.basename(lifecycle.requirements),
        "files": packed.data if packed else "",  # The host may have the environment already.
        "variables": [*packed.variables] if packed else [],
        "settings": sorted(filter(_is_installer_setting, spec["env"])),
        "program": environment_program(),
        "python": "python3",
        "state_dir": "",
        "is_private": requirements.installs_packages(lifecycle.setup),
        "may_borrow": True,
        "seconds": lifecycle.time_to_set_up.total_seconds(),
    }
    if packed:
        spec["secrets"] = sorted({*spec["secrets"], *parts_to_hide(packed.passwords)})


def _own_packages(lifecycle: Lifecycle, life: LifeSpec) -> list[OwnPackage]:
    from cluster_reconciler.executors.own_packages import entries, versions  # noqa: PLC0415  # slow

    packages = []
    for entry in lifecycle.install:
        folder, extras = folder_and_extras(entry)
        package: OwnPackage = {
            "folder": folder,
            "extras": extras,
            "version": versions.version_for(life.code, life.copy, folder),
            "is_locked_project": entries.is_locked_project(
                entry, lifecycle.requirements, life.copy
            ),
        }
        packages.append(package)
    return packages


def _is_installer_setting(variable: str) -> bool:
    """Return whether a variable of pip or uv may change what they install."""
    of_access = "PASSWORD", "USERNAME", "TOKEN", "CERT", "TLS", "PROXY", "KEYRING"
    of_speed = "CACHE", "TIMEOUT", "RETRIES", "CONCURRENT", "LINK_MODE"
    of_output = "QUIET", "VERBOSE", "PROGRESS", "COLOR", "LOG", "WARN", "VERSION_CHECK", "ROOT_USER"
    is_idle = any(f"_{word}" in variable for word in (*of_access, *of_speed, *of_output))
    return variable.startswith(("PIP_", "UV_")) and not is_idle


def _add_way_to_stop(spec: Spec, boot: BootSpec) -> None:
    if boot.stop_signal:
        spec["stop_signal"] = signal_name(boot.stop_signal)
    if boot.before_stop:
        seconds = time_before_stop(boot).total_seconds()
        spec["before_stop"] = {"command": boot.before_stop, "seconds": seconds}


def _add_limits(spec: Spec, lifecycle: Lifecycle, life: LifeSpec) -> None:
    if lifecycle.time_limit is not None:
        spec["time_limit"] = lifecycle.time_limit.total_seconds()
    # The other members of a gang often print nothing, and rank 0 soon hangs if one of them does.
    is_watched = not life.is_setup and life.variables.get("RANK", "0") == "0"
    if lifecycle.silence_limit and is_watched:
        seconds = lifecycle.silence_limit.total_seconds()
        spec["silence_limit"] = {"seconds": seconds, "files": [*lifecycle.signs_of_life]}


def _add_stable_name(spec: Spec, identity: AttemptIdentity, *, is_pool: bool) -> None:
    """Name the working folder after the run and the node.

    All machines of a pool get the pool's name, because a task may continue on any of them.
    """
    name = identity.node.rpartition("-")[0] if is_pool else identity.node
    digest = sha256(f"{identity.run_id} {name}".encode("utf-8", "surrogatepass")).hexdigest()
    spec["stable_name"] = f"{re.sub(r'[^A-Za-z0-9_.-]', '_', name)[:60]}-{digest[:12]}"
    spec["shares_name"] = is_pool


def _life(life: LifeSpec, lifecycle: Lifecycle, digest: str) -> Life:
    return {
        "number": life.number,
        "digest": digest,
        "may_end": life.is_setup or lifecycle.is_job,
        "results": [*lifecycle.main_outputs],
        "in_gang": "MASTER_ADDR" in life.variables,
    }


def _own_variables(identity: AttemptIdentity, run_name: str) -> dict[str, str]:
    group, _, index = identity.node.rpartition("-")
    return {
        "CLUSTER_RECONCILER_RUN": str(identity.run_id),
        "CLUSTER_RECONCILER_RUN_NAME": run_name or str(identity.run_id),
        "CLUSTER_RECONCILER_NODE": identity.node,
        "CLUSTER_RECONCILER_GROUP": group,
        "CLUSTER_RECONCILER_INDEX": index,
        "CLUSTER_RECONCILER_ATTEMPT": str(identity.attempt),
    }


def _own_port(ready: ReadyCheck, node: str) -> int:
    port = port_of(ready)
    if port is None or port > PORT_MAX:
        raise ProviderError(f"{node} would have a port above {PORT_MAX}; lower ready.port_step")
    return port


def _ready(check: ReadyCheck) -> Ready:
    return {
        "port": port_of(check),
        "http": check.http,
        "command": check.command,
        "output": check.output,
        "timeout": check.timeout.total_seconds(),
        "every": None if check.every is None else check.every.total_seconds(),
        "failures": check.failures,
        "check_time": check.check_time.total_seconds(),
    }


def _command_line(boot: BootSpec, shell: list[str]) -> str:
    """Return the command with its arguments appended.  Trailing comments are removed first, because
    they would swallow the arguments.
    """
    command = boot.start_swactor_command.strip()
    if not command or not boot.args:
        return command
    name = os.path.basename(shell[0]) if shell else ""
    local_shell = shutil.which(name) if name in PARSING_SHELLS else None
    parser = local_shell or "/bin/sh"
    while _ends_in_comment(command, parser):
        # Behind a semicolon the arguments would be a command of their own.
        command = re.sub(r"(?<!\\);$", "", command.rpartition("#")[0].rstrip())
    return f"{command or ':'} {shlex.join(boot.args)}"


@lru_cache(maxsize=256)
def _ends_in_comment(command: str, parser: str) -> bool:
    """Return whether the command's last line ends in a shell comment.

    Only a shell knows all its quoting rules.  So a ")" is appended, and the shell `parser` checks
    the syntax: it finds no error only if the ")" is inside a comment.
    """
    if "#" not in command.rpartition("\n")[2]:
        return False
    text = os.fsencode(f"{command} )")
    return not subprocess.run([parser, "-n"], input=text, capture_output=True, check=False).stderr


def join_after_of(text: str | None, default: timedelta = JOIN_AFTER) -> timedelta:
    """Parse the `join_after` option: how long a command must have run before its node counts as up.

    Raises ProviderError.
    """
    if text is None:
        return default
    with suppress(ValueError):
        if (span := parse_text(text)) < timedelta(days=1):
            return span
    raise ProviderError(
        'shape.options.join_after must be a time below a day, such as "500ms", "2s" or '
        f'"1.5" (seconds), found {text!r}'
    )
