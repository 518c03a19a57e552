"""Finds the software with which a job's command runs, for the report of its end."""

from __future__ import annotations

import os
import zlib
from binascii import b2a_base64
from contextlib import suppress

from cluster_reconciler.executors.node.environments.marker import BUILT_FILE, packages_in
from cluster_reconciler.executors.node.environments.software import REPORT_FILE, refresh_report
from cluster_reconciler.executors.node.keeper.logs import replace_file
from cluster_reconciler.executors.node.machine import SYNCED_FILE, environment_of, read_file

TYPE_CHECKING = False
if TYPE_CHECKING:
    from cluster_reconciler.executors.node.keeper.streams import Mask

REPORTED_FILE = "reported.list"
"""The file in an environment that names the packages which it had when its report was refreshed."""
REPORT_BYTES_MAX = 256 * 1024


def expect_changes(folder: str) -> None:
    """Make the next command of the node in `folder` refresh the report of its environment.

    A setup may install another commit of a package, which changes the name of no file.
    """
    if environment := environment_of(folder):
        replace_file(os.path.join(environment, REPORTED_FILE), b"unknown")


class UsedSoftware:
    """Holds the report of a node's environment, as it was when the command started."""

    def __init__(self, folder: str) -> None:
        self._environment = environment_of(folder)
        self._synced = os.path.join(folder, SYNCED_FILE)
        self._packages = self._report = b""
        if self._environment:
            with suppress(OSError):  # The job matters more than its report.
                self._packages = packages_in(self._environment)
                if self._packages != (self._read(REPORTED_FILE) or self._read(BUILT_FILE)):
                    refresh_report(self._environment)
                    replace_file(os.path.join(self._environment, REPORTED_FILE), self._packages)
                self._report = self._read(REPORT_FILE)

    def packed(self, mask: Mask) -> str:
        """Return the report for an `End`, or "" if the command may have used other packages."""
        if read_file(self._synced):  # `uv run` has then used the node's own `.venv`.
            return ""
        with suppress(OSError):
            is_usable = 0 < len(self._report) <= REPORT_BYTES_MAX
            if is_usable and packages_in(self._environment) == self._packages:
                return b2a_base64(zlib.compress(mask(self._report)), newline=False).decode()
        return ""

    def _read(self, name: str) -> bytes:
        return read_file(os.path.join(self._environment, name))
