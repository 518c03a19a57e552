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

from cluster_reconciler.actors.cli.arguments import Options, mode_of
from cluster_reconciler.actors.cli.output import Output
from cluster_reconciler.actors.cli.running.reporting import reported
from cluster_reconciler.actors.cli.up.command import up
from cluster_reconciler.actors.control.api.wording import flags_with
from cluster_reconciler.actors.control.client.selection import current_directory
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.service.chosen_provider import remembered_provider
from cluster_reconciler.actors.service.command_file import command_file
from cluster_reconciler.actors.service.project_provider import from_project
from cluster_reconciler.actors.shapes.checks.jobs import url_warning
from cluster_reconciler.actors.shapes.faults import Caution, Fault
from cluster_reconciler.actors.shapes.schema.group_keys import OUTPUTS_TO
from cluster_reconciler.actors.shapes.schema.notify_targets import is_webhook
from cluster_reconciler.actors.shapes.shape_file import Loading, load
from cluster_reconciler.actors.shapes.syntax.command_words import expandable
from cluster_reconciler.executors.durations import FINISH
from cluster_reconciler.executors.kinds.paths import full_reference

GROUP = "job"
_RUNS_CODE = re.compile(
    r"(?:^|[ /])(?:(?:ba|da|k|z)?sh|python[\d.]*)(?: -[a-z]*o \w+| -[\w-]+)* -[a-z]*c\Z"
)


@reported
def run(options: Options, output: Output) -> int:
    """Run a command as a job, and return the same exit code as `up`."""
    with declared(options, output) as (loading, name):
        options.file = loading.file
        if options.detach:
            from cluster_reconciler.actors.cli.up import detached  # noqa: PLC0415  # slow

            return detached.up(options, output)
        return up(options, output, rerun=_rerun_text(options, name))


def _rerun_text(options: Options, name: str) -> str:
    """Describe how to rerun the failed jobs of this `run`."""
    if options.rerun:
        return "the same command with `--resume` in place of `--rerun`"
    flags = shlex.join([*(() if options.name else ("--name", name)), "--resume"])
    return "the same command" if mode_of(options).resumes else f"the same command with `{flags}`"


@contextmanager
def declared(options: Options, output: Output) -> Iterator[tuple[Loading, str]]:
    """Turn the options of the `run` subcommand into a shape file, and load that file.

    Yield (loaded file, run name).  Warnings are printed, and invalid options raise RequestRefused.
    """
    if (here := current_directory()) is None:
        raise RequestRefused("the current directory was removed; change to another one")
    if (mode := mode_of(options)).resumes and not options.name:
        raise RequestRefused(
            f"{flags_with(mode, options.rerun)[mode]} needs the --name of the earlier run"
        )
    if options.idle_timeout and not options.name:
        raise RequestRefused("--idle-timeout needs a --name, by which the next `run` finds the run")
    name = options.name or f"run-{os.urandom(4).hex()}"
    if options.provider and options.hosts:
        raise RequestRefused("--provider with --hosts: expected one of the two")
    if options.name and not (options.provider or options.hosts):
        options.provider = remembered_provider("", options.name)
    shape = _shape(options, name, here)
    if options.provider:
        shape = _on_provider(shape, options.provider, options)
    content = json.dumps(shape, ensure_ascii=False, default=str)
    with command_file(name, here, content) as file:
        loading = load(str(file), starts=True, is_from_options=True, provider=options.provider)
        if loading.faults:
            raise RequestRefused("\n".join(map(_of_option, loading.faults)))
        for caution in loading.cautions:
            # Skip warnings about arguments: the user's shell has already expanded them.
            if ".args" not in caution.path:
                output.inform(_of_option(caution))
        for unnamed in _unnamed(options):
            output.inform(
                f"warning: --matrix: the command has no ${unnamed}, so only its environment has "
                f"the value; if your shell has replaced it, write '${unnamed}' in single quotes"
            )
        output.inform_escaped(*_probable_mistakes(options))
        yield loading, name


def in_folder(here: Path) -> str:
    """Return a line of shell that changes to the directory `here`, or exits if it cannot.

    It is put in front of the user's `--notify` command.
    """
    return f"cd {shlex.quote(str(here))} || exit\n"


