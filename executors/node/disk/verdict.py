"""Decides whether `gc --disk` may remove an item.  Nothing here reads a file or a clock."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple


class Kind(Enum):
    """What an item is.  Only the first four can ever be removed."""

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


class Reason(Enum):
    """Why an item stays.  The exception is `UNUSED`, with which it may be removed."""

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


class Item(NamedTuple):
    """A folder or a program of ours, as it was found."""

    kind: Kind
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


class Uses(NamedTuple):
    """What is known of the users of one state directory."""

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


class Verdict(NamedTuple):
    """A reason, and the run or the error that it is about, if any."""

    reason: Reason
    detail: str = ""


_NEVER_REMOVED = {
    Kind.PYTHON: Reason.NEEDED,  # A job's own `uv sync` may have linked to it from anywhere.
    Kind.KEPT: Reason.ONLY_COPY,
    Kind.LOGS: Reason.KEPT,
    Kind.RUN: Reason.KEPT,
    Kind.CHECKPOINTS: Reason.KEPT,
    Kind.EARLIER: Reason.UNKNOWN,
}


def judge(item: Item, uses: Uses) -> Verdict:
    """Return `UNUSED` if the item may be removed, or else why it stays."""
    if item.kind in _NEVER_REMOVED:
        return Verdict(_NEVER_REMOVED[item.kind])
    if item.is_foreign:
        return Verdict(Reason.FOREIGN)
    if item.leads_out:
        return Verdict(Reason.LINKED)
    if item.kind is Kind.LEFTOVER:
        return Verdict(Reason.UNUSED)
    return _use_of(item, uses) or _doubt_about(item, uses) or Verdict(Reason.UNUSED)


def _use_of(item: Item, uses: Uses) -> Verdict | None:
    """Return the evidence that the item is in use, if there is any."""
    if item.kind is Kind.ENVIRONMENT:
        if runs := sorted(run for digest, run in uses.digests if digest == item.key):
            return Verdict(Reason.IN_USE, f"run {', '.join(runs)}")
        if any(path.rpartition("/")[2] in uses.environments for path in (item.path, item.link)):
            return Verdict(Reason.IN_USE)
    if item.kind is Kind.INSTALLER and (uses.needs_installers or uses.environments or uses.digests):
        return Verdict(Reason.NEEDED)
    if item.has_unseen_lock:
        return Verdict(Reason.OTHER_HOST)
    if item.is_locked or (item.kind is Kind.CACHE and item.key in uses.runs):
        return Verdict(Reason.IN_USE)
    return None


def _doubt_about(item: Item, uses: Uses) -> Verdict | None:
    """Return why the item may have a user that was not seen, if it may."""
    if item.is_of_older_release:
        return Verdict(Reason.OLDER)
    if uses.doubt:
        return Verdict(Reason.UNCHECKED, uses.doubt)
    if item.kind is Kind.CACHE:  # No other run reads it.
        return None
    if uses.other_runs:
        return Verdict(Reason.OTHER_RUN, min(uses.other_runs))
    if uses.is_starting:
        return Verdict(Reason.STARTING)
    return None
