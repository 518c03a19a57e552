"""Finds the host's installers, and brings those that it lacks into its state directory.

    STATE/environments/tools/SYSTEM/NAME    the program, for one architecture and C library

Each is a single file that is renamed into place, so it is either whole or missing.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

from cluster_reconciler.executors.node.environments import choice, installer
from cluster_reconciler.executors.node.environments.marker import BuildFailed
from cluster_reconciler.executors.node.environments.once import in_turn
from cluster_reconciler.executors.node.environments.sites import TOOLS_VARIABLE, libc

NO_INSTALLER = "{} has no pip and the machine no uv; install uv or python3-venv there"
_KNOWS_CURRENT_WHEELS = 20, 3
"""The first pip that accepts a wheel for `manylinux_2_28`.  Ubuntu 20.04 has an older one."""
_ONLY_FOR_THE_USERS_PACKAGES = {
    "PIP_REQUIRE_VIRTUALENV": "0",
    "PIP_REQUIRE_HASHES": "0",
    "PIP_ROOT_USER_ACTION": "ignore",
    "PYTHONPATH": "",
}


def find_uv() -> str | None:
    """Return the path of the host's own uv.  Ours never counts, so it changes no choice."""
    usual = map(os.path.expanduser, ("~/.local/bin", "~/.cargo/bin"))  # ssh's PATH lacks them.
    return shutil.which("uv", path=os.pathsep.join([*os.get_exec_path(), *usual]))


def provide_uv() -> str:
    """Return the path of the host's uv, or else of ours.  Raises BuildFailed."""
    if of_host := find_uv():
        return of_host
    return bring("uv", lambda draft: install_wheel("uv", draft) / "bin/uv")


def home() -> Path:
    """Return the folder of our installers, which all builds of the host share."""
    folder = Path(os.environ[TOOLS_VARIABLE])
    folder.parent.mkdir(0o700, parents=True, exist_ok=True)
    folder.mkdir(0o700, exist_ok=True)
    return folder


def bring(name: str, fetch: Callable[[Path], Path]) -> str:
    """Return the path of our program `name`.  Raises BuildFailed.

    If it is missing, `fetch` gets an empty folder, and returns the program's path in it.
    """
    system = re.sub(r"\s", "", f"{os.uname().machine}-{libc() or sys.platform}")
    program = home() / system / name
    if os.access(program, os.X_OK):
        return str(program)
    program.parent.mkdir(exist_ok=True)
    prefix = f"{name}.{os.uname().nodename}."
    with in_turn(str(program), f"installs {name}") as is_locked:
        if os.access(program, os.X_OK):
            return str(program)
        if is_locked:
            for of_killed_node in program.parent.glob(prefix + "?" * 8):
                shutil.rmtree(of_killed_node, ignore_errors=True)
        installer.say(f"the machine has no {name}, so it is installed in {program.parent}")
        draft = program.with_name(prefix + os.urandom(4).hex())
        draft.mkdir()
        try:
            _publish(fetch(draft), draft, program)
        except BuildFailed as error:
            raise BuildFailed(f"{name} is missing and could not be installed: {error}") from None
        finally:
            shutil.rmtree(draft, ignore_errors=True)
    return str(program)


def _publish(fetched: Path, draft: Path, program: Path) -> None:
    alone = draft / program.name
    shutil.copy(fetched, alone)  # The original may be a link into a cache.
    installer.run(str(alone), "--version")
    with alone.open("rb") as file:
        os.fsync(file.fileno())
    alone.replace(program)


def install_wheel(requirement: str, draft: Path) -> Path:
    """Install a package from the host's index below `draft`, and return its folder.

    Raises BuildFailed.
    """
    target = draft / "packages"
    env = {**os.environ, **choice.settings_for_pip(""), **_ONLY_FOR_THE_USERS_PACKAGES}
    env["TMPDIR"] = str(draft)
    options = "--only-binary", ":all:", "--target", str(target)
    installer.run(*_install_command(draft, env), *options, requirement, env=env)
    return target


def _install_command(draft: Path, env: dict[str, str]) -> list[str]:
    if find_spec("pip"):
        python = sys.executable
    elif find_spec("ensurepip"):
        installer.run(sys.executable, "-m", "venv", f"{draft}/venv", env=env)
        python = f"{draft}/venv/bin/python"
    elif uv := find_uv():
        return [uv, "pip", "install", "--python", sys.executable]
    else:
        raise BuildFailed(NO_INSTALLER.format(sys.executable))
    pip = [python, "-m", "pip"]
    install = "install", "--disable-pip-version-check", "--no-input", "--no-user", "--no-compile"
    said = subprocess.run([*pip, "--version"], env=env, capture_output=True, check=False).stdout
    version = tuple(map(int, re.findall(rb"\d+", said)[:2]))
    if version < _KNOWS_CURRENT_WHEELS:
        installer.run(*pip, *install, "--target", f"{draft}/newer", "pip", env=env)
        pip = [python, f"{draft}/newer/pip"]
    return [*pip, *install]
