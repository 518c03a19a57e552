"""Finds the line of a command's output that says why the command has failed.

That is its last exception, unless the command went on working after it or reported another failure.
The keeper and the Docker provider both use this.
"""

from __future__ import annotations

import re
from collections import deque

from cluster_reconciler.executors.node.keeper.streams import as_terminal_shows
from cluster_reconciler.executors.node.reasons import SHOWN_MAX, may_explain_failure

_KEPT_BYTES, _KEPT_LINES = 256 * 1024, 1000
_RECENT_S, _REMARKS_MAX, _WORK_LINES = 60.0, 100, 30
"""An exception was handled if the command still printed this much later, or this many lines on the
same stream, or this many on stdout before it next wrote to stderr.
"""
_MESSAGE_S, _MESSAGE_LINES = 1.0, 5
"""The lines that follow an exception this closely may belong to its message."""
_EXCEPTION = r"([\w.]+(Error|Exception)|Exception|([a-z_]\w*\.)+[A-Z]\w+(?<!Warning))(:|: .*)?"
_AFTER_FRAME = r"([\w<>]+\.)*_?[A-Z]\w*(:|: .*| \(the caller .*)?"
"""Matches an exception of any name, which is safe only directly below a traceback's frame."""
_FAILURE = (
    r"(?i)(error|exception):|\b(error|fatal|failed|cannot|could not|unable|invalid|missing|denied"
    r"|not found|no such|killed|abort\w*|fault|giving up)\b"
)
_OF_PROGRAM = r"\S+:|Killed|Aborted"
_RELAYED = (
    r"wandb: |make\S*: \*\*\*|.*([Ee]xit(ed|s) with \w* ?code|`conda run .*` failed"
    r"|CalledProcessError: Command '\['\S*python)"
)
"""Matches a line that only follows from an exception, as when a launcher repeats an exit code."""
_TRACKER = (
    r"wandb:(?! ERROR)|COMET \w+:|\[neptune\]|[\d/: ]+[A-Z]+ mlflow\.|. View (run|experiment) "
    r"|\[cluster-reconciler\] "
)
"""Matches what experiment trackers print, which they may do for minutes after an exception."""


class OutputTail:
    """The end of one output stream, kept unparsed because most commands do not fail."""

    def __init__(self) -> None:
        self._pieces: deque[tuple[float, str]] = deque()
        self._bytes = 0

    def add(self, at: float, text: str) -> None:
        """Keep masked lines that were printed at the time `at`."""
        self._pieces.append((at, text))
        self._bytes += len(text)
        while self._bytes > _KEPT_BYTES or len(self._pieces) > _KEPT_LINES:
            self._bytes -= len(self._pieces.popleft()[1])

    def lines(self) -> list[tuple[float, str]]:
        """Return the last lines as a terminal shows them, each with its time."""
        lines = [(at, line) for at, text in self._pieces.copy() for line in text.split("\n")]
        return [(at, as_terminal_shows(line).rstrip()) for at, line in lines[-_KEPT_LINES:]]


def find_error_line(stdout: OutputTail, stderr: OutputTail, command: str) -> str:
    """Return the line that best explains a command's exit, or say that there is none."""
    printed = stderr.lines(), stdout.lines()
    worded = [[one for one in lines if may_explain_failure(one[1])] for lines in printed]
    own = [[one for one in lines if not re.match(_TRACKER, one[1])] for lines in worded]
    since = max((lines[-1][0] for lines in own if lines), default=0.0) - _RECENT_S
    err, out = (_without_torchrun([one for one in lines if one[0] >= since]) for lines in own)
    worked_at = out[-_WORK_LINES][0] if err and len(out) >= _WORK_LINES else 0.0
    lasts = (lines[-1][1] for lines in (err, out, *worded) if lines)
    has_printed = any(one[1] for lines in printed for one in lines)
    words = "it printed no error message" if has_printed else f"`{command}` printed nothing"
    line = _last_exception(err or out, worked_at) or next(lasts, words)
    return line.strip()


def _without_torchrun(lines: list[tuple[float, str]]) -> list[tuple[float, str]]:
    """Drop the report of `torchrun`, and the lines of the ranks that did not fail first."""
    text = "\n".join(line for _, line in lines)
    ends = [
        *re.finditer(r"(?s)(failed \(exitcode: (-?)[^\n]*).*?Root Cause.*? rank +: (\d+)", text)
    ]
    if not ends:
        return lines
    (failure, by_signal, rank), end = ends[-1].groups(), text.count("\n", 0, ends[-1].start())
    others = rf"\[rank(?!{rank}\])|.*torch.distributed\S*( \[WARNING)?\]"
    kept = [one for one in lines[:end] if not re.match(others, one[1])]
    return kept if kept and not by_signal else [(0.0, f"rank {rank} {failure}")]


def _last_exception(lines: list[tuple[float, str]], worked_at: float) -> str:
    """Return the exception that has ended the command, or "".  The command was still at work at the
    time `worked_at`.
    """
    found, found_at, later, is_in_frame, is_aside = "", 0.0, 0, False, False
    for at, whole in lines:
        line = re.sub(r"^\[rank\d+\]: ?", "", whole)[:SHOWN_MAX]
        is_exception = re.fullmatch(_AFTER_FRAME if is_in_frame else _EXCEPTION, line)
        is_in_frame = line.startswith('  File "') or (is_in_frame and line.startswith(" "))
        is_failure, later = re.search(_FAILURE, line), later + 1
        is_close = found and later <= _MESSAGE_LINES and at - found_at < _MESSAGE_S
        if is_in_frame or (found and re.match(_RELAYED, line)):
            continue
        if is_aside or (found and line.startswith(("Exception ignored", "Exception in thread"))):
            is_aside = not is_exception
        elif is_exception:
            found, found_at, later = whole, at, 0
        elif is_close and (found.endswith(":") or (is_failure and not re.match(_OF_PROGRAM, line))):
            found, later = f"{found} {line.strip()}", _MESSAGE_LINES
        elif later > _REMARKS_MAX or found_at < worked_at < at or (is_failure and line[0] != " "):
            found = ""
    return found