def _shape(options: Options, name: str, here: Path) -> dict[str, Any]:
    """Build the content of a shape file from the options of the `run` subcommand.

    Paths are made absolute, because the file is stored outside the user's directory.
    """
    words = options.command[1:] if options.command[:1] == ["--"] else options.command
    _refuse_unusable(options, words)
    hosts = [*options.hosts]  # An entry may be a list in Slurm's notation: a,b[1-4,7].
    folder_key = "copy" if options.copy or hosts else "workdir"
    keys = {
        **_tasks(options, words),
        folder_key: str(here / (options.copy or "")),
        **_scheduling_keys(options),
        **_preparation_keys(options, here),
        **_result_keys(options, here),
        "env": _variables(options),
        "provider": "hosts" if hosts else None,
    }
    shape: dict[str, Any] = {"name": name}
    if options.detach:  # The user has no file in which to let detached jobs finish unattended.
        shape["unattended"] = FINISH
    shape["notify"] = [_notify_target(target, here) for target in options.notify]
    shape["providers"] = {"hosts": {"kind": "ssh", "hosts": hosts}} if hosts else {}
    shape["groups"] = {GROUP: {key: value for key, value in keys.items() if value is not None}}
    return shape


def _refuse_unusable(options: Options, words: list[str]) -> None:
    """Raise RequestRefused if there is nothing to run, or if an option could have no effect."""
    if not words:
        raise RequestRefused("a command is missing, as in `run -n 4 -- python train.py`")
    if options.count < 1:
        raise RequestRefused("-n: expected at least 1 node")
    if options.checkpoint_every is not None and not options.checkpoints:
        raise RequestRefused("--checkpoint-every: there is nothing to copy; add --checkpoints PATH")
    if options.outputs_to is not None and not _fetches_files(options):
        raise RequestRefused("--outputs-to: there is nothing to fetch; add --outputs PATH")
    if options.inherit_env and options.hosts:
        raise RequestRefused("--inherit-env is for this machine; with --hosts, use -e or --secret")


def _fetches_files(options: Options) -> bool:
    return bool(options.outputs or options.checkpoints or options.summary_file)


def _scheduling_keys(options: Options) -> dict[str, object]:
    """Return the group's keys that say when, how long and on what its tasks run.  None is unset."""
    return {
        "restart": "on-failure" if options.retries else "never",
        "retries": options.retries or None,
        "together": options.together or None,
        "parallel": options.parallel,
        "reuse": options.reuse or None,
        "idle_timeout": _exactly(options.idle_timeout or None),
        "time_limit": _exactly(options.time_limit),
        "gpu": options.gpu,
        "ignore_gpu_use": options.ignore_gpu_use or None,
    }


def _preparation_keys(options: Options, here: Path) -> dict[str, object]:
    """Return the group's keys that say what a task gets before it starts.  None is unset."""
    env_files = [str(here / os.path.expanduser(file)) for file in options.env_file]
    return {
        "setup": options.setup,
        "setup_time": _exactly(options.setup_time),
        "inputs": _inputs(options.inputs, here) or None,
        "env_file": env_files or None,
        "inherit_env": options.inherit_env or None,
    }


def _result_keys(options: Options, here: Path) -> dict[str, object]:
    """Return the group's keys that say what is kept of a task, and where.  None is unset."""
    outputs_to = here / os.path.expanduser(options.outputs_to or OUTPUTS_TO)
    return {
        "outputs": options.outputs or None,
        "checkpoints": options.checkpoints or None,
        "checkpoint_every": _exactly(options.checkpoint_every),
        "summary": options.summary_file,
        "scalars": _scalars(options.scalars) or None,
        "outputs_to": str(outputs_to) if _fetches_files(options) else None,
    }


def _notify_target(target: str, here: Path) -> str:
    """Rewrite a `--notify` target so that it still refers to the directory `here`."""
    if is_webhook(target):
        return full_reference(str(here / GROUP), target)
    if not target.strip():  # It stays empty, so that loading the file reports it.
        return ""
    return in_folder(here) + target


def _on_provider(shape: dict[str, Any], provider: str, options: Options) -> dict[str, Any]:
    """Add the table of `provider` to a generated shape, and choose the folder that jobs run in."""
    shape = shape | from_project(provider, has_controller=bool(options.controller))
    group, table = dict(shape["groups"][GROUP]), shape["providers"].get(provider)
    table = table if isinstance(table, dict) else {}
    here = group.pop("workdir", None)
    if options.copy and table.get("workdir"):
        group["workdir"] = ""
    elif not (options.copy or table.get("copy") or table.get("workdir")):
        is_local = table.get("kind", provider) == "process" and not options.controller
        group["workdir" if is_local else "copy"] = here
    return shape | {"groups": {GROUP: group}}


