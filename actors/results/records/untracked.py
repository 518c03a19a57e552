"""Puts the source files that Git does not track into a patch, from the snapshot that jobs get.

The patch is written here, because git shows such files only after they were added to an index.
"""

import os
import re
import stat
from collections.abc import Collection, Iterable
from pathlib import Path

from msgspec import Struct

from cluster_reconciler.executors.node.trees.listing import Entry, Tree
from cluster_reconciler.executors.redaction import patches
from cluster_reconciler.executors.sources import snapshot_store
from cluster_reconciler.executors.sources.listings import is_editor_or_desktop_file
from cluster_reconciler.executors.sources.named_inputs import parent_folders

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
    """The paths in one folder that Git does not track."""

    prefix: str
    """The folder's path in its repository, with a final slash, or "" for the top."""
    paths: frozenset[str]
    """The files and whole folders, relative to that folder.  "." stands for all of it."""
    is_ignored: bool = False
    """Whether Git ignores them all.  Ignored files are copied only if their whole folder is."""

    def is_untracked(self, path: str) -> bool:
        """Return whether the file at this relative path is untracked."""
        return not self.paths.isdisjoint((".", *parent_folders(path), path))


class UntrackedFiles(Struct, frozen=True):
    """Names the untracked files that a job was given.  It is stored beside the records."""

    count: int
    files: dict[str, str]
    """Why the patch lacks each of the first NAMED_MAX files, or "" if it has the file.  The paths
    start at the top of the repository.
    """


def build_untracked_patch(
    snapshot: str, untracked: UntrackedPaths, secrets: Iterable[str], bytes_max: int
) -> tuple[UntrackedFiles, bytes]:
    """Return the snapshot's untracked files, and a patch that adds the source files among them.

    At most `bytes_max` are read.  Raises OSError.
    """
    tree = snapshot_store.load(snapshot)
    files = [
        entry
        for entry in tree.entries
        if not stat.S_ISDIR(entry.mode) and untracked.is_untracked(entry.path)
        if not is_editor_or_desktop_file(entry.path, is_code=True)
    ]
    # Put source files first, and sort by depth and size.  The patch has a size limit, and a
    # vendored library must not crowd out the user's own modules.
    files.sort(key=lambda file: (not _is_source(file), file.path.count("/"), file.size))
    known = [*secrets] if files and _is_source(files[0]) else []
    reasons = {}
    patch = b""
    bytes_left = bytes_max
    for file in files[:NAMED_MAX]:
        path = untracked.prefix + file.path
        if not _is_source(file):
            reasons[path] = NOT_SOURCE
        elif untracked.is_ignored:
            reasons[path] = "ignored by Git"
        elif stat.S_ISLNK(file.mode):
            reasons[path] = "a link"
        elif len(content := _content_of(file, tree, bytes_left + 1)) > bytes_left:
            reasons[path] = "too large"
        else:
            bytes_left -= len(content)
            addition = _new_file_patch(path, content, is_executable=bool(file.mode & stat.S_IXUSR))
            reasons[path] = _why_left_out_of_patch(addition, known)
            if not reasons[path]:
                patch += addition
    return UntrackedFiles(len(files), reasons), patch


def _is_source(file: Entry) -> bool:
    """Return whether the file's extension marks it as source code."""
    return os.path.splitext(file.path)[1].lower() in SOURCE_SUFFIXES


def _content_of(file: Entry, tree: Tree, bytes_max: int) -> bytes:
    """Read up to `bytes_max` bytes of one file in a code snapshot, whose listing is `tree`."""
    # Follow a hard link, because the snapshot stores the content only for the link's target.
    if file.link:
        file = next(entry for entry in tree.entries if entry.path == file.link)
    if not file.key:
        return b""
    with Path(tree.sources[file.key].path).open("rb") as source:
        return source.read(bytes_max)


def _why_left_out_of_patch(addition: bytes, secrets: Collection[str]) -> str:
    """Return why an untracked file cannot be saved in a Git patch, such as "binary", or "".

    `addition` is the part of the patch that would create the file.
    """
    if b"\0" in addition:
        return "binary"
    if patches.redact_patch(addition, secrets, len(addition)) != addition:
        return "may hold a secret"
    return ""


def _new_file_patch(path: str, content: bytes, *, is_executable: bool) -> bytes:
    """Return the part of a Git patch that creates a file."""
    new = _quote_path(f"b/{path}")
    mode = b"100755" if is_executable else b"100644"
    header = b"diff --git %b %b\nnew file mode %b\n" % (_quote_path(f"a/{path}"), new, mode)
    if not content:
        return header
    lines = content.removesuffix(b"\n").split(b"\n")
    hunk = b"@@ -0,0 +1,%d @@\n+%b\n" % (len(lines), b"\n+".join(lines))
    if not content.endswith(b"\n"):
        hunk += b"\\ No newline at end of file\n"
    return b"%b--- /dev/null\n+++ %b\n%b" % (header, new, hunk)


def _quote_path(path: str) -> bytes:
    """Return the path as a patch spells it, which may need quotes and octal escapes."""
    raw = os.fsencode(path)
    if re.fullmatch(rb"[\w./-]+", raw):
        return raw
    return b'"%b"' % re.sub(rb"[^\w./ -]", lambda byte: b"\\%03o" % ord(byte[0]), raw)
