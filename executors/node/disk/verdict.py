"""Decides whether `gc --disk` may remove an item.  Nothing here reads a file or a clock."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple


class ItemKind(Enum):
    """The kinds of folders and programs that `gc --disk` finds.  It removes only the first four."""

    ENVIRONMENT = "environment"
    CACHE = "cache"
    INSTALLER = "installer"
    LEFTOVER = "leftover"
    """What an interrupted removal has renamed, and not yet deleted."""
    PYTHON = "python"
    KEPT = "kept"
    LOGS = "logs"
    RUN = "run"
    CHECKPOINTS = "checkpoints"
    EARLIER = "earlier"


class KeepReason(Enum):
    """Why `gc --disk` keeps an item.  `UNUSED` means that there is no reason to keep it."""

    UNUSED = "unused"
    IN_USE = "in_use"
    STARTING = "starting"
    OTHER_RUN = "other_run"
    OTHER_HOST = "other_host"
    UNCHECKED = "unchecked"
    OLDER = "older"
    LINKED = "linked"
    FOREIGN = "foreign"
    NEEDED = "needed"
    KEPT = "kept"
    ONLY_COPY = "only_copy"
    CURRENT = "current"
    SUPERSEDED = "superseded"
    UNKNOWN = "unknown"


class FoundDiskItem(NamedTuple):
    """A folder or program that `gc --disk` has found, such as an environment or a cache."""

    kind: ItemKind
    path: str
    inode: int = 0
    size: int = 0
    """The bytes that the item takes.  A file with hard links counts only for its first item."""
    linked_size: int = 0
    """The part of `size` that has further hard links, and which a removal does not free."""
    last_use: float = 0.0
    key: str = ""
    """An environment's digest, or a cache's run."""
    link: str = ""
    """The path at which builders look for an environment."""
    is_foreign: bool = False
    leads_out: bool = False
    """Whether it is reached by a symbolic link, or has another disk mounted in it."""
    is_of_older_release: bool = False
    is_locked: bool = False
    has_unseen_lock: bool = False
    """Whether only a lock on another host could tell that it is in use."""


class StateDirectoryUses(NamedTuple):
    """The runs and nodes that may still need environments or caches, as found by `gc --disk`."""

    environments: frozenset[str] = frozenset()
    """The names of the environments that a node's folder or a process names."""
    digests: frozenset[tuple[str, str]] = frozenset()
    """The digests of environments that the caller's runs ask for, each with the run's label."""
    runs: frozenset[str] = frozenset()
    """The runs that have not ended, as far as the caller or this host can see."""
    other_runs: frozenset[str] = frozenset()
    """The runs whose shapes cannot be read from here, so that they may need any environment."""
    is_starting: bool = False
    """Whether a node is looking for its environment, or building it."""
    doubt: str = ""
    """Why some users may have been missed."""
    needs_installers: bool = False
    """Whether an environment stays, which may link to an installer or into its cache."""


class RemovalVerdict(NamedTuple):
    """Why `gc --disk` keeps or removes an item, with the run or error concerned, if any."""

    reason: KeepReason
    detail: str = ""


_NEVER_REMOVED = {
    # Never remove a downloaded Python.  A job may have run `uv sync` in any folder, and the
    # environment there would link to that Python.
    ItemKind.PYTHON: KeepReason.NEEDED,
    ItemKind.KEPT: KeepReason.ONLY_COPY,
    ItemKind.LOGS: KeepReason.KEPT,
    ItemKind.RUN: KeepReason.KEPT,
    ItemKind.CHECKPOINTS: KeepReason.KEPT,
    ItemKind.EARLIER: KeepReason.UNKNOWN,
}


def decide_keep_or_remove(item: FoundDiskItem, uses: StateDirectoryUses) -> RemovalVerdict:
    """Return why `gc --disk` must keep an environment, cache or other item, or else `UNUSED`."""
    if item.kind in _NEVER_REMOVED:
        return RemovalVerdict(_NEVER_REMOVED[item.kind])
    if item.is_foreign:
        return RemovalVerdict(KeepReason.FOREIGN)
    if item.leads_out:
        return RemovalVerdict(KeepReason.LINKED)
    if item.kind is ItemKind.LEFTOVER:
        return RemovalVerdict(KeepReason.UNUSED)
    return (
        _evidence_of_use(item, uses)
        or _possible_unseen_use(item, uses)
        or RemovalVerdict(KeepReason.UNUSED)
    )


def _evidence_of_use(item: FoundDiskItem, uses: StateDirectoryUses) -> RemovalVerdict | None:
    """Return a verdict to keep the item if something is known to use it, or else None."""
    if item.kind is ItemKind.ENVIRONMENT:
        if runs := sorted(run for digest, run in uses.digests if digest == item.key):
            return RemovalVerdict(KeepReason.IN_USE, f"run {', '.join(runs)}")
        if any(path.rpartition("/")[2] in uses.environments for path in (item.path, item.link)):
            return RemovalVerdict(KeepReason.IN_USE)
    if item.kind is ItemKind.INSTALLER and (
        uses.needs_installers or uses.environments or uses.digests
    ):
        return RemovalVerdict(KeepReason.NEEDED)
    if item.has_unseen_lock:
        return RemovalVerdict(KeepReason.OTHER_HOST)
    if item.is_locked or (item.kind is ItemKind.CACHE and item.key in uses.runs):
        return RemovalVerdict(KeepReason.IN_USE)
    return None


def _possible_unseen_use(item: FoundDiskItem, uses: StateDirectoryUses) -> RemovalVerdict | None:
    """Return a reason to keep an environment or cache that may be in use undetected, or None."""
    if item.is_of_older_release:
        return RemovalVerdict(KeepReason.OLDER)
    if uses.doubt:
        return RemovalVerdict(KeepReason.UNCHECKED, uses.doubt)
    # Skip the remaining checks for an upload cache, which only its own run can use.
    if item.kind is ItemKind.CACHE:
        return None
    if uses.other_runs:
        return RemovalVerdict(KeepReason.OTHER_RUN, min(uses.other_runs))
    if uses.is_starting:
        return RemovalVerdict(KeepReason.STARTING)
    return None
