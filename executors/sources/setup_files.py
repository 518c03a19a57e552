"""Hashes the copied files that a `setup` names, since it must run again after an edit of those."""

import stat
from contextlib import suppress
from functools import lru_cache
from hashlib import sha256

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.sources.code import saved_tree
from cluster_reconciler.executors.sources.workdir_code import paths_named_in


@lru_cache(maxsize=256)
def setup_files_digest(setup: str, snapshot: str) -> str:
    """Hash the files of a snapshot that `setup` names.  Return "" if there are none."""
    files = []
    if snapshot and (named := paths_named_in(setup)):
        # An unreadable snapshot is reported when a node needs its files.
        with suppress(ProviderError):
            entries = (entry for entry in saved_tree(snapshot).entries if entry.path in named)
            files = [(e.path, e.mode, e.key, e.link) for e in entries if not stat.S_ISDIR(e.mode)]
    return sha256(ascii(files).encode()).hexdigest() if files else ""
