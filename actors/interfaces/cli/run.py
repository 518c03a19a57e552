"""The subcommand `run`: generates a shape file with one job group, and starts it.

Each run has its own name and file in the state directory, so it conflicts with no other run.
"""

import json
import os
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from itertools import starmap
from pathlib import Path
from typing import Any

from cluster_reconciler.actors.interfaces.cli.arguments import Options, start_mode_from_options
from cluster_reconciler.actors.interfaces.cli.input_options import (
    notices_on_stray_path,
    parse_inputs,
)
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.interfaces.cli.running.reporting import with_error_reporting
from cluster_reconciler.actors.interfaces.cli.up.command import up
from cluster_reconciler.actors.runs.control.api.wording import cli_flags_by_resume_mode
from cluster_reconciler.actors.runs.control.client.selection import current_directory
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.manager.chosen_provider import provider_option_of_active_run
from cluster_reconciler.actors.runs.manager.command_file import shape_file_for_command
from cluster_reconciler.actors.runs.manager.project_provider import project_keys_for_provider
from cluster_reconciler.actors.runs.shape_files.faults import Advice, Caution, Fault, Hazard
from cluster_reconciler.actors.runs.shape_files.schema.notify_targets import is_webhook
from cluster_reconciler.actors.runs.shape_files.shape_file import Loading, load
from cluster_reconciler.actors.runs.shape_files.syntax.command_words import quote_except_variables
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.kinds.paths import with_absolute_file_reference
from cluster_reconciler.executors.origins import OUTPUTS_TO
lazy from cluster_reconciler.actors.interfaces.cli.up import detached

GROUP = "job"
_RUNS_CODE = re.compile(
    r"(?:^|[ /])(?:(?:ba|da|k|z)?sh|python[\d.]*)(?: -[a-z]*o \w+| -[\w-]+)* -[a-z]*c\Z"
)


@with_error_reporting
def run(options: Options, output: Output) -> int:
    """Run a command as a job, and return the same exit code as `up`."""
    with generated_shape_file(options, output) as (loading, name):
        options.file = loading.file
        if options.detach:
            return detached.up(options, output)
        return up(options, output, rerun=_rerun_text(options, name))


def _rerun_text(options: Options, name: str) -> str:
    """Describe how to rerun the failed jobs of this `run`."""
    if options.rerun:
        return "the same command with `--resume` in place of `--rerun`"
    flags = shlex.join([*(() if options.name else ("--name", name)), "--resume"])
    return (
        "the same command"
        if start_mode_from_options(options).resumes
        else f"the same command with `{flags}`"
    )


@contextmanager
def generated_shape_file(options: Options, output: Output) -> Iterator[tuple[Loading, str]]:
    """Turn the options of the `run` subcommand into a shape file, and load that file.

    Yield (loaded file, run name).  Warnings are printed, and invalid options raise RequestRefused.
    """
    if (here := current_directory()) is None:
        raise RequestRefused("the current directory was removed; change to another one")
    if (mode := start_mode_from_options(options)).resumes and not options.name:
        raise RequestRefused(
            f"{cli_flags_by_resume_mode(mode, options.rerun)[mode]} "
            "needs the --name of the earlier run"
        )
    if options.idle_timeout and not options.name:
        raise RequestRefused(
            "--idle-timeout needs a --name, so that the next `run` command can find and reuse "
            "the idle machines"
        )
    name = options.name or f"run-{os.urandom(4).hex()}"
    if options.provider and options.hosts:
        raise RequestRefused("--provider cannot be combined with --hosts")
    if options.name and not (options.provider or options.hosts):
        options.provider = provider_option_of_active_run("", options.name)
    shape = _shape_from_options(options, name, here)
    if options.provider:
        shape = _with_provider_and_folder(shape, options.provider, options)
    content = json.dumps(shape, ensure_ascii=False, default=str)
    with shape_file_for_command(name, here, content) as file:
        loading = load(str(file), starts=True, provider=options.provider)
        if loading.faults:
            raise RequestRefused("\n".join(map(_reword_problem_for_option, loading.faults)))
        for caution in loading.cautions:
            # Skip warnings about `args`, such as that `$NAME` will not be expanded there.  The
            # user's shell has already done any expansion that the user wanted.
            if ".args" not in caution.path and not isinstance(caution, Hazard):
                # Print tips (`Advice`) as well as warnings.  Normally only `validate` prints tips,
                # but a user of the `run` subcommand has no shape file to validate.
                show = output.inform if isinstance(caution, Advice) else output.alert
                show(_reword_problem_for_option(caution))
        output.inform_escaped(*_option_mistake_warnings(options))
        yield loading, name


def cd_command(here: Path) -> str:
    """Return a line of shell that changes to the directory `here`, or exits if it cannot.

    It is put in front of the user's `--notify` command.
    """
    return f"cd {shlex.quote(str(here))} || exit\n"


