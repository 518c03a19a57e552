"""The limit of open files: how many nodes fit under it, and which limit a node gets.

The limit belongs to the process, so all its providers share one `OPEN_FILES`.
"""

import os
import resource
import threading
from collections.abc import Hashable

from cluster_reconciler.executors.provider import ProviderError

FILES_PER_NODE = 3
"""The number of file descriptors that each local node needs: a connection to its supervisor, a
pidfd, and a connection for its heartbeats.
"""
FILES_PER_KEPT_NODE = 2
"""The number of file descriptors for a local node that a later reconciler can take over.  Such a
node needs no separate connection for heartbeats.
"""
RESERVED = 32
"""The number of file descriptors that are not given to nodes, but left for temporary use and for
the program that embeds this library.
"""
RAISED_LIMIT = 65_536


class OpenFileBudget:
    """Budgets this process's limit on open files among its local nodes.  It is thread-safe."""

    def __init__(self) -> None:
        self.callers_limit: int | None = None
        """The soft limit on open files before `raise_limit` raised it, or None if it was not
        raised.
        """
        self._nodes: set[tuple[Hashable, Hashable]] = set()
        self._others = 0
        """The number of files that this process had open before its first node, which nodes cannot
        use.
        """
        self._lock = threading.Lock()

    def raise_limit(self) -> None:
        """Raise this process's soft limit on open files.  Its nodes keep the original limit."""
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        wanted = min(RAISED_LIMIT, hard) if hard > 0 else RAISED_LIMIT
        # A negative `soft` means unlimited, so there is nothing to raise.
        while 0 <= soft < RAISED_LIMIT and soft <= wanted:
            try:
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            except ValueError, OSError:
                # Try a lower limit, because the real maximum on macOS can be below `hard`.
                wanted = wanted * 3 // 4
            else:
                self.callers_limit = self.callers_limit or soft
                return

    def reserve(self, provider: Hashable, node: Hashable, files: int = FILES_PER_NODE) -> None:
        """Reserve `files` file descriptors for a node that is about to start.

        Without a reservation, a node could run out of descriptors halfway through its start, while
        holding some that other nodes need.  Raises ProviderError if `ulimit -n` is too low for
        another node, and OSError if the open files cannot be counted.
        """
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        with self._lock:
            if not self._nodes:
                self._others = len(os.listdir("/proc/self/fd"))
            fit = max(1, (limit - self._others - RESERVED) // files)
            if limit >= 0 and len(self._nodes) >= fit and (provider, node) not in self._nodes:
                raise ProviderError(
                    f"the limit of {limit} open files is only enough for {fit} "
                    f"{'nodes' if fit > 1 else 'node'}; raise `ulimit -n`"
                )
            self._nodes.add((provider, node))

    def release(self, provider: Hashable, node: Hashable) -> None:
        """Cancel the node's reservation of file descriptors."""
        with self._lock:
            self._nodes.discard((provider, node))

    def release_all(self, provider: Hashable) -> None:
        """Cancel the reservations of file descriptors for all of this provider's nodes."""
        with self._lock:
            self._nodes = {reserved for reserved in self._nodes if reserved[0] != provider}


OPEN_FILES = OpenFileBudget()
