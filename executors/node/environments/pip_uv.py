"""Builds a virtual environment with pip or uv."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

from cluster_reconciler.executors.node.environments import (
    advice,
    choice,
    frontend,
    installer,
    mirrors,
    pythons,
    tools,
)
from cluster_reconciler.executors.node.environments.lending import install_with_machine_packages
from cluster_reconciler.executors.node.environments.marker import BuildFailed

NO_PIP = "the environment of `requirements` has no pip; add pip or the package to that file"
_MAKES_EDITABLE_WHEELS = 21, 3


def build_venv(
    folder: str, name: str, lent: dict[str, str], flags: str, syncs: list[list[str]]
) -> None:
    """Create a virtual environment in `folder`, and install the requirements file `name` from the
    current folder.  Raises BuildFailed.

    For a project with a lock file, `uv sync` runs once for each list of options in `syncs`.
    """
    os.environ["VIRTUAL_ENV"] = os.environ["UV_PROJECT_ENVIRONMENT"] = folder
    python = f"{folder}/bin/python"
    uv = tools.find_uv()
    if name == "pyproject.toml":
        _build_venv_from_lock(folder, tools.find_or_install_uv(), lent, flags, syncs)
    else:
        _build_venv_from_requirements(folder, name, uv, lent, flags)
    if "pip" in flags and not os.path.exists(f"{folder}/bin/pip"):
        # Try to add pip.  Ignore a failure: Debian may lack ensurepip, and `uv pip` still works.
        with suppress(BuildFailed):
            _run_installer(python, "-m", "ensurepip", "--default-pip")
    _write_pip_shims(folder, uv)


def _build_venv_from_lock(
    folder: str, uv: str, lent: dict[str, str], flags: str, syncs: list[list[str]]
) -> None:
    # Unset these variables, because uv rejects them together with the `--frozen` option used below.
    for variable in "UV_LOCKED", "UV_NO_SOURCES":
        os.environ.pop(variable, None)
    if "chosen" in flags or _should_use_this_python(uv, lent, syncs[0]):
        _run_installer(uv, "venv", "--no-project", "--python", sys.executable, folder)
    else:
        lent = {}
        pythons.make_project_venv(uv, folder)

    def install(usable: dict[str, str]) -> None:
        """Install the packages in `uv.lock`, except those that the machine supplies (`usable`)."""
        for options in syncs:
            _install_from_lock(
                uv, f"{folder}/bin/python", [*_uv_sync_options(usable), *options], flags
            )

    install_with_machine_packages(folder, lent, install)


def _install_from_lock(uv: str, python: str, options: list[str], flags: str) -> None:
    """Install the packages in `uv.lock`.  If their URLs are unreachable, try to get the same files
    from the machine's configured package index.
    """
    options = ["--python", python, "--no-install-project", *options]
    mirrored = mirrors.uv_env_from_pip_settings(uv, tools.tools_folder(), flags)
    try:
        _run_installer(uv, "sync", *options, env=None if uv == tools.find_uv() else mirrored)
    except BuildFailed as error:
        if not choice.configured_installer(flags) or advice.NOT_REACHED not in str(error):
            raise
        installer.log_line(
            "could not reach the URLs in the lock file; trying the machine's own package index"
        )
        chosen = (
            one.replace("--no-install-", "--no-emit-") for one in options if one != "--inexact"
        )
        exactly = "--no-deps", "--require-hashes", "-r", "locked.txt"
        try:
            _run_installer(uv, "export", "--quiet", *chosen, "--output-file", "locked.txt")
            _run_installer(uv, "pip", "install", "--python", python, *exactly, env=mirrored)
        except BuildFailed:
            # Raise the original error from `uv sync`, which has the advice about the network.
            raise error from None


def _build_venv_from_requirements(
    folder: str, name: str, uv: str | None, lent: dict[str, str], flags: str
) -> None:
    files = installer.read_current_folder()
    # Use pip if the environment reuses the machine's preinstalled packages (`lent`), because uv
    # would download them again.
    if uv and not lent and not choice.needs_pip(files, flags):
        install = _create_venv_with_uv(folder, uv, files)
    else:
        try:
            pip = create_venv_with_pip(folder, uv)
            if (
                "install" in flags.split(",")
                and tools.major_minor_version(pip) < _MAKES_EDITABLE_WHEELS
            ):
                # This pip is too old to build editable wheels, so try to upgrade it.  If the
                # upgrade fails, the old pip might still be enough.
                with suppress(BuildFailed):
                    frontend.installer_preferring_pip(folder, name, flags).run(
                        "--force-reinstall", "pip"
                    )
                    shutil.rmtree(f"{folder}/.pip", ignore_errors=True)
                    pip = [f"{folder}/bin/python", "-m", "pip"]
            install = [*pip, *tools.INSTALL]
        except BuildFailed:
            # pip is unavailable.  Fall back to uv only if the requirements file says which package
            # index to use.  Otherwise uv might install a package from PyPI instead of a private one
            # with the same name.
            if (
                not uv
                or lent
                or not choice.requirements_have_option(files, "--no-index|--index-url|-i")
            ):
                raise
            installer.log_line(
                "pip is not available; installing with uv instead, from the package sources that "
                "the requirements file specifies"
            )
            shutil.rmtree(folder, ignore_errors=True)
            install = _create_venv_with_uv(folder, uv, files)
        os.environ.update(choice.pip_variables_from_uv(flags))
    install_with_machine_packages(
        folder, lent, lambda _: _run_installer(*install, "-r", f"./{name}")
    )


def _run_installer(*words: str, env: dict[str, str] | None = None) -> None:
    installer.run_installer(*words, advise=advice.python_or_network_advice, env=env)


def _write_pip_shims(folder: str, uv: str | None) -> None:
    """Add `pip` wrapper scripts to an environment that has no pip.  They install into this
    environment, or fail with a message.

    Otherwise `pip install` would find the next pip on the PATH, and change another environment.
    """
    python = f"{folder}/bin/python"
    if os.path.exists(link := f"{folder}/.pip/pip"):
        line = f'exec {shlex.join([python, link])} "$@"'
    elif uv:
        line = f'UV_PYTHON={shlex.quote(python)} exec {shlex.quote(uv)} pip "$@"'
    else:
        line = f"echo {shlex.quote(NO_PIP)} >&2; exit 1"
    for name in [path.name for path in Path(folder, "bin").glob("python*")]:
        program = Path(folder, "bin", name.replace("python", "pip"))
        if not program.exists():
            program.write_text(f"#!/bin/sh\n{line}\n")
            program.chmod(0o755)


def _should_use_this_python(uv: str, lent: dict[str, str], options: list[str]) -> bool:
    """Return whether to build the current folder's project with the running Python interpreter.

    If that interpreter is compatible and has preinstalled packages to reuse (`lent`), it is
    preferred over `.python-version`.  That saves gigabytes of downloads.
    """
    if os.path.exists(".python-version") and not lent:
        return False
    trial = uv, "sync", "--dry-run", "--frozen", "--no-install-project", "--python", sys.executable
    # Skip the preinstalled packages that we will reuse (`lent`).  The dry run could otherwise fail
    # for lack of a wheel that we do not need.
    _, *skipped = _uv_sync_options(lent)
    words = *trial, *skipped, *options
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    return done.returncode == 0


def _create_venv_with_uv(folder: str, uv: str, files: dict[str, bytes]) -> list[str]:
    """Create an empty virtual environment in `folder`.  Return a `uv pip install` command for it,
    with the options that the requirements `files` ask for.
    """
    _run_installer(uv, "venv", "--no-project", "--python", sys.executable, folder)
    options = (
        one for one in ("--pre", "--require-hashes") if choice.requirements_have_option(files, one)
    )
    return [uv, "pip", "install", "--python", f"{folder}/bin/python", *options]


def create_venv_with_pip(folder: str, uv: str | None = None) -> list[str]:
    """Create an empty environment, and return the command that runs its pip."""
    if find_spec("ensurepip"):
        _run_installer(sys.executable, "-m", "venv", folder)
        return [f"{folder}/bin/python", "-m", "pip"]
    pip = find_spec("pip")
    if not (pip and pip.origin):
        if not uv:
            raise BuildFailed(tools.NO_INSTALLER.format(sys.executable))
        seed = uv, "venv", "--seed", "--no-project", "--python", sys.executable, folder
        installer.run_installer(
            *seed, advise=lambda _: "; this build needs pip, so install python3-venv"
        )
        return [f"{folder}/bin/python", "-m", "pip"]
    # Create the environment without pip, since ensurepip is missing (Debian without python3-venv).
    _run_installer(sys.executable, "-m", "venv", "--without-pip", folder)
    # Link to the host's pip from an empty folder, so that pip does not see the host's other
    # packages.
    link = f"{folder}/.pip/pip"
    os.mkdir(os.path.dirname(link))
    os.symlink(os.path.dirname(pip.origin), link)
    # Run pip with the environment's Python, because the pip of Ubuntu 22.04 has no `--python`
    # option.
    return [f"{folder}/bin/python", link]


def _uv_sync_options(lent: dict[str, str]) -> list[str]:
    """Return the options with which `uv sync` leaves the lock file unchanged, and skips the
    machine's preinstalled packages, `lent`.
    """
    # Use `--frozen`, because `--locked` fails if uv's settings differ from those that made the lock
    # file.
    options = ["--frozen"]
    lock = Path("uv.lock").read_text("utf-8")
    locked = re.findall(r'(?m)^name = "(.+)"\nversion = "(.+)"\nsource = \{ (\w+)', lock)
    for name, has in lent.items():
        release = has.partition("+")[0]
        found = [(version, source) for other, version, source in locked if other == name]
        # Reuse the preinstalled package only if uv would install the same one.  So the lock file
        # must list no other release, and no source such as Git, which could hold a fork.
        is_one = {(v.partition("+")[0], source) for v, source in found} == {(release, "registry")}
        if is_one and any(version in (has, release) for version, _ in found):
            options += "--no-install-package", name
    return options
