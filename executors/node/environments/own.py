"""Finds the shared environment of a group with `install`, and installs the node's layer over it.

    HOME/KEY-DECLARED     the link to the environment with those dependencies
    HOME/KEY-FILES.last   the name of the link that packages with these build files had last time
    HOME/KEY.private      the environment that belongs to this node alone, and its dependencies

Only its backend knows what a package declares, and it may need the environment to say so.  So we
guess the environment, install the layer, and take another environment if the result asks for it.
A wrong guess costs only time.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path

from cluster_reconciler.executors.node.environments import (
    frontend,
    installer,
    layer,
    limits,
    pythons,
    software,
    workspace,
)
from cluster_reconciler.executors.node.environments.declared import (
    DeclaredPackages,
    Dependency,
    InstallEntry,
    collect_dependencies,
)
from cluster_reconciler.executors.node.environments.marker import (
    BuildFailed,
    is_environment,
    is_environment_intact,
)
from cluster_reconciler.executors.node.environments.once import build_environment_once, mask_secrets
from cluster_reconciler.executors.node.environments.progress import LATEST
from cluster_reconciler.executors.node.environments.sites import CONDA_SUFFIXES

# Import the build code only when needed, so that reusing an existing environment stays fast.
# ruff: noqa: PLC0415

_GUESSES_MAX = 3


@contextmanager
def clear_result_and_mask_secrets(result: str, secrets: list[str]) -> Iterator[None]:
    """Delete the file `result`, and mask the secrets in the block's log lines and errors."""
    Path(result).unlink(missing_ok=True)
    LATEST.mask = lambda line: mask_secrets(line, secrets)
    try:
        yield
    except BuildFailed as error:
        raise BuildFailed(mask_secrets(str(error), secrets)) from None


def read_install_request(
    packed: str, name: str, lent: dict[str, str], flags: str, node: str
) -> layer.InstallRequest:
    """Read and check the list of the user's packages to install, which the keeper has written to
    `install.json` in the folder `node`.  Raises BuildFailed.
    """
    entries = [InstallEntry(**one) for one in json.loads(Path(node, "install.json").read_bytes())]
    for entry in entries:
        if not any(Path(entry.folder, file).exists() for file in ("pyproject.toml", "setup.py")):
            raise BuildFailed(
                f"the node's folder {entry.folder!r} has no pyproject.toml or setup.py; "
                "check `install` and `copy`"
            )
    of_lock = workspace.NO_WORKSPACE
    if name == "pyproject.toml":
        of_lock = workspace.read_workspace(
            installer.read_packed_files(packed).get("uv.lock", b"").decode(), entries
        )
    return layer.InstallRequest(
        packed, name, lent, flags, entries, of_lock, f"{node}/layer", os.getcwd()
    )


def install_with_shared_env(key: str, order: layer.InstallRequest, secrets: list[str]) -> str:
    """Install the user's own packages (the `install` setting) for this node.  Return the folder of
    the shared Python environment that holds their dependencies.  Raises BuildFailed.
    """
    build_files = [
        text for entry in order.entries for text in layer.read_build_configs(entry.folder)
    ]
    # Switch to a Python version that the packages support.  Skip this for a conda file or a
    # `pyproject.toml`, because their installers choose the Python version themselves.
    if not order.name.endswith((*CONDA_SUFFIXES, ".toml")):
        pythons.switch_python_if_needed(build_files, is_chosen="chosen" in order.flags)
    if "again" in order.flags and (kept := _update_private_environment(key, order)):
        return kept
    note = Path(f"{key}-{_digest(build_files)}.last")
    link = os.path.join(os.path.dirname(key), installer.read_text_or_empty(str(note)))
    if not is_environment_intact(link):
        link = _build_environment_if_missing(key, order, _discover_deps_by_building(order), secrets)
    wanted = DeclaredPackages()
    for _ in range(_GUESSES_MAX):
        environment = os.path.realpath(link)
        declared = collect_dependencies(
            layer.install_user_packages(order, environment), order.workspace.locked
        )
        # Keep the dependencies found in earlier rounds of this loop, because a setup.py may stop
        # declaring a dependency once it is installed.
        wanted = declared._replace(needs=wanted.needs | declared.needs)
        if _is_suitable_environment(link, key, wanted):
            _remember_last_environment(note, link)
            if "pip" in order.flags:
                _record_private_environment(key, environment, wanted)
            return environment
        link = _build_environment_if_missing(key, order, wanted, secrets)
    raise BuildFailed(
        "the packages of `install` declare different dependencies each time they are built; make "
        "their dependency lists constant"
    )


