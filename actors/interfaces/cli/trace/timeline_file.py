"""Writes the file of `trace --timeline`, without damaging another file or an older timeline."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import BinaryIO

from cluster_reconciler.actors.trace.format import TraceError
from cluster_reconciler.actors.trace.timeline import TIMELINE_PREFIX


@contextmanager
def open_timeline_file(path: Path) -> Iterator[BinaryIO]:
    """Open a draft that replaces `path` if the block succeeds.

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
                if old.read(len(TIMELINE_PREFIX)) not in {b"", TIMELINE_PREFIX}:
                    raise refusal("it exists, and is not a timeline")
        target = Path(os.path.realpath(path))
        draft = target.with_name(f".timeline-{os.urandom(6).hex()}.new")
        # Keep the file private like its trace, because it has the nodes' error messages.
        file = open(draft, "xb", opener=partial(os.open, mode=0o600))  # noqa: SIM115
        try:
            with file:
                yield file
            draft.replace(target)
        finally:
            draft.unlink(missing_ok=True)
    except OSError as error:
        raise refusal(error.strerror) from error
