"""Installs the tools that build a package, for builds that the installer does not isolate.

An installer deletes the tools of an isolated build.  That breaks an editable package which runs
them again on each import, so the tools of such a package stay in the node's layer.
"""

from __future__ import annotations

import os
import re
import shutil
import zlib
from pathlib import Path

from cluster_reconciler.executors.node.environments import installer, software
from cluster_reconciler.executors.node.environments.frontend import InstallCommand

_OLD_SETUPTOOLS = "setuptools>=64,<80"
"""These make editable wheels, and still have `pkg_resources` and the commands of their time."""
_TEXT = r""""[^"\n]*"|'[^'\n]*'|\#.*"""
_ASK_BACKEND = """\
import importlib, os, sys
backend, folder, answer = sys.argv[1:]
with open(answer, "w") as file:
    os.chdir(folder)
    file.write("\\n".join(importlib.import_module(backend).get_requires_for_build_editable()))
"""
_CALLED_BY_NAME = "cmake", "ninja", "cython"
"""The programs that a rebuild looks for on the PATH."""


def read_build_requirements(folder: str) -> list[str]:
    """Return the build requirements in the folder's `pyproject.toml`."""
    project = installer.read_text_or_empty(f"{folder}/pyproject.toml")
    listed = re.search(rf"""(?m)^ *requires *= *\[((?:{_TEXT}|[^\]"'#])*)""", project)
    texts = re.findall(_TEXT, listed[1]) if listed else []
    return [text[1:-1] for text in texts if not text.startswith("#")]


def missing_build_requirements(folder: str, environment: str) -> list[str]:
    """Return what must be installed, beyond `environment`, to build the package in `folder`."""
    wanted = read_build_requirements(folder)
    present = {*software.importable_versions(environment), "setuptools"}
    missing = [line for line in wanted or ["wheel"] if _package_name(line) not in present]
    if not wanted or "setuptools" in " ".join(wanted):
        missing.append(_OLD_SETUPTOOLS)
    if "hatchling" in " ".join(wanted):
        # Add `editables`, which Hatchling needs.  It is installed automatically only in an isolated
        # build.
        missing.append("editables")
    return missing


def backend_that_rebuilds_on_import(folder: str) -> str:
    """Return the package's build backend, such as "mesonpy", if it rebuilds the package on import.

    Return "" for all other backends.
    """
    names = {*map(_package_name, read_build_requirements(folder))}
    if "meson-python" in names:
        return "mesonpy"
    project = installer.read_text_or_empty(f"{folder}/pyproject.toml")
    if "scikit-build-core" in names and re.search(r"(?m)^[^#\n]*\brebuild *= *true", project):
        return "scikit_build_core.build"
    return ""


class BuildTools:
    """Installs one package's build tools, such as setuptools, and builds the package with them."""

    def __init__(self, command: InstallCommand, environment: str, layer: str, package: str) -> None:
        self._command = command
        self._python = f"{environment}/bin/python"
        self._layer = layer
        self._package = package
        self._backend = backend_that_rebuilds_on_import(package)
        env = {**command.env}
        if self._backend:
            # Install this package's tools at the same path every time, because its build folder
            # remembers where they were.
            self._folder = f"{layer}/build-tools/{zlib.crc32(os.fsencode(package)):08x}"
            env["PATH"] = f"{self._folder}/bin:{env['PATH']}"
        else:
            self._folder = os.path.abspath("build-tools")
        # Make the tools importable.  Overwriting PYTHONPATH does not hide our setuptools plug-in,
        # because `_HOOK` in `layer.py` adds the plug-in's folder to `sys.path`.
        env["PYTHONPATH"] = self._folder
        self._with_tools = command._replace(env=env)

    def install(self, requirements: list[str]) -> None:
        """Install `requirements` in place of the earlier build tools.  Raises BuildFailed."""
        self._replace_tools(requirements)
        if self._backend:
            try:
                if more := self._extra_backend_requirements():
                    # Reinstall all tools together.  A second `pip install --target` would not add
                    # its programs to the existing `bin` folder.
                    self._replace_tools([*requirements, *more])
            finally:
                self._expose_tool_programs()

    def build(self, *options: str, **env: str) -> None:
        """Run pip or uv with these build tools, without build isolation.  Raises BuildFailed."""
        self._with_tools.run(*options, "--no-build-isolation", **env)

    def _replace_tools(self, requirements: list[str]) -> None:
        """Delete the package's folder of build tools, and install `requirements` there afresh."""
        shutil.rmtree(self._folder, ignore_errors=True)
        if requirements:
            self._command.run("--target", self._folder, *requirements)

    def _extra_backend_requirements(self) -> list[str]:
        """Ask the package's build backend which further tools it needs here, such as ninja."""
        answer = "asked-by-backend"
        words = self._python, "-c", _ASK_BACKEND, self._backend, self._package, answer
        installer.run_installer(*words, env=self._with_tools.env)
        return installer.read_text_or_empty(answer).splitlines()

    def _expose_tool_programs(self) -> None:
        """Make build tools such as cmake runnable during a job, but not importable by that job."""
        with_path = f"\nimport sys; sys.path.insert(0, {self._folder!a})\n".encode()
        for program in filter(Path.is_file, Path(self._folder).glob("bin/*")):
            code = program.read_bytes()
            if code.startswith(b"#!"):
                # Do not edit the program in place, since it may be a hard link into uv's cache.
                program.unlink()
                program.write_bytes(code.replace(b"\nimport sys\n", with_path, 1))
                program.chmod(0o755)
            link = Path(self._layer, "bin", program.name)
            is_on_path = shutil.which(program.name, path=self._command.env["PATH"])
            if program.name in _CALLED_BY_NAME and not (is_on_path or os.path.lexists(link)):
                link.parent.mkdir(exist_ok=True)
                link.symlink_to(program)


def _package_name(requirement: str) -> str:
    return software.normalise_name(re.split(r"[^\w.-]", requirement)[0])
