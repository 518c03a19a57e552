"""Finds the backend's own cause in the output of pip or uv, when a package cannot be built."""

from __future__ import annotations

import re

_OUTPUT_BEGINS = r"\[std(out|err)\]$|.*\[\d+ lines of output\]$|Complete output \(\d+ lines\)"
_OUTPUT_ENDS = r"\[end of output\]|hint: |help: |-{40}$"
_CAUSES = (
    (r"(?!error:)\S+ ?: (fatal )?error\b|\S+: cannot find -l|error\[E\d+\]|nvcc fatal", 0, 1),
    (r"\S+\.p(yx|xd):\d+:\d+: ", 0, 1),
    (r"CMake Error|\S*meson\.build:\S+ ERROR", 0, 3),
    (r"(?i:error)(:| in )|[\w.]*(Error|Exception)(:|$)|\w+(\.\w+)*\.[A-Z]\w+: ", -1, 3),
)
"""Each row has a pattern, which of its matches counts, and the number of lines to quote.  A
compiler's first error is the cause of the rest, whereas Python's last exception is the real one.
"""
_LENGTH_MAX = 500


def describe_build_failure(lines: list[str]) -> str:
    """Return "PACKAGE cannot be built: CAUSE" from pip's or uv's output, or else ""."""
    begin = next((n for n, line in enumerate(lines) if re.match(_OUTPUT_BEGINS, line)), None)
    if begin is None:
        return ""
    rest = lines[begin + 1 :]
    end = next((n for n, line in enumerate(rest) if re.match(_OUTPUT_ENDS, line)), None)
    cause = " ".join(_lines_with_cause(rest[:end]))
    if cause.startswith(("SyntaxError", "IndentationError", "TabError")):
        cause += _error_location(rest[:end])
    # Cut between words.  Secrets are masked later by exact match, which would miss half a secret.
    if len(cause) > _LENGTH_MAX:
        cause = cause[:_LENGTH_MAX].rpartition(" ")[0] + " ..."
    package = _failed_package(" ".join(lines[:begin]))
    return f"{package} cannot be built: {cause}" if package and cause else cause


def _lines_with_cause(output: list[str]) -> list[str]:
    """Return the lines of a failed package build's output that best explain the failure."""
    for pattern, which, count in _CAUSES:
        if found := [n for n, line in enumerate(output) if re.match(pattern, line)]:
            return output[found[which] :][:count]
    # Fall back on the last lines, which hold a plain message such as that of `sys.exit("no CUDA")`.
    return output[-2:]


def _error_location(output: list[str]) -> str:
    """Return the file and line of a traceback's last frame, such as " (setup.py, line 3)".

    Setuptools runs `setup.py` under the name "<string>", which is translated back.
    """
    for line in reversed(output):
        if frame := re.match(r'File "(.+)", (line \d+)', line):
            return f" ({frame[1].replace('<string>', 'setup.py')}, {frame[2]})"
    return ""


def _failed_package(before: str) -> str:
    """Return the name of the package that failed to build, from the output `before` the error.

    The result is "" if no name is found, as for a package in a local folder.
    """
    of_uv = r"Failed to (?:download and )?build `([\w.=+-]+)(?:`| @ (?!file:))"
    of_pip = r"(?:Collecting|Building wheel for|Running setup.py install for|Processing) (\S+)"
    names = re.findall(of_uv, before) or re.findall(of_pip, before)
    return names[-1].rpartition("/")[2].rstrip(":") if names else ""