def _shape_from_options(options: Options, name: str, here: Path) -> dict[str, Any]:
    """Build the content of a shape file from the options of the `run` subcommand.

    Paths are made absolute, because the file is stored outside the user's directory.
    """
    words = options.command[1:] if options.command[:1] == ["--"] else options.command
    _validate_run_options(options, words)
    # Keep each `--hosts` value whole.  Splitting it at commas would break a Slurm-style host range
    # such as `gpu[1-4,7]`.
    hosts = [*options.hosts]
    folder_key = "copy" if options.copy or hosts else "workdir"
    keys = {
        **_command_settings(options, words),
        folder_key: str(here / (options.copy or "")),
        **_scheduling_settings(options),
        **_setup_settings(options, here),
        **_output_settings(options, here),
        "env": _env_from_options(options),
        "provider": "hosts" if hosts else None,
    }
    shape: dict[str, Any] = {"name": name}
    if options.allow:
        shape["allow"] = options.allow
    shape["notify"] = [_resolve_notify_target(target, here) for target in options.notify]
    shape["providers"] = {"hosts": {"kind": "ssh", "hosts": hosts}} if hosts else {}
    shape["groups"] = {GROUP: {key: value for key, value in keys.items() if value is not None}}
    return shape


def _validate_run_options(options: Options, words: list[str]) -> None:
    """Raise RequestRefused if there is nothing to run, or if an option could have no effect."""
    if not words:
        raise RequestRefused("missing command; example: `run -n 4 -- python train.py`")
    if options.count < 1:
        raise RequestRefused("-n: expected at least 1 node")
    if options.checkpoint_every is not None and not options.checkpoints:
        raise RequestRefused("--checkpoint-every requires --checkpoints PATH")
    if options.outputs_to is not None and not _has_files_to_fetch(options):
        raise RequestRefused("--outputs-to requires --outputs, --checkpoints, --summary or --copy")
    if options.inherit_env and options.hosts:
        raise RequestRefused(
            "--inherit-env works only for nodes on this machine; with --hosts, use -e or --secret"
        )


def _has_files_to_fetch(options: Options) -> bool:
    """Return whether the options of `run` name files to fetch, or make the job work in a copy."""
    names_files = options.outputs or options.checkpoints or options.summary_file
    return bool(names_files or options.copy or options.hosts)


def _scheduling_settings(options: Options) -> dict[str, object]:
    """Convert `run` options on retries, parallelism, time limits and GPUs to group settings.

    A value of None means that the setting is left out of the shape file.
    """
    return {
        "restart": "on-failure" if options.retries else "never",
        "retries": options.retries or None,
        "together": options.together or None,
        "parallel": options.parallel,
        "reuse": options.reuse or None,
        "idle_timeout": _exact_duration_text(options.idle_timeout or None),
        "time_limit": _exact_duration_text(options.time_limit),
        "gpu": options.gpu,
        "ignore_gpu_use": options.ignore_gpu_use or None,
    }


def _setup_settings(options: Options, here: Path) -> dict[str, object]:
    """Convert `run` options on setup, inputs and the environment to group settings.

    A value of None means that the setting is left out of the shape file.
    """
    env_files = [str(here / os.path.expanduser(file)) for file in options.env_file]
    return {
        "setup": options.setup,
        "setup_time": _exact_duration_text(options.setup_time),
        "inputs": parse_inputs(options.inputs, here) or None,
        "env_file": env_files or None,
        "inherit_env": None if options.hosts else options.inherit_env,
    }


def _output_settings(options: Options, here: Path) -> dict[str, object]:
    """Convert `run` options on outputs, checkpoints and metrics to group settings.

    A value of None means that the setting is left out of the shape file.
    """
    outputs_to = here / os.path.expanduser(options.outputs_to or OUTPUTS_TO)
    return {
        "outputs": options.outputs or None,
        "checkpoints": options.checkpoints or None,
        "checkpoint_every": _exact_duration_text(options.checkpoint_every),
        "summary": options.summary_file,
        "scalars": _parse_scalar_patterns(options.scalars) or None,
        "outputs_to": str(outputs_to) if _has_files_to_fetch(options) else None,
    }


def _resolve_notify_target(target: str, here: Path) -> str:
    """Make a `--notify` target relative to the user's directory `here`.

    This is needed because the generated shape file is stored elsewhere.  For example, a shell
    command gets a `cd` in front of it.
    """
    if is_webhook(target):
        return with_absolute_file_reference(str(here / GROUP), target)
    # Do not put `cd` in front of a blank command.  The command must stay empty, so that validation
    # of the shape file rejects it.
    if not target.strip():
        return ""
    return cd_command(here) + target


def _with_provider_and_folder(
    shape: dict[str, Any], provider: str, options: Options
) -> dict[str, Any]:
    """Return the shape built by `run`, with the provider's settings from the project's shape file.

    Unless the options or the provider say otherwise, a local job runs in the user's folder
    (`workdir`), and any other job gets a copy of that folder (`copy`).
    """
    shape = shape | project_keys_for_provider(provider, has_controller=bool(options.controller))
    group, table = dict(shape["groups"][GROUP]), shape["providers"].get(provider)
    table = table if isinstance(table, dict) else {}
    here = group.pop("workdir", None)
    if options.copy and table.get("workdir"):
        group["workdir"] = ""
    elif not (options.copy or table.get("copy") or table.get("workdir")):
        is_local = kind_of(str(table.get("kind", provider))).is_local and not options.controller
        group["workdir" if is_local else "copy"] = here
    return shape | {"groups": {GROUP: group}}


