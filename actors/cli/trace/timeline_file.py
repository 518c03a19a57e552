"""Writes the file of `trace --timeline`, without ever damaging a trace or an older timeline."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from cluster_reconciler.actors.trace.format import TRACE_PREFIX, TraceError


@contextmanager
def open_timeline_file(path: Path, log: Path) -> Iterator[BinaryIO]:
    """Open a draft that replaces `path` if the block succeeds.  `log` is the trace being read.

    Raises TraceError if `path` cannot be written, or must not be replaced.
    """

    def refusal(cause: str | None) -> TraceError:
        return TraceError(f"cannot write the timeline to {path}: {cause}; name another file")

    try:
        if path.exists():
            if not path.is_file():
                raise refusal("it is not a regular file")
            # Open the old file for writing too, so that a write-protected file is refused.
            with path.open("r+b") as old:
                if path.samefile(log) or old.read(len(TRACE_PREFIX)) == TRACE_PREFIX:
                    raise refusal("that would overwrite a trace")
        target = Path(os.path.realpath(path))
        draft = target.with_name(f".timeline-{os.urandom(6).hex()}.new")
        file = draft.open("xb")
        try:
            with file:
                yield file
            draft.replace(target)
        finally:
            draft.unlink(missing_ok=True)
    except OSError as error:
        raise refusal(error.strerror) from error