def _tasks(options: Options, words: list[str]) -> dict[str, object]:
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
        raise RequestRefused("-n: --matrix sets the number of tasks; remove one of the two")
    matrix: dict[str, list[str]] = {}
    for text in options.matrix:
        name, _, values = text.partition("=")
        if "" in values.split(","):
            raise RequestRefused(f"--matrix {name}: a value is missing, as in lr=1e-3,1e-4")
        matrix.setdefault(name, []).extend(values.split(","))
    names = "|".join(map(re.escape, matrix))

    def quoted(number: int, word: str) -> str:
        """Shell-quote `word`, the command's argument at index `number`.

        References to `--matrix` variables, such as `$lr`, stay expandable.  The exception is a
        script after `sh -c` or `python -c`, where a variable's value would be run as code.
        """
        is_code = _RUNS_CODE.search(" ".join(words[:number]))
        return shlex.quote(word) if is_code else expandable(word, names)

    return {"matrix": matrix, "command": " ".join(["exec", *starmap(quoted, enumerate(words))])}


def _unnamed(options: Options) -> list[str]:
    """Return the `--matrix` variables that neither the command nor the setup mentions."""
    line = " ".join([*options.command, options.setup or ""])
    names = dict.fromkeys(text.partition("=")[0] for text in options.matrix)
    return [name for name in names if not re.search(rf"\$\{{?{name}\b|['\"]{name}['\"]", line)]


def _probable_mistakes(options: Options) -> Iterator[str]:
    """Yield warnings about options whose meaning is lost in the generated shape file."""
    for name, _, values in (text.partition("=") for text in options.matrix):
        if re.search(r"[\[({][^\])}]*,.*[\])}]", values):
            yield (
                f"warning: --matrix {name}: every comma separates values, also in brackets, so the "
                f"first is {values.split(',')[0]!r}; for values with commas, use a shape file with "
                f'matrix.{name} = ["[1,2]", "[3,4]"]'
            )
    if warning := url_warning(options.outputs_to or ""):
        yield f"warning: --outputs-to: {warning}"


def _exactly(span: timedelta | None) -> str | None:
    """Format a duration in seconds, without rounding or an exponent.  None stays None."""
    if span is None:
        return None
    return f"{span.total_seconds():f}".rstrip("0").removesuffix(".") + "s"


def _scalars(given: list[str]) -> dict[str, str]:
    """Parse the `--scalars NAME=TEXT` options.  `loss={}` is its own pattern, named `loss`."""
    scalars: dict[str, str] = {}
    for text in given:
        name, has_name, pattern = text.partition("=")
        if not has_name:
            raise RequestRefused("--scalars: a name is missing, as in --scalars 'loss=val loss {}'")
        if name in scalars:
            raise RequestRefused(f"--scalars: two have the name {name!r}; give each its own NAME=")
        scalars[name] = text if pattern == "{}" else pattern
    return scalars


def _inputs(given: list[str], here: Path) -> dict[str, str]:
    """Parse the `--inputs [NAME=]PATH` options into {name: absolute path}.

    Relative paths start from the directory `here`.  Without `NAME=`, a path inside `here` is named
    by its relative path, such as `data/train`.  Any other path is named by its last component.
    """
    inputs: dict[str, str] = {}
    for text in given:
        name, has_name, source = text.partition("=")
        if not has_name or os.path.lexists(here / text):  # Such as `year=2024`.
            name, source = "", text
        if not source:
            raise RequestRefused("--inputs: a path is missing, as in --inputs data=~/sets/cifar")
        full = Path(os.path.normpath(here / os.path.expanduser(source)))
        name = name or (str(full.relative_to(here)) if full.is_relative_to(here) else full.name)
        if inputs.setdefault(name, str(full)) != str(full):
            raise RequestRefused(f"--inputs: two have the name {name!r}; give each its own NAME=")
    return inputs


def _variables(options: Options) -> dict[str, str]:
    settings = (text.partition("=") for text in options.env)
    variables = {
        n: f"literal:{text}" if is_set else f"plain-env:{n}" for n, is_set, text in settings
    }
    for name in (*options.secret, *(text for text in options.env if "=" not in text)):
        if name not in os.environ:  # The name may be followed by a secret.
            shown = name.partition("=")[0]
            raise RequestRefused(f"{shown} cannot be passed on: export it, and give only its name")
    return variables | {name: f"env:{name}" for name in options.secret}


def _of_option(problem: Fault | Caution) -> str:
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
    elif key in {"providers", "limits", "budget", "owner"}:  # These come from the project's file.
        option = problem.path
    if isinstance(problem, Caution):
        return f"warning: {option}: {problem.text}"
    return f"{option}: {problem.text}"
