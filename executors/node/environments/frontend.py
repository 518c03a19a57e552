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


class Frontend(NamedTuple):
    """An installer with its settings."""

    words: list[str]
    env: dict[str, str]
    is_uv: bool

    def run(self, *options: str, **env: str) -> None:
        """Install something.  Raises BuildFailed."""
        advise = advice.on_python_or_network
        installer.run(*self.words, *options, advise=advise, env={**env, **self.env})

    def version_of_uv(self) -> tuple[int, ...]:
        """Return the first two numbers of the version.  The installer must be uv."""
        return tools.version_of([self.words[self.words.index("pip") - 1]], self.env)


def lines_for_pip(name: str) -> str:
    """Return the text of all files in pip's format, of which `name` may be the first."""
    if name == "pyproject.toml":
        return ""
    files = sorted(installer.files_here().items())
    texts = (text.decode() for path, text in files if not path.endswith(CONDA_SUFFIXES))
    return "\n".join(texts).replace("\\\n", "") + "\n"


def for_packages(environment: str, name: str, flags: str) -> Frontend:
    """Return the environment's pip, which knows what is borrowed or conda's, or else uv."""
    sources = _sources(name)
    return _pip(environment, sources, flags) or _uv(environment, sources, flags, tools.provide_uv())


def for_layer(environment: str, name: str, flags: str) -> Frontend:
    """Return uv, which is several times faster, unless only pip can do what is asked."""
    sources = _sources(name)
    is_too_old = any(Path(environment).glob("lib/python3.[67]"))
    if not is_too_old and (uv := fitting_uv(name, flags)):
        return _uv(environment, sources, flags, uv)
    return for_packages(environment, name, flags)


def fitting_uv(name: str, flags: str) -> str | None:
    """Return the path of uv, if it can be had and can follow all settings."""
    sources = _sources(name)
    if "--trusted-host" in sources or not choice.can_uv_follow_pip(flags):
        return None
    if "--no-index" in sources:  # The host may have no network.
        return tools.find_uv()
    try:
        return tools.provide_uv()
    except BuildFailed:
        installer.say("uv cannot be had, so pip is used")
        return None


def _sources(name: str) -> str:
    return "".join(re.findall(_SOURCE_LINE, lines_for_pip(name)))


def _pip(environment: str, sources: str, flags: str) -> Frontend | None:
    places = ".pip/pip", "lib/*/site-packages/pip"
    pip = next((path for place in places for path in Path(environment).glob(place)), None)
    if not pip:
        return None
    program = [str(pip)] if pip.is_symlink() else ["-m", "pip"]
    words = [f"{environment}/bin/python", *program, *tools.INSTALL]
    env = {**os.environ, **choice.settings_for_pip(flags), "PIP_REQUIRE_VIRTUALENV": "0"}
    return _activated(environment, sources, Frontend(words, env, is_uv=False))


def _uv(environment: str, sources: str, flags: str, uv: str) -> Frontend:
    env = mirrors.for_uv(uv, tools.home(), flags, sources)
    for link in filter(None, env.get("UV_FIND_LINKS", "").split(",")):
        sources += f"--find-links {link}\n"  # uv 0.4.0 would ignore the variable.
    words = [uv, "pip", "install", "--python", f"{environment}/bin/python"]
    return _activated(environment, sources, Frontend(words, env, is_uv=True))


def _activated(environment: str, sources: str, plain: Frontend) -> Frontend:
    """Add the sources, and what a backend needs to find the environment's compilers."""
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
    return Frontend(words, env, plain.is_uv)
