"""Continues the build in another Python, if the packages of `install` rule this one out."""

from __future__ import annotations

import operator
import os
import re
import subprocess
import sys

from cluster_reconciler.executors.node.environments import installer
from cluster_reconciler.executors.node.environments.advice import OTHER_PYTHON
from cluster_reconciler.executors.node.environments.marker import BuildFailed
from cluster_reconciler.executors.node.environments.tools import provide_uv

_RANGE = r"""(?m)^[^#\n]*\b(?:requires-python|python_requires) *= *["']?([<>=!~][<>=!~\d.*, ]+)"""
_RANGE_OF_POETRY = r'(?m)^\[tool\.poetry\.dependencies\]\n(?:(?!\[).*\n)*?python = "([<>^][^|"]*)"'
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
    ranges += (one.replace("^", ">=") for one in re.findall(_RANGE_OF_POETRY, text))
    wanted = ",".join(dict.fromkeys(ranges))
    if fits(sys.version_info[:3], wanted):
        return
    cause = f"the project needs Python {wanted}, not {sys.version.split()[0]}"
    if is_chosen:
        raise BuildFailed(cause + OTHER_PYTHON)
    try:
        python = _provide(wanted)
    except BuildFailed:
        remedy = f"{OTHER_PYTHON}, or get one through a conda file in `requirements`"
        raise BuildFailed(f"{cause}, and uv could not find or download one{remedy}") from None
    installer.say(f"{cause}, so {python} is used")
    words = [*sys.argv]
    words[_FLAGS_AT] += ",chosen"
    os.execv(python, [python, *words])  # noqa: S606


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


def _provide(wanted: str) -> str:
    uv = provide_uv()
    request = f">=3.8,{wanted}"  # The builder needs that itself.
    if found := _find(uv, request):
        return found
    # The oldest that fits is the likeliest to have wheels of the project's pins.
    minors = (f"3.{minor}" for minor in range(8, 30) if fits((3, minor, 99), wanted))
    env = {**os.environ, "UV_PYTHON_INSTALL_BIN": "0"}
    installer.run(uv, "python", "install", next(minors, request), env=env)
    if found := _find(uv, request):
        return found
    raise BuildFailed


def _find(uv: str, request: str) -> str:
    words = uv, "python", "find", "--system", "--no-project", request
    return subprocess.run(words, capture_output=True, text=True, check=False).stdout.strip()
