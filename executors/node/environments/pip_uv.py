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

from cluster_reconciler.executors.node.environments.installer import run
from cluster_reconciler.executors.node.environments.lending import lend
from cluster_reconciler.executors.node.environments.marker import BuildFailed
from cluster_reconciler.executors.node.environments.software import normalised

NO_INSTALLER = "{} has no pip and the machine no uv; install uv or python3-venv there"
NO_PIP = "the environment of `requirements` has no pip; add pip or the package to that file"


def build(folder: str, name: str, lent: dict[str, str], flags: str) -> None:
    """Install the file `name` of the current folder into `folder`.  Raises BuildFailed."""
    files = f"{folder}.files"
    os.environ["VIRTUAL_ENV"] = os.environ["UV_PROJECT_ENVIRONMENT"] = folder
    python = f"{folder}/bin/python"
    usual = map(os.path.expanduser, ("~/.local/bin", "~/.cargo/bin"))  # ssh's PATH lacks them.
    uv = shutil.which("uv", path=os.pathsep.join([*os.get_exec_path(), *usual]))
    if name == "pyproject.toml":
        uv = uv or _install_uv(f"{files}/.uv")
        if "chosen" in flags or _keeps_this_python(uv, lent):
            run(uv, "venv", "--no-project", "--python", sys.executable, folder)
        else:
            lent = {}
            run(uv, "venv", folder)  # It finds or downloads the Python that the project asks for.
        run(uv, "sync", "--python", python, "--no-install-project", *_sync_options(lent))
        lend(folder, lent)
    elif uv and not lent and not _has_editable():  # uv would download the lent packages again.
        run(uv, "venv", "--no-project", "--python", sys.executable, folder)
        run(uv, "pip", "install", "--python", python, "-r", f"./{name}")
    else:
        pip = _make_with_pip(folder)
        lend(folder, lent)
        run(*pip, "-r", f"./{name}")
    if "pip" in flags and not os.path.exists(f"{folder}/bin/pip"):
        with suppress(BuildFailed):  # Debian may lack ensurepip, and `uv pip` works without it.
            run(python, "-m", "ensurepip", "--default-pip")
    _cover_pip(folder, uv if uv and not uv.startswith(files) else None)


def requested(files: dict[str, bytes], name: str) -> set[str]:
    """Return the packages that the file `name` and those that it includes ask for."""
    if name == "pyproject.toml":
        lock = files.get("uv.lock", b"").decode().split("[[package]]")
        own = "".join(one for one in lock if re.search(r'(?m)^source = \{ \w+ = "\." \}', one))
        return set(re.findall(r'\{ name = "([^"]+)"', own))
    names = set()
    paths = [name]
    for path in paths:
        for line in files.get(path, b"").decode().splitlines():
            if included := re.match(r"\s*(?:-r|--requirement)[\s=]*\./(\S+)", line):
                if included[1] not in paths:
                    paths.append(included[1])
            elif package := (
                re.match(r"\s*(\w[\w.-]*)(?:$|[\s\[(<>=!~;@])", line)
                or re.search(r"[#&]egg=([\w.-]+)", line)
                or re.search(r"/([\w.-]+?)-\d[^/\s]*\.(?:whl|tar\.gz|zip)", line)
            ):
                names.add(normalised(package[1]))
    return names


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


def _keeps_this_python(uv: str, lent: dict[str, str]) -> bool:
    """Return whether the project in the current folder is to be installed for this Python.

    A Python that fits and lends its packages wins over `.python-version`, which saves gigabytes.
    """
    if os.path.exists(".python-version") and not lent:
        return False
    trial = uv, "sync", "--dry-run", "--frozen", "--no-install-project", "--python", sys.executable
    _, *skipped = _sync_options(lent)  # The lock may have no wheel of a lent package for this host.
    done = subprocess.run(
        [*trial, *skipped], stdin=subprocess.DEVNULL, capture_output=True, check=False
    )
    return done.returncode == 0


def _has_editable() -> bool:
    """Return whether a file has a line such as `-e git+URL`, which only pip can install."""
    files = filter(Path.is_file, Path().iterdir())
    lines = (line for file in files for line in file.read_bytes().splitlines())
    return any(line.lstrip().startswith((b"-e", b"--editable")) for line in lines)


def _make_with_pip(folder: str) -> list[str]:
    """Make an empty environment, and return the command that installs into it."""
    install = "install", "--disable-pip-version-check", "--no-input", "--no-user"
    if find_spec("ensurepip"):
        run(sys.executable, "-m", "venv", folder)
        return [f"{folder}/bin/python", "-m", "pip", *install]
    pip = find_spec("pip")
    if not (pip and pip.origin):
        raise BuildFailed(NO_INSTALLER.format(sys.executable))
    run(sys.executable, "-m", "venv", "--without-pip", folder)  # Debian without python3-venv.
    # The pip of Ubuntu 22.04 has no `--python`.  Through a link, pip sees none of its neighbours.
    link = f"{folder}/.pip/pip"
    os.mkdir(os.path.dirname(link))
    os.symlink(os.path.dirname(pip.origin), link)
    return [f"{folder}/bin/python", link, *install]


def _install_uv(folder: str) -> str:
    """Install uv for this build, since pip cannot read its lock.  Return its path."""
    run(*_make_with_pip(folder), "uv")
    return f"{folder}/bin/uv"


def _sync_options(lent: dict[str, str]) -> list[str]:
    """Return the options with which `uv sync` checks the lock, and skips what is lent."""
    # To check a dynamic version, uv would build the project, whose code is not here.
    is_dynamic = re.search(r"(?m)^\s*dynamic\s*=", Path("pyproject.toml").read_text("utf-8"))
    lock = Path("uv.lock").read_text("utf-8")
    options = ["--frozen" if is_dynamic else "--locked"]
    locked = re.findall(r'(?m)^name = "(.+)"\nversion = "(.+)"\nsource = \{ (\w+)', lock)
    for name, has in lent.items():
        release = has.partition("+")[0]
        found = [(version, source) for other, version, source in locked if other == name]
        # Of several releases uv chooses by the Python, and a fork may keep its origin's version.
        is_one = {(v.partition("+")[0], source) for v, source in found} == {(release, "registry")}
        if is_one and any(version in (has, release) for version, _ in found):
            options += "--no-install-package", name
    return options
