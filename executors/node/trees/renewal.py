"""Brings some of a used node's inputs up to date, and leaves the node's own files alone.

The record `inputs.renewal` in the node's folder has these keys:

    altered   the delivered paths that the node was found to have changed.  A renewal rewrites
              `inputs.entries`, after which their ctimes no longer show that.
    names     the inputs of an unfinished renewal.  Every start finishes that renewal first.
    touched   the paths that the unfinished renewal may have left in any state

Docker keeps the same record, and uses the same plan.  Functions raise OSError.
"""

from __future__ import annotations

import os
import re
import stat
from contextlib import suppress

from cluster_reconciler.executors.node.globs import glob_covers
from cluster_reconciler.executors.node.keeper.logs import encode_json_line, write_atomically
from cluster_reconciler.executors.node.machine import read_file, read_json_object
from cluster_reconciler.executors.node.named_tuple import NamedTuple
from cluster_reconciler.executors.node.trees.delivery import (
    INPUTS,
    LINKS_FILE,
    copy_file,
    deliver,
    delivered_at,
    delivered_paths,
    forget_uploaded_file_states,
    path_and_parents,
)
from cluster_reconciler.executors.node.trees.listing import (
    BadStream,
    Entry,
    Tree,
    pack_entries,
    unpack_entries,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Callable, Collection, Iterable, Mapping, Sequence

    from cluster_reconciler.executors.node.trees.listing import FileSource

RENEWAL_FILE = "inputs.renewal"
UNRECORDED = "."
"""The only conflict of a machine that has no record of its inputs, like a container of 0.11.0."""
_RENEWED = "renewed"
"""The kind of tree in which the changed files are delivered."""
_NAMED_MAX = 3
_BYTECODE = "__pycache__"


class RenewalScope(NamedTuple):
    """Says which paths of the working folder a renewal manages."""

    names: Sequence[str]
    """See `LifeSpec.renewed`."""
    named: Sequence[str]
    """The names of all of the node's `inputs`, and of other paths that are not results."""
    own_outputs: Sequence[str] = ()
    """The node's `outputs`.  A match may have been restored from an earlier machine, so it is not
    taken for a result that has to be removed.
    """
    pure_steps: Sequence[str] = ()
    """The steps whose folders hold nothing restored, whatever `own_outputs` matches."""

    def covers(self, path: str) -> bool:
        """Return whether `path` belongs to one of the renewed inputs."""
        for top in path_and_parents(path):
            if top in self.named:
                return top in self.names
        return "outputs" in self.names and bool(_step_of(path))

    def may_remove(self, path: str) -> bool:
        """Return whether the delivered `path` is removed if the renewed inputs lack it."""
        is_named = any(top in self.named for top in path_and_parents(path))
        may_be_restored = not is_named and _step_of(path) not in self.pure_steps
        return self.covers(path) and not (
            may_be_restored and any(glob_covers(glob, path) for glob in self.own_outputs)
        )


def _step_of(path: str) -> str:
    """Return STEP for a path in `outputs/STEP-N`, and "" for any other."""
    match = re.match(r"outputs/([^/]+)-\d+(/|$)", path)
    return match[1] if match else ""


def _is_bytecode(path: str) -> bool:
    """Return whether `path` is or lies in a folder in which Python caches its bytecode."""
    return _BYTECODE in path.split("/")


class FoundFile(NamedTuple):
    """A file, link or folder as it now is on the machine."""

    mode: int
    size: int
    mtime_ns: int
    hard_links: int
    is_newer: bool
    """Whether its ctime is after the last delivery."""


class DeliveredInputs(NamedTuple):
    """What a machine has recorded about its inputs."""

    paths: Collection[str]
    entries: Iterable[Entry]
    links: Mapping[str, str]
    """See `setup_links.py`."""
    renewal: Mapping[str, Any]
    """The content of `RENEWAL_FILE`."""


class RenewalPlan:
    """Compares the delivered inputs with the user's present ones and with the machine's files."""

    def __init__(
        self,
        scope: RenewalScope,
        entries: Sequence[Entry],
        links: Mapping[str, str],
        delivered: DeliveredInputs,
        survey: Callable[[set[str]], Mapping[str, FoundFile]],
    ) -> None:
        """Plan the change to `entries`, which has no hard links, and whose `links` `setup` may
        restore.  `survey` lists all that is at or below the given names, and follows no link.
        """
        self._scope, self._delivered = scope, delivered
        entries = [entry for entry in entries if not _is_bytecode(entry.path)]
        self._new = new = {entry.path: entry for entry in entries}
        self._old = {entry.path: entry for entry in without_hard_links([*delivered.entries])}
        self._unfinished = set(delivered.renewal.get("touched", ()))
        ours = {*delivered.paths, *self._unfinished}
        self._is_unrecorded = not self._old and ours != self._unfinished
        self.found = survey({path.partition("/")[0] for path in (*ours, *new, _BYTECODE)})
        noted = set(delivered.renewal.get("altered", ()))
        self._altered = {path for path in ours if path in noted or self._looks_altered(path)}
        self._altered -= self._unfinished
        self._intact = ours - self._altered

        written = {path for path in new if scope.covers(path) and self._is_outdated(new[path])}
        written |= {above for path in written for above in path_and_parents(path)}
        self._renewed = [entry for entry in entries if entry.path in written]
        self.written = [
            entry
            for entry in self._renewed
            if not (stat.S_ISDIR(entry.mode) and self.is_folder(entry.path))
        ]
        """The entries to create.  Only the folders that the machine lacks are among them."""
        self._removed = {path for path in ours - new.keys() if scope.may_remove(path)}
        # Python would use old bytecode if a renewed module has its former size and date.
        modules = (path for path in written | self._removed if path.endswith(".py"))
        caches = {os.path.join(os.path.dirname(path), _BYTECODE) for path in modules}
        self._removed.update(
            path
            for path in filter(_is_bytecode, self.found)
            if scope.covers(path) or not caches.isdisjoint(path_and_parents(path))
        )
        self.touched = self._removed.union(entry.path for entry in self.written)
        """The paths to remove or to replace."""
        self.still_altered = self._altered.intersection(self.found) - self.touched
        """The delivered paths that keep the node's changes."""
        self.links = {p: text for p, text in delivered.links.items() if not scope.covers(p)}
        self.links.update(links)

    def is_folder(self, path: str) -> bool:
        """Return whether the machine has a real folder at `path`."""
        return path in self.found and stat.S_ISDIR(self.found[path].mode)

    def _looks_altered(self, path: str) -> bool:
        """Return whether the node has changed or removed the delivered `path`."""
        found, old = self.found.get(path), self._old.get(path)
        if found is None or old is None:
            return True
        # No command has run since an unfinished renewal began, so only that renewal can have
        # changed a ctime, as by removing a hard link.
        is_newer = found.is_newer and not self._delivered.renewal.get("names")
        if stat.S_ISLNK(found.mode) and path in self._delivered.links:
            return False
        if stat.S_IFMT(old.mode) != stat.S_IFMT(found.mode):
            return True
        if not stat.S_ISREG(old.mode):
            return is_newer and stat.S_ISLNK(old.mode)
        # Compare whole seconds, because Docker and some disks keep no more.  A `chmod` or a new
        # hard link explains a new ctime, and changes no content.
        if (old.size, old.mtime_ns // 10**9) != (found.size, found.mtime_ns // 10**9):
            return True
        return is_newer and found.hard_links == 1 and found.mode & 0o777 == old.mode & 0o777

    def _is_outdated(self, entry: Entry) -> bool:
        """Return whether the user's `entry` differs from the one that was delivered."""
        old = self._old.get(entry.path)
        if old is None or entry.path in self._unfinished:
            return True
        if stat.S_ISDIR(entry.mode):
            return not stat.S_ISDIR(old.mode)
        # A key also changes when the file is only moved or linked.  That is reason enough to send
        # the file again, but not to refuse because the node has changed its copy.
        if entry.path not in self._altered and old.key != entry.key:
            return True
        if (old.mode, old.size, old.link) != (entry.mode, entry.size, entry.link):
            return True
        return entry.size > 0 and old.mtime_ns != entry.mtime_ns

    def conflicts(self) -> list[str]:
        """Return the node's own files that the renewal would replace, remove or write through."""
        if self._is_unrecorded:
            return [UNRECORDED]
        files = {entry.path for entry in self.written if not stat.S_ISDIR(entry.mode)}
        at_risk = {above for path in self.touched for above in path_and_parents(path)}
        if replaced := {path for path in files if self.is_folder(path)}:
            at_risk.update(p for p in self.found if not replaced.isdisjoint(path_and_parents(p)))
        return sorted(path for path in at_risk if self._is_in_the_way(path, files))

    def _is_in_the_way(self, path: str, files: set[str]) -> bool:
        """Return whether the machine has something at `path` that is not ours to remove."""
        if (found := self.found.get(path)) is None or _is_bytecode(path):
            return False
        if stat.S_ISDIR(found.mode):
            is_in_file = not files.isdisjoint(path_and_parents(os.path.dirname(path)))
            return is_in_file and path not in self._removed
        # Another node in the same `workdir` may have put the new version there.
        new = self._new.get(path)
        is_new = new and new.size and (new.size, new.mtime_ns) == (found.size, found.mtime_ns)
        return path not in self.touched or not (path in self._intact or is_new)

    def raise_for_conflicts(self) -> None:
        """Raise OSError if the renewal would destroy something that the node has written."""
        if self._is_unrecorded:
            raise OSError("the machine has no record of its inputs; use `restart --new-machine`")
        if paths := self.conflicts():
            more = f" and {len(paths) - _NAMED_MAX} more" if len(paths) > _NAMED_MAX else ""
            raise OSError(
                f"the service has changed {', '.join(paths[:_NAMED_MAX])}{more} on its machine, "
                "which the new inputs would replace or remove; save what you need with `cp`, and "
                "use `restart --new-machine`"
            )

    def renewal_record(self, *, is_finished: bool) -> bytes:
        """Return the content of `RENEWAL_FILE`, for during the renewal or for after it."""
        record = {"altered": sorted(self.still_altered)}
        if not is_finished:
            record["names"] = sorted(self._scope.names)
            record["touched"] = sorted(self.touched | self._unfinished)
        return encode_json_line(record)

    def delivered_after(self) -> tuple[list[str], list[Entry]]:
        """Return the delivered paths and their entries, as they are after the renewal."""
        paths = {*self._delivered.paths, *self._unfinished, *self.touched} - self._removed
        entries = {path: entry for path, entry in self._old.items() if path in paths}
        entries.update((entry.path, entry) for entry in self._renewed)
        # A valid listing has each parent, even if the folder is not ours.
        for path in {above for inner in entries for above in path_and_parents(inner)}:
            entries.setdefault(path, self._new.get(path, Entry(path, stat.S_IFDIR | 0o755)))
        return sorted(paths), sorted(entries.values())


def without_hard_links(entries: Sequence[Entry]) -> list[Entry]:
    """List each hard link as a file of its own, so that one name can be replaced by itself."""
    by_path = {entry.path: entry for entry in entries}
    return [
        by_path[entry.link]._replace(path=entry.path)
        if entry.link and stat.S_ISREG(entry.mode)
        else entry
        for entry in entries
    ]


def recorded_entries(record: bytes) -> list[Entry]:
    """Decode `inputs.entries`.  A damaged record has no entries."""
    with suppress(BadStream):
        return unpack_entries([record])
    return []


def unfinished_renewal(folder: str) -> list[str]:
    """Return the inputs of the node in `folder` whose renewal was interrupted."""
    return list(read_json_object(folder, RENEWAL_FILE).get("names", ()))


def plan_renewal(
    folder: str,
    work: str,
    scope: RenewalScope,
    entries: Sequence[Entry],
    links: Mapping[str, str],
    *,
    is_shared: bool = False,
) -> RenewalPlan:
    """Plan a renewal for the node in `folder`.  `is_shared` says that other nodes deliver the same
    files to `work`, so that a ctime proves nothing.
    """
    since = delivered_at(folder, INPUTS)

    def survey(tops: set[str]) -> dict[str, FoundFile]:
        """List all that is at or below `tops`."""
        found, waiting = {}, [*tops]
        while waiting:
            path = waiting.pop()
            # A running service may remove a file, and may have folders that we cannot read.
            with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
                info = os.lstat(f"{work}/{path}")
                is_newer = info.st_ctime_ns > since and not is_shared
                found[path] = FoundFile(
                    info.st_mode, info.st_size, info.st_mtime_ns, info.st_nlink, is_newer
                )
                if stat.S_ISDIR(info.st_mode):
                    waiting += (f"{path}/{name}" for name in os.listdir(f"{work}/{path}"))
        return found

    delivered = DeliveredInputs(
        delivered_paths(folder, INPUTS),
        recorded_entries(read_file(f"{folder}/{INPUTS}.entries")),
        read_json_object(folder, LINKS_FILE),
        read_json_object(folder, RENEWAL_FILE),
    )
    return RenewalPlan(scope, entries, links, delivered, survey)


def renew(
    plan: RenewalPlan,
    tree: Tree,
    folder: str,
    work: str,
    make: Callable[[Entry, FileSource, str], None] = copy_file,
) -> None:
    """Carry out a `plan` without conflicts.  After a crash or an error, plan it again."""
    write_atomically(f"{folder}/{RENEWAL_FILE}", plan.renewal_record(is_finished=False))
    if plan.touched:
        forget_uploaded_file_states(folder)
    # `deliver` removes the paths of this list that the tree lacks.
    write_atomically(f"{folder}/{_RENEWED}.list", os.fsencode("\0".join([*plan.touched, ""])))
    changes = Tree(plan.written, tree.sources)
    deliver(changes, folder, work, "", _RENEWED, make=make, notes_entries=False)
    paths, entries = plan.delivered_after()
    write_atomically(f"{folder}/{LINKS_FILE}", encode_json_line(plan.links))
    write_atomically(f"{folder}/{INPUTS}.list", os.fsencode("\0".join([*paths, ""])))
    write_atomically(f"{folder}/{INPUTS}.entries", b"".join(pack_entries(entries)))
    write_atomically(f"{folder}/{INPUTS}.name", b"all")
    write_atomically(f"{folder}/{RENEWAL_FILE}", plan.renewal_record(is_finished=True))
