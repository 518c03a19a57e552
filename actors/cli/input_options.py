"""Reads the `--inputs` of `run` and `init`."""

import os
from pathlib import Path

from cluster_reconciler.actors.control.errors import RequestRefused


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


def relative_if_in_project(source: str, project: Path) -> str:
    """Make the absolute path `source` relative to `project`, if it lies inside that folder."""
    return os.path.relpath(source, project) if Path(source).is_relative_to(project) else source
