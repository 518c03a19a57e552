"""Tells when a command has shown no sign of life for its `silence_limit`.

A sign of life is a byte of output, or a change of a watched file.  `docker/scripts/silence.py`
follows the same rule.
"""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import islice

from cluster_reconciler.executors.node.globs import glob_covers, may_match_in, path_parts
from cluster_reconciler.executors.node.loop import NEVER

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Iterator

STEP_S = 1.0
"""The most seconds that count between two ticks.  In a longer gap this process has not run, and
neither has the command, if their machine or their Slurm job was suspended.
"""
SCANS = 20
"""How often the files are scanned within the limit.  None is scanned while output comes."""
ENTRIES_PER_TICK = 100
"""A scan goes on in small parts, so that a large folder cannot hold back the keeper's heartbeat."""


class SilenceWatch:
    """Detects that a command has neither printed nor changed a watched file for too long."""

    def __init__(self, seconds: float, folder: str, globs: list[str]) -> None:
        """Watch the files in `folder` that `globs` cover.  The count begins with the first tick."""
        self.is_over = False
        self._limit = seconds
        self._folder = folder
        self._globs = globs
        self._has_heard = True
        self._ticked_at = 0.0
        self._silent = 0.0
        self._scan_at = 0.0
        """The count of silent seconds at which the next scan begins."""
        self._scan: Iterator[int] | None = None
        self._sum = 0
        """The sum of the hashes that the present scan has yielded so far."""
        self._last_sum = 0

    def record_output(self, _output: bytes) -> None:
        """Note that the command has printed something."""
        self._has_heard = True

    def tick(self, now: float) -> float:
        """Update how long the command has been inactive, and scan its watched files if that is due.
        Return the seconds until this should be called again.
        """
        if self.is_over:
            return NEVER
        self._silent += min(now - self._ticked_at, STEP_S)
        self._ticked_at = now
        if self._has_heard:
            self._has_heard = False
            self._reset_silence()
        if self._silent < self._scan_at:
            return min(STEP_S, self._scan_at - self._silent)
        self._scan_next_files()
        return 0.0

    def _reset_silence(self) -> None:
        """Restart the count of seconds in which the command has neither printed anything nor
        changed a watched file.
        """
        self._silent = 0.0
        self._scan = None
        self._scan_at = self._limit / SCANS

    def _scan_next_files(self) -> None:
        """Scan the next batch of watched files.  After the last, check whether any has changed."""
        if self._scan is None:
            self._scan = _path_hashes(self._folder, self._globs)
            self._sum = 0
        hashes = list(islice(self._scan, ENTRIES_PER_TICK))
        self._sum += sum(hashes)
        if hashes:
            return
        # Detect file changes by comparing with the previous scan.  Comparing mtimes with the clock
        # would fail if the clock jumps, or differs from a file server's.
        if self._sum != self._last_sum:
            self._last_sum = self._sum
            self._reset_silence()
        elif self._scan_at >= self._limit:
            self.is_over = True
        else:
            self._scan = None
            self._scan_at = min(self._silent + self._limit / SCANS, self._limit)


def _path_hashes(folder: str, globs: list[str]) -> Iterator[int]:
    """Yield a hash of (path, size, mtime) for each path in `folder` that matches a glob.

    Yield 0 for every other visited path, so that the caller can limit the work per step.
    """
    for glob in globs:
        parts = path_parts(glob)
        # Do not follow symlinks at or below the depth of `**`.  That wildcard matches any depth, so
        # a cycle of symlinks would make the scan endless.
        named_depth = parts.index("**") if "**" in parts else len(parts)
        waiting = [""]
        while waiting:
            parent = waiting.pop()
            with suppress(OSError), os.scandir(os.path.join(folder, parent)) as entries:
                for entry in entries:
                    path = os.path.join(parent, entry.name)
                    state = 0
                    with suppress(OSError):
                        is_folder = entry.is_dir(follow_symlinks=path.count("/") < named_depth)
                        if is_folder and may_match_in(glob, path):
                            waiting.append(path)
                        if glob_covers(glob, path):
                            info = entry.stat()
                            state = hash((path, info.st_size, info.st_mtime_ns))
                    yield state
