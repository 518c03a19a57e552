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
_RECENT_S = 60.0
"""An exception was handled if the command still printed this much later."""
_REMARKS_MAX = 100
"""An exception was handled if more lines than this follow it on the same stream."""
_WORK_LINES = 30
"""An exception on stderr was handled if stdout got this many lines before stderr got its next."""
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
"""Matches the start of another program's message, such as `sh: plot: not found`."""
_ASIDE = "Exception ignored", "Exception in thread"
"""The headings of tracebacks that do not end a Python program."""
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
_TORCHRUN_REPORT = r"(?s)(failed \(exitcode: (-?)[^\n]*).*?Root Cause.*? rank +: (\d+)"
"""Captures the failure, the minus sign of a signal's exit code, and the rank that failed first."""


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
    all_err, all_out = stderr.lines(), stdout.lines()
    err, out = _recent_own_lines(all_err, all_out)
    worked_at = out[-_WORK_LINES][0] if err and len(out) >= _WORK_LINES else 0.0
    if exception := _last_exception(err or out, worked_at):
        return exception.strip()
    # Without an exception, take the last line.  A tracker's line is better than none.
    if lines := err or out or _without_noise(all_err) or _without_noise(all_out):
        return lines[-1][1].strip()
    has_printed = any(line for _, line in all_err + all_out)
    return "it printed no error message" if has_printed else f"`{command}` printed nothing"


def _without_noise(lines: list[tuple[float, str]]) -> list[tuple[float, str]]:
    """Drop blank lines, separators and progress bars."""
    return [(at, line) for at, line in lines if may_explain_failure(line)]


def _recent_own_lines(*streams: list[tuple[float, str]]) -> list[list[tuple[float, str]]]:
    """Return each stream's recent lines, without those of trackers and of `torchrun`."""
    own = [
        [(at, line) for at, line in _without_noise(lines) if not re.match(_TRACKER, line)]
        for lines in streams
    ]
    since = max((lines[-1][0] for lines in own if lines), default=0.0) - _RECENT_S
    return [_without_torchrun([(at, line) for at, line in lines if at >= since]) for lines in own]


def _without_torchrun(lines: list[tuple[float, str]]) -> list[tuple[float, str]]:
    """Drop the report of `torchrun`, and the lines of the ranks that did not fail first."""
    text = "\n".join(line for _, line in lines)
    reports = list(re.finditer(_TORCHRUN_REPORT, text))
    if not reports:
        return lines
    failure, by_signal, rank = reports[-1].groups()
    before_report = lines[: text.count("\n", 0, reports[-1].start())]
    of_others = rf"\[rank(?!{rank}\])|.*torch.distributed\S*( \[WARNING)?\]"
    kept = [(at, line) for at, line in before_report if not re.match(of_others, line)]
    # A rank that a signal has killed printed no cause, so only the report can name one.
    return kept if kept and not by_signal else [(0.0, f"rank {rank} {failure}")]


def _last_exception(lines: list[tuple[float, str]], worked_at: float) -> str:
    """Return the exception that has ended the command, or "".

    The command was still at work at the time `worked_at`.
    """
    found, found_at, lines_since = "", 0.0, 0
    is_in_frame = is_in_aside = False
    for at, with_rank in lines:
        line = re.sub(r"^\[rank\d+\]: ?", "", with_rank)[:SHOWN_MAX]
        lines_since += 1
        is_exception = re.fullmatch(_AFTER_FRAME if is_in_frame else _EXCEPTION, line)
        # A traceback's frame is a `File` line and the indented source code below it.
        is_in_frame = line.startswith('  File "') or (is_in_frame and line.startswith(" "))
        if is_in_frame or (found and re.match(_RELAYED, line)):
            continue
        is_close = lines_since <= _MESSAGE_LINES and at - found_at < _MESSAGE_S
        went_on_working = lines_since > _REMARKS_MAX or found_at < worked_at < at
        if is_in_aside or (found and line.startswith(_ASIDE)):
            # Skip this traceback, up to and including its exception.
            is_in_aside = not is_exception
        elif is_exception:
            found, found_at, lines_since = with_rank, at, 0
        elif found and is_close and _continues_message(found, line):
            # Add only one line: with this count, `is_close` is false for the next ones.
            found, lines_since = f"{found} {line.strip()}", _MESSAGE_LINES
        elif went_on_working or _reports_another_failure(line):
            found = ""
    return found


def _continues_message(exception: str, line: str) -> bool:
    """Return whether a line that closely follows an exception adds to its message."""
    if exception.endswith(":"):
        return True
    return bool(re.search(_FAILURE, line)) and not re.match(_OF_PROGRAM, line)


def _reports_another_failure(line: str) -> bool:
    """Return whether a line names a failure, and is not an indented detail of an earlier line."""
    return bool(re.search(_FAILURE, line)) and not line.startswith(" ")
