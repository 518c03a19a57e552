"""Writes data to stdout, and messages for people to stderr.

A failed write (`| head` has ended, the terminal is closed, the disk is full) does not raise: it is
kept as `Output.failure`, and later data is discarded.
"""

import errno
import json
import os
import re
import select
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TextIO

import msgspec

from cluster_reconciler.actors.interfaces.cli.repeated_advice import RepeatedAdviceFilter
from cluster_reconciler.actors.system.descriptors import write_bytes
from cluster_reconciler.actors.system.text import printable

_SEQUENCE = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|\(B)")
"""Matches terminal escape sequences for colours, cursor moves, titles and links."""
_MARGIN = r" *(\S+(?: \S+)?  +(?:\x1b\[0?m +)?)?"
"""Matches a line's indentation, and any label that is padded to a column, such as "cause:   "."""
_LAID_OUT = r"^\d+ \| |(?<![.!?])  "
"""Matches the number before a quoted line of a file, or the gap between a table's columns.  Two
spaces after a sentence are no such gap.
"""
_BARE_COMMAND = r"(?<=: )\S+ (?:-m )?pip install .*"
"""Matches a command that installs a missing extra, which ends its message without backticks."""
_WORD = r"""(?:`[^`]*`|(?<!\w)(?:"[^"]{0,60}"|'[^'/]*/[^']*')(?!\w)|[^ ])+"""
"""Matches a word.  A `command`, a short "value" or a 'quoted/path' counts as one, since users copy
it.
"""


class Output:
    """Writes unbuffered text to stdout and stderr.  Only one thread may write to each stream."""

    def __init__(self, *, colour: bool) -> None:
        self.failure: OSError | None = None
        """The error that made stdout unwritable, or None while it works."""
        self.colour = colour and not os.environ.get("NO_COLOR")
        """Whether a terminal may get coloured text."""
        self.last_step: Callable[[], None] | None = None
        """A callback that a subcommand sets to run just before the process exits."""
        self.complete_commands: Callable[[str], str] = str
        """Adds the run to the commands that a message suggests, once a run has been selected."""
        self.advice = RepeatedAdviceFilter()
        """Remembers the advice that this command has printed."""
        self.exits_quickly = False
        """Whether the program may skip Python's slow shutdown after a success."""
        self.passes_code_on = False
        """Whether the exit code is that of a command which `exec` ran in a node.  If so, code 130
        is passed on as it is, instead of being treated as Ctrl-C in this process.
        """

    @property
    def stdout_is_terminal(self) -> bool:
        """Return whether stdout is a terminal that supports colours and cursor movement."""
        return _is_capable_terminal(sys.stdout)

    @property
    def stdout_has_colour(self) -> bool:
        """Return whether text on stdout may be coloured."""
        return self.colour and self.stdout_is_terminal

    @property
    def stderr_has_colour(self) -> bool:
        """Return whether text on stderr may be coloured."""
        return self.colour and _is_capable_terminal(sys.stderr)

    def data(self, text: str, end: str = "\n") -> None:
        """Print a subcommand's result on stdout, and store any write error in `failure`."""
        if self.failure is None:
            try:
                write_all_unbuffered(sys.stdout, text + end)
            except OSError as error:
                self.failure = error
                # Do not report a closed pipe, which is normal with `| head`.
                if not isinstance(error, BrokenPipeError):
                    self.inform(f"cannot write to stdout: {error.strerror}")

    def report(self, text: str) -> None:
        """Print sentences and tables on stdout.  In a terminal, wrap the sentences."""
        self.data(wrap_sentences(text, terminal_width(sys.stdout)))

    def inform(self, text: str, end: str = "\n", *, fit: bool = True) -> None:
        """Print a message for the user on stderr, ignoring write errors.

        With `fit`, add the run's name where a suggested command needs it, and wrap the text to the
        terminal's width.
        """
        if fit:
            text = wrap_to_terminal(self.complete_commands(text), sys.stderr)
        with suppress(OSError, ValueError):
            write_all_unbuffered(sys.stderr, text + end)

    def inform_escaped(self, *texts: str) -> None:
        """Print each text as one line on stderr, escaping control characters from untrusted
        nodes.
        """
        if texts:
            self.inform("\n".join(map(printable, texts)))

    def alert(self, *texts: str) -> None:
        """Print highlighted warnings on stderr.

        Use this for serious matters: wrong or lost results, spending, and secrets.
        """
        for text in texts:
            self.inform(self.format_alert(printable(text)), fit=False)

    def format_alert(self, text: str) -> str:
        """Wrap the text to the terminal's width, and highlight it if stderr supports colour."""
        text = wrap_to_terminal(self.complete_commands(text), sys.stderr)
        return highlight(text) if self.stderr_has_colour else text

    def inform_multiline(self, text: str) -> None:
        """Print a message on stderr, escaping all control characters except its line breaks."""
        self.inform_escaped(*text.split("\n"))

    def check_stdout_closed(self) -> None:
        """Set `self.failure` if the program that reads stdout, such as `head`, has closed the pipe.

        The check writes nothing to stdout.
        """
        # Some macOS builds lack `poll`.  There, the next write detects a closed pipe.
        if not hasattr(select, "poll"):
            return
        watch = select.poll()
        # Skip the check if stdout has no file descriptor.
        with suppress(OSError, ValueError):
            # An empty event mask is enough, because POLLERR and POLLHUP are always reported.
            watch.register(sys.stdout.fileno(), 0)
            # Ignore POLLNVAL, which macOS reports for a working terminal.
            if any(flags & (select.POLLERR | select.POLLHUP) for _, flags in watch.poll(0)):
                self.failure = BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))


