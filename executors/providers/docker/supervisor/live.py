"""Does the work of `node/live.py` with a container's shell, since an image may have no Python."""

from collections.abc import Sequence
from os import fsdecode
from shlex import quote

from msgspec import Struct

from cluster_reconciler.executors.live import ANSWER_S, SourceFile, SourceListing, Span
from cluster_reconciler.executors.node.globs import parts_of
from cluster_reconciler.executors.node.live import FILES_MAX, globs_of
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.docker.disk import Disk
from cluster_reconciler.executors.providers.docker.scripts.lives import MATCH

# The glob can match a file twice in a row.  The count saves processes if it matches too much.
_DESCRIBE = rf"""cr_count=0 cr_last=
cr_matched() {{
  [ -f "${{1%/}}" ] && [ "$1" != "$cr_last" ] && [ $cr_count -le {FILES_MAX} ] &&
    stat -L -c '%s %Y %i' "${{1%/}}" && printf '%s\000' "$1" &&
    cr_count=$((cr_count + 1)) cr_last=$1
}}"""
_NOW = "{ command -v stat && command -v dd && command -v head; } >/dev/null && date +%s"


class ContainerSource(Struct):
    """The `LiveSource` of a running container."""

    disk: Disk
    piece_bytes: int = 2 * 1024 * 1024

    def listing(self, summary: str) -> SourceListing:
        """List the files that the glob `summary` stands for."""
        globs = ("/".join([*parts_of(glob), ""]) for glob in globs_of(summary))
        searches = (f"cr_match ./ {quote(glob)}" for glob in globs)
        *entries, now = fsdecode(self._run(MATCH, _DESCRIBE, *searches, _NOW)).split("\0")
        if not now:
            raise ProviderError("its image lacks date, dd, head or stat", advice="add them")
        files = []
        for entry in entries:
            facts, _, path = entry.partition("\n")
            size, mtime, inode = map(int, facts.split())
            # Round the time up, or a new file could seem older than its job.
            files.append(SourceFile("/".join(parts_of(path)), size, mtime + 1, inode))
        return SourceListing(int(now), files)

    def read(self, path: str, spans: Sequence[Span]) -> bytes:
        """Return the joined spans of a file."""
        reads = (f"dd bs=1 skip={offset} count=0 && head -c {size}" for offset, size in spans)
        return self._run(*(f"({read}) <{quote(f'./{path}')}" for read in reads))

    def _run(self, *lines: str) -> bytes:
        printed = self.disk.run("\n".join(lines), ANSWER_S)
        if printed is None:
            raise ProviderError("its container has stopped")
        return printed
