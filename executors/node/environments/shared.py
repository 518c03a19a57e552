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
from cluster_reconciler.executors.node.environments.declared import DeclaredPackages, Dependency
from cluster_reconciler.executors.node.environments.sites import CONDA_SUFFIXES
from cluster_reconciler.executors.node.environments.workspace import NO_WORKSPACE, UvSyncPlan

_DECLARED = "declared-by-install.txt"
_CONSTRAINTS = "allowed-by-requirements.txt"
_REFUSES_STAND_INS = r"--hash|--no-binary[ =]+:all:"


def build_from_requirements(
    folder: str, packed: str, name: str, lent: dict[str, str], flags: str
) -> None:
    """Build a Python environment in `folder` from a group's `requirements`, and record its package
    versions.  Raises BuildFailed.
    """
    with installer.in_unpacked_folder(packed, name, f"{folder}.files"):
        installer.log_line(f"building the Python environment of {name} in {folder}")
        requested = _install_requirements_file(folder, name, lent, flags, NO_WORKSPACE)
    software.write_version_report(folder, installer.python_version(folder), requested)


def build_with_package_deps(
    folder: str, order: layer.InstallRequest, declared: DeclaredPackages
) -> None:
    """Build a Python environment in `folder` with a group's `requirements` and the dependencies of
    the user's own packages (the `install` setting).  Raises BuildFailed.
    """
    name = order.name
    with installer.in_unpacked_folder(order.packed, name, f"{folder}.files"):
        installer.log_line(f"building the Python environment of {name or '`install`'} in {folder}")
        if name.endswith((*CONDA_SUFFIXES, ".toml")) or "--hash" in frontend.pip_requirements_text(
            name
        ):
            requested = _install_file_then_dependencies(folder, order, declared)
        else:
            requested = _install_file_and_dependencies(folder, order, declared)
    for need in declared.needs:
        requested |= {need.name, f"conda:{need.name}"}
    lending.hide_machine_packages(folder, declared.names)
    layer.add_layer_hook(folder, declared.names)
    software.write_version_report(folder, installer.python_version(folder), requested)


def add_to_private_environment(
    folder: str, order: layer.InstallRequest, new: DeclaredPackages
) -> None:
    """Install new dependencies into an environment that no other node uses.  Raises BuildFailed."""
    with installer.in_unpacked_folder(order.packed, order.name, f"{folder}.files"):
        needs_pip = order.lent or order.name.endswith(CONDA_SUFFIXES)
        choose = (
            frontend.installer_preferring_pip if needs_pip else frontend.installer_preferring_uv
        )
        _add_dependencies(folder, order, new, choose(folder, order.name, order.flags))


def _install_requirements_file(
    folder: str, name: str, lent: dict[str, str], flags: str, workspace: UvSyncPlan
) -> set[str]:
    """Create an environment in `folder` from the requirements file `name`, with conda, pip or uv.
    Return the names of the packages that the file requests.
    """
    if name.endswith(CONDA_SUFFIXES):
        return conda.build_conda_environment(folder, name, flags)
    pip_uv.build_venv(folder, name, lent, flags, workspace.syncs)
    return software.requested_packages(installer.read_current_folder(), name)


def _install_file_and_dependencies(
    folder: str, order: layer.InstallRequest, declared: DeclaredPackages
) -> set[str]:
    """Install a requirements file and the dependencies of the user's own packages in one installer
    call, so that neither replaces the other's versions.
    """
    name = order.name or _DECLARED
    text = installer.read_text_or_empty(name)
    with stand_ins.placeholder_wheels(
        folder, declared, _names_rejecting_placeholder(name, declared)
    ) as own:

        def rebuild_with_extra_lines(lines: str) -> set[str]:
            """Build the environment from scratch, with `lines` appended to the requirements
            file.
            """
            shutil.rmtree(folder, ignore_errors=True)
            Path(name).write_text(f"{text}\n\n{own}{lines}", "utf-8")
            return _install_requirements_file(folder, name, order.lent, order.flags, NO_WORKSPACE)

        return limits.install_relaxing_conflicts(
            declared.needs, limits.read_version_limits(name, folder), rebuild_with_extra_lines
        )


def _install_file_then_dependencies(
    folder: str, order: layer.InstallRequest, declared: DeclaredPackages
) -> set[str]:
    """Install the requirements file first, and then the dependencies of the user's own packages.
    Return the names of the packages that the file requests.

    This is for conda files, lock files and files with hashes, to which nothing can be added.
    """
    name = order.name
    if name.endswith(CONDA_SUFFIXES):
        for_pip = json.loads(Path(name).read_bytes())["pip"] or _DECLARED
        with stand_ins.placeholder_wheels(
            folder, declared, _names_rejecting_placeholder(for_pip, declared)
        ) as own:
            Path(for_pip).write_text(f"{installer.read_text_or_empty(for_pip)}\n\n{own}", "utf-8")
            # Make conda install pip too.  That also installs Python if the conda file lists none.
            requested = conda.build_conda_environment(folder, name, f"pip,{order.flags}")
    else:
        requested = _install_requirements_file(
            folder, name, order.lent, order.flags, order.workspace
        )
    if declared.needs:
        _add_dependencies(
            folder, order, declared, frontend.installer_preferring_pip(folder, name, order.flags)
        )
    return requested


def _names_rejecting_placeholder(name: str, declared: DeclaredPackages) -> set[str]:
    """Return the package names for which the requirements file `name` would reject a placeholder.

    A placeholder is an empty wheel that represents one of the user's own packages while
    dependencies are installed.
    """
    if re.search(_REFUSES_STAND_INS, frontend.pip_requirements_text(name)):
        return {*declared.names}
    return {limit.name for limit in limits.read_version_limits(name, "")}


def _add_dependencies(
    folder: str,
    order: layer.InstallRequest,
    declared: DeclaredPackages,
    command: frontend.InstallCommand,
) -> None:
    """Install the dependencies of the user's own packages into the Python environment `folder`,
    keeping to the versions that the user's requirements file allows.
    """
    present = software.importable_versions(folder)
    allowed = [
        one
        for one in limits.read_version_limits(order.name, folder)
        if one.name not in declared.names
    ]
    Path(_CONSTRAINTS).write_text(limits.constraints_file_text(allowed, present), "utf-8")
    needs = declared.needs
    # With uv, skip the dependencies that the machine's preinstalled packages satisfy. uv does not
    # see those packages, and would download them again.
    if command.is_uv:
        needs -= _preinstalled_dependencies(
            needs, dict(order.lent.items() & present.items()), allowed
        )
    with stand_ins.placeholder_wheels(folder, declared, present) as own:

        def install(lines: str) -> None:
            """Install the dependencies in `lines`, which has the format of a requirements file."""
            Path(_DECLARED).write_text(own + lines, "utf-8")
            command.run("-r", _DECLARED, "-c", _CONSTRAINTS)

        limits.install_relaxing_conflicts(needs, allowed, install)


def _preinstalled_dependencies(
    needs: frozenset[Dependency], lent: dict[str, str], allowed: list[Dependency]
) -> set[Dependency]:
    """Return the dependencies that the machine's packages, `lent`, already satisfy."""
    locked = {limit.name for limit in allowed}
    offered = (need for need in needs if need.name in lent and not need.extras)
    served = {need for need in offered if need.name in locked or not need.versions}
    for need in sorted(served):
        installer.log_line(
            f"the dependency {need.requirement_line().strip()} is satisfied by "
            f"the machine's preinstalled {lent[need.name]}"
        )
    return served
