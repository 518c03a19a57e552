"""Keeps the files' hashes behind each fingerprint, so that the files that differ can be named.

A listing is stored as `RESULTS/listings/FINGERPRINT.json`.  It may come from a colleague, so its
paths are only ever shown, never opened.
"""

import json
import os
import re
import stat
from collections.abc import Iterable
from contextlib import suppress

import msgspec

from cluster_reconciler.executors.synced import write_whole
from cluster_reconciler.messages.verdicts import Difference

FOLDER, VERSION = "listings", 1
FILES_MAX, BYTES_MAX = 100_000, 32 * 2**20
NOT_COUNTED = "-"
"""Takes the place of the hash of a shape file, which is copied but does not count as code."""

Listing = dict[str, str]
"""The hash of each file and link, by its relative path."""


class _Stored(msgspec.Struct):
    version: int
    files: Listing


def path_of(results: str, fingerprint: str) -> str:
    """Return the file in which the folder `results` keeps this listing."""
    return f"{results}/{FOLDER}/{fingerprint}.json"


def write(results: str, fingerprint: str, listing: Listing) -> int:
    """Store the listing and return its length, or return 0 if it is too long.  Raises OSError."""
    if len(listing) > FILES_MAX:
        return 0
    text = json.dumps({"version": VERSION, "files": listing}, indent=0)
    write_whole(path_of(results, fingerprint), text.encode())
    return len(listing)


def read(folders: Iterable[str], fingerprint: str) -> Listing | None:
    """Return the listing from the first of these folders that has an intact copy, or None."""
    if not re.fullmatch("[0-9a-f]{16}", fingerprint):
        return None
    for path in (path_of(results, fingerprint) for results in folders):
        with suppress(OSError, ValueError, RecursionError, msgspec.ValidationError):
            info = os.lstat(path)
            if stat.S_ISREG(info.st_mode) and info.st_size <= BYTES_MAX:
                with open(path, "rb") as file:  # `json` also takes names that are not UTF-8.
                    stored = msgspec.convert(json.load(file), _Stored)
                if stored.version == VERSION:
                    return stored.files
    return None


def difference(old: Listing, new: Listing) -> Difference:
    """Compare two listings.  The paths in the result are safe to print."""
    differing = {path for path, _ in old.items() ^ new.items()}
    paths = sorted(path for path in differing if NOT_COUNTED not in {old.get(path), new.get(path)})
    return Difference(
        changed=tuple(_shown(path) for path in paths if path in old and path in new),
        added=tuple(_shown(path) for path in paths if path not in old),
        removed=tuple(_shown(path) for path in paths if path not in new),
    )


def _shown(path: str) -> str:
    return path if path.isprintable() else ascii(path)[1:-1]
