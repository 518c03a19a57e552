"""Keeps each distinct list of software once, in `.results/software/`, under its digest."""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from cluster_reconciler.executors.origins import SOFTWARE
from cluster_reconciler.executors.support.synced import write_atomically
from cluster_reconciler.messages.lives import Software

BYTES_MAX = 2**20


def read_package_versions(homes: Iterable[str], digest: str) -> Software | None:
    """Read the package versions with this hash from any of the folders, or return None."""
    if not digest.isalnum():
        return None
    for home in homes:
        file = Path(home, SOFTWARE, f"{digest}.json")
        with suppress(OSError, ValueError, RecursionError, msgspec.DecodeError):
            if file.is_file() and file.stat().st_size <= BYTES_MAX:
                software = msgspec.json.decode(file.read_bytes(), type=Software)
                if software.digest == digest:
                    return software
    return None


def save_package_versions(home: str, software: Software) -> None:
    """Save a job's package versions in `home`, unless they are there intact.  Raises OSError."""
    digest = software.digest
    if read_package_versions([home], digest) is None:
        content = msgspec.json.encode(software, order="deterministic")
        write_atomically(Path(home, SOFTWARE, f"{digest}.json"), content + b"\n")
