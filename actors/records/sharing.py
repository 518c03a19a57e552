"""Lets the records of a group with `row_files` share their equal parts, to save memory.

That makes reading them slower by half, so other groups, which need less memory, are left alone.
"""

from operator import attrgetter
from sys import intern

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.records.format import GroupRecord, StartRecord
from cluster_reconciler.messages.matrix import Row
from cluster_reconciler.messages.records import JobRecord


class _CommonFields:
    """Shares some fields between consecutive structs, for as long as all of those are equal."""

    def __init__(self, *names: str) -> None:
        self._names = names
        self._values_of = attrgetter(*names)
        self._values: tuple[object, ...] = ()
        self._fields: dict[str, object] = {}

    def of(self, struct: Struct) -> dict[str, object]:
        """Return the struct's fields by name, as the previous struct's objects if possible."""
        values = self._values_of(struct)
        if values != self._values:
            self._values = values
            self._fields = dict(zip(self._names, values, strict=True))
        return self._fields


class Sharing:
    """Replaces the parts of each record with the equal ones of earlier records."""

    def __init__(self) -> None:
        self._rows: dict[str, Row] = {}
        self._empty: dict[str, object] = {}
        self._of_job = _CommonFields(
            "run", "start", "group", "provider", "command", "env", "inputs", "count", "not_finite"
        )
        self._of_origin = _CommonFields("code", "command", "settings", "provider", "after")

    def compact(self, record: StartRecord | JobRecord) -> StartRecord | JobRecord:
        """Return an equal record that needs less memory."""
        if isinstance(record, StartRecord):
            return replace(record, groups=tuple(map(self._group, record.groups)))
        if record.outcome == "succeeded" and record.node in self._rows:
            return self._task(record)
        return record

    def _task(self, job: JobRecord) -> JobRecord:
        return replace(
            job,
            node=intern(job.node),
            outputs=intern(job.outputs),
            software=intern(job.software),
            result_id=job.files if job.result_id == job.files else job.result_id,
            values=self._row(job.node, job.values),
            numbers=job.numbers or self._empty,
            extremes=job.extremes or self._empty,
            made_from=replace(job.made_from, **self._of_origin.of(job.made_from)),
            **self._of_job.of(job),
        )

    def _group(self, group: GroupRecord) -> GroupRecord:
        if not group.row_files:
            return group
        tasks = {intern(node): self._row(node, row) for node, row in group.tasks.items()}
        rows = (self._row(f"{group.name}-{number}", row) for number, row in enumerate(group.rows))
        same_cell = {cell: cell for cell in group.row_files.cells_in(tasks.values())}
        left_out = tuple(same_cell.get(path, path) for path in group.left_out)
        return replace(group, tasks=tasks, rows=tuple(rows), left_out=left_out)

    def _row(self, node: str, row: Row) -> Row:
        known = self._rows.setdefault(node, row)
        is_same = known == row and [*known] == [*row]  # Tables show the names in this order.
        return known if is_same else row
