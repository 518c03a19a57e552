"""Remembers that its budget has stopped a run, so that no restart spends the whole budget again.

The marker outlasts the run's folder and its archive, because a service manager may restart the run
forever.
"""

from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import msgspec

from cluster_reconciler.actors.control.api.reports import SpendView
from cluster_reconciler.actors.control.run_dir.folder import RunFolder, RunRecord, runs_dir
from cluster_reconciler.actors.control.run_dir.projects import full_name
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.executors.provider import ProviderError


def remember_spent(record: RunRecord, spend: SpendView) -> None:
    """Write the marker for a run that has used up its budget.  Raises OSError."""
    mark = _mark_of(record)
    mark.parent.mkdir(0o700, exist_ok=True)
    RunFolder(mark.parent).write(mark.name, msgspec.json.encode(spend), durable=True)


def forget_spent(record: RunRecord) -> None:
    """Delete the marker of a run that has been started again."""
    with suppress(OSError):
        _mark_of(record).unlink()


def last_spend(loaded: LoadedShape) -> SpendView | None:
    """Return what the file's last run has spent, if its budget has stopped it, or else None."""
    with suppress(OSError, ProviderError, msgspec.DecodeError):
        mark = _mark(loaded.shape.run_id, loaded.name or full_name(loaded.file))
        return msgspec.json.decode(mark.read_bytes(), type=SpendView)
    return None


def _mark_of(record: RunRecord) -> Path:
    return _mark(record.run_id, record.name or record.owner or record.program)


def _mark(run_id: int, owner: str) -> Path:
    key = sha256(ascii(owner).encode()).hexdigest()[:8]
    return runs_dir().with_name("spent") / f"{run_id}-{key}.json"
