"""Lists and reads a running job's metrics files with shell code, as an image may lack Python."""

from collections.abc import Sequence
from os import fsdecode
from shlex import quote

from msgspec import Struct

from cluster_reconciler.executors.live import ANSWER_TIMEOUT_S, SourceFile, SourceListing, Span
from cluster_reconciler.executors.node.globs import path_parts
from cluster_reconciler.executors.node.live import FILES_MAX, summary_globs
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.docker.disk import ContainerDisk
from cluster_reconciler.executors.providers.docker.scripts.lives import MATCH

# This shell function prints the size, mtime and inode of a file that a glob has matched.  It skips
# a repeat of the previous file, and all files beyond the `FILES_MAX` limit.
_DESCRIBE = rf"""cr_count=0 cr_last=
cr_matched() {{
  [ -f "${{1%/}}" ] && [ "$1" != "$cr_last" ] && [ $cr_count -le {FILES_MAX} ] &&
    stat -L -c '%s %Y %i' "${{1%/}}" && printf '%s\000' "$1" &&
    cr_count=$((cr_count + 1)) cr_last=$1
}}"""
_NOW = "{ command -v stat && command -v dd && command -v head; } >/dev/null && date +%s"


class ContainerFileSource(Struct):
    """Lists and reads files in a running container, so that its metrics can be shown live."""

    disk: ContainerDisk
    piece_bytes: int = 2 * 1024 * 1024

    def listing(self, summary: str) -> SourceListing:
        """List the container's files that match the job's `summary` setting, with sizes and
        mtimes.
        """
        globs = ("/".join([*path_parts(glob), ""]) for glob in summary_globs(summary))
        searches = (f"cr_match ./ {quote(glob)}" for glob in globs)
        *entries, now = fsdecode(self._run_script(MATCH, _DESCRIBE, *searches, _NOW)).split("\0")
        if not now:
            raise ProviderError(
                "cannot read the running node's files: its image lacks date, dd, head or stat",
                advice="add them",
            )
        files = []
        for entry in entries:
            facts, _, path = entry.partition("\n")
            size, mtime, inode = map(int, facts.split())
            # Add one second to the mtime, because `stat` drops the fraction.  Otherwise, a new file
            # could seem to predate the job that wrote it.
            files.append(SourceFile("/".join(path_parts(path)), size, mtime + 1, inode))
        return SourceListing(int(now), files)

    def read(self, path: str, spans: Sequence[Span]) -> bytes:
        """Read the `(offset, size)` ranges in `spans` from a file, and concatenate them."""
        reads = (f"dd bs=1 skip={offset} count=0 && head -c {size}" for offset, size in spans)
        return self._run_script(*(f"({read}) <{quote(f'./{path}')}" for read in reads))

    def _run_script(self, *lines: str) -> bytes:
        """Run these lines of shell code in the container, and return what they print."""
        printed = self.disk.run("\n".join(lines), ANSWER_TIMEOUT_S)
        if printed is None:
            raise ProviderError("the node's container has stopped")
        return printed
