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
from itertools import product
from pathlib import Path

from cluster_reconciler.executors.node.environments import choice, installer, mirrors
from cluster_reconciler.executors.node.environments.marker import BuildFailed
from cluster_reconciler.executors.node.environments.once import hold_build_lock
from cluster_reconciler.executors.node.environments.sites import (
    TOOLS_VARIABLE,
    tool_path,
    uv_search_folders,
)

LACKS_INSTALLERS = "{} has no pip and the machine no uv"
GET_AN_INSTALLER = "install uv or python3-venv there"
NO_INSTALLER = f"{LACKS_INSTALLERS}; {GET_AN_INSTALLER}"
INSTALL = "install", "--disable-pip-version-check", "--no-input", "--no-user"
USUAL_PLACES = "~/.local", "~/miniforge3", "~/miniconda3", "~/anaconda3", "/opt/conda"
"""The installations of conda that the PATH of a login without a terminal often lacks."""
_FURTHER_PLACES = "~", "~/opt", "/opt", "/usr/local"
_INSTALLATIONS = "mambaforge", "micromamba", "miniforge", "miniconda", "anaconda", "conda"
_RATTLER = "py-rattler>=0.22,<0.26"
"""A client for conda's channels.  Later releases need more than Python 3.8."""
_FETCH_MICROMAMBA = """
import asyncio, os, sys
packages, draft = sys.argv[1:]
sys.path.insert(0, packages)
async def fetch():
    import rattler
    client = rattler.Client.authenticated_client()
    records = await rattler.solve(
        [os.environ["CHANNEL"]],
        ["micromamba<3"],
        gateway=rattler.Gateway(cache_dir=draft + "/index", client=client),
        virtual_packages=rattler.VirtualPackage.detect(),
    )
    await rattler.install(
        records, draft + "/prefix", draft + "/cache", show_progress=False, client=client
    )
try:
    asyncio.run(fetch())
except Exception as error:
    print("error: conda-forge has not delivered it:", error, flush=True)
    os._exit(1)
os._exit(0)  # Rattler's threads must not meet an interpreter that shuts down.
"""
_KNOWS_CURRENT_WHEELS = 20, 3
"""The first pip that knows today's tags of wheels.  Ubuntu 20.04 has an older one."""
_SETTINGS = {
    "PIP_REQUIRE_VIRTUALENV": "0",
    "PIP_REQUIRE_HASHES": "0",
    "PIP_ROOT_USER_ACTION": "ignore",
    "PYTHONPATH": "",
}


def find_uv() -> str | None:
    """Return the path of the host's own uv, ignoring any uv that this module has installed."""
    return shutil.which("uv", path=os.pathsep.join(uv_search_folders()))


def find_or_install_uv() -> str:
    """Return the path of uv, installing a copy if the host has none.  Raises BuildFailed."""
    return find_uv() or _install_if_missing(
        "uv", lambda draft: _install_wheel("uv", draft) / "bin/uv"
    )


def find_conda() -> str | None:
    """Return the path of the host's own micromamba, mamba or conda."""
    named = [os.environ.get(variable, "") for variable in ("MAMBA_EXE", "CONDA_EXE")]
    usual = [*os.get_exec_path(), *(f"{place}/bin" for place in USUAL_PLACES)]
    further = ["~/bin"]
    for place, name in product(_FURTHER_PLACES, _INSTALLATIONS):
        further += f"{place}/{name}/bin", f"{place}/{name}3/bin"
    for folders in usual, further:
        path = os.pathsep.join(map(os.path.expanduser, folders))
        for program in (*filter(None, named), "micromamba", "mamba", "conda"):
            if found := shutil.which(os.path.expanduser(program), path=path):
                return found
    return None


def find_or_install_conda(channels: list[str]) -> tuple[str, dict[str, str]]:
    """Return the path of a conda program, and the environment variables to run it with.

    If the host has no conda, install micromamba.  `channels`, from the user's conda environment
    file, may name a mirror to download it from.  Raises BuildFailed.
    """
    if of_host := find_conda():
        return of_host, {**os.environ}
    env = {**os.environ, **mirrors.micromamba_variables(tools_folder(), tool_install_path("mamba"))}

    def download_micromamba(draft: Path) -> Path:
        """Download micromamba into the temporary folder `draft`, and return its path."""
        packages = _install_wheel(_RATTLER, draft)
        words = sys.executable, "-I", "-c", _FETCH_MICROMAMBA, str(packages), str(draft)
        # The conda channel's URL can contain a token.  Pass it in the environment, because `ps`
        # shows arguments to all users.
        installer.run_installer(
            *words, env={**env, "CHANNEL": mirrors.conda_forge_channel(channels)}
        )
        return draft / "prefix/bin/micromamba"

    return _install_if_missing("micromamba", download_micromamba), env


