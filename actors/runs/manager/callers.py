"""Keeps the open matrix of a `ClusterExecutor` open for as long as its program lives.

The program cannot do that itself, because Ctrl-Z, a debugger or a long call into C halts all its
threads.  But it holds a lock on the folder with its pickled calls.
"""

import os
import time
from collections.abc import Iterator

from cluster_reconciler.executors.node.machine import is_locked
from cluster_reconciler.messages import ClusterShape

RENEW_S = 60.0


class OpenMatrixRenewal:
    """Decides when to reset the idle timeout of a `ClusterExecutor`'s open matrix, so that the
    matrix stays open while the user's program is alive.
    """

    def __init__(self) -> None:
        self._checked_at: dict[str, float] = {}

    def groups_to_renew(self, shape: ClusterShape) -> Iterator[str]:
        """Yield the groups whose open matrix should have its idle timeout reset now, because the
        `ClusterExecutor` that adds their rows is still alive.
        """
        # Use the wall clock, because the monotonic clock stops while a laptop sleeps.
        now = time.time()
        for group in shape.groups:
            if not (group.open_matrix and group.boot.lifecycle):
                continue
            every_s = min(RENEW_S, group.open_time.total_seconds() / 10)
            if abs(now - self._checked_at.get(group.group_id, 0)) >= every_s:
                self._checked_at[group.group_id] = now
                files = group.boot.lifecycle.task_inputs.values()
                if any(is_locked(os.path.dirname(file)) for file in files):
                    yield group.group_id
