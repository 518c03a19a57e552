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

from cluster_reconciler.executors.node.directories import state_folder
from cluster_reconciler.executors.node.disk.survey import (
    REMOVED,
    WITHDRAWN_FILE,
    items_in,
    locks_of,
)
from cluster_reconciler.executors.node.disk.users import observe
from cluster_reconciler.executors.node.disk.verdict import Item, Kind, Reason, Uses, Verdict, judge
from cluster_reconciler.executors.node.environments.marker import BUILT_FILE
from cluster_reconciler.executors.node.machine import opened

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

MARK = "disk: "
"""Begins the line with the answer, since a login's scripts may print too."""


def main() -> None:
    """Print the answer to the request on standard input."""
    sys.stdout.write(f"\n{MARK}{json.dumps(answer(json.load(sys.stdin)))}\n")


def answer(request: dict[str, Any]) -> dict[str, Any]:
    """Return the `items` of the request's `state_dir`, and the `errors` of their removal.

    The request also has `removes`, and the caller's `digests`, `runs` and `other_runs` of `Uses`.
    """
    home = os.path.expanduser("~")
    root = os.path.realpath(os.path.join(home, state_folder(request["state_dir"])))
    known = Uses(
        digests=frozenset(map(tuple, request["digests"])),
        runs=frozenset(request["runs"]),
        other_runs=frozenset(request["other_runs"]),
    )
    items = items_in(root)
    cleanup = _Cleanup(root, removes=request["removes"])
    cleanup.settle([item for item in items if item.kind is not Kind.INSTALLER], known)
    needs_installers = any(
        _may_link_to_installers(item) and verdict.reason is not Reason.UNUSED
        for item, verdict in cleanup.verdicts.items()
    )
    installers = [item for item in items if item.kind is Kind.INSTALLER]
    cleanup.settle(installers, known._replace(needs_installers=needs_installers))
    return {"items": [*map(cleanup.row, items)], "errors": cleanup.errors}


def row_of(item: Item, verdict: Verdict, *, is_removed: bool = False) -> dict[str, Any]:
    """Return what the caller is told of an item."""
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


def _may_link_to_installers(item: Item) -> bool:
    is_python_of_conda = item.kind is Kind.PYTHON and not item.path.endswith("/python")
    return item.kind is Kind.ENVIRONMENT or is_python_of_conda


class _Cleanup:
    """Judges the items of one state directory, and removes the unused ones."""

    def __init__(self, root: str, *, removes: bool) -> None:
        self._root = root
        self._removes = removes
        self._removed: set[Item] = set()
        self.verdicts: dict[Item, Verdict] = {}
        self.errors: list[str] = []

    def row(self, item: Item) -> dict[str, Any]:
        """Return the row of an item that has been settled."""
        return row_of(item, self.verdicts[item], is_removed=item in self._removed)

    def settle(self, items: list[Item], known: Uses) -> None:
        """Give each item its verdict, and act on that."""
        if not items:
            return
        uses = observe(self._root, known)
        self.verdicts.update((item, judge(item, uses)) for item in items)
        unused = [item for item in items if self.verdicts[item].reason is Reason.UNUSED]
        if self._removes and unused:
            for item, aside in self._put_aside(unused, known).items():
                self._delete(item, aside)

    def _put_aside(self, items: list[Item], known: Uses) -> dict[Item, str]:
        """Rename the items that are still unused once they are withdrawn.  Return the new paths."""
        withdrawn: dict[Item, str] = {}
        locked: set[str] = set()
        with ExitStack() as locks:
            for item in items:
                aside = f"{os.path.dirname(item.path)}/{REMOVED}{os.urandom(6).hex()}"
                try:
                    for path in {*locks_of(item)} - locked:
                        lock = locks.enter_context(opened(path, os.O_RDWR | os.O_CREAT))
                        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                        locked.add(path)
                    _withdraw(item, aside)
                    withdrawn[item] = aside
                except BlockingIOError:
                    self.verdicts[item] = Verdict(Reason.IN_USE)
                except OSError as error:
                    self._failed(item, error)
            uses = observe(self._root, known)
            for item, aside in withdrawn.copy().items():
                self.verdicts[item] = judge(item, uses)
                try:
                    if self.verdicts[item].reason is not Reason.UNUSED:
                        _restore(item, withdrawn.pop(item))
                    elif item.kind is Kind.ENVIRONMENT:
                        _unlink_and_move(item, aside)
                except OSError as error:
                    withdrawn.pop(item, None)
                    self._failed(item, error)
        return withdrawn

    def _failed(self, item: Item, error: OSError) -> None:
        # Otherwise another host that shares the disk has been faster.
        if not isinstance(error, FileNotFoundError):
            self.verdicts[item] = Verdict(Reason.UNCHECKED, error.strerror or "")
            self.errors.append(f"{item.path} cannot be removed: {error.strerror}")

    def _delete(self, item: Item, aside: str) -> None:
        with suppress(OSError):
            os.unlink(aside)
        shutil.rmtree(aside, ignore_errors=True)
        if os.path.lexists(aside):
            self.errors.append(f"a part of {item.path} is left in {aside}; delete that yourself")
        else:
            self._removed.add(item)


def _withdraw(item: Item, aside: str) -> None:
    """Keep further nodes from finding the item.  A rename needs no room on the disk."""
    if item.kind is not Kind.ENVIRONMENT:
        os.rename(item.path, aside)
    elif os.path.exists(f"{item.path}/{BUILT_FILE}"):
        os.rename(f"{item.path}/{BUILT_FILE}", f"{item.path}/{WITHDRAWN_FILE}")


def _restore(item: Item, aside: str) -> None:
    if item.kind is not Kind.ENVIRONMENT:
        os.rename(aside, item.path)
    elif os.path.exists(f"{item.path}/{WITHDRAWN_FILE}"):
        os.rename(f"{item.path}/{WITHDRAWN_FILE}", f"{item.path}/{BUILT_FILE}")


def _unlink_and_move(item: Item, aside: str) -> None:
    # A builder would take a dangling link for the work of a cleaner, and distrust uv's cache.
    if os.path.islink(item.link) and os.path.realpath(item.link) == item.path:
        os.unlink(item.link)
    os.rename(item.path, aside)
