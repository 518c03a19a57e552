"""Reads the `--inputs` of `run` and `init`."""

import os
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.executors.support.text import quoted


def parse_inputs(given: list[str], here: Path) -> dict[str, str]:
    """Parse the `--inputs [NAME=]PATH` options into {name: absolute path}.

    Relative paths start from the directory `here`.  Without `NAME=`, a path inside `here` is named
    by its relative path, such as `data/train`.  Any other path is named by its last component.
    """
    inputs: dict[str, str] = {}
    for text in given:
        name, has_name, source = text.partition("=")
        # Treat the whole text as a path if that path exists, even if it has a "=" (`year=2024`).
        if not has_name or os.path.lexists(here / text):
            name, source = "", text
        if not source:
            raise RequestRefused("--inputs: missing path; example: --inputs data=~/sets/cifar")
        full = Path(os.path.normpath(here / os.path.expanduser(source)))
        name = name or (str(full.relative_to(here)) if full.is_relative_to(here) else full.name)
        if inputs.setdefault(name, str(full)) != str(full):
            raise RequestRefused(
                f"--inputs: two inputs have the name {name!r}; give each its own NAME="
            )
    return inputs


def notices_on_stray_path(options: Options, first_step: str = "") -> Iterator[str]:
    """Yield a notice if a second path after `--inputs` or `--outputs` has become the command."""
    first = next(iter(options.command), "--")
    has_later_command = "--" in options.command
    # A folder may have the name of a program, as `test` does.
    is_data = os.path.isdir(first) or (os.path.isfile(first) and not os.access(first, os.X_OK))
    if first == "--" or (shutil.which(first) and not (is_data and has_later_command)):
        return
    named = os.path.expanduser(first.partition("=")[2]) if has_later_command else ""
    if options.inputs and (os.path.exists(first) or os.path.exists(named)):
        flag = "--inputs"
    elif options.outputs and has_later_command:
        flag = "--outputs"
    else:
        return
    yield (
        f"warning: {quoted(first)} is taken as the start of the command, because {flag} takes one "
        f"path; if it is another path, {first_step}repeat the option: {flag} {shlex.quote(first)}"
    )


def relative_if_in_project(source: str, project: Path) -> str:
    """Make the absolute path `source` relative to `project`, if it lies inside that folder."""
    return os.path.relpath(source, project) if Path(source).is_relative_to(project) else source
