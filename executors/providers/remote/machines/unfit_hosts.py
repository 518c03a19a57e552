"""Remembers the hosts that could not run a node, so that new machines stay off them."""

import time
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote, unquote

from cluster_reconciler.messages import RunId

UNFIT_S = 3600.0
"""The seconds for which new machines stay off a host that could not run a node."""


class RecentlyFailedHosts:
    """Remembers the hosts that could not run a node, so that the run avoids them for a while.

    The list is also saved in `folder`, for the run's next reconciler.  Thread-safe.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self._folder = folder
        self._since: dict[str, float] = {}
        with suppress(OSError):
            for file in folder.iterdir() if folder else ():
                self._since[unquote(file.name)] = since = file.stat().st_mtime
                if time.time() > since + UNFIT_S:
                    file.unlink(missing_ok=True)

    def add(self, run_id: RunId, host: str) -> None:
        """Record that `host` has just failed to run a node of this run."""
        key = f"{run_id}.{host}"
        self._since[key] = time.time()
        if self._folder:
            with suppress(OSError):
                self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
                (self._folder / quote(key, safe="")).touch()

    def hosts_to_avoid(self, run_id: RunId) -> set[str]:
        """Return the hosts that the run's new machines should avoid."""
        recent = (key for key, at in self._since.copy().items() if time.time() < at + UNFIT_S)
        return {key.partition(".")[2] for key in recent if key.startswith(f"{run_id}.")}
