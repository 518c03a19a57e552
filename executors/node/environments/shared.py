"""Builds an environment from the files of `requirements`, and from what `install` declares."""

from __future__ import annotations

import re
from pathlib import Path

from cluster_reconciler.executors.node.environments import (
    conda,
    frontend,
    installer,
    layer,
    lending,
    pip_uv,
    software,
)
from cluster_reconciler.executors.node.environments.declared import Declared, Need
from cluster_reconciler.executors.node.environments.sites import CONDA_SUFFIXES
from cluster_reconciler.executors.node.environments.workspace import NO_WORKSPACE, Workspace

_DECLARED = "declared-by-install.txt"
_PINNED = r"(?m)^\s*(\w[\w.-]*)\s*(?:\[.*?\])?[^;#\n]*?(?:==|<|~=|@)|[#&]egg=([\w.-]+)"
"""Matches the lines with which a file chooses a version.  A lower bound alone chooses none."""


def build(folder: str, packed: str, name: str, lent: dict[str, str], flags: str) -> None:
    """Make the environment of `requirements` in `folder`, with its report.  Raises BuildFailed."""
    with installer.among_files(packed, name, f"{folder}.files"):
        installer.say(f"building the Python environment of {name} in {folder}")
        requested = _install_files(folder, name, lent, flags, NO_WORKSPACE)
    software.write_report(folder, installer.python_version(folder), requested)


def build_for_layer(folder: str, order: layer.Order, declared: Declared) -> None:
    """Make the environment of a group with `install`.  Raises BuildFailed."""
    name = order.name
    flags = order.flags
    if name.endswith(CONDA_SUFFIXES):
        flags = f"pip,{flags}"  # That also brings a Python, if the file names none.
    with installer.among_files(order.packed, name, f"{folder}.files"):
        installer.say(f"building the Python environment of {name or '`install`'} in {folder}")
        text = frontend.lines_for_pip(name)
        if name.endswith((*CONDA_SUFFIXES, ".toml")) or "--hash" in text:
            requested = _install_files(folder, name, order.lent, flags, order.workspace)
            _add_missing(folder, order, declared.needs)
        else:
            # Resolved together, neither side breaks what the other needs, and torch comes once.
            lines = _lines(declared.needs, _pinned_in(text))
            if name:
                lines = f"{Path(name).read_text('utf-8')}\n\n{lines}"
            Path(name or _DECLARED).write_text(f"{lines}\n", "utf-8")
            requested = _install_files(folder, name or _DECLARED, order.lent, flags, NO_WORKSPACE)
    for need in declared.needs:
        requested |= {need.name, f"conda:{need.name}"}
    lending.withhold(folder, declared.names)
    layer.prepare(folder, declared.names)
    software.write_report(folder, installer.python_version(folder), requested)


def add_to_private(folder: str, order: layer.Order, needs: frozenset[Need]) -> None:
    """Install new dependencies into an environment that no other node uses.  Raises BuildFailed."""
    with installer.among_files(order.packed, order.name, f"{folder}.files"):
        pinned = _pinned_in(frontend.lines_for_pip(order.name))
        needs_pip = order.lent or order.name.endswith(CONDA_SUFFIXES)
        choose = frontend.for_packages if needs_pip else frontend.for_layer
        command = choose(folder, order.name, order.flags)
        Path(_DECLARED).write_text(_lines(needs, pinned), "utf-8")
        command.run("-r", _DECLARED)


def _install_files(
    folder: str, name: str, lent: dict[str, str], flags: str, workspace: Workspace
) -> set[str]:
    """Install the file `name` of the current folder, and return the packages that it asks for."""
    if name.endswith(CONDA_SUFFIXES):
        return conda.build(folder, name, flags)
    pip_uv.build(folder, name, lent, flags, workspace.syncs)
    return software.requested_by(installer.files_here(), name)


def _add_missing(folder: str, order: layer.Order, needs: frozenset[Need]) -> None:
    """Install the needs that the environment lacks, and change none of its packages."""
    present = software.importable_versions(folder)
    missing = frozenset(need for need in needs if need.extras or need.name not in present)
    if not missing:
        return
    command = frontend.for_packages(folder, order.name, order.flags)
    Path(_DECLARED).write_text(_lines(missing, {*present}), "utf-8")
    kept = Path("already-installed.txt")
    kept.write_text("".join(f"{name}=={version}\n" for name, version in present.items()))
    command.run("-r", _DECLARED, "-c", kept.name)


def _pinned_in(text: str) -> set[str]:
    return {software.normalised(name or egg) for name, egg in re.findall(_PINNED, text)}


def _lines(needs: frozenset[Need], pinned: set[str]) -> str:
    loosened = (need._replace(versions="") if need.name in pinned else need for need in needs)
    return "".join(sorted(need.line() for need in loosened))
