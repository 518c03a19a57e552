"""Decides what a node on another machine gets for each symbolic link in an input folder.

A relative link to a file arrives as that file, unless the node has the file where the link points.
Every other link stays a link.  If `setup` then makes the target, `node/setup_links.py` puts the
link back.
"""

import os
import stat
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import cache, cached_property, lru_cache

from msgspec import Struct

HOPS_MAX = 40
"""The most links that Linux follows in one path."""


class FollowedLink(Struct, frozen=True):
    """A link that is replaced by the file at the real path `target`."""

    target: str
    info: os.stat_result
    written: str = ""
    """The link's text, if it points to a free path of the node, which `setup` may fill."""


class KeptLink(Enum):
    """Why a link stays a link.  All but INTACT may dangle, and their values say why."""

    INTACT = ""
    ABSOLUTE = "an absolute link"
    BROKEN = "a broken link"
    FOLDER = "a link to a folder"
    SPECIAL = "a link to a device, pipe or socket"
    UNREADABLE = "its target cannot be read"
    SECRET = "its target holds secrets"  # noqa: S105 - a reason
    HIDDEN = "its target is a hidden path in your home folder"


class InputLinks:
    """Judges the links in the inputs of one node."""

    def __init__(
        self,
        inputs: Mapping[str, str],
        secret_files: Iterable[str] = (),
        copy: str = "",
        list_copied: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """Describe a node that gets `inputs`, a map from its own paths to local paths.

        `list_copied` returns the paths that it gets from the folder `copy`.  It is called only if a
        link needs that answer.
        """
        self.inputs, self._secret_files, self._copy = inputs, secret_files, copy
        self._copied: Callable[[], Container[str]] = cache(lambda: set(list_copied()))
        # Cache these, because thousands of links may pass through the same few folders.
        self.real_path: Callable[[str], str] = lru_cache(1024)(os.path.realpath)
        self._read_link = lru_cache(1024)(_read_link)

    def judge(self, path: str, full: str) -> FollowedLink | KeptLink:
        """Decide about the link that has `path` on the node and `full` here.  Raises OSError.

        The folder of `full` must be a real path.
        """
        written = os.readlink(full)
        if os.path.isabs(written):
            return self.why_private(full) or KeptLink.ABSOLUTE
        reached = self._resolve_on_node(os.path.dirname(path), written, iter(range(HOPS_MAX)))
        local = self._local_path(reached) if reached else ""
        try:
            info = os.stat(full)
        except OSError as error:
            is_denied = isinstance(error, PermissionError)
            why = KeptLink.UNREADABLE if is_denied else KeptLink.BROKEN
            return KeptLink.INTACT if local else why
        with suppress(OSError):
            if os.path.samestat(info, os.stat(local)):
                return KeptLink.INTACT
        if not stat.S_ISREG(info.st_mode):
            kind = KeptLink.FOLDER if stat.S_ISDIR(info.st_mode) else KeptLink.SPECIAL
            return self.why_private(full) or kind
        hops: list[str] = []
        target = self._resolve_here(os.path.dirname(full), written, hops)
        denied = None if os.access(target, os.R_OK) else KeptLink.UNREADABLE
        followed = FollowedLink(target, info, written if reached and not local else "")
        return self._refusal(target, info, hops) or denied or followed

    def why_private(self, full: str) -> KeptLink | None:
        """Return why the target of the link `full` must not be sent, or None.  Raises OSError."""
        hops: list[str] = []
        target = self._resolve_here(os.path.dirname(full), os.readlink(full), hops)
        return self._refusal(target, os.stat(target), hops) if os.path.exists(target) else None

    def is_secret(self, info: os.stat_result) -> bool:
        """Return whether this is a file of secrets, such as an `env_file`, under any name."""
        return (info.st_dev, info.st_ino) in self._secret_inodes

    def _refusal(self, target: str, info: os.stat_result, hops: list[str]) -> KeptLink | None:
        """Return why `target`, reached through the links `hops`, must not be sent."""
        holds_secret = any(at.startswith(f"{target}/") for at in self._secret_inodes.values())
        if holds_secret or self.is_secret(info):
            return KeptLink.SECRET
        for path in (target, *hops):
            below = path.removeprefix(self._home).split("/") if path.startswith(self._home) else ()
            if any(name.startswith(".") and name != ".cache" for name in below):
                return KeptLink.HIDDEN
        return None

    @cached_property
    def _home(self) -> str:
        return os.path.join(os.path.realpath(os.path.expanduser("~")), "")

    @cached_property
    def _secret_inodes(self) -> dict[tuple[int, int], str]:
        # Hugging Face keeps its tokens beside its models, in `.cache`.
        caches = "~/.cache", os.environ.get("XDG_CACHE_HOME")
        homes = *(f"{cache}/huggingface" for cache in caches if cache), os.environ.get("HF_HOME")
        tokens = (f"{at}/{name}" for at in homes if at for name in ("token", "stored_tokens"))
        inodes = {}
        for path in (*self._secret_files, *tokens):
            with suppress(OSError, ValueError):
                info = os.stat(real := os.path.realpath(os.path.expanduser(path)))
                inodes[info.st_dev, info.st_ino] = real
        return inodes

    def _resolve_here(self, folder: str, written: str, hops: list[str]) -> str:
        """Return the real path of `written` from `folder`, and add each link passed to `hops`."""
        path = "/" if os.path.isabs(written) else folder
        for name in written.split("/"):
            folder, path = path, os.path.normpath(os.path.join(path, name))
            if len(hops) < HOPS_MAX and (further := self._read_link(path)):
                hops.append(path)
                path = self._resolve_here(folder, further, hops)
        return path

    def _resolve_on_node(self, folder: str, written: str, hops: Iterator[int]) -> str | None:
        """Return the path that `written` reaches from the node's `folder`, or None if it leaves
        the working folder.  A link in an input ends the search, because it is judged on its own.
        """
        if os.path.isabs(written) or next(hops, None) is None:
            return None
        names = [name for name in written.split("/") if name not in {"", "."}]
        for number, name in enumerate(names, 1):
            if name == "..":
                if not folder:
                    return None
                folder = os.path.dirname(folder)
                continue
            path = os.path.join(folder, name)
            is_judged = number == len(names) and self._input_of(path)
            further = "" if is_judged else self._read_link(self._local_path(path))
            reached = self._resolve_on_node(folder, further, hops) if further else path
            if reached is None:
                return None
            folder = reached
        return folder

    def _input_of(self, path: str) -> str:
        """Return the name of the input that the node's `path` belongs to, or ""."""
        while path and path not in self.inputs:
            path = path.rpartition("/")[0]
        return path

    def _local_path(self, path: str) -> str:
        """Return the local path from which the node gets `path`, or "" if it gets nothing there."""
        if name := self._input_of(path):
            return self.real_path(self.inputs[name]) + path[len(name) :]
        local = os.path.join(self._copy, path)
        return local if self._copy and os.path.lexists(local) and path in self._copied() else ""


def _read_link(path: str) -> str:
    """Return the target of the link at `path` as it is written, or "" if that is no link."""
    try:
        return os.readlink(path)
    except OSError:
        return ""
