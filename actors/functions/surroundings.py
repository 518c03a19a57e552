"""Compares what a call has read with the files, variables and libraries of the script."""

import os
import re
import sys
from collections.abc import Collection, Iterator, Mapping
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from cluster_reconciler.actors.functions.credentials import is_credential
from cluster_reconciler.actors.functions.outcomes import reads_of
from cluster_reconciler.actors.shapes.schema.group_keys import OUTPUTS_TO
from cluster_reconciler.executors.node import call_reads
from cluster_reconciler.executors.node.call import MODULES
from cluster_reconciler.executors.node.call_reads import ABSENT, MIXED, SECRET
from cluster_reconciler.executors.providers.process.sessions import DEVICE_LIMITS
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages.freshness import assess_reads
from cluster_reconciler.messages.reads import Reads
from cluster_reconciler.messages.verdicts import Done, Stale

_OF_THE_MACHINE = (*DEVICE_LIMITS, "TMPDIR", "PWD", "OLDPWD", "SHLVL", "_")
"""The variables that describe where a call runs, which never makes a result stale."""
_HASH_SEED = "PYTHONHASHSEED"
"""A call gets this by itself.  It is ignored here, since older results have noted it too."""
_NEVER_DATA = ("/proc/", "/sys/", "/dev/")


class ScriptSurroundings:
    """The script's folder and environment, for calls on this machine or on the user's others.

    `keys` are those of the calls' group.
    """

    def __init__(self, keys: Mapping[str, Any], *, is_local: bool) -> None:
        self._is_local = is_local
        env = keys.get("env")
        # The job's record covers the variables that the group sets.
        self._own_variables = [*map(str, env if isinstance(env, Mapping) else ()), *_OF_THE_MACHINE]
        self._has_env_file = bool(keys.get("env_file"))
        self._outputs = os.path.abspath(str(keys.get("outputs_to") or OUTPUTS_TO))
        self._project = os.getcwd()
        self._at_start = dict(os.environ)
        script = getattr(sys.modules["__main__"], "__file__", None)
        self._folders = [self._project, os.path.dirname(os.path.abspath(script or "notebook"))]
        self._made: set[str] = set()
        self._outputs_changed_at = 0

    def scope(self, arguments: Collection[str], named: Collection[str]) -> dict[str, Any]:
        """Tell a node's `Watcher` what to note.

        `arguments` are the absolute paths among a call's arguments.  `named` has all other texts
        in the call that may be paths.
        """
        absolute = {*arguments, *filter(os.path.isabs, named)}
        # A pattern such as /data/*.csv names its folder.
        places = (path if os.path.exists(path) else os.path.dirname(path) for path in absolute)
        roots = {os.path.normpath(root) for root in (*self._folders, *places)}
        roots |= {*map(os.path.realpath, roots)}
        return {
            "is_local": self._is_local,
            "project": self._project,
            "outputs": self._outputs,
            "roots": _inodes(root for root in roots if _may_hold_data(root)),
            "sites": _inodes(map(os.path.abspath, sys.path)),
            "arguments": [*arguments],
            "named": [os.path.normpath(path) for path in absolute if os.path.isfile(path)],
            "relative": [path for path in named if _is_relative_data(path)],
            "variables": {name: call_reads.hint_of(_variable_now(name)) for name in [*os.environ]},
            "set_later": [
                name
                for name in {*os.environ, *self._at_start}
                if os.environ.get(name) != self._at_start.get(name)
            ],
            "own_variables": self._own_variables,
            "has_env_file": self._has_env_file,
        }

    def verdict_on(self, reads: Reads) -> Done | Stale:
        """Decide whether a call would read the same again."""
        now = replace(
            reads,
            files={path: self._file_now(path, then) for path, then in reads.files.items()},
            listings={pattern: self._listing_now(pattern) for pattern in reads.listings},
            variables={name: _variable_now(name) for name in reads.variables},
            libraries={path: _version_now(path) for path in reads.libraries},
        )
        if _HASH_SEED in reads.variables:
            now.variables[_HASH_SEED] = reads.variables[_HASH_SEED]
        return assess_reads(reads, self._without_other_calls(reads, now))

    def _without_other_calls(self, then: Reads, now: Reads) -> Reads:
        """Undo in `now` what other calls have made in the folders that this call adds to as well.

        For a call that only reads a folder, their files are data.
        """
        if now == then or not then.made:
            return now
        absolute = partial(os.path.join, self._project)
        own = {*map(absolute, then.made)}
        names = {absolute(folder): listed for folder, listed in then.names.items()}
        shared = call_reads.folders_above(own) | names.keys()
        made = self._made_by_calls()
        files = dict(now.files)
        for name, fingerprint in then.files.items():
            path = absolute(name)
            if fingerprint == ABSENT and path in made and os.path.dirname(path) in shared:
                files[name] = ABSENT
        listings = dict(now.listings)
        for pattern, digest in then.listings.items():
            folder, name = os.path.split(absolute(pattern))
            if folder in names:
                changed = {*names[folder]} ^ {*call_reads.names_in(folder)}
                paths = {f"{folder}/{each}" for each in call_reads.names_like(changed, name[1:])}
                if paths.isdisjoint(own) and _are_numbered_like(paths - made, own):
                    listings[pattern] = digest
        return replace(now, files=files, listings=listings)

    def _made_by_calls(self) -> set[str]:
        """Return the paths that were created by the calls whose outputs are here."""
        changed_at = os.stat(self._outputs).st_mtime_ns if os.path.isdir(self._outputs) else 0
        if changed_at != self._outputs_changed_at:
            self._outputs_changed_at = changed_at
            outputs = Path(self._outputs)
            for folder in (*outputs.glob("*"), *outputs.glob("earlier/*")):
                made = reads_of(folder).made
                self._made.update(os.path.join(self._project, path) for path in made)
        return self._made

    def _file_now(self, name: str, then: str) -> str:
        """Return the old fingerprint if the file has the same content, and else another."""
        path = os.path.join(self._project, name)
        stamp = call_reads.stamp_of(path) or ABSENT
        if ABSENT in (stamp, then) or then == MIXED:
            return stamp
        old, new = then.split(), stamp.split()
        has_digest = len(old) > len(new)
        if old[:3] == new or (old[:2] == new[:2] and not has_digest):
            return then
        if has_digest and old[0] == new[0] and old[3] == _digest_of_file(path, stamp):
            return then
        return stamp

    def _listing_now(self, pattern: str) -> str:
        folder, name = os.path.split(os.path.join(self._project, pattern))
        return call_reads.digest_of_listing(call_reads.names_in(folder), name[1:])

    def lacks_of(self, reads: Reads) -> Iterator[str]:
        """Say which of the script's files and variables a call has lacked, and how to pass them."""
        if files := [path for path in reads.lacking_files if _is_in(self._project, path)]:
            cause = f"a call runs in a folder of its own, which lacks {some(files)}"
            example = f'inputs={{"{files[0]}": "{files[0]}"}}'
            yield f"{cause}; if it needs that, pass {example} or an absolute path"
        beside = (path.removeprefix(f"{MODULES}/") for path in {*reads.lacking_files} - {*files})
        if files := sorted(p for p in beside if any(_is_in(top, p) for top in self._folders)):
            cause = f"a call has got your modules, but not {some(files)} beside them"
            yield f'{cause}; if it needs that, pass copy="."'
        lacking = (name for name in reads.lacking_variables if name != _HASH_SEED)
        if names := [name for name in lacking if name in os.environ]:
            cause = f"a call has not got this script's value of {some(names)}"
            is_secret = _variable_now(names[0]) == SECRET
            value = f'"env:{names[0]}"' if is_secret else f'os.environ["{names[0]}"]'
            yield f'{cause}; pass env={{"{names[0]}": {value}}}'


