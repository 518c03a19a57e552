"""Finds the software with which a job's command runs, for the report of its end."""

from __future__ import annotations

import os
import zlib
from binascii import b2a_base64
from contextlib import suppress

from cluster_reconciler.executors.node.environments.marker import BUILT_FILE, package_listing
from cluster_reconciler.executors.node.environments.software import (
    REPORT_FILE,
    refresh_version_report,
)
from cluster_reconciler.executors.node.keeper.logs import try_write_atomically
from cluster_reconciler.executors.node.machine import (
    SYNCED_FILE,
    python_environment_path,
    read_file,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from cluster_reconciler.executors.node.keeper.streams import SecretMask

REPORTED_FILE = "reported.list"
"""The file in an environment that names the packages which it had when its report was refreshed."""
REPORT_BYTES_MAX = 256 * 1024


def mark_package_report_outdated(folder: str) -> None:
    """Invalidate the saved list of package versions in the node's Python environment, so that the
    list is rebuilt when the next command starts.

    Comparing file names would not reveal that `setup` has installed another commit of a package.
    """
    if environment := python_environment_path(folder):
        try_write_atomically(os.path.join(environment, REPORTED_FILE), b"unknown")


class UsedSoftware:
    """The Python and package versions that a node's environment had when its command started."""

    def __init__(self, folder: str) -> None:
        self._environment = python_environment_path(folder)
        self._synced = os.path.join(folder, SYNCED_FILE)
        self._packages = self._report = b""
        if self._environment:
            # A failure to prepare the report must not stop the job.
            with suppress(OSError):
                self._packages = package_listing(self._environment)
                if self._packages != (
                    self._read_environment_file(REPORTED_FILE)
                    or self._read_environment_file(BUILT_FILE)
                ):
                    refresh_version_report(self._environment)
                    try_write_atomically(
                        os.path.join(self._environment, REPORTED_FILE), self._packages
                    )
                self._report = self._read_environment_file(REPORT_FILE)

    def packed_report(self, mask: SecretMask) -> str:
        """Return the list of package versions that the command ran with, compressed and in Base64.

        Return "" if the list is missing or too large, or if the command may have used other
        packages.
        """
        # Report nothing if the node has run `uv sync`.  `uv run` then uses the project's `.venv`
        # instead of the environment that this report describes.
        if read_file(self._synced):
            return ""
        with suppress(OSError):
            is_usable = 0 < len(self._report) <= REPORT_BYTES_MAX
            if is_usable and package_listing(self._environment) == self._packages:
                return b2a_base64(zlib.compress(mask(self._report)), newline=False).decode()
        return ""

    def _read_environment_file(self, name: str) -> bytes:
        """Return the contents of the file `name` in the node's Python environment, or b""."""
        return read_file(os.path.join(self._environment, name))