def highlight(text: str) -> str:
    """Return the text in bold yellow."""
    return f"\x1b[1;33m{text}\x1b[0m"


def _is_capable_terminal(stream: TextIO) -> bool:
    """Return whether the stream is a terminal that supports colours and cursor movement."""
    return stream.isatty() and os.environ.get("TERM", "") not in {"", "dumb", "unknown"}


def terminal_width(stream: TextIO) -> int | None:
    """Return the width that tables on the stream should fit, or None if it is no terminal."""
    if not _is_capable_terminal(stream):
        return None
    # Prefer the COLUMNS variable.  A subcommand that is forwarded to a controller has no terminal
    # of its own, and receives the width of the user's terminal in this variable.
    columns = os.environ.get("COLUMNS", "")
    if columns.isdecimal() and int(columns):
        return int(columns)
    try:
        return os.get_terminal_size(stream.fileno()).columns or 80
    except OSError, ValueError:
        return 80


def is_terminal_background_job(descriptor: int) -> bool:
    """Return whether this process is a background job of the terminal, as after `&`.

    Reading from the terminal would then stop the process.
    """
    try:
        return os.tcgetpgrp(descriptor) != os.getpgrp()
    except OSError:
        # The descriptor is not the controlling terminal, so job control does not apply.
        return False


def wrap_to_terminal(text: str, stream: TextIO) -> str:
    """Word-wrap the text to the terminal's width, or return it unchanged if `stream` is no
    terminal.
    """
    try:
        width = os.get_terminal_size(stream.fileno()).columns or 80
    except OSError, ValueError:
        return text
    return wrap_sentences(text, width)


def wrap_sentences(text: str, width: int | None) -> str:
    """Wrap the lines at spaces, unless `width` is None.  The rows of tables stay as they are.

    A word that is wider than `width` stays whole, because a line break would spoil pasting it.
    """
    if width is None:
        return text
    return "\n".join(_wrap_line(line, width) for line in text.split("\n"))


def _wrap_line(line: str, width: int) -> str:
    """Wrap one line.  Further lines are indented, and begin below the text after any label."""
    if len(line) <= width or not (margin := re.match(_MARGIN, line)):
        return line
    rest = line[margin.end() :]
    if not rest or re.search(_LAID_OUT, rest):
        return line
    indent = " " * (_visible_length(margin[0]) if margin[1] else len(margin[0]) + 4)
    first, *words = re.findall(f"{_BARE_COMMAND}|{_WORD}", rest)
    lines = [margin[0] + first]
    for word in words:
        if _visible_length(f"{lines[-1]} {word}") <= width:
            lines[-1] += f" {word}"
        else:
            lines.append(indent + word)
    return "\n".join(lines)


def _visible_length(text: str) -> int:
    return len(_SEQUENCE.sub("", text))


def as_json(report: msgspec.Struct) -> str:
    """Encode the report as one line of JSON, escaping control characters and any characters that
    stdout's encoding may lack.
    """
    value = msgspec.to_builtins(report)
    text = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    encoding = getattr(sys.stdout, "encoding", None) or "utf-8"
    if text.isprintable() and encoding.lower().startswith("utf"):
        return text
    return json.dumps(value, separators=(",", ":"))


def open_missing_std_streams() -> None:
    """If the program was started with stdin, stdout or stderr closed, connect that stream to
    /dev/null.

    Otherwise an unrelated file could get descriptor 0, 1 or 2, and be mistaken for that stream.
    """
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            nowhere = os.open(os.devnull, os.O_RDWR)
            os.set_inheritable(nowhere, True)
            setattr(sys, name, open(nowhere, "w" if number else "r"))  # noqa: SIM115  # stays open


def write_all_unbuffered(stream: TextIO, text: str) -> None:
    """Write all of `text` directly to the stream's file descriptor, escaping characters that cannot
    be encoded.

    A buffered write would hold a lock while it blocks.  If a thread held that lock when the program
    exits, Python would abort.
    """
    try:
        descriptor = stream.fileno()
    except OSError, ValueError:
        # An in-memory stream has no file descriptor.
        stream.write(text)
        return
    write_bytes(descriptor, text.encode(stream.encoding, "backslashreplace"))


def sanitize_line(text: str) -> str:
    """Make a node's line safe to print: strip escape sequences, and escape control characters.

    Tabs are kept.  A progress bar is reduced to its last state.
    """
    last = _SEQUENCE.sub("", text).rstrip("\r\n").rpartition("\r")[2]
    return "\t".join(map(printable, last.split("\t")))


def aligned_table(columns: Sequence[str], cells: Sequence[Sequence[str]]) -> str:
    """Return a table as text with aligned columns."""
    lines = [columns, *cells]
    # Each column is as wide as its longest cell.  Many rows have the same cell lengths, so a set
    # makes this faster for a long table.
    lengths = {tuple(map(len, line)) for line in lines}
    widths = map(max, zip(*lengths, strict=True))
    template = "  ".join(f"%-{width}s" for width in widths)
    return "\n".join((template % tuple(line)).rstrip() for line in lines)
