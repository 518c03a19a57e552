"""Suggests an `init` further up in the repository, if the packages or outputs are there."""

import os
import shlex
from pathlib import Path

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.init.discovery import discover_dependencies
from cluster_reconciler.actors.interfaces.cli.input_options import (
    parse_inputs,
    relative_if_in_project,
)
from cluster_reconciler.actors.interfaces.cli.usage import PROGRAM
from cluster_reconciler.actors.runs.control import PROJECT_FILE
from cluster_reconciler.executors.own_packages.declared import package_build_file
from cluster_reconciler.messages.lifecycle import why_invalid_output


def parent_packages_advice(here: Path, options: Options, command: str) -> str:
    """Return advice to run `init` in the parent folder that has the requirements, or ""."""
    for top in _parents_in_repository(here):
        found = discover_dependencies(top)
        file = found.requirements or (package_build_file(top) if found.needs_install else "")
        if file and not found.is_of_a_part:
            way_up = os.path.relpath(top, here)
            line = shlex.join(_init_command_for_parent(top, here, options, command))
            return (
                f"the project's packages are listed in {way_up}/{file}, outside this folder; to "
                f"install them, run `rm {PROJECT_FILE} && cd {way_up} && {line}`"
            )
    return ""


def parent_outputs_advice(here: Path, options: Options, command: str) -> str:
    """Advise running `init` in a parent folder that contains all the outputs, or return ""."""
    tops = [
        top
        for top in _parents_in_repository(here)
        if not any(
            why_invalid_output(_rebase_output_path(top, here, path)) for path in options.outputs
        )
    ]
    if not tops:
        return ""
    line = shlex.join(_init_command_for_parent(tops[0], here, options, command))
    return f"to include it, run `cd {os.path.relpath(tops[0], here)} && {line}`"


def _rebase_output_path(top: Path, here: Path, path: str) -> str:
    """Convert a `path` that is relative to `here` into one relative to the parent folder `top`."""
    return os.path.normpath(here.relative_to(top) / os.path.expanduser(path))


def _parents_in_repository(here: Path) -> list[Path]:
    """Return the parents of `here` up to its Git repository's root, or [] outside a repository."""
    folders = [here, *here.parents]
    for depth, folder in enumerate(folders):
        if os.path.lexists(folder / ".git"):
            return folders[1 : depth + 1]
    return []


def _init_command_for_parent(top: Path, here: Path, options: Options, command: str) -> list[str]:
    """Build the `init` command line to suggest for the parent folder `top`.

    The node's command is prefixed with `cd`, so that it still runs in the subfolder `here`.
    """
    inner = here.relative_to(top)
    words = [PROGRAM, "init", *(["--job"] if options.job else [])]
    for host in options.hosts:
        words += "--host", host
    for name, source in parse_inputs(options.inputs, here).items():
        path = relative_if_in_project(source, top)
        words += "--inputs", path if path == str(inner / name) else f"{inner / name}={path}"
    for path in options.outputs:
        words += "--outputs", _rebase_output_path(top, here, path)
    return [*words, "--", f"cd {shlex.quote(str(inner))} && {command}"]
