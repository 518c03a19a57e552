"""Makes the command of pip or uv that installs for an environment which exists already.

The current folder must hold the files of `requirements`, since their indexes apply here too.
"""

from __future__ import annotations

import json
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from cluster_reconciler.executors.node.environments import advice, choice, installer, mirrors, tools
from cluster_reconciler.executors.node.environments.marker import BuildFailed
from cluster_reconciler.executors.node.environments.sites import CONDA_SUFFIXES

_SOURCES = "sources-of-install.txt"
_SOURCE_LINE = r"(?m)^ *(?:-i|-f|--(?:extra-)?index-url|--find-links|--no-index|--trusted-host).*\n"


class InstallCommand(NamedTuple):
    """The install command of pip or uv, with its environment variables."""

    words: list[str]
    env: dict[str, str]
    is_uv: bool

    def run(self, *options: str, **env: str) -> None:
        """Run the install command with these extra options and variables.  Raises BuildFailed."""
        advise = advice.python_or_network_advice
        installer.run_installer(*self.words, *options, advise=advise, env={**env, **self.env})

    def version_of_uv(self) -> tuple[int, ...]:
        """Return the major and minor version of the uv that this command runs.  Not for pip."""
        return tools.major_minor_version([self.words[self.words.index("pip") - 1]], self.env)


def pip_requirements_text(name: str) -> str:
    """Return the combined text of the pip requirements files in the current folder.

    `name` is the group's main `requirements` file.  If that is `pyproject.toml`, the result is "".
    """
    if name == "pyproject.toml":
        return ""
    files = sorted(installer.read_current_folder().items())
    texts = (text.decode() for path, text in files if not path.endswith(CONDA_SUFFIXES))
    return "\n".join(texts).replace("\\\n", "") + "\n"


def installer_preferring_pip(environment: str, name: str, flags: str) -> InstallCommand:
    """Return the environment's pip, or else uv.  pip is preferred because it sees the packages from
    conda and those that the machine has preinstalled.
    """
    sources = _index_options(name)
    return _pip_install_command(environment, sources, flags) or _uv_install_command(
        environment, sources, flags, tools.find_or_install_uv()
    )


def installer_preferring_uv(environment: str, name: str, flags: str) -> InstallCommand:
    """Return the command that installs the user's own packages (the `install` setting).

    It uses uv, which is several times faster, unless only pip supports the settings.
    """
    sources = _index_options(name)
    is_too_old = any(Path(environment).glob("lib/python3.[67]"))
    if not is_too_old and (uv := find_or_install_usable_uv(name, flags)):
        return _uv_install_command(environment, sources, flags, uv)
    return installer_preferring_pip(environment, name, flags)


def find_or_install_usable_uv(name: str, flags: str) -> str | None:
    """Return the path of uv, installing it if necessary.  Return None if uv is unavailable, or does
    not support the user's pip settings.
    """
    sources = _index_options(name)
    if "--trusted-host" in sources or not choice.can_uv_use_pip_settings(flags):
        return None
    # `--no-index` suggests that the host has no network, so use uv only if it is installed.
    if "--no-index" in sources:
        return tools.find_uv()
    try:
        return tools.find_or_install_uv()
    except BuildFailed:
        installer.log_line("uv is not available; using pip instead")
        return None


def _index_options(name: str) -> str:
    """Return the requirements files' lines that choose package sources, such as `--index-url`."""
    return "".join(re.findall(_SOURCE_LINE, pip_requirements_text(name)))


def _pip_install_command(environment: str, sources: str, flags: str) -> InstallCommand | None:
    """Return the command that installs with the environment's own pip, or None if it has none."""
    places = ".pip/pip", "lib/*/site-packages/pip"
    pip = next((path for place in places for path in Path(environment).glob(place)), None)
    if not pip:
        return None
    program = [str(pip)] if pip.is_symlink() else ["-m", "pip"]
    words = [f"{environment}/bin/python", *program, *tools.INSTALL]
    env = {**os.environ, **choice.pip_variables_from_uv(flags), "PIP_REQUIRE_VIRTUALENV": "0"}
    return _with_activation(environment, sources, InstallCommand(words, env, is_uv=False))


def _uv_install_command(environment: str, sources: str, flags: str, uv: str) -> InstallCommand:
    env = mirrors.uv_env_from_pip_settings(uv, tools.tools_folder(), flags, sources)
    for link in filter(None, env.get("UV_FIND_LINKS", "").split(",")):
        # Repeat the links as options, because uv 0.4.0 ignores UV_FIND_LINKS.
        sources += f"--find-links {link}\n"
    words = [uv, "pip", "install", "--python", f"{environment}/bin/python"]
    return _with_activation(environment, sources, InstallCommand(words, env, is_uv=True))


def _with_activation(environment: str, sources: str, plain: InstallCommand) -> InstallCommand:
    """Return the install command with the index options `sources`, and with the environment
    activated, so that builds find its compilers.
    """
    words = [*plain.words]
    if sources:
        Path(_SOURCES).write_text(sources, "utf-8")
        words += "-r", _SOURCES
    if os.path.exists(launcher := f"{environment}/run-activated"):
        words.insert(0, launcher)
    env = {**plain.env, "PYTHONNOUSERSITE": "1"}
    env["PATH"] = os.pathsep.join([f"{environment}/bin", *os.get_exec_path()])
    with suppress(FileNotFoundError):
        of_conda = json.loads(Path(environment, "conda-meta/state").read_bytes())["env_vars"]
        env = {**of_conda, **env, "CONDA_PREFIX": environment}
    return InstallCommand(words, env, plain.is_uv)
