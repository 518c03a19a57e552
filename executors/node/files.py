"""Finds a node's outputs and the other files that its command created, and tracks their fetch.

`folder` is the node's own folder, which has the records below.  `work` is where its command starts.

    begun                    dated to the first command's start; older files are not its results
    outputs.json             the declared outputs, and whether they were fetched since the start
    found.json               with a `workdir`: the files that the outputs matched before the start
    sent.json                the size and mtime of the code and inputs as the command found them
    in-vain                  a fetch has found required results unwritten; see `written.py`
    no-results               a fetch doubts that the outputs hold the results, but fails no job

Outputs are globs as in a shell, with `**` for any depth.  A matched folder counts with all that is
in it.  Functions raise OSError.
"""

from __future__ import annotations

import errno
import json
import os
import re
import stat
import time
from contextlib import suppress
from functools import lru_cache
from heapq import nlargest
from itertools import chain, islice

from cluster_reconciler.executors.node.globs import (
    glob_covers,
    is_generated_folder,
    matches_name,
    path_parts,
)
from cluster_reconciler.executors.node.keeper.layer_record import (
    PackageBuildRecord,
    stat_fingerprint,
)
from cluster_reconciler.executors.node.keeper.life import LIFE_FILE, read_life_record
from cluster_reconciler.executors.node.keeper.logs import write_atomically, write_file
from cluster_reconciler.executors.node.machine import read_file, read_json_object, workdir_of
from cluster_reconciler.executors.node.named_tuple import NamedTuple
from cluster_reconciler.executors.node.trees.delivery import (
    SENT_FILE,
    delivered_paths,
    forget_uploaded_file_states,
)
from cluster_reconciler.executors.node.trees.listing import (
    Entry,
    FileSource,
    Tree,
    TreeBuilder,
    read_file_pieces,
    why_too_long,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Callable, Container, Iterable, Iterator, MutableMapping, Sequence

PIECE_BYTES = 256 * 1024
NAMED_MAX, STRAYS_MAX = 5, 1000
KEPT_MAX, KEPT_BYTES_MAX = 100, 10 * 10**9
"""The limits on the working folders that a machine preserves after their jobs end: their number,
and their total size in bytes.

Once a limit is reached, the files of jobs without `outputs` expire like any other unlisted files.
The limits are checked before a folder is added, so a single folder may have any size.
"""
BEGUN, OUTPUTS_FILE, FOUND_FILE = "begun", "outputs.json", "found.json"
SETUP_BEGUN, SETUPS_FILE = "setup-begun", "setups.json"
TICK_MAX_MS = 20
"""The longest wait for the next tick of the clock that dates files.  Linux's takes up to 10 ms."""
UNWRITTEN_MARKER = "in-vain"
NO_RESULTS = "no-results"
ALL_MADE, CARRIED_MAX = ".cluster-reconciler-made*", 2 * 10**9
"""In a list of paths to fetch, `ALL_MADE` means "every file that the command has created".

`CARRIED_MAX` limits the total bytes of those files.  See `messages.lifecycle.ALL_MADE`.
"""
LARGE_BYTES = 100 * 10**6
"""The threshold for warning that a symbolic link in a job's outputs pulls in a lot of outside data,
in bytes.
"""
CACHES = ".cache", ".pytest_cache", ".mypy_cache", ".ruff_cache", "node_modules"
_ABSENT = errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG


# -- globs ----------------------------------------------------------------------------------------


def paths_matching(work: str, pattern: str, failed: Callable[[str, OSError], None]) -> list[str]:
    """Return the relative paths in `work` that match an entry of `outputs`."""
    return list(_expand_glob(work, "", path_parts(pattern), failed))


def _expand_glob(
    work: str, path: str, globs: list[str], failed: Callable[[str, OSError], None] | None = None
) -> Iterator[str]:
    """Yield the paths under `work/path` that match a glob, as paths relative to `work`.  `globs` is
    the glob split at its slashes, such as ["logs", "*.txt"].

    If a path cannot be read, call `failed(path, error)`.  Without that callback, raise the error.
    """
    full, names = os.path.join(work, path), globs[:1]
    try:
        mode = os.stat(full).st_mode
        if globs and stat.S_ISDIR(mode) and set(globs[0]) & set("*?["):
            names = sorted(os.listdir(full))
    except OSError as error:
        if error.errno not in _ABSENT:
            if failed is None:
                raise
            failed(path, error)
        return
    if not globs:
        if stat.S_ISREG(mode) or stat.S_ISDIR(mode):
            yield path
    elif stat.S_ISDIR(mode):
        if globs[0] == "**":
            yield from _expand_glob(work, path, globs[1:], failed)
        for name in names:
            inner = os.path.join(path, name)
            if globs[0] != "**" and matches_name(globs[0], name):
                if name == globs[0] or not _is_inaccessible(os.path.join(work, inner), globs[1:]):
                    yield from _expand_glob(work, inner, globs[1:], failed)
            elif (
                globs[0] == "**"
                and matches_name("*", name)
                and _is_folder(os.path.join(work, inner))
            ):
                yield from _expand_glob(work, inner, globs, failed)


def _is_inaccessible(full: str, rest: list[str]) -> bool:
    """Return whether glob matching should skip the folder `full`, because it belongs to another
    user and cannot be entered.  For example, `*/model.pt` skips lost+found.

    `rest` is the part of the pattern still to be matched.  If it is empty, the folder itself is the
    match and is not skipped.
    """
    return bool(rest) and not os.access(full, os.X_OK) and not _is_owned_by_user(full)


def _is_owned_by_user(full: str) -> bool:
    return os.path.exists(full) and os.stat(full).st_uid == os.getuid()


def _is_folder(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


# -- outputs --------------------------------------------------------------------------------------


class Outputs(NamedTuple):
    """The result of matching a node's output patterns against its working directory.  `entries`
    lists the matching files in the order in which they will be sent.
    """

    work: str
    entries: list[Entry]
    missing: list[str]
    """The globs that match nothing."""
    sources: MutableMapping[str, FileSource]
    unreadable: dict[str, str]
    """The error message for each path that could not be listed."""
    large_links: dict[str, int]
    """The symbolic links that point to a lot of data outside the outputs.  Each link's path maps to
    the size of that data in bytes.
    """
    unchanged: Sequence[str] = ()
    """The files of a `workdir` that are left out because they have not changed since the node
    started.
    """
    absent_at_start: Sequence[str] = ()
    """The globs that matched no file of a `workdir` before the node started."""

    @property
    def size(self) -> int:
        """Return the total size of all files in bytes."""
        return sum(entry.size for entry in self.entries)

    def tree(self, *, as_it_is: bool) -> Tree:
        """Return the list of output files to transfer, with the place to read each one from.

        With `as_it_is`, a file that has changed since the listing is still read, up to its listed
        size.
        """
        if as_it_is:
            return Tree(
                self.entries, {key: FileSource(source.path) for key, source in self.sources.items()}
            )
        return Tree(self.entries, self.sources)


def match_outputs(work: str, patterns: Sequence[str]) -> Outputs:
    """List the files in the directory `work` that match the glob `patterns`.  Raises OSError if a
    path cannot be read.

    This variant of `list_outputs` is for provider plug-ins, which may download files one by one.
    It therefore lists hard links as independent files.
    """
    outputs = list_outputs(work, patterns)
    for path, why in outputs.unreadable.items():
        raise OSError(f"{path}: {why}")
    by_path = {entry.path: entry for entry in outputs.entries}
    for index, entry in enumerate(outputs.entries):
        if entry.link and stat.S_ISREG(entry.mode):
            outputs.entries[index] = by_path[entry.link]._replace(path=entry.path)
    return outputs


def list_outputs(
    work: str, patterns: Sequence[str], left_out: Callable[[str], object] = lambda _path: False
) -> Outputs:
    """List the files under the directory `work` that match the glob `patterns`.  A path is skipped
    if `left_out(path)` is true, as are sockets, pipes and devices.

    A symbolic link that points to another listed file is listed as a relative link.  Other links
    would break after a download, so they are followed, and the data behind them is listed.
    """
    work = os.path.realpath(work)
    scan = _OutputScan(work, left_out)
    matches = {
        pattern: list(_expand_glob(work, "", path_parts(pattern), scan.record_error))
        for pattern in patterns
    }
    scan.add_matched_paths({path for paths in matches.values() for path in paths})
    missing, (entries, sources) = (
        [pattern for pattern in matches if not matches[pattern]],
        scan.lister.tree,
    )
    first_names: dict[str, str] = {}
    # List duplicates as hard links, so that a file behind several links is sent only once.
    for index, entry in enumerate(entries):
        if entry.size and (first := first_names.setdefault(entry.key, entry.path)) != entry.path:
            entries[index] = entry._replace(size=0, holes=0, link=first, key="")
    return Outputs(work, entries, missing, sources, scan.unreadable, scan.large_links)


class _OutputScan:
    """Walks the paths that match a node's `outputs`, and collects the files to download."""

    def __init__(self, work: str, left_out: Callable[[str], object]) -> None:
        self.lister, self._work, self._left_out = TreeBuilder(), work, left_out
        self.unreadable: dict[str, str] = {}
        self.large_links: dict[str, int] = {}
        self._tops: set[str] = set()
        self._paths: dict[str, str] = {}
        """Maps the real path of each matched file or folder to the relative path under which it is
        sent.
        """

    def record_error(self, path: str, error: OSError) -> None:
        """Remember why the output `path` is unreadable, unless it is missing or excluded."""
        if error.errno != errno.ENOENT and not self._left_out(path):
            self.unreadable[path or "."] = error.strerror or str(error)

    def add_matched_paths(self, tops: set[str]) -> None:
        """Add the paths that matched the output patterns, with their contents and
        parent folders.
        """
        self._tops, folders = tops, {""}
        outermost = [
            top for top in sorted(tops) if not (top and self._is_within_outputs(_parent(top)))
        ]
        reals = {above: self._real_path(above) for above in set(map(_parent, outermost))}
        full_paths = {
            top: os.path.join(reals[_parent(top)], os.path.basename(top)) for top in outermost
        }
        self._paths = {full.rstrip("/"): top for top, full in full_paths.items()}
        for top in outermost:
            if self._left_out(top):
                continue
            names = top.split("/")
            for above in ("/".join(names[:depth]) for depth in range(1, len(names))):
                if above not in folders:
                    folders.add(above)
                    real = self._real_path(above)
                    self.lister.add(above, real, os.stat(real))
            self._add_file_or_folder(top, full_paths[top].rstrip("/"), (self._work,))

    def _real_path(self, path: str) -> str:
        return os.path.realpath(os.path.join(self._work, path)) if path else self._work

    def _is_within_outputs(self, path: str) -> bool:
        """Return whether `path`, or a folder above it, has matched a pattern in `outputs`."""
        return path in self._tops or (bool(path) and self._is_within_outputs(_parent(path)))

    def _add_file_or_folder(self, path: str, full: str, above: tuple[str, ...]) -> None:
        """Add a file, or a folder and its contents, to the list of outputs under the name `path`.

        `full` is its location on disk, with all symbolic links in its parent folders resolved.
        `above` holds the folders that the recursion is already inside.
        """
        try:
            if why := why_too_long(os.fsencode(path)):
                raise OSError(f"it {why}")
            info = os.lstat(full)
            if stat.S_ISLNK(info.st_mode):
                self._add_link(path, full, info, above)
                return
            if path:
                self.lister.add(path, full, info)
            if stat.S_ISDIR(info.st_mode):
                inside, above = path and f"{path}/", (*above, full)
                for name in sorted(os.listdir(full)):
                    if not self._left_out(inside + name):
                        self._add_file_or_folder(inside + name, f"{full}/{name}", above)
        except OSError as error:
            self.record_error(path, error)

    def _add_link(self, path: str, full: str, info: os.stat_result, above: tuple[str, ...]) -> None:
        entries = self.lister.tree.entries
        if link := self._link_target_in_outputs(path, full):
            self.lister.add(path, full, info)
            entries[-1] = entries[-1]._replace(link=link)
            return
        real, count = os.path.realpath(full), len(entries)
        is_circle = any(f"{parent}/".startswith(os.path.join(real, "")) for parent in above)
        if is_circle or os.path.islink(real):
            return
        is_new = real not in self._paths
        self._paths.setdefault(real, path)
        self._add_file_or_folder(path, real, above)
        if is_new:
            del self._paths[real]
        if (size := sum(entry.size - entry.holes for entry in entries[count:])) >= LARGE_BYTES:
            self.large_links[path] = size

    def _link_target_in_outputs(self, path: str, full: str) -> str:
        """Work out where a symbolic link among the outputs should point once they are downloaded.
        Return a relative target, or "" if the link leads outside the outputs.

        `path` is the link's path within the outputs, and `full` is its path on this machine.
        """
        link = os.readlink(full)
        folder, name = os.path.split(os.path.join(os.path.dirname(full), link).rstrip("/") or "/")
        real_target = top = os.path.normpath(os.path.join(os.path.realpath(folder), name))
        while top not in self._paths:
            parent = os.path.dirname(top)
            if parent == top:
                return ""
            top = parent
        target = os.path.normpath(os.path.join(self._paths[top], os.path.relpath(real_target, top)))
        literal_target = os.path.normpath(os.path.join(_parent(path), link))
        is_plain = path_parts(link) == path_parts(os.path.normpath(link)) and not os.path.isabs(
            link
        )
        is_direct = full == os.path.join(self._work, path) and literal_target.split("/")[0] != ".."
        if is_plain and (
            literal_target == target or (is_direct and self._is_within_outputs(literal_target))
        ):
            return link
        return os.path.relpath(f"/{target}", f"/{_parent(path)}")


def _parent(path: str) -> str:
    return path.rpartition("/")[0]


def outputs_to_fetch(
    folder: str,
    work: str,
    paths: Sequence[str],
    left_out: Callable[[str], object] = lambda _path: False,
) -> Outputs:
    """List the files in `work` that match the output patterns `paths`, ready for download.  Also
    note in the node's `folder` that they still need fetching.

    The list is empty if the node's command never started.  Any matching files would then be a
    checkpoint that we uploaded, perhaps only in part, and must not replace the local original.
    """
    if not any(_exists(os.path.join(folder, name)) for name in (BEGUN, LIFE_FILE)):
        return Outputs(
            work, [], [path for path in paths if not path.startswith(ALL_MADE)], {}, {}, {}
        )
    # Record the output patterns again, because the user may have edited `outputs` since the command
    # started.
    with suppress(OSError):
        record_unfetched_outputs(folder, paths)
    return list_outputs_of_node(folder, work, paths, left_out)


def list_outputs_of_node(
    folder: str,
    work: str,
    paths: Sequence[str],
    left_out: Callable[[str], object] = lambda _path: False,
) -> Outputs:
    """List the node's files that match the output patterns in `paths`.

    If the node runs in the user's existing folder (the setting `workdir`), only files written since
    the node started are listed.  An old result could otherwise be mistaken for a new one.

    The first few files that `ALL_MADE` leaves out are reported as missing.
    """
    if not (workdir := folder and workdir_of(folder)):
        paths, left = with_created_files(folder, work, paths)
        outputs = list_outputs(work, paths, left_out)
        return outputs._replace(missing=[*outputs.missing, *left[:NAMED_MAX]])
    if not (baseline := read_json_object(folder, FOUND_FILE)):
        raise OSError(
            f"cannot tell new outputs from older files: {folder}/{FOUND_FILE} is missing or "
            f"damaged; copy the outputs from {workdir} manually"
        )
    # Raise if the workdir is unreachable.  An unmounted disk must not look like missing results.
    os.close(os.open(workdir, os.O_RDONLY))
    versions = baseline["versions"]
    is_fetched = re.compile(baseline["fetched"]).search
    unchanged = []

    began = os.stat(os.path.join(folder, FOUND_FILE)).st_mtime_ns

    def is_unchanged(path: str, full: str) -> bool:
        """Return whether the file is the same as before the node's command started."""
        if any(glob_covers(glob, path) for glob in baseline["outputs"]) or os.path.isdir(full):
            return path in versions and versions[path] == file_fingerprint(full)
        # The user added this path to `outputs` after the command had started, so `versions` lacks
        # it.  Treat the file as unchanged if its ctime is earlier than that start.
        return file_fingerprint(full)[-1] < began

    def is_excluded(path: str) -> object:
        """Return a true value if `path` must not be downloaded as an output, for example because
        the command has not changed it.  Such unchanged paths are added to `unchanged`.
        """
        with suppress(OSError):
            if is_unchanged(path, os.path.join(workdir, path)):
                unchanged.append(path)
                return True
        return is_fetched(f"/{path}/") or left_out(path)

    outputs = list_outputs(workdir, paths, is_excluded)
    entries = without_unchanged_folders(outputs.entries, unchanged)
    missing = [
        glob for glob in paths if not any(glob_covers(glob, entry.path) for entry in entries)
    ]
    absent = baseline.get("absent", ())
    return outputs._replace(
        entries=entries, missing=missing, unchanged=unchanged, absent_at_start=absent
    )


def without_unchanged_folders(entries: list[Entry], unchanged: Sequence[str]) -> list[Entry]:
    """Return `entries` without the folders that contain only `unchanged` files.  Those files are
    not downloaded, so the folders would arrive empty.
    """
    holders = {above for path in unchanged for above in _ancestors(path)}
    for entry in (entry for entry in entries if not stat.S_ISDIR(entry.mode)):
        holders.difference_update(_ancestors(entry.path))
    return [entry for entry in entries if holders.isdisjoint(_ancestors(f"{entry.path}/"))]


def file_fingerprint(path: str) -> list[int]:
    """Return the file's inode, size, mtime and ctime, to detect changes.  Links are followed."""
    info = os.stat(path) if os.path.exists(path) else os.lstat(path)
    return [info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns]


def _ancestors(path: str) -> Iterator[str]:
    while path := _parent(path):
        yield path


def _exists(path: str) -> bool:
    """Return whether the path exists.  Unlike `os.path.exists`, this raises on a disk error."""
    try:
        os.lstat(path)
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def tar_of(outputs: Outputs, skip: int = 0) -> Iterator[bytes]:
    """Yield the outputs as a tar stream in small pieces, without the first `skip` bytes.

    Equal `Outputs` give the same stream, so `skip` can resume a broken transfer.
    """
    from cluster_reconciler.executors.node.trees import tar  # noqa: PLC0415 - no agent needs it

    for entry in outputs.entries:
        source = FileSource(os.path.join(outputs.work, entry.path))
        # Avoid reading the part of the file that `skip` discards.  `skip` also counts the tar
        # header, so subtract `PIECE_BYTES`, which is larger than any header.
        start = max(0, skip - PIECE_BYTES)
        for piece in tar.encode_member(
            entry, read_file_pieces(entry, source, start) if entry.size else ()
        ):
            yield piece[skip:]
            skip = max(0, skip - len(piece))
    yield tar.END[skip:]


def mark_outputs_unfetched(
    folder: str, outputs: Sequence[str], *, is_setup: bool = False, logs: Sequence[str] = ()
) -> None:
    """Record in the node's `folder` that a command is about to start, so its `outputs` will need
    fetching.  Call this before each start, once the code has been uploaded.

    `logs` names files that are streamed to the user as they grow.  They are left out of warnings
    about files that were never fetched.
    """
    has_begun = os.path.exists(os.path.join(folder, BEGUN))
    # Mark the outputs as not yet downloaded.  Skip this for a `setup` that precedes the first
    # command, because the folder then holds only outputs that we have uploaded ourselves.
    if has_begun or not is_setup:
        record_unfetched_outputs(folder, outputs)
    if not is_setup and not has_begun:
        _write_begun_marker(os.path.join(folder, BEGUN), logs)
    # Ignore errors, because a full disk must not prevent the start.
    with suppress(OSError):
        if is_setup:
            # `setup` might change the uploaded files, so discard their saved sizes and times.
            forget_uploaded_file_states(folder)
        else:
            # Save the uploaded files' sizes and times, to detect which ones the command rewrites.
            _record_uploaded_files(folder)
        if has_begun:
            _time_repeated_setup(folder, is_setup=is_setup)


def _time_repeated_setup(folder: str, *, is_setup: bool) -> None:
    """Record when a `setup` ran between two tries, so that its files are not taken for theirs."""
    marker = os.path.join(folder, SETUP_BEGUN)
    if is_setup and not os.path.exists(marker):
        _write_begun_marker(marker, ())
    elif not is_setup and os.path.exists(marker):
        began = os.stat(marker).st_mtime
        _write_begun_marker(marker, ())
        spans = read_json_object(folder, SETUPS_FILE).get("spans", [])
        spans.append((began, os.stat(marker).st_mtime))
        os.unlink(marker)
        write_atomically(os.path.join(folder, SETUPS_FILE), json.dumps({"spans": spans}).encode())


def _write_begun_marker(path: str, logs: Sequence[str]) -> None:
    """Record a command's start time as the modification time of the file `path`, so that the
    command's files can be distinguished from older ones.

    File times advance in steps of some milliseconds, so the last file of a `setup` could get the
    same time and be mistaken for a result.  This function therefore waits for the next step.
    """
    if logs:
        write_atomically(path, os.fsencode("\0".join(logs)))
    else:
        write_file(path, b"", 0)
    # Touch the marker until its mtime advances, so that it is newer than every existing file.
    # Ignore errors, because some network disks refuse `utime`.
    with suppress(OSError):
        created = os.stat(path).st_mtime_ns
        for _ in range(TICK_MAX_MS):
            os.utime(path)
            if os.stat(path).st_mtime_ns > created:
                return
            time.sleep(0.001)


def _record_uploaded_files(folder: str) -> None:
    """Save the size and modification time of each uploaded file, unless an earlier try has done so.

    These are read from the disk, which may have rounded the times.  A `setup` may also have changed
    the files.
    """
    record = os.path.join(folder, SENT_FILE)
    if os.path.exists(record):
        return
    states = {
        path: _size_and_mtime(f"{folder}/work/{path}") for path in _uploaded_code_and_inputs(folder)
    }
    if states:
        write_atomically(record, json.dumps(states).encode())


def _uploaded_code_and_inputs(folder: str) -> set[str]:
    return {*delivered_paths(folder, "code"), *delivered_paths(folder, "inputs")}


def _size_and_mtime(full: str) -> list[int]:
    """Return the file's size and mtime, or [] if it is gone.

    The mode is left out, so that a `chmod` alone does not make the file count as a result.
    """
    with suppress(OSError):
        return stat_fingerprint(os.lstat(full))[1:]
    return []


def record_unfetched_outputs(folder: str, outputs: Sequence[str]) -> None:
    """Record the node's declared outputs, and mark them as not yet fetched."""
    record = json.dumps({"paths": list(outputs), "fetched": False}).encode()
    if record != _read_node_file(folder, OUTPUTS_FILE):
        write_atomically(
            os.path.join(folder, OUTPUTS_FILE), record, sync=bool({*outputs} - {ALL_MADE})
        )


def record_changed_outputs(folder: str, outputs: Sequence[str]) -> bool:
    """Record a changed `outputs` setting for a node whose command has already started, and return
    True.

    Do nothing and return False if no command has started, or if the outputs are already fetched.
    """
    record = _outputs_record(folder)
    is_open = os.path.exists(os.path.join(folder, BEGUN)) and not record["fetched"]
    if is_open:
        record_unfetched_outputs(folder, outputs)
    return is_open


def mark_outputs_fetched(folder: str, outputs: Sequence[str]) -> None:
    """Record that the outputs have been fetched.  This also works on a full disk."""
    path = os.path.join(folder, OUTPUTS_FILE)
    record = json.dumps({"paths": list(outputs), "fetched": True}).encode()
    # Overwrite in place first, which needs no free space on most file systems.
    try:
        write_file(path, record.ljust(os.path.getsize(path)), os.O_NOFOLLOW)
    except OSError:
        try:
            write_atomically(path, record)
        except OSError:
            with suppress(FileNotFoundError):
                os.unlink(path)


def is_fetch_pending(folder: str) -> bool:
    """Return whether the node declares output files and they have not been fetched yet.  The files
    need not exist.
    """
    record = _outputs_record(folder)
    return bool(record["paths"]) and not record["fetched"]


def has_unfetched_results(folder: str, work: str) -> bool:
    """Return whether the node's working folder `work` holds results that the user does not have
    yet.

    That is so if files match `outputs` and have not been fetched.  It is also so if `outputs` seems
    to have a typo: the job succeeded and wrote files, but a pattern matches none.

    If `work` cannot be read, return True unless the outputs were already fetched.
    """
    record = _outputs_record(folder)
    paths, is_owed = record["paths"], not record["fetched"]
    try:
        missing = _unmatched_globs(work, paths)
        if is_owed and (
            len(missing) < len(paths)
            or (ALL_MADE in paths and any(_created_files(folder, work, ())))
        ):
            return True
        is_suspect = _outputs_seem_mistyped(folder, paths, missing)
    except OSError:
        return is_owed
    return is_suspect and bool(files_outside_outputs(folder, work))


def is_worth_keeping(folder: str, work: str, kept: str) -> bool:
    """Return whether a node's working folder `work` should be preserved when the node is removed.

    It should if it has unfetched outputs.  It also should if a successful job declared or wrote no
    outputs but created files, provided that `kept`, the place for preserved folders, has room.

    The second case does not justify keeping a machine running, so use `has_unfetched_results` for
    that decision.
    """
    if has_unfetched_results(folder, work):
        return True
    with suppress(OSError):
        return (
            _succeeded_without_outputs(folder)
            and bool(files_outside_outputs(folder, work, 1))
            and is_kept_folder_below_limits(kept)
        )
    return False


def is_kept_folder_below_limits(kept: str) -> bool:
    """Return whether the folder `kept`, which preserves the files of ended jobs, is below its
    limits on count and size.
    """
    names = os.listdir(kept) if os.path.isdir(kept) else ()
    paths = [os.path.join(kept, name) for name in names if not name.startswith(".")]
    sizes = (_size_of(path, os.lstat(path).st_ctime_ns) for path in paths)
    return len(paths) < KEPT_MAX and sum(sizes) < KEPT_BYTES_MAX


@lru_cache(maxsize=KEPT_MAX)
def _size_of(folder: str, _changed: int) -> int:
    """Return the total size of the files under `folder`, counting at most 100 000 of them.

    The result is cached, because many tasks ask about the same folder.  `_changed` is only part of
    the cache key: a new value forces a recount.
    """
    size = 0
    paths = (os.path.join(above, name) for above, _, names in os.walk(folder) for name in names)
    for _, path in zip(range(100_000), paths):
        with suppress(OSError):
            size += os.lstat(path).st_size
    return size


def _succeeded_without_outputs(folder: str) -> bool:
    """Return whether a job has succeeded, but declares no outputs or seems to have written none."""
    if os.path.exists(os.path.join(folder, NO_RESULTS)):
        return _has_succeeded(folder)
    return _declares_no_outputs(folder)


def _declares_no_outputs(folder: str) -> bool:
    """Return whether the node in `folder` is a successful job for which the user listed no
    `outputs`.  Any file of such a job might be a result.

    The summary file that the reconciler adds to a job's outputs by itself does not count.
    """
    paths = read_json_object(folder, OUTPUTS_FILE).get("paths")
    if paths is None or len(paths) > 1 or not _has_succeeded(folder):
        return False
    life = read_life_record(folder)
    return bool(life and life.get("may_end") and not {*paths} & {*life.get("results", paths)})


def has_new_outputs(folder: str, work: str, paths: Sequence[str]) -> bool:
    """Return whether a command has written any of these outputs.  Uploaded copies do not count."""
    with suppress(OSError):
        begun = os.stat(os.path.join(folder, BEGUN)).st_mtime_ns
        outputs = list_outputs_of_node(folder, work, paths)
        return any(
            entry.mtime_ns >= begun and stat.S_ISREG(entry.mode) for entry in outputs.entries
        )
    return False


def undeclared_result_files(
    folder: str, work: str, *, is_full: bool = False
) -> list[tuple[str, int]]:
    """Return the path and size of files that a successful job wrote in `work`, but that its
    `outputs` setting does not cover.

    The list is empty unless this looks like a mistake: `outputs` has a pattern that matches
    nothing, or the job has no results.  The second case is ignored with `is_full`, which says that
    there is no space to preserve such files.
    """
    paths, files = _outputs_record(folder)["paths"], []
    missing = _unmatched_globs(work, paths)
    is_precaution = not is_full and _succeeded_without_outputs(folder)
    if not (is_precaution or _outputs_seem_mistyped(folder, paths, missing)):
        return []
    for path in files_outside_outputs(folder, work, STRAYS_MAX):
        with suppress(OSError):
            files.append((path, os.lstat(os.path.join(work, path)).st_size))
    return files


def unlisted_files(folder: str, work: str) -> list[tuple[str, int]]:
    """Return the path and size of each file that a job created in `work` and that no fetch takes,
    the newest first.  A service has none.  This never raises.
    """
    files = []
    with suppress(OSError):
        life = read_life_record(folder)
        # A command may have replaced its working folder with a link to the user's own files.
        if life and life.get("may_end") and _is_folder(work):
            for path in files_outside_outputs(folder, work, 100_000):
                info = os.lstat(f"{work}/{path}")
                files.append((-info.st_mtime_ns, path, info.st_size))
    return [(path, size) for _, path, size in sorted(files)]


def _unmatched_globs(work: str, paths: Sequence[str]) -> list[str]:
    return [glob for glob in paths if next(_expand_glob(work, "", path_parts(glob)), None) is None]


def _has_succeeded(folder: str) -> bool:
    """Return whether the latest command of the node in `folder` has exited with code 0."""
    life = read_life_record(folder)
    end = life["end"] if life else None
    return isinstance(end, dict) and end.get("code") == 0


def _outputs_seem_mistyped(folder: str, paths: Sequence[str], missing: Sequence[str]) -> bool:
    """Return whether the job in `folder` succeeded, but its output patterns seem to have a typo.

    `paths` lists all the patterns, and `missing` those that matched no file.
    """
    # What `ALL_MADE` leaves out is treated like the result of a job with a mistyped output.
    if ALL_MADE in paths or os.path.exists(os.path.join(folder, UNWRITTEN_MARKER)):
        return _has_succeeded(folder)
    life = read_life_record(folder) if missing else None
    results = life.get("results", paths) if life else paths
    return outputs_seem_mistyped(paths, missing, results) and _has_succeeded(folder)


def outputs_seem_mistyped(
    paths: Sequence[str], missing: Sequence[str], results: Sequence[str]
) -> bool:
    """Return whether a job's output patterns, `paths`, seem to have a typo.

    `missing` lists the patterns that matched no file.  A missing plain name always suggests a typo.
    A missing glob does so only if none of `results` matched.  Those are the patterns of the job's
    main files, as opposed to its summary or checkpoints.
    """
    unmatched = [path for path in missing if not path.startswith(ALL_MADE)]
    has_result = any(path in results and path not in missing for path in paths)
    return any(not (has_result and _is_glob(path)) for path in unmatched)


def _is_glob(pattern: str) -> bool:
    """Return whether the pattern has a wildcard.  An escaped `[*]` is not one."""
    return bool(set(re.sub(r"\[[*?[]\]", "", pattern)) & set("*?["))


def files_outside_outputs(folder: str, work: str, most: int = NAMED_MAX) -> list[str]:
    """Return up to `most` files that the command created or rewrote, and that no output covers.

    This never raises.
    """
    outputs = _outputs_record(folder)["paths"]
    if ALL_MADE in outputs:
        return with_created_files(folder, work, outputs)[1][:most]
    created = [*islice(_created_files(folder, work, outputs), most)]
    with suppress(OSError):
        # A fetch also takes the files to which the outputs link.
        sources = list_outputs(work, outputs).sources.values() if created else ()
        real = os.path.join(os.path.realpath(work), "") if sources else ""
        fetched = {source.path[len(real) :] for source in sources if source.path.startswith(real)}
        if fetched.intersection(created):
            return [*islice(_created_files(folder, work, outputs, fetched), most)]
    return created


def may_have_outputs(folder: str, work: str, paths: Sequence[str]) -> bool:
    """Return whether `paths` has a pattern of the user's, or `ALL_MADE` stands for any file."""
    is_listed = any(not path.startswith(ALL_MADE) for path in paths)
    return is_listed or (ALL_MADE in paths and any(_created_files(folder, work, (), links=True)))


def with_created_files(folder: str, work: str, paths: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the output patterns `paths` with the special entry `ALL_MADE` expanded, and the files
    that the command has made but that this expansion leaves out.
    """
    links = {}

    def dated_files() -> Iterator[tuple[float, str, int]]:
        for path in _created_files(folder, work, paths, links=True) if ALL_MADE in paths else ():
            with suppress(OSError):
                info = os.lstat(full := os.path.join(work, path))
                if stat.S_ISLNK(info.st_mode):
                    links[path] = os.path.relpath(os.path.realpath(full), os.path.realpath(work))
                yield info.st_mtime, path, info.st_size

    files = nlargest(100_000, dated_files())
    sent = _uploaded_code_and_inputs(folder) if files and not _has_succeeded(folder) else ()
    return expand_all_made(paths, files, sent, links)


def expand_all_made(
    paths: Sequence[str],
    files: Iterable[tuple[Any, str, int]],
    sent: Container[str],
    links: dict[str, str],
) -> tuple[list[str], list[str]]:
    """Replace `ALL_MADE` in `paths` by the newest `files` that fit into the limits on number and
    size.  Return those patterns, and the other files.  Each file is (mtime, path, size).

    `sent` has the uploaded code and inputs of a job that may run again.  They are left out, because
    on its next machine they would replace versions that the user has edited since.

    `links` maps the symbolic links among `files` to their real paths.  A link is taken only with
    its target, and is otherwise ignored.
    """
    inputs = tuple(f"{path.partition('/')[2]}/" for path in paths if f"{ALL_MADE}/" in path)
    listed = [path for path in paths if not path.startswith(ALL_MADE)]
    taken: dict[str, str] = {}
    left, room = [], CARRIED_MAX
    for _, path, size in sorted(files, key=lambda f: (f[1] not in links, f), reverse=True):
        if (to := links.get(path)) and not (to in taken or any(glob_covers(g, to) for g in listed)):
            continue
        if size > room or len(taken) == STRAYS_MAX or path in sent or f"{path}/".startswith(inputs):
            left.append(path)
        else:
            taken[path] = re.sub(r"[*?[]", r"[\g<0>]", path)
            room -= size
    return [*listed, *taken.values()], left


def _created_files(
    folder: str, work: str, outputs: Sequence[str], safe: Iterable[str] = (), links: bool = False
) -> Iterator[str]:
    """Yield the files in `work` that the node's command has created or rewritten.

    Omit files that match the patterns `outputs`, the paths in `safe`, logs and build products.
    With `links`, a symbolic link to a file counts as a file.
    """
    with suppress(OSError):
        begun = os.stat(os.path.join(folder, BEGUN)).st_mtime
        touched = _walk_files(work, links, begun)
        # The records below grow with the copy, so read them only if there is a file to judge.
        if (first := next(touched, None)) is None:
            return
        # Exclude the declared outputs, and the modules that `call.py` unpacks to run a Python
        # function.
        patterns = [*outputs, ".call-modules/**/*.py"]
        sent = _uploaded_code_and_inputs(folder)
        states = read_json_object(folder, SENT_FILE)
        setups = read_json_object(folder, SETUPS_FILE).get("spans", ())
        known = set(safe)
        known.update(map(os.path.normpath, os.fsdecode(_read_node_file(folder, BEGUN)).split("\0")))
        layer = PackageBuildRecord(folder)
        known.update(path for path in layer.files if layer.is_build_product(work, path))
        prefix = len(os.path.join(work, ""))
        for entry in chain([first], touched):
            path = entry.path[prefix:]
            if path in known or layer.is_log_of_rebuild(path):
                continue
            if path in states:
                is_new = states[path] != _size_and_mtime(entry.path)
            else:
                at = _file_times(entry.path)[0]
                is_new = path not in sent and at >= begun and not any(a < at < b for a, b in setups)
            if is_new and not any(glob_covers(pattern, path) for pattern in patterns):
                yield path


def _file_times(path: str) -> tuple[float, float]:
    """Return the mtime and ctime of a file or folder, or zeros if it is gone or out of reach."""
    with suppress(OSError):
        info = os.lstat(path)
        return info.st_mtime, info.st_ctime
    return 0.0, 0.0


def _walk_files(path: str, links: bool, since: float) -> Iterator[os.DirEntry[str]]:
    """Yield the files under `path` that may have changed at or after the time `since`."""
    # Yield all files below a changed folder, because renaming a subfolder keeps their times.
    if since and max(_file_times(path)) >= since:
        since = 0
    entries = sorted(os.scandir(path), key=lambda entry: entry.name)
    for entry in entries:
        is_file = links and os.path.isfile(entry) if entry.is_symlink() else entry.is_file()
        if is_file and (not since or max(_file_times(entry.path)) >= since):
            yield entry
    for entry in entries:
        # Skip the caches of tools, which are not results.  Do not move this check into
        # `is_generated_folder`, because the hashes of existing `copy` folders depend on that
        # function.
        if entry.name in CACHES:
            continue
        if entry.is_dir(follow_symlinks=False) and not is_generated_folder(entry.path):
            with suppress(OSError):
                yield from _walk_files(entry.path, links, since)


def _outputs_record(folder: str) -> dict[str, Any]:
    """Read the node's saved output patterns ("paths"), and whether those files have been downloaded
    ("fetched").
    """
    return read_json_object(folder, OUTPUTS_FILE) or {"paths": [], "fetched": True}


def _read_node_file(folder: str, name: str) -> bytes:
    """Return the contents of the file `name` in the node's `folder`."""
    return read_file(os.path.join(folder, name))
