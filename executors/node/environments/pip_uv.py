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
from cluster_reconciler.executors.node.environments.lending import install_and_lend
from cluster_reconciler.executors.node.environments.marker import BuildFailed

NO_PIP = "the environment of `requirements` has no pip; add pip or the package to that file"
_MAKES_EDITABLE_WHEELS = 21, 3


def build(folder: str, name: str, lent: dict[str, str], flags: str, syncs: list[list[str]]) -> None:
    """Install the file `name` of the current folder into `folder`.  Raises BuildFailed.

    A lock is installed once for each list of options in `syncs`.
    """
    os.environ["VIRTUAL_ENV"] = os.environ["UV_PROJECT_ENVIRONMENT"] = folder
    python = f"{folder}/bin/python"
    uv = tools.find_uv()
    if name == "pyproject.toml":
        _install_project(folder, tools.provide_uv(), lent, flags, syncs)
    else:
        _install_file(folder, name, uv, lent, flags)
    if "pip" in flags and not os.path.exists(f"{folder}/bin/pip"):
        with suppress(BuildFailed):  # Debian may lack ensurepip, and `uv pip` works without it.
            _run(python, "-m", "ensurepip", "--default-pip")
    _cover_pip(folder, uv)


def _install_project(
    folder: str, uv: str, lent: dict[str, str], flags: str, syncs: list[list[str]]
) -> None:
    for variable in "UV_LOCKED", "UV_NO_SOURCES":  # uv refuses them beside `--frozen`.
        os.environ.pop(variable, None)
    if "chosen" in flags or _keeps_this_python(uv, lent, syncs[0]):
        _run(uv, "venv", "--no-project", "--python", sys.executable, folder)
    else:
        lent = {}
        pythons.make_for_project(uv, folder)

    def install(usable: dict[str, str]) -> None:
        for options in syncs:
            _sync(uv, f"{folder}/bin/python", [*_sync_options(usable), *options], flags)

    install_and_lend(folder, lent, install)


def _sync(uv: str, python: str, options: list[str], flags: str) -> None:
    """Install from the lock's URLs, or if they are out of reach, the same files from a mirror."""
    options = ["--python", python, "--no-install-project", *options]
    mirrored = mirrors.for_uv(uv, tools.home(), flags)
    try:
        _run(uv, "sync", *options, env=None if uv == tools.find_uv() else mirrored)
    except BuildFailed as error:
        if not choice.configured(flags) or advice.NOT_REACHED not in str(error):
            raise
        installer.say("the URLs of the lock were not reached, so the host's index is tried")
        chosen = (
            one.replace("--no-install-", "--no-emit-") for one in options if one != "--inexact"
        )
        exactly = "--no-deps", "--require-hashes", "-r", "locked.txt"
        try:
            _run(uv, "export", "--quiet", *chosen, "--output-file", "locked.txt")
            _run(uv, "pip", "install", "--python", python, *exactly, env=mirrored)
        except BuildFailed:
            raise error from None  # It has the advice, and the log has both.


def _install_file(folder: str, name: str, uv: str | None, lent: dict[str, str], flags: str) -> None:
    files = installer.files_here()
    if uv and not lent and not choice.needs_pip(files, flags):  # uv would download what is lent.
        install = _make_with_uv(folder, uv, files)
    else:
        try:
            pip = make_with_pip(folder, uv)
            if "install" in flags.split(",") and tools.version_of(pip) < _MAKES_EDITABLE_WHEELS:
                with suppress(BuildFailed):  # The old one may do, if the index has no other.
                    frontend.for_packages(folder, name, flags).run("--force-reinstall", "pip")
                    shutil.rmtree(f"{folder}/.pip", ignore_errors=True)
                    pip = [f"{folder}/bin/python", "-m", "pip"]
            install = [*pip, *tools.INSTALL]
        except BuildFailed:
            # A file that names its own source cannot get a public package by mistake.
            if not uv or lent or not choice.has_option(files, "--no-index|--index-url|-i"):
                raise
            installer.say("pip is not available, so uv installs from the sources in the file")
            shutil.rmtree(folder, ignore_errors=True)
            install = _make_with_uv(folder, uv, files)
        os.environ.update(choice.settings_for_pip(flags))
    install_and_lend(folder, lent, lambda _: _run(*install, "-r", f"./{name}"))


def _run(*words: str, env: dict[str, str] | None = None) -> None:
    installer.run(*words, advise=advice.on_python_or_network, env=env)


def _cover_pip(folder: str, uv: str | None) -> None:
    """Give an environment without pip programs of that name, which work on it or else fail.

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


def _keeps_this_python(uv: str, lent: dict[str, str], options: list[str]) -> bool:
    """Return whether the project in the current folder is to be installed for this Python.

    A Python that fits and lends its packages wins over `.python-version`, which saves gigabytes.
    """
    if os.path.exists(".python-version") and not lent:
        return False
    trial = uv, "sync", "--dry-run", "--frozen", "--no-install-project", "--python", sys.executable
    _, *skipped = _sync_options(lent)  # The lock may have no wheel of a lent package for this host.
    words = *trial, *skipped, *options
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    return done.returncode == 0


def _make_with_uv(folder: str, uv: str, files: dict[str, bytes]) -> list[str]:
    """Make an empty environment, and return the command that installs the files into it."""
    _run(uv, "venv", "--no-project", "--python", sys.executable, folder)
    options = (one for one in ("--pre", "--require-hashes") if choice.has_option(files, one))
    return [uv, "pip", "install", "--python", f"{folder}/bin/python", *options]


def make_with_pip(folder: str, uv: str | None = None) -> list[str]:
    """Make an empty environment, and return the words that start its pip."""
    if find_spec("ensurepip"):
        _run(sys.executable, "-m", "venv", folder)
        return [f"{folder}/bin/python", "-m", "pip"]
    pip = find_spec("pip")
    if not (pip and pip.origin):
        if not uv:
            raise BuildFailed(tools.NO_INSTALLER.format(sys.executable))
        seed = uv, "venv", "--seed", "--no-project", "--python", sys.executable, folder
        installer.run(*seed, advise=lambda _: "; this build needs pip, so install python3-venv")
        return [f"{folder}/bin/python", "-m", "pip"]
    _run(sys.executable, "-m", "venv", "--without-pip", folder)  # Debian without python3-venv.
    # The pip of Ubuntu 22.04 has no `--python`.  Through a link, pip sees none of its neighbours.
    link = f"{folder}/.pip/pip"
    os.mkdir(os.path.dirname(link))
    os.symlink(os.path.dirname(pip.origin), link)
    return [f"{folder}/bin/python", link]


def _sync_options(lent: dict[str, str]) -> list[str]:
    """Return the options with which `uv sync` takes the lock as it is, and skips what is lent."""
    # `--locked` fails wherever uv has other settings than those with which the lock was made.
    options = ["--frozen"]
    lock = Path("uv.lock").read_text("utf-8")
    locked = re.findall(r'(?m)^name = "(.+)"\nversion = "(.+)"\nsource = \{ (\w+)', lock)
    for name, has in lent.items():
        release = has.partition("+")[0]
        found = [(version, source) for other, version, source in locked if other == name]
        # Of several releases uv chooses by the Python, and a fork may keep its origin's version.
        is_one = {(v.partition("+")[0], source) for v, source in found} == {(release, "registry")}
        if is_one and any(version in (has, release) for version, _ in found):
            options += "--no-install-package", name
    return options