def _update_private_environment(key: str, order: layer.InstallRequest) -> str:
    """Reinstall the user's packages for an environment that only this node uses, and add any new
    dependencies to it.  Return its folder, or "" if the node has no such environment.

    The environment is kept because a new one would lack the packages that `setup` has added.
    """
    environment, *had = installer.read_text_or_empty(f"{key}.private").split("\0")
    if not (environment and is_environment(environment)):
        return ""
    from cluster_reconciler.executors.node.environments.shared import add_to_private_environment

    declared = collect_dependencies(
        layer.install_user_packages(order, environment), order.workspace.locked
    )
    if new := frozenset(need for need in declared.needs if need.requirement_line() not in had):
        add_to_private_environment(environment, order, declared._replace(needs=new))
    _record_private_environment(key, environment, declared)
    return environment


def _record_private_environment(key: str, environment: str, declared: DeclaredPackages) -> None:
    """Save the path and dependencies of an environment that only this node uses, so that it can be
    updated later instead of being replaced.
    """
    draft = Path(f"{key}.private.new")
    draft.write_text(
        "\0".join([environment, *(need.requirement_line() for need in declared.needs)]), "utf-8"
    )
    draft.replace(f"{key}.private")


def _discover_deps_by_building(order: layer.InstallRequest) -> DeclaredPackages:
    """Find the dependencies of the user's own packages by building them in an empty Python
    environment, so that the real environment is built only once.
    """
    from cluster_reconciler.executors.node.environments import pip_uv

    if order.workspace.locked == order.entries:
        return DeclaredPackages(order.workspace.names)
    empty = f"{order.layer}.empty"
    shutil.rmtree(empty, ignore_errors=True)
    try:
        with installer.in_unpacked_folder(order.packed, order.name, f"{empty}.files"):
            if uv := frontend.find_or_install_usable_uv(order.name, order.flags):
                installer.run_installer(
                    uv, "venv", "-q", "--no-project", "--python", sys.executable, empty
                )
            else:
                pip_uv.create_venv_with_pip(empty)
        layer.add_layer_hook(empty, frozenset())
        packages = layer.install_user_packages(order, empty, may_use_it=False)
    except BuildFailed:
        installer.log_line(
            "a package in `install` did not build on its own; installing the group's other "
            "dependencies first, then trying again"
        )
        return DeclaredPackages()
    finally:
        shutil.rmtree(empty, ignore_errors=True)
    return collect_dependencies(packages, order.workspace.locked)


def _is_suitable_environment(link: str, key: str, declared: DeclaredPackages) -> bool:
    """Return whether the Python environment at `link` can supply the dependencies of the user's
    packages, `declared`.
    """
    if link == _environment_link_for(key, declared):
        return True
    if link != _environment_link_for(key, DeclaredPackages()):
        return False
    # This environment was built from `requirements` alone, before the dependencies of the user's
    # packages were known.  Check whether it satisfies them anyway.
    present = software.importable_versions(link)
    # Reject the environment if it has a package with the same name as one of the user's.  The job
    # would import the user's package, but its record would list the other package's version.
    if declared.names.intersection(present):
        return False
    return all(_is_clearly_satisfied(need, present) for need in declared.needs)


def _is_clearly_satisfied(need: Dependency, present: dict[str, str]) -> bool:
    """Return whether the installed versions, `present`, certainly satisfy the dependency.

    Cases that only pip could decide, such as extras, give False.
    """
    if need.extras or need.name not in present:
        return False
    return not need.versions or limits.is_in_simple_range(need.versions, present[need.name])


def _build_environment_if_missing(
    key: str, order: layer.InstallRequest, declared: DeclaredPackages, secrets: list[str]
) -> str:
    from cluster_reconciler.executors.node.environments.shared import build_with_package_deps

    link = _environment_link_for(key, declared)
    if not is_environment_intact(link):
        build_environment_once(
            link, lambda folder: build_with_package_deps(folder, order, declared), secrets
        )
    return link


def _remember_last_environment(note: Path, link: str) -> None:
    """Save the name of the Python environment at `link` in the file `note`, so that the next
    installation of the same packages tries that environment first.
    """
    name = os.path.basename(link)
    if installer.read_text_or_empty(str(note)) != name:
        with suppress(OSError):
            note.write_text(name)


def _environment_link_for(key: str, declared: DeclaredPackages) -> str:
    """Return the path of the symlink to the shared environment for these packages' dependencies."""
    lines = [*declared.names, *(need.requirement_line() for need in declared.needs)]
    return f"{key}-{_digest(sorted(lines))}"


def _digest(texts: list[str]) -> str:
    return sha256(ascii(texts).encode()).hexdigest()[:12]
