"""Keeps a cloud account's API key out of the code that goes to its machines.

With `copy = "."` the key would travel in a key file, a `.env` or the shape file itself, and the
owner of a rented host can read everything there.
"""

import os
import tempfile
import threading
from collections import ChainMap
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress

from cluster_reconciler.executors.code import CHANGES
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.named_inputs import above
from cluster_reconciler.executors.node.trees.listing import Source, Tree
from cluster_reconciler.executors.provider import ProviderError

NAMED_MAX = 5
SCAN_BYTES = 1024 * 1024
KEY_BYTES_MIN = 16
"""The minimum length of a cloud API key for it to be masked in uploaded files.  A shorter string
could occur in a file by chance.
"""
INPUT_BYTES_MAX = 64 * 1024
"""The size of the largest input file that is searched for cloud API keys before its upload.  Larger
files are assumed to be data sets.
"""


class WithheldKeys:
    """Keeps cloud API keys off remote machines, by replacing them with asterisks in the uploaded
    copies of files.  Identical files are scanned only once.  Thread-safe.
    """

    def __init__(self, account_keys: Callable[[], Sequence[str]] | None) -> None:
        """Prepare to redact API keys from files before they are uploaded.  The callback
        `account_keys` returns the keys to redact.  It is allowed to block.
        """
        self._account_keys = account_keys
        self._lock = threading.Lock()
        self._keys: set[bytes] = set()
        self._substitutes: dict[str, Source | None] = {}
        """The masked copy to upload in place of each scanned file, by the file's hash.  None means
        that the file contains no API key and is uploaded unchanged.
        """
        self._folder: tempfile.TemporaryDirectory[str] | None = None

    def without(self, tree: Tree, folder: str) -> Tree:
        """Return a version of the file tree that is safe to upload: cloud API keys in its files are
        replaced by asterisks.  The original files are not changed.

        `folder` names the tree in the warning about such files.  Raises ProviderError.
        """
        texts = self._account_keys() if self._account_keys else ()
        if not (keys := {text.encode() for text in texts if len(text) >= KEY_BYTES_MIN}):
            return tree
        with self._lock:
            if not keys <= self._keys:
                self._keys, self._substitutes = self._keys | keys, {}
            unread = tree.sources.keys() - self._substitutes.keys()
            try:
                for key in unread:
                    with suppress(*CHANGES):  # The upload hits the same error, and retries.
                        self._substitutes[key] = self._substitute(tree.sources[key])
            except OSError as error:
                raise ProviderError(f"the folder cannot be copied: {error}") from error
            masked = {
                key: substitute
                for key in tree.sources
                if (substitute := self._substitutes.get(key))
            }
        new = masked.keys() & unread
        names = [entry.path for entry in tree.entries if entry.key in new]
        if names:
            logger.warning(
                "{} of {} holds the key of the account, so the machines get asterisks in its "
                "place; move the key out of that folder",
                ", ".join(names[:NAMED_MAX]),
                folder,
            )
        # Keep a reference to the original sources, which protects the snapshot from pruning.
        return Tree(tree.entries, ChainMap(masked, tree.sources))

    def without_in_inputs(self, tree: Tree, names: Iterable[str]) -> Tree:
        """Return a copy of the file tree in which cloud API keys are replaced by asterisks.

        Only files at or below the paths in `names` are scanned, and only those of at most
        `INPUT_BYTES_MAX` bytes.
        """
        if self._account_keys is None:
            return tree
        tops = {*names}
        small = [entry for entry in tree.entries if 0 < entry.size <= INPUT_BYTES_MAX]
        small = [entry for entry in small if tops & {entry.path, *above(entry.path)}]
        part = Tree(small, {entry.key: tree.sources[entry.key] for entry in small})
        return Tree(tree.entries, {**tree.sources, **self.without(part, "the inputs").sources})

    def close(self) -> None:
        """Delete the temporary copies of files in which API keys were masked."""
        if self._folder is not None:
            self._folder.cleanup()

    def _substitute(self, source: Source) -> Source | None:
        if not any(has_key for _, has_key in _blanked(self._keys, source)):
            return None
        self._folder = self._folder or tempfile.TemporaryDirectory(prefix="cluster-reconciler-")
        descriptor, path = tempfile.mkstemp(dir=self._folder.name)
        with os.fdopen(descriptor, "wb") as file:
            file.writelines(piece for piece, _ in _blanked(self._keys, source))
        return Source(path)


def _blanked(keys: set[bytes], source: Source) -> Iterator[tuple[bytes, bool]]:
    """Read the file `source`, replacing each of the secrets in `keys` by asterisks.  Yield pairs of
    a chunk and whether anything was replaced in that step.

    A secret that straddles two chunks is replaced too.
    """
    carry = b""
    longest = max(map(len, keys))
    with open(source.path, "rb") as file:
        while piece := file.read(SCAN_BYTES):
            text = original = carry + piece
            for key in keys:
                text = text.replace(key, b"*" * len(key))
            carry = text[-longest:]
            yield text[:-longest], text != original
        source.check(file.fileno())
    yield carry, False
