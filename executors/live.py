"""The optional part of a provider that reads `summary` files while their job runs.

A provider only lists files and reads spans of them.  `actors/results/records/live_copy.py` decides
what to read, in the same way for all kinds.  An exec session could do the reading too, but would
start a Python and the user's `shell` for each job in each round.
"""

from collections.abc import Callable, Sequence
from typing import Annotated, Any, Protocol, runtime_checkable

import msgspec
from msgspec import Meta, Struct

from cluster_reconciler.messages import AttemptIdentity

ANSWER_TIMEOUT_S = 60.0
Span = tuple[int, int]
"""An offset and a length, in bytes."""
_Time = Annotated[float, Meta(ge=-1e10, le=1e10)]


class SourceFile(Struct, frozen=True, gc=False, array_like=True):
    """A regular file on a node.  Its path is relative to the working folder."""

    path: str
    size: Annotated[int, Meta(ge=0)]
    mtime: _Time
    inode: int


class SourceListing(Struct, frozen=True):
    """A node's summary files, and the time on that node's clock."""

    now: _Time
    files: list[SourceFile]


class LiveSource(Protocol):
    """Reads one node's files.  Its methods may raise ProviderError, OSError or ValueError."""

    piece_bytes: int
    """About how much to read in one call."""

    def listing(self, summary: str) -> SourceListing:
        """List the node's metrics files that match the glob `summary`, with the node's time."""

    def read(self, path: str, spans: Sequence[Span]) -> bytes:
        """Return these byte ranges of a file, concatenated, or less if the file has shrunk."""


@runtime_checkable
class HasLiveSources(Protocol):
    """Optional: a provider that can read a running job's files.  Any thread may call it."""

    def live_source_of(self, identity: AttemptIdentity) -> LiveSource:
        """Return an object that reads the node's files while it runs, or raise ProviderError."""


class RemoteLiveSource(Struct):
    """Reads a running job's summary files from another machine, by requests to `node/live.py`."""

    ask: Callable[[dict[str, Any]], dict[str, Any]]
    piece_bytes: int = 128 * 1024
    """The pieces are small, because they share a connection with heartbeats."""

    def listing(self, summary: str) -> SourceListing:
        """List the node's metrics files that match the glob `summary`, with the node's time."""
        return msgspec.convert(self.ask({"summary": summary}), SourceListing)

    def read(self, path: str, spans: Sequence[Span]) -> bytes:
        """Read these (offset, length) ranges of a file, and return them concatenated."""
        return msgspec.convert(self.ask({"path": path, "spans": spans}).get("data"), bytes)
