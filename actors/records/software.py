"""Keeps each distinct list of software once, in `.results/software/`, under its digest."""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from cluster_reconciler.executors.origins import SOFTWARE
from cluster_reconciler.executors.synced import write_whole
from cluster_reconciler.messages.lives import Software

BYTES_MAX = 2**20


def read_software(homes: Iterable[str], digest: str) -> Software | None:
    """Return the software with this digest, or None if no home has an intact list of it."""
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


def keep_software(home: str, software: Software) -> None:
    """Write the list to this home, unless it is there and intact.  Raises OSError."""
    digest = software.digest
    if read_software([home], digest) is None:
        content = msgspec.json.encode(software, order="deterministic")
        write_whole(Path(home, SOFTWARE, f"{digest}.json"), content + b"\n")
