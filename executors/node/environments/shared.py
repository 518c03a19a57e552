"""Builds an environment from the files of `requirements`, and from what `install` declares."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

from cluster_reconciler.executors.node.environments import (
    conda,
    frontend,
    installer,
    layer,
    lending,
    limits,
    pip_uv,
    software,
    stand_ins,
)
from cluster_reconciler.executors.node.environments.declared import Declared, Need
from cluster_reconciler.executors.node.environments.sites import CONDA_SUFFIXES
from cluster_reconciler.executors.node.environments.workspace import NO_WORKSPACE, Workspace

_DECLARED = "declared-by-install.txt"
_CONSTRAINTS = "allowed-by-requirements.txt"
_REFUSES_STAND_INS = r"--hash|--no-binary[ =]+:all:"


def build(folder: str, packed: str, name: str, lent: dict[str, str], flags: str) -> None:
    """Make the environment of `requirements` in `folder`, with its report.  Raises BuildFailed."""
    with installer.among_files(packed, name, f"{folder}.files"):
        installer.say(f"building the Python environment of {name} in {folder}")
        requested = _install_files(folder, name, lent, flags, NO_WORKSPACE)
    software.write_report(folder, installer.python_version(folder), requested)


def build_for_layer(folder: str, order: layer.Order, declared: Declared) -> None:
    """Make the environment of a group with `install`.  Raises BuildFailed."""
    name = order.name
    with installer.among_files(order.packed, name, f"{folder}.files"):
        installer.say(f"building the Python environment of {name or '`install`'} in {folder}")
        if name.endswith((*CONDA_SUFFIXES, ".toml")) or "--hash" in frontend.lines_for_pip(name):
            requested = _install_in_turn(folder, order, declared)
        else:
            requested = _install_together(folder, order, declared)
    for need in declared.needs:
        requested |= {need.name, f"conda:{need.name}"}
    lending.withhold(folder, declared.names)
    layer.prepare(folder, declared.names)
    software.write_report(folder, installer.python_version(folder), requested)


def add_to_private(folder: str, order: layer.Order, new: Declared) -> None:
    """Install new dependencies into an environment that no other node uses.  Raises BuildFailed."""
    with installer.among_files(order.packed, order.name, f"{folder}.files"):
        needs_pip = order.lent or order.name.endswith(CONDA_SUFFIXES)
        choose = frontend.for_packages if needs_pip else frontend.for_layer
        _add(folder, order, new, choose(folder, order.name, order.flags))


def _install_files(
    folder: str, name: str, lent: dict[str, str], flags: str, workspace: Workspace
) -> set[str]:
    """Install the file `name` of the current folder, and return the packages that it asks for."""
    if name.endswith(CONDA_SUFFIXES):
        return conda.build(folder, name, flags)
    pip_uv.build(folder, name, lent, flags, workspace.syncs)
    return software.requested_by(installer.files_here(), name)


def _install_together(folder: str, order: layer.Order, declared: Declared) -> set[str]:
    """Resolve a file for pip with the needs, so neither breaks the other, and torch comes once."""
    name = order.name or _DECLARED
    text = installer.text_of(name)
    with stand_ins.offered(folder, declared, _without_stand_in(name, declared)) as own:

        def install(lines: str) -> set[str]:
            shutil.rmtree(folder, ignore_errors=True)
            Path(name).write_text(f"{text}\n\n{own}{lines}", "utf-8")
            return _install_files(folder, name, order.lent, order.flags, NO_WORKSPACE)

        return limits.settled(declared.needs, limits.of_files(name, folder), install)


def _install_in_turn(folder: str, order: layer.Order, declared: Declared) -> set[str]:
    """Install a file that can take no further dependencies, and then the needs."""
    name = order.name
    if name.endswith(CONDA_SUFFIXES):
        for_pip = json.loads(Path(name).read_bytes())["pip"] or _DECLARED
        with stand_ins.offered(folder, declared, _without_stand_in(for_pip, declared)) as own:
            Path(for_pip).write_text(f"{installer.text_of(for_pip)}\n\n{own}", "utf-8")
            # pip also brings a Python, if the file names none.
            requested = conda.build(folder, name, f"pip,{order.flags}")
    else:
        requested = _install_files(folder, name, order.lent, order.flags, order.workspace)
    if declared.needs:
        _add(folder, order, declared, frontend.for_packages(folder, name, order.flags))
    return requested


def _without_stand_in(name: str, declared: Declared) -> set[str]:
    """Return the packages of which this file for pip would not accept our own wheel."""
    if re.search(_REFUSES_STAND_INS, frontend.lines_for_pip(name)):
        return {*declared.names}
    return {limit.name for limit in limits.of_files(name, "")}


def _add(folder: str, order: layer.Order, declared: Declared, command: frontend.Frontend) -> None:
    """Install the needs into an environment, within what its files allow."""
    present = software.importable_versions(folder)
    allowed = [one for one in limits.of_files(order.name, folder) if one.name not in declared.names]
    Path(_CONSTRAINTS).write_text(limits.as_constraints(allowed, present), "utf-8")
    needs = declared.needs
    if command.is_uv:  # It does not see what is borrowed, and would download that.
        needs -= _borrowed(needs, dict(order.lent.items() & present.items()), allowed)
    with stand_ins.offered(folder, declared, present) as own:

        def install(lines: str) -> None:
            Path(_DECLARED).write_text(own + lines, "utf-8")
            command.run("-r", _DECLARED, "-c", _CONSTRAINTS)

        limits.settled(needs, allowed, install)


def _borrowed(needs: frozenset[Need], lent: dict[str, str], allowed: list[Need]) -> set[Need]:
    """Return the needs that get the machine's package, since any will do or the lock has it."""
    locked = {limit.name for limit in allowed}
    offered = (need for need in needs if need.name in lent and not need.extras)
    served = {need for need in offered if need.name in locked or not need.versions}
    for need in sorted(served):
        installer.say(f"the dependency {need.line().strip()} gets the machine's {lent[need.name]}")
    return served
