"""Sets up logging to stderr and, with --log, to a file.

Tracebacks do not show the values of variables, because these could be secrets.
"""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

from loguru import logger

from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.output import Output, write_all
from cluster_reconciler.actors.system.writer import Writer
from cluster_reconciler.executors.log import logger as ours
from cluster_reconciler.executors.patterns import lazy_pattern
from cluster_reconciler.executors.providers.state_dir import private

if TYPE_CHECKING:
    from loguru import Message

KEPT_MAX = 1024 * 1024
_LEVELS = ("WARNING", "INFO", "DEBUG", "TRACE")
_EVENTS = "cluster_reconciler.actors.runtime.host"
_PROVIDERS = "cluster_reconciler.executors.providers."
_TRACEBACK = lazy_pattern(r"(?ms):?\s*Traceback \(most recent call last\):.*^ .*?\n")
"""Matches a traceback, up to the line with the error message."""
_FORMAT = "<dim>{time:HH:mm:ss}</dim> <level>{level: <8}</level> {message}"
_FILE_FORMAT = "{time:YYYY-MM-DDTHH:mm:ss.SSSZ} {level: <8} {name}: {message}"


def configure_log(options: Options, output: Output, inform: Callable[[str], None]) -> None:
    """Set up logging to stderr and to the `--log` file, replacing any earlier log handlers.

    `inform` is the function that prints on stderr.  Raises OSError if the log file cannot be
    opened.
    """
    verbose = min(options.verbose, 3)

    def write(message: str) -> None:
        inform((message if verbose > 1 else _TRACEBACK.sub(": ", message)).rstrip())

    logger.remove()
    if options.report_to is None:  # A detached reconciler has no stderr, and a sink is slow to add.
        logger.add(
            write,
            level="ERROR" if options.quiet else _LEVELS[verbose],
            format=_FORMAT,
            colorize=output.colour and sys.stderr.isatty(),
            diagnose=False,
            backtrace=False,
            # `up` prints the cluster's events already.
            filter=lambda record: record["name"] != _EVENTS,
        )
    if options.log_file is not None:
        sink = _log_file(options.log_file, inform)
        level = _LEVELS[max(1, verbose)]
        logger.add(sink, level=level, format=_FILE_FORMAT, diagnose=False, backtrace=False)


@contextmanager
def logging_to(output: Output, *, quiet: bool = True) -> Iterator[None]:
    """Log errors, and warnings unless `quiet`, to stderr during the block."""
    configure_log(Options(verbose=0, quiet=quiet, log_file=None), output, output.inform)
    try:
        yield
    finally:
        restore_log()


def keep_log(path: Path, options: Options, note: Callable[[str], object]) -> None:
    """Also write this process's log messages to the file at `path`.

    The file is rotated at `KEPT_MAX` bytes, and one older file is kept.

    `note` is called with each warning that a provider logs.  Such warnings say which files were
    kept or deleted, and would go unseen on a background run's stderr.
    """

    def append(text: str, _is_last: bool) -> None:
        with suppress(OSError):  # There may be room again later.
            if text:
                with open(path, "ab", opener=private) as file:
                    file.write(text[-KEPT_MAX:].encode(errors="backslashreplace"))
                if path.stat().st_size > KEPT_MAX:
                    path.replace(f"{path}.1")

    sink = _KeptLog(Writer(append, lambda _: None), note)
    level = _LEVELS[max(1, min(options.verbose, 3))]
    logger.add(sink, level=level, format=_FILE_FORMAT, diagnose=False, backtrace=False)


class _KeptLog:
    """Writes to the log file, and passes on providers' warnings.  Two sinks are slower to add."""

    def __init__(self, file: Writer, note: Callable[[str], object]) -> None:
        self._file = file
        self._note = note
        self.stop = file.stop

    def write(self, message: "Message") -> None:
        self._file.write(message)
        record = message.record
        is_of_provider = f"{record['name']}.".startswith(_PROVIDERS)
        if is_of_provider and record["level"].no >= logger.level("WARNING").no:
            self._note(record["message"])


def restore_log() -> None:
    """Reset logging to the process's original stderr, after a subcommand has finished.

    `sys.stderr` is not used, because it may be redirected for this subcommand and closed
    afterwards.
    """
    ours.complete()
    logger.remove()
    # A call that outlasts the command may still log its details.
    logger.add(
        sys.__stderr__ or sys.stderr, diagnose=False, filter={"cluster_reconciler": "WARNING"}
    )


def _log_file(path: str, inform: Callable[[str], None]) -> Writer:
    """Return a log sink that appends to the file at `path`, and reopens the file if it is rotated.

    If a write fails, the sink calls `inform` with an error message and writes nothing more.
    """
    file: TextIO = open(path, "a", encoding="utf-8")  # noqa: SIM115  # closed below

    def append(text: str, is_last: bool) -> None:
        nonlocal file
        if text:
            file = _reopened(path, file)
        write_all(file, text)
        if is_last:
            file.close()

    def lost(error: OSError) -> None:
        file.close()
        inform(f"--log: {path!r} cannot be written: {error.strerror}")

    return Writer(append, lost)


def _reopened(path: str, file: TextIO) -> TextIO:
    """Reopen the path if the file was rotated away.  If that fails, return the old file."""
    with suppress(OSError):
        if os.path.samestat(os.fstat(file.fileno()), Path(path).stat()):
            return file
    try:
        mode = os.fstat(file.fileno()).st_mode & 0o777  # A private log stays private.
        descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, mode)
    except OSError:
        return file
    file.close()
    return open(descriptor, "a", encoding="utf-8")
