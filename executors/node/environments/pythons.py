"""Gets the Python that a project asks for: the host's, one from uv, or one from conda-forge."""

from __future__ import annotations

import operator
import os
import re
import subprocess
import sys

from cluster_reconciler.executors.node.environments import installer, mirrors, tools
from cluster_reconciler.executors.node.environments.advice import OTHER_PYTHON, on_python_or_network
from cluster_reconciler.executors.node.environments.marker import BuildFailed, is_complete
from cluster_reconciler.executors.node.environments.once import build_once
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


def switch_if_unfit(build_files: list[str], *, is_chosen: bool) -> None:
    """Return if this Python fits, or else become one that does.  Raises BuildFailed.

    The range is read from the text, since the backend may not even run on this Python.
    """
    text = "\n".join(build_files)
    ranges = [one.strip(", ") for one in re.findall(_RANGE, text)]
    ranges += clauses_of_poetry(text)
    wanted = ",".join(dict.fromkeys(ranges))
    if fits(sys.version_info[:3], wanted):
        return
    cause = f"the project needs Python {wanted}, not {sys.version.split()[0]}"
    if is_chosen:
        raise BuildFailed(cause + OTHER_PYTHON)
    try:
        python = _provide(wanted)
    except BuildFailed:
        raise BuildFailed(f"{cause}, and none could be downloaded{OTHER_PYTHON}") from None
    installer.say(f"{cause}, so {python} is used")
    words = [*sys.argv]
    words[_FLAGS_AT] += ",chosen"
    os.execv(python, [python, *words])  # noqa: S606


def clauses_of_poetry(text: str) -> list[str]:
    """Return the Pythons that a project's table of Poetry allows, in pip's notation."""
    clauses = []
    ranges = ",".join(re.findall(_RANGE_OF_POETRY, text))
    for sign, version in re.findall(r"([<>=!~^]*) *(\d[\d.*]*)", ranges):
        is_series = version.count(".") <= 1 and "*" not in version
        if sign in {"~", ""} and is_series:
            clauses.append(f"=={version}.*")
        else:
            clauses.append({"^": ">=", "~": "~=", "": "==", "=": "=="}.get(sign, sign) + version)
    return clauses


def fits(version: tuple[int, ...], wanted: str) -> bool:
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


def make_for_project(uv: str, folder: str) -> None:
    """Make an empty environment for the lock in the current folder.  Raises BuildFailed."""
    try:
        installer.run(uv, "venv", folder, advise=on_python_or_network, env=_variables(uv))
    except BuildFailed as error:
        ranges = re.findall(_RANGE, installer.text_of("uv.lock"))
        pins = re.findall(r"(?m)^[a-z@-]*(3\.[\d.]*\d)", installer.text_of(".python-version"))
        ranges += (f"=={pin}.*" for pin in pins[:1])
        _bring_instead(_oldest(",".join(ranges)), error)
        installer.run(uv, "venv", folder, advise=on_python_or_network, env=_variables(uv))


def _provide(wanted: str) -> str:
    uv = tools.provide_uv()
    request = f">=3.8,{wanted}"  # The builder needs that itself.
    if found := _find(uv, request):
        return found
    try:
        installer.run(uv, "python", "install", _oldest(wanted) or request, env=_variables(uv))
    except BuildFailed as error:
        _bring_instead(_oldest(wanted), error)
    if found := _find(uv, request):
        return found
    raise BuildFailed


def _oldest(wanted: str) -> str:
    """Return the oldest series that fits, or "".  It is the likeliest to have wheels of pins."""
    for minor in range(8, 30):
        if fits((3, minor, 99), wanted):
            return f"3.{minor}"
        if patches := [patch for patch in range(99) if fits((3, minor, patch), wanted)]:
            return f"3.{minor}.{patches[-1]}"
    return ""


def _bring_instead(version: str, of_uv: BuildFailed) -> None:
    """Install the Python that uv could not download, unless its settings forbid that."""
    from cluster_reconciler.executors.node.environments import conda  # noqa: PLC0415  # It is rare.

    is_missing = re.search(r"cpython-|No (interpreter|download) found", str(of_uv))
    if not version or not is_missing or re.search(r"\b(never|manual|offline)\b", str(of_uv)):
        raise of_uv
    mask = LATEST.mask

    def build(folder: str) -> None:
        LATEST.mask = mask
        installer.say(f"uv could not download Python {version}, so it is taken from conda-forge")
        try:
            with installer.among_files("", "", f"{folder}.files"):
                conda.create(folder, [mirrors.conda_forge([]), "nodefaults"], [f"python={version}"])
        except BuildFailed as error:
            cause = f"neither uv nor conda-forge has delivered Python {version}: {mask(str(error))}"
            raise BuildFailed(cause + OTHER_PYTHON) from None

    link = tools.path_of(f"python-{version}")
    link.parent.mkdir(exist_ok=True)
    build_once(str(link), build, [])


def _variables(uv: str) -> dict[str, str]:
    """Return the variables with which uv also finds our Pythons from conda-forge."""
    links = filter(os.path.islink, sorted(tools.path_of("").glob("python-*")))
    ours = (f"{link.resolve()}/bin" for link in links if is_complete(str(link)))
    env = os.environ if uv == tools.find_uv() else mirrors.for_uv(uv, tools.home(), "")
    path = os.pathsep.join([*os.get_exec_path(), *ours])
    return {**env, "PATH": path, "UV_PYTHON_INSTALL_BIN": "0"}


def _find(uv: str, request: str) -> str:
    words = uv, "python", "find", "--system", "--no-project", request
    done = subprocess.run(words, env=_variables(uv), capture_output=True, text=True, check=False)
    return done.stdout.strip()