def _are_numbered_like(paths: set[str], own: set[str]) -> bool:
    """Return whether all paths are folders that differ from a call's own only in their numbers.

    A call that still runs, or was killed, has not reported its `version_3`.
    """
    without_numbers = partial(re.sub, r"\d+", "")
    patterns = {*map(without_numbers, own)}
    return all(os.path.isdir(path) and without_numbers(path) in patterns for path in paths)


def _may_hold_data(root: str) -> bool:
    return root.strip("/") != "" and not f"{root}/".startswith(_NEVER_DATA)


def _is_relative_data(path: str) -> bool:
    return not (os.path.isabs(path) or path.endswith(".py")) and os.path.isfile(path)


def _is_in(project: str, path: str) -> bool:
    return os.path.exists(os.path.join(project, path))


def _inodes(paths: Iterator[str]) -> dict[str, int]:
    return {path: inode for path in paths if (inode := call_reads.inode_of(path))}


@lru_cache(maxsize=1024)
def _fingerprint(name: str, value: str) -> str:
    return SECRET if is_credential(name, value) else call_reads.digest_of(os.fsencode(value))


def _variable_now(name: str) -> str:
    return _fingerprint(name, os.environ[name]) if name in os.environ else ABSENT


def _version_now(path: str) -> str:
    site, name = os.path.split(path)
    return (
        _versions_in(site, os.stat(site).st_mtime_ns).get(name, ABSENT)
        if os.path.isdir(site)
        else ABSENT
    )


@lru_cache(maxsize=16)
def _versions_in(site: str, _changed_at: int) -> dict[str, str]:
    return call_reads.versions_in(site)


@lru_cache(maxsize=call_reads.FILES_MAX)  # The calls of a sweep mostly read the same files.
def _digest_of_file(path: str, _stamp: str) -> str:
    return call_reads.digest_of_file(path)
