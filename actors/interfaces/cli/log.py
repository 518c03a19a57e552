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

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.output import Output, write_all_unbuffered
from cluster_reconciler.actors.system.writer import BackgroundLineWriter
from cluster_reconciler.executors.providers.state_dir import private_opener
from cluster_reconciler.executors.support.log import logger as ours
from cluster_reconciler.executors.support.patterns import lazy_pattern

if TYPE_CHECKING:
    from loguru import Message

LOG_BYTES_MAX = 1024 * 1024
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

    def print_log_message(message: str) -> None:
        """Print a log message on stderr, without its traceback unless `-vv` was given."""
        inform((message if verbose > 1 else _TRACEBACK.sub(": ", message)).rstrip())

    logger.remove()
    # Log to stderr, unless this is a background reconciler (which has `report_to` set).  Such a
    # process has no stderr, and adding a log handler is slow.
    if options.report_to is None:
        logger.add(
            print_log_message,
            level="ERROR" if options.quiet else _LEVELS[verbose],
            format=_FORMAT,
            colorize=output.colour and sys.stderr.isatty(),
            diagnose=False,
            backtrace=False,
            # Filter out the cluster's events, because `up` prints them itself.
            filter=lambda record: record["name"] != _EVENTS,
        )
    if options.log_file is not None:
        sink = _open_log_sink(options.log_file, inform)
        level = _LEVELS[max(1, verbose)]
        logger.add(sink, level=level, format=_FILE_FORMAT, diagnose=False, backtrace=False)


@contextmanager
def log_to_stderr(output: Output, *, quiet: bool = True) -> Iterator[None]:
    """Log errors, and warnings unless `quiet`, to stderr during the block."""
    configure_log(Options(verbose=0, quiet=quiet, log_file=None), output, output.inform)
    try:
        yield
    finally:
        reset_log_to_stderr()


def add_rotating_log(path: Path, options: Options, note: Callable[[str], object]) -> None:
    """Also write this process's log messages to the file at `path`.

    The file is rotated at `LOG_BYTES_MAX` bytes, and one older file is kept.

    `note` is called with each warning that a provider logs.  Such warnings say which files were
    kept or deleted, and would go unseen on a background run's stderr.
    """

    def append_and_rotate(text: str, _is_last: bool) -> None:
        """Add text to the log file, and rename the file to `PATH.1` once it is too large."""
        # If the write fails, as on a full disk, drop this text but keep logging.  Later writes may
        # succeed.
        with suppress(OSError):
            if text:
                with open(path, "ab", opener=private_opener) as file:
                    file.write(text[-LOG_BYTES_MAX:].encode(errors="backslashreplace"))
                if path.stat().st_size > LOG_BYTES_MAX:
                    path.replace(f"{path}.1")

    sink = _RunLogSink(BackgroundLineWriter(append_and_rotate, lambda _: None), note)
    level = _LEVELS[max(1, min(options.verbose, 3))]
    logger.add(sink, level=level, format=_FILE_FORMAT, diagnose=False, backtrace=False)


class _RunLogSink:
    """A log sink that writes the run's log file, and passes provider warnings to `note`.

    One sink does both, because adding a sink to loguru is slow.
    """

    def __init__(self, file: BackgroundLineWriter, note: Callable[[str], object]) -> None:
        self._file = file
        self._note = note
        self.stop = file.stop

    def write(self, message: "Message") -> None:
        """Write a message to the run's log, and also report a provider's warning or error."""
        self._file.write(message)
        record = message.record
        is_of_provider = f"{record['name']}.".startswith(_PROVIDERS)
        if is_of_provider and record["level"].no >= logger.level("WARNING").no:
            self._note(record["message"])


def reset_log_to_stderr() -> None:
    """Reset logging to the process's original stderr, after a subcommand has finished.

    `sys.stderr` is not used, because it may be redirected for this subcommand and closed
    afterwards.
    """
    ours.complete()
    logger.remove()
    # Log only warnings and errors from now on.  The subcommand may have left threads running, which
    # would otherwise print their debug messages.
    logger.add(
        sys.__stderr__ or sys.stderr, diagnose=False, filter={"cluster_reconciler": "WARNING"}
    )


def _open_log_sink(path: str, inform: Callable[[str], None]) -> BackgroundLineWriter:
    """Return a log sink that appends to the file at `path`, and reopens the file if it is rotated.

    If a write fails, the sink calls `inform` with an error message and writes nothing more.
    """
    file: TextIO = open(path, "a", encoding="utf-8", opener=private_opener)  # noqa: SIM115

    def append_to_log_file(text: str, is_last: bool) -> None:
        """Write text to the log file, reopening it if rotated, and closing it if `is_last`."""
        nonlocal file
        if text:
            file = _reopen_if_rotated(path, file)
        write_all_unbuffered(file, text)
        if is_last:
            file.close()

    def on_write_error(error: OSError) -> None:
        """Close the log file, and tell the user that it cannot be written."""
        file.close()
        inform(f"--log: {path!r} cannot be written: {error.strerror}")

    return BackgroundLineWriter(append_to_log_file, on_write_error)


def _reopen_if_rotated(path: str, file: TextIO) -> TextIO:
    """Reopen the path if the file was rotated away.  If that fails, return the old file."""
    with suppress(OSError):
        if os.path.samestat(os.fstat(file.fileno()), Path(path).stat()):
            return file
    try:
        # Copy the old file's permissions, so that a private log stays private.
        mode = os.fstat(file.fileno()).st_mode & 0o777
        descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, mode)
    except OSError:
        return file
    file.close()
    return open(descriptor, "a", encoding="utf-8")