def tool_install_path(name: str) -> Path:
    """Return the `Path` at which a tool that the host lacks, such as uv, is automatically
    installed.  The file need not exist.
    """
    return Path(tool_path(name))


def tools_folder() -> Path:
    """Create and return the host's folder for automatically installed tools, such as uv."""
    folder = Path(os.environ[TOOLS_VARIABLE])
    folder.parent.mkdir(0o700, parents=True, exist_ok=True)
    folder.mkdir(0o700, exist_ok=True)
    return folder


def _install_if_missing(name: str, fetch: Callable[[Path], Path]) -> str:
    """Install the tool `name`, such as uv, in the tools folder unless it is there.  Return its
    path.

    `fetch` must download the tool into the empty folder that it is given, and return the tool's
    path.  Raises BuildFailed.
    """
    program = tool_install_path(name)
    if os.access(program, os.X_OK):
        return str(program)
    (tools_folder() / program.parent.name).mkdir(exist_ok=True)
    prefix = f"{name}.{os.uname().nodename}."
    with hold_build_lock(str(program), f"installs {name}") as is_locked:
        if os.access(program, os.X_OK):
            return str(program)
        if is_locked:
            for of_killed_node in program.parent.glob(prefix + "?" * 8):
                shutil.rmtree(of_killed_node, ignore_errors=True)
        installer.log_line(f"the machine has no {name}; installing it in {program.parent}")
        draft = program.with_name(prefix + os.urandom(4).hex())
        draft.mkdir()
        try:
            _test_and_install_program(fetch(draft), draft, program)
        except BuildFailed as error:
            raise BuildFailed(
                f"{name} is missing and could not be installed: {error}; install {name} manually "
                "in ~/.local/bin on the node's machine"
            ) from None
        finally:
            shutil.rmtree(draft, ignore_errors=True)
    return str(program)


def _test_and_install_program(fetched: Path, draft: Path, program: Path) -> None:
    """Check that the downloaded tool `fetched` runs with `--version`, and install it atomically at
    the path `program`.  `draft` is a temporary folder.
    """
    alone = draft / program.name
    # Copy the file instead of moving it, because it might be a link into a cache.
    shutil.copy(fetched, alone)
    installer.run_installer(str(alone), "--version")
    with alone.open("rb") as file:
        os.fsync(file.fileno())
    alone.replace(program)


def _install_wheel(requirement: str, draft: Path) -> Path:
    """Install a package from the host's index below `draft`, and return its folder.

    Raises BuildFailed.
    """
    target = draft / "packages"
    env = variables_for_pip(draft)
    options = "--only-binary", ":all:", "--target", str(target)
    installer.run_installer(*_wheel_install_command(draft, env), *options, requirement, env=env)
    return target


def variables_for_pip(draft: Path) -> dict[str, str]:
    """Return the environment variables with which pip downloads an installer, such as uv."""
    sources = {**choice.pip_variables_from_uv(""), **choice.pip_offline_variables()}
    return {**os.environ, **sources, **_SETTINGS, "TMPDIR": str(draft)}


def python_with_pip(draft: Path, env: dict[str, str]) -> str:
    """Return the path of a Python that has pip: the running one if possible, or else that of a new
    virtual environment in the folder `draft`.
    """
    if find_spec("pip"):
        return sys.executable
    installer.run_installer(sys.executable, "-m", "venv", f"{draft}/venv", env=env)
    return f"{draft}/venv/bin/python"


def major_minor_version(pip: list[str], env: dict[str, str] | None = None) -> tuple[int, ...]:
    """Return the major and minor version that the command `pip` prints for `--version`."""
    said = subprocess.run([*pip, "--version"], env=env, capture_output=True, check=False).stdout
    return tuple(map(int, re.findall(rb"\d+", said)[:2]))


def _wheel_install_command(draft: Path, env: dict[str, str]) -> list[str]:
    """Return a pip or uv command that installs a wheel, and add the variables that it needs to
    `env`.
    """
    if not find_spec("pip") and not find_spec("ensurepip"):
        if not (uv := find_uv()):
            raise BuildFailed(NO_INSTALLER.format(sys.executable))
        env.update(mirrors.uv_env_from_pip_settings(uv, tools_folder(), ""))
        return [uv, "pip", "install", "--python", sys.executable]
    python = python_with_pip(draft, env)
    pip = [python, "-m", "pip"]
    if major_minor_version(pip, env) < _KNOWS_CURRENT_WHEELS:
        installer.run_installer(*pip, *INSTALL, "--target", f"{draft}/newer", "pip", env=env)
        pip = [python, f"{draft}/newer/pip"]
    return [*pip, *INSTALL, "--no-compile"]
