"""Gets the Python that a project asks for: the host's, one from uv, or one from conda-forge."""

from __future__ import annotations

import operator
import os
import re
import subprocess
import sys

from cluster_reconciler.executors.node.environments import installer, mirrors, tools
from cluster_reconciler.executors.node.environments.advice import (
    OTHER_PYTHON,
    python_or_network_advice,
)
from cluster_reconciler.executors.node.environments.marker import BuildFailed, is_environment_intact
from cluster_reconciler.executors.node.environments.once import build_environment_once
from cluster_reconciler.executors.node.environments.progress import LATEST

_RANGE = r"""(?m)^[^#\n]*\b(?:requires-python|python_requires) *= *["']?([<>=!~][<>=!~\d.*, ]+)"""
_RANGE_OF_POETRY = (
    r"""(?m)^\[tool\.poetry\.dependencies\].*\n(?:(?!\[).*\n)*? *python *= *["']([^|"']*)["']"""
)
_CLAUSE = r"([<>]=?|[=!~]=) *(\d+(?:\.\d+)*)(\.\*)?"
_COMPARISONS = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
    "==": operator.eq,
    "!=": operator.ne,
}
_FLAGS_AT = 6
"""The place of `flags` in the builder's arguments."""


def switch_python_if_needed(build_files: list[str], *, is_chosen: bool) -> None:
    """Re-execute this script with another Python if the project does not support the running
    version.  Raises BuildFailed.

    The supported versions are read from the text of `build_files`, since the project's build
    backend may not even run on this Python.
    """
    text = "\n".join(build_files)
    ranges = [one.strip(", ") for one in re.findall(_RANGE, text)]
    ranges += poetry_python_constraints(text)
    wanted = ",".join(dict.fromkeys(ranges))
    if is_in_range(sys.version_info[:3], wanted):
        return
    cause = f"the project needs Python {wanted}, not {sys.version.split()[0]}"
    if is_chosen:
        raise BuildFailed(cause + OTHER_PYTHON)
    try:
        python = _find_or_install_python(wanted)
    except BuildFailed:
        raise BuildFailed(
            f"{cause}, and no suitable Python could be downloaded{OTHER_PYTHON}"
        ) from None
    installer.log_line(f"{cause}; switching to the Python interpreter {python}")
    words = [*sys.argv]
    words[_FLAGS_AT] += ",chosen"
    os.execv(python, [python, *words])  # noqa: S606


def poetry_python_constraints(text: str) -> list[str]:
    """Return the Python versions that a pyproject.toml's Poetry section allows, in pip's notation.
    For example, `^3.9` gives `>=3.9`.
    """
    clauses = []
    ranges = ",".join(re.findall(_RANGE_OF_POETRY, text))
    for sign, version in re.findall(r"([<>=!~^]*) *(\d[\d.*]*)", ranges):
        is_series = version.count(".") <= 1 and "*" not in version
        if sign in {"~", ""} and is_series:
            clauses.append(f"=={version}.*")
        else:
            clauses.append({"^": ">=", "~": "~=", "": "==", "=": "=="}.get(sign, sign) + version)
    return clauses


def is_in_range(version: tuple[int, ...], wanted: str) -> bool:
    """Return whether a version of three numbers is in a range such as ">=3.9,!=3.10.*"."""
    for sign, text, wildcard in re.findall(_CLAUSE, wanted):
        bound = tuple(map(int, text.split(".")))
        if sign == "~=":
            is_met = version >= bound and version[: len(bound) - 1] == bound[:-1]
        elif wildcard:
            is_met = _COMPARISONS[sign](version[: len(bound)], bound)
        else:
            is_met = _COMPARISONS[sign](version, (*bound, 0, 0)[:3])
        if not is_met:
            return False
    return True


