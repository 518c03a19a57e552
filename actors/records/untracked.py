"""Puts the source files that Git does not track into a patch, from the snapshot that jobs get.

The patch is written here, because git shows such files only after they were added to an index.
"""

import os
import re
import stat
from collections.abc import Collection, Iterable
from pathlib import Path

from msgspec import Struct

from cluster_reconciler.executors import snapshot_store
from cluster_reconciler.executors.listings import is_incidental
from cluster_reconciler.executors.named_inputs import above
from cluster_reconciler.executors.node.trees.listing import Entry, Tree
from cluster_reconciler.executors.redaction import patches

NAMED_MAX = 200
"""The most files that are named.  Only those can be in the patch."""
SOURCE_SUFFIXES = frozenset(
    {".py", ".pyi", ".pyx", ".pxd", ".r", ".jl", ".m", ".lua", ".pl", ".rb", ".js", ".ts", ".stan"}
    | {".sh", ".bash", ".zsh", ".sbatch", ".slurm", ".smk", ".nf"}
    | {".c", ".cc", ".cpp", ".cxx", ".h", ".hh", ".hpp", ".cu", ".cuh", ".f", ".f90"}
    | {".rs", ".go", ".java", ".scala", ".kt"}
)
"""The endings of source files.  Notebooks are not among them, since they hold data."""
NOT_SOURCE = "no source file"


class UntrackedPaths(Struct, frozen=True):
    """Says what Git does not track in a folder."""

    prefix: str
    """The folder's path in its repository, with a final slash, or "" for the top."""
    paths: frozenset[str]
    """The files and whole folders, relative to that folder.  "." stands for all of it."""
    is_ignored: bool = False
    """Whether Git ignores them all.  Ignored files are copied only if their whole folder is."""

    def covers(self, path: str) -> bool:
        """Return whether the file at this relative path is untracked."""
        return not self.paths.isdisjoint((".", *above(path), path))


class UntrackedFiles(Struct, frozen=True):
    """Names the untracked files that a job was given.  It is stored beside the records."""

    count: int
    files: dict[str, str]
    """Why the patch lacks each of the first NAMED_MAX files, or "" if it has the file.  The paths
    start at the top of the repository.
    """


def untracked_in(
    snapshot: str, untracked: UntrackedPaths, secrets: Iterable[str], bytes_max: int
) -> tuple[UntrackedFiles, bytes]:
    """Return the snapshot's untracked files, and a patch that adds the source files among them.

    At most `bytes_max` are read.  Raises OSError.
    """
    tree = snapshot_store.load(snapshot)
    files = [
        entry
        for entry in tree.entries
        if not stat.S_ISDIR(entry.mode) and untracked.covers(entry.path)
        if not is_incidental(entry.path, is_code=True)
    ]
    # A vendored library must not take the room of the few modules beside the script.
    files.sort(key=lambda file: (not _is_source(file), file.path.count("/"), file.size))
    known = [*secrets] if files and _is_source(files[0]) else []
    reasons = {}
    patch = b""
    room = bytes_max
    for file in files[:NAMED_MAX]:
        path = untracked.prefix + file.path
        if not _is_source(file):
            reasons[path] = NOT_SOURCE
        elif untracked.is_ignored:
            reasons[path] = "ignored by Git"
        elif stat.S_ISLNK(file.mode):
            reasons[path] = "a link"
        elif len(content := _content_of(file, tree, room + 1)) > room:
            reasons[path] = "too large"
        else:
            room -= len(content)
            addition = _addition(path, content, is_executable=bool(file.mode & stat.S_IXUSR))
            reasons[path] = _why_unfit(addition, known)
            if not reasons[path]:
                patch += addition
    return UntrackedFiles(len(files), reasons), patch


def _is_source(file: Entry) -> bool:
    return os.path.splitext(file.path)[1].lower() in SOURCE_SUFFIXES


def _content_of(file: Entry, tree: Tree, bytes_max: int) -> bytes:
    if file.link:  # A hard link has its content under the file's first name.
        file = next(entry for entry in tree.entries if entry.path == file.link)
    if not file.key:
        return b""
    with Path(tree.sources[file.key].path).open("rb") as source:
        return source.read(bytes_max)


def _why_unfit(addition: bytes, secrets: Collection[str]) -> str:
    if b"\0" in addition:
        return "binary"
    if patches.shareable(addition, secrets, len(addition)) != addition:
        return "may hold a secret"
    return ""


def _addition(path: str, content: bytes, *, is_executable: bool) -> bytes:
    """Return the part of a Git patch that creates a file."""
    new = _quoted(f"b/{path}")
    mode = b"100755" if is_executable else b"100644"
    header = b"diff --git %b %b\nnew file mode %b\n" % (_quoted(f"a/{path}"), new, mode)
    if not content:
        return header
    lines = content.removesuffix(b"\n").split(b"\n")
    hunk = b"@@ -0,0 +1,%d @@\n+%b\n" % (len(lines), b"\n+".join(lines))
    if not content.endswith(b"\n"):
        hunk += b"\\ No newline at end of file\n"
    return b"%b--- /dev/null\n+++ %b\n%b" % (header, new, hunk)


def _quoted(path: str) -> bytes:
    """Return the path as a patch spells it, which may need quotes and octal escapes."""
    raw = os.fsencode(path)
    if re.fullmatch(rb"[\w./-]+", raw):
        return raw
    return b'"%b"' % re.sub(rb"[^\w./ -]", lambda byte: b"\\%03o" % ord(byte[0]), raw)
