"""Remembers that its budget has stopped a run, so that no restart spends the whole budget again.

The marker outlasts the run's folder and its archive, because a service manager may restart the run
forever.
"""

from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import msgspec

from cluster_reconciler.actors.runs.control.api.reports import SpendView
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, RunRecord, runs_dir
from cluster_reconciler.actors.runs.control.run_dir.projects import canonical_path
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.executors.provider import ProviderError


def mark_budget_exhausted(record: RunRecord, spend: SpendView) -> None:
    """Save a marker file which says that the run has used up its budget.  Raises OSError."""
    mark = _budget_marker_for_record(record)
    mark.parent.mkdir(0o700, exist_ok=True)
    RunFolder(mark.parent).write(mark.name, msgspec.json.encode(spend), durable=True)


def clear_budget_exhausted(record: RunRecord) -> None:
    """Delete the file that marks the run's budget as exhausted, once the run starts again."""
    with suppress(OSError):
        _budget_marker_for_record(record).unlink()


def spend_if_budget_exhausted(loaded: LoadedShape) -> SpendView | None:
    """Return the spend of the shape file's last run if it exhausted its budget, or else None."""
    with suppress(OSError, ProviderError, msgspec.DecodeError):
        mark = _budget_marker_path(loaded.shape.run_id, loaded.name or canonical_path(loaded.file))
        return msgspec.json.decode(mark.read_bytes(), type=SpendView)
    return None


def _budget_marker_for_record(record: RunRecord) -> Path:
    """Return the file that marks a budget as exhausted, for the run with this `run.json`."""
    return _budget_marker_path(record.run_id, record.name or record.owner or record.program)


def _budget_marker_path(run_id: int, owner: str) -> Path:
    """Return the path of the file that marks a run's budget as exhausted."""
    key = sha256(ascii(owner).encode()).hexdigest()[:8]
    return runs_dir().with_name("spent") / f"{run_id}-{key}.json"