def _command_settings(options: Options, words: list[str]) -> dict[str, object]:
    """Build the group settings that say what the `run` subcommand executes, and how many times.

    `words` is the user's command and its arguments.  The result has the shape file keys `command`
    and `matrix` if `--matrix` was given, or else `command`, `args` and `count`.
    """
    if not options.matrix:
        return {
            "count": options.count,
            "command": f"exec {shlex.quote(words[0])}",
            "args": words[1:],
        }
    if options.count != 1:
        raise RequestRefused("-n cannot be combined with --matrix, which sets the number of tasks")
    matrix: dict[str, list[str]] = {}
    for text in options.matrix:
        name, _, values = text.partition("=")
        if "" in values.split(","):
            raise RequestRefused(f"--matrix {name}: missing value; example: --matrix lr=1e-3,1e-4")
        matrix.setdefault(name, []).extend(values.split(","))
    names = "|".join(map(re.escape, matrix))

    def quote_argument(number: int, word: str) -> str:
        """Shell-quote `word`, the command's argument at index `number`.

        References to `--matrix` variables, such as `$lr`, stay expandable.  The exception is a
        script after `sh -c` or `python -c`, where a variable's value would be run as code.
        """
        is_code = _RUNS_CODE.search(" ".join(words[:number]))
        return shlex.quote(word) if is_code else quote_except_variables(word, names)

    return {
        "matrix": matrix,
        "command": " ".join(["exec", *starmap(quote_argument, enumerate(words))]),
    }


def _option_mistake_warnings(options: Options) -> Iterator[str]:
    """Yield warnings about `run` options that probably do not do what the user intends.

    For example, `--matrix` splits values at every comma, even inside brackets.
    """
    for name, _, values in (text.partition("=") for text in options.matrix):
        if re.search(r"[\[({][^\])}]*,.*[\])}]", values):
            yield (
                f"warning: --matrix {name}: every comma separates values, also in brackets, so the "
                f"first is {values.split(',')[0]!r}; for values with commas, use a shape file with "
                f'matrix.{name} = ["[1,2]", "[3,4]"]'
            )
    yield from notices_on_stray_path(options)


def _exact_duration_text(span: timedelta | None) -> str | None:
    """Format a duration in seconds, without rounding or an exponent.  None stays None."""
    if span is None:
        return None
    return f"{span.total_seconds():f}".rstrip("0").removesuffix(".") + "s"


def _parse_scalar_patterns(given: list[str]) -> dict[str, str]:
    """Parse `--scalars NAME=PATTERN` into the patterns that find metrics in a job's output.

    For example, `loss=val loss {}` gives `{"loss": "val loss {}"}`.  As a shorthand, `loss={}`
    gives `{"loss": "loss={}"}`.
    """
    scalars: dict[str, str] = {}
    for text in given:
        name, has_name, pattern = text.partition("=")
        if not has_name:
            raise RequestRefused("--scalars: missing name; example: --scalars 'loss=val loss {}'")
        if name in scalars:
            raise RequestRefused(
                f"--scalars: two patterns have the name {name!r}; give each its own NAME="
            )
        scalars[name] = text if pattern == "{}" else pattern
    return scalars


def _env_from_options(options: Options) -> dict[str, str]:
    """Convert the `--env` and `--secret` options of `run` into the shape file's `env` table.

    Raises RequestRefused if a variable that is given only by name is not set.
    """
    settings = (text.partition("=") for text in options.env)
    variables = {
        n: f"literal:{text}" if is_set else f"plain-env:{n}" for n, is_set, text in settings
    }
    for name in (*options.secret, *(text for text in options.env if "=" not in text)):
        if name not in os.environ:
            # Show only the part before "=" in the error, because the rest may be a secret.
            shown = name.partition("=")[0]
            raise RequestRefused(
                f"{shown} cannot be passed on to the nodes: expected the name of an exported "
                f"environment variable; export {shown}, and give only its name, without =VALUE"
            )
    return variables | {name: f"env:{name}" for name in options.secret}


def _reword_problem_for_option(problem: Fault | Caution) -> str:
    """Reword an error or warning about the shape file that `run` generated, so that it names the
    command-line option that caused it.
    """
    key = problem.path.removeprefix(f"groups.{GROUP}").removeprefix("providers.hosts").lstrip(".")
    key = key.partition("[")[0].partition(".")[0].replace("_", "-")
    option = f"--{key}" if key else "run"
    if key in {"command", "args"}:
        option = "COMMAND"
    elif key == "--provider":
        option = key
    elif key in {"providers", "limits", "budget", "owner"}:
        # These keys come from the project's shape file, so no option corresponds to them.
        option = problem.path
    if isinstance(problem, Caution):
        return f"warning: {option}: {problem.text}"
    return f"{option}: {problem.text}"
