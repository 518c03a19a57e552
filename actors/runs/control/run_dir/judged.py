"""Joins a status with what the records add to it."""

from pathlib import Path

from msgspec import Struct

from cluster_reconciler.actors.runs.control.api.reports import RunStatus
lazy from cluster_reconciler.actors.results.logs.scalars import PrintedMetrics
lazy from cluster_reconciler.actors.results.records.summary import Summary


class StatusWithStaleness(Struct, frozen=True):
    """Holds a run's status with stale results marked, and the metrics that its jobs reported."""

    status: RunStatus
    summaries: "dict[str, Summary]" = {}
    """The recorded summaries, by node name.  Each counts if its file is gone, or it has a fault."""
    warnings: tuple[str, ...] = ()
    logs: dict[str, Path] = {}
    """The folders of the logs that are no longer in the run's folder, by node name."""
    printed: "dict[str, PrintedMetrics]" = {}
    """The recorded `scalars`, by node name.  They count if the log is gone."""
    absent_summaries: dict[str, str] = {}
    """The `absent_summary` of the records that are only in memory, by node name."""
    is_complete: bool = False
    """Whether `summaries` stands for all ended jobs, whose files and records then stay unread."""
    folders: dict[str, str | None] = {}
    """Where the records find each job's outputs, by node name.  Unlike a folder's label, they also
    know a copy of the project, and files that were overwritten.
    """
