"""Surveys one state directory for `gc --disk`, and removes what is unused if asked to.

A node may start at any time, and takes no lock to use a finished environment.  So an item is first
withdrawn, and only then are its users looked for again: a node has either shown itself by then, or
no longer finds the item.  An environment is withdrawn by renaming its marker, so that it stays
whole for a node that has just found it, and later ones wait for its lock.
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import sys
from contextlib import ExitStack, suppress
from glob import escape, glob

from cluster_reconciler.executors.node.directories import state_folder
from cluster_reconciler.executors.node.disk.survey import (
    REMOVED,
    WITHDRAWN_FILE,
    find_disk_items,
    lock_files_of,
)
from cluster_reconciler.executors.node.disk.users import find_state_directory_uses
from cluster_reconciler.executors.node.disk.verdict import (
    FoundDiskItem,
    ItemKind,
    KeepReason,
    RemovalVerdict,
    StateDirectoryUses,
    decide_keep_or_remove,
)
from cluster_reconciler.executors.node.environments.marker import BUILT_FILE
from cluster_reconciler.executors.node.expiring import EXPIRING, enforce_limits
from cluster_reconciler.executors.node.machine import open_descriptor

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

ANSWER_PREFIX = "disk: "
"""Begins the line with the answer, since a login's scripts may print too."""


def main() -> None:
    """Run `gc --disk` here for the JSON request on standard input, and print the result."""
    sys.stdout.write(f"\n{ANSWER_PREFIX}{json.dumps(run_disk_gc_request(json.load(sys.stdin)))}\n")


def run_disk_gc_request(request: dict[str, Any]) -> dict[str, Any]:
    """Run `gc --disk` on the request's `state_dir`, and return the items found and any errors.

    Unused items are deleted only if the request's `removes` is true.  Its `digests`, `runs` and
    `other_runs` say what the caller's runs still need; see `StateDirectoryUses`.
    """
    home = os.path.expanduser("~")
    root = os.path.realpath(os.path.join(home, state_folder(request["state_dir"])))
    known = StateDirectoryUses(
        digests=frozenset(map(tuple, request["digests"])),
        runs=frozenset(request["runs"]),
        other_runs=frozenset(request["other_runs"]),
    )
    for above in ("", "host-*", "machines", "providers/*") if request["removes"] else ():
        for store in glob(os.path.join(escape(root), above, EXPIRING)):
            enforce_limits(store, at_once=True)
    items = find_disk_items(root)
    cleanup = _DiskCleanup(root, removes=request["removes"])
    cleanup.remove_unused_items(
        [item for item in items if item.kind is not ItemKind.INSTALLER], known
    )
    needs_installers = any(
        _may_link_to_installers(item) and verdict.reason is not KeepReason.UNUSED
        for item, verdict in cleanup.verdicts.items()
    )
    installers = [item for item in items if item.kind is ItemKind.INSTALLER]
    cleanup.remove_unused_items(installers, known._replace(needs_installers=needs_installers))
    return {"items": [*map(cleanup.row, items)], "errors": cleanup.errors}


def report_row_of(
    item: FoundDiskItem, verdict: RemovalVerdict, *, is_removed: bool = False
) -> dict[str, Any]:
    """Return the row of the `gc --disk` report for one item, such as an environment or a cache."""
    return {
        "kind": item.kind.value,
        "path": item.path,
        "inode": item.inode,
        "size": item.size,
        "linked_size": item.linked_size,
        "last_use": item.last_use,
        "reason": verdict.reason.value,
        "detail": verdict.detail,
        "removed": is_removed,
    }


def _may_link_to_installers(item: FoundDiskItem) -> bool:
    """Return whether the item may contain links to an installer, such as uv, or into its cache."""
    is_python_of_conda = item.kind is ItemKind.PYTHON and not item.path.endswith("/python")
    return item.kind is ItemKind.ENVIRONMENT or is_python_of_conda