def make_project_venv(uv: str, folder: str) -> None:
    """Create an empty virtual environment with the Python version that the current folder's uv
    project requires.  Raises BuildFailed.
    """
    try:
        installer.run_installer(
            uv, "venv", folder, advise=python_or_network_advice, env=_uv_env_with_conda_pythons(uv)
        )
    except BuildFailed as error:
        ranges = re.findall(_RANGE, installer.read_text_or_empty("uv.lock"))
        pins = re.findall(
            r"(?m)^[a-z@-]*(3\.[\d.]*\d)", installer.read_text_or_empty(".python-version")
        )
        ranges += (f"=={pin}.*" for pin in pins[:1])
        _install_from_conda_forge(_oldest_matching_version(",".join(ranges)), error)
        installer.run_installer(
            uv, "venv", folder, advise=python_or_network_advice, env=_uv_env_with_conda_pythons(uv)
        )


def _find_or_install_python(wanted: str) -> str:
    uv = tools.find_or_install_uv()
    # This script needs Python 3.8 or later, and will restart itself with the Python found here.
    request = f">=3.8,{wanted}"
    if found := _find_python(uv, request):
        return found
    try:
        installer.run_installer(
            uv,
            "python",
            "install",
            _oldest_matching_version(wanted) or request,
            env=_uv_env_with_conda_pythons(uv),
        )
    except BuildFailed as error:
        _install_from_conda_forge(_oldest_matching_version(wanted), error)
    if found := _find_python(uv, request):
        return found
    raise BuildFailed


def _oldest_matching_version(wanted: str) -> str:
    """Return the oldest Python version in the range `wanted`, such as "3.9", or "" if there is
    none.

    The oldest is the most likely to have wheels for the project's pinned dependencies.
    """
    for minor in range(8, 30):
        if is_in_range((3, minor, 99), wanted):
            return f"3.{minor}"
        if patches := [patch for patch in range(99) if is_in_range((3, minor, patch), wanted)]:
            return f"3.{minor}.{patches[-1]}"
    return ""


def _install_from_conda_forge(version: str, of_uv: BuildFailed) -> None:
    """Install Python `version` from conda-forge, after uv has failed with the error `of_uv`.

    Raise that error instead if it is not about a missing Python, or if uv's settings forbid
    downloads.
    """
    # Import `conda` here, because it is rarely needed.
    from cluster_reconciler.executors.node.environments import conda  # noqa: PLC0415

    is_missing = re.search(r"cpython-|No (interpreter|download) found", str(of_uv))
    if not version or not is_missing or re.search(r"\b(never|manual|offline)\b", str(of_uv)):
        raise of_uv
    mask = LATEST.mask

    def build(folder: str) -> None:
        """Create a conda environment in `folder` with the wanted Python version."""
        LATEST.mask = mask
        installer.log_line(f"uv could not download Python {version}; trying conda-forge")
        try:
            with installer.in_unpacked_folder("", "", f"{folder}.files"):
                conda.create_conda_environment(
                    folder, [mirrors.conda_forge_channel([]), "nodefaults"], [f"python={version}"]
                )
        except BuildFailed as error:
            cause = f"neither uv nor conda-forge has delivered Python {version}: {mask(str(error))}"
            raise BuildFailed(cause + OTHER_PYTHON) from None

    link = tools.tool_install_path(f"python-{version}")
    link.parent.mkdir(exist_ok=True)
    build_environment_once(str(link), build, [])


def _uv_env_with_conda_pythons(uv: str) -> dict[str, str]:
    """Return environment variables for uv, with a PATH that includes the Pythons that this module
    has installed from conda-forge.
    """
    links = filter(os.path.islink, sorted(tools.tool_install_path("").glob("python-*")))
    ours = (f"{link.resolve()}/bin" for link in links if is_environment_intact(str(link)))
    env = (
        os.environ
        if uv == tools.find_uv()
        else mirrors.uv_env_from_pip_settings(uv, tools.tools_folder(), "")
    )
    path = os.pathsep.join([*os.get_exec_path(), *ours])
    return {**env, "PATH": path, "UV_PYTHON_INSTALL_BIN": "0"}


def _find_python(uv: str, request: str) -> str:
    words = uv, "python", "find", "--system", "--no-project", request
    done = subprocess.run(
        words, env=_uv_env_with_conda_pythons(uv), capture_output=True, text=True, check=False
    )
    return done.stdout.strip()