class _DiskCleanup:
    """Finds and removes the unused environments, caches and installers in one state directory."""

    def __init__(self, root: str, *, removes: bool) -> None:
        self._root = root
        self._removes = removes
        self._removed: set[FoundDiskItem] = set()
        self.verdicts: dict[FoundDiskItem, RemovalVerdict] = {}
        self.errors: list[str] = []

    def row(self, item: FoundDiskItem) -> dict[str, Any]:
        """Return the row of the `gc --disk` report for an environment, cache or other item.

        Call `remove_unused_items` for the item first.
        """
        return report_row_of(item, self.verdicts[item], is_removed=item in self._removed)

    def remove_unused_items(self, items: list[FoundDiskItem], known: StateDirectoryUses) -> None:
        """Delete the unused ones among these environments and caches, unless this is a dry run."""
        if not items:
            return
        uses = find_state_directory_uses(self._root, known)
        self.verdicts.update((item, decide_keep_or_remove(item, uses)) for item in items)
        unused = [item for item in items if self.verdicts[item].reason is KeepReason.UNUSED]
        if self._removes and unused:
            for item, aside in self._move_aside(unused, known).items():
                self._delete(item, aside)

    def _move_aside(
        self, items: list[FoundDiskItem], known: StateDirectoryUses
    ) -> dict[FoundDiskItem, str]:
        """Rename unused environments and caches for deletion, and return their new paths.

        Each is first hidden from new nodes and checked again.  One that is now in use is put back.
        """
        withdrawn: dict[FoundDiskItem, str] = {}
        locked: set[str] = set()
        with ExitStack() as locks:
            for item in items:
                aside = f"{os.path.dirname(item.path)}/{REMOVED}{os.urandom(6).hex()}"
                try:
                    for path in {*lock_files_of(item)} - locked:
                        lock = locks.enter_context(open_descriptor(path, os.O_RDWR | os.O_CREAT))
                        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                        locked.add(path)
                    _hide_from_new_nodes(item, aside)
                    withdrawn[item] = aside
                except BlockingIOError:
                    self.verdicts[item] = RemovalVerdict(KeepReason.IN_USE)
                except OSError as error:
                    self._record_failure(item, error)
            uses = find_state_directory_uses(self._root, known)
            for item, aside in withdrawn.copy().items():
                self.verdicts[item] = decide_keep_or_remove(item, uses)
                try:
                    if self.verdicts[item].reason is not KeepReason.UNUSED:
                        _unhide(item, withdrawn.pop(item))
                    elif item.kind is ItemKind.ENVIRONMENT:
                        _move_environment_aside(item, aside)
                except OSError as error:
                    withdrawn.pop(item, None)
                    self._record_failure(item, error)
        return withdrawn

    def _record_failure(self, item: FoundDiskItem, error: OSError) -> None:
        """Note for the report that `error` has prevented the removal of this item."""
        # A missing item is no failure: another host that shares the disk has removed it first.
        if not isinstance(error, FileNotFoundError):
            self.verdicts[item] = RemovalVerdict(KeepReason.UNCHECKED, error.strerror or "")
            self.errors.append(f"{item.path} cannot be removed: {error.strerror}")

    def _delete(self, item: FoundDiskItem, aside: str) -> None:
        """Delete an item that was renamed to `aside`, and report an error if any part remains."""
        with suppress(OSError):
            os.unlink(aside)
        shutil.rmtree(aside, ignore_errors=True)
        if os.path.lexists(aside):
            self.errors.append(f"a part of {item.path} is left in {aside}; delete that yourself")
        else:
            self._removed.add(item)


def _hide_from_new_nodes(item: FoundDiskItem, aside: str) -> None:
    """Rename an item that is about to be deleted, so that starting nodes no longer find it.

    Of an environment, only the marker file is renamed.  Renaming works even on a full disk.
    """
    if item.kind is not ItemKind.ENVIRONMENT:
        os.rename(item.path, aside)
    elif os.path.exists(f"{item.path}/{BUILT_FILE}"):
        os.rename(f"{item.path}/{BUILT_FILE}", f"{item.path}/{WITHDRAWN_FILE}")


def _unhide(item: FoundDiskItem, aside: str) -> None:
    """Undo `_hide_from_new_nodes`, so that nodes can find the item again."""
    if item.kind is not ItemKind.ENVIRONMENT:
        os.rename(aside, item.path)
    elif os.path.exists(f"{item.path}/{WITHDRAWN_FILE}"):
        os.rename(f"{item.path}/{WITHDRAWN_FILE}", f"{item.path}/{BUILT_FILE}")


def _move_environment_aside(item: FoundDiskItem, aside: str) -> None:
    """Rename an unused Python environment to `aside`, ready for deletion, and remove its link."""
    # Delete the environment's symlink too.  The next build would take a dangling symlink as a sign
    # of a purged disk, and would then avoid uv's cache.
    if os.path.islink(item.link) and os.path.realpath(item.link) == item.path:
        os.unlink(item.link)
    os.rename(item.path, aside)
