"""Lets the records of a group with `row_files` share their equal parts, to save memory.

That makes reading them slower by half, so other groups, which need less memory, are left alone.
"""

from operator import attrgetter
from sys import intern

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.results.records.format import GroupRecord, StartRecord
from cluster_reconciler.messages.matrix import Row
from cluster_reconciler.messages.records import JobRecord


class _FieldInterner:
    """Saves memory by letting consecutive structs share the objects of their equal fields."""

    def __init__(self, *names: str) -> None:
        self._names = names
        self._values_of = attrgetter(*names)
        self._values: tuple[object, ...] = ()
        self._fields: dict[str, object] = {}

    def shared_fields(self, struct: Struct) -> dict[str, object]:
        """Return the struct's selected fields as a dict.

        If they equal those of the previous struct, return the previous objects, to save memory.
        """
        values = self._values_of(struct)
        if values != self._values:
            self._values = values
            self._fields = dict(zip(self._names, values, strict=True))
        return self._fields


class RecordInterner:
    """Saves memory by making records share their equal values, as `sys.intern` does for strings."""

    def __init__(self) -> None:
        self._rows: dict[str, Row] = {}
        self._empty: dict[str, object] = {}
        self._of_job = _FieldInterner(
            "run", "start", "group", "provider", "command", "env", "inputs", "count", "not_finite"
        )
        self._of_origin = _FieldInterner(
            "code", "command", "settings", "provider", "after", "accepted"
        )

    def intern_record(self, record: StartRecord | JobRecord) -> StartRecord | JobRecord:
        """Return an equal record that needs less memory."""
        if isinstance(record, StartRecord):
            return replace(record, groups=tuple(map(self._intern_group_record, record.groups)))
        if record.outcome == "succeeded" and record.node in self._rows:
            return self._intern_job_record(record)
        return record

    def _intern_job_record(self, job: JobRecord) -> JobRecord:
        """Return an equal job record that saves memory by sharing values with other records."""
        return replace(
            job,
            node=intern(job.node),
            outputs=intern(job.outputs),
            software=intern(job.software),
            result_id=job.files if job.result_id == job.files else job.result_id,
            values=self._intern_row(job.node, job.values),
            numbers=job.numbers or self._empty,
            extremes=job.extremes or self._empty,
            made_from=replace(job.made_from, **self._of_origin.shared_fields(job.made_from)),
            **self._of_job.shared_fields(job),
        )

    def _intern_group_record(self, group: GroupRecord) -> GroupRecord:
        """Return an equal group record that saves memory by sharing equal names, rows and paths."""
        if not group.row_files:
            return group
        tasks = {intern(node): self._intern_row(node, row) for node, row in group.tasks.items()}
        rows = (
            self._intern_row(f"{group.name}-{number}", row) for number, row in enumerate(group.rows)
        )
        same_cell = {cell: cell for cell in group.row_files.paths_in_rows(tasks.values())}
        left_out = tuple(same_cell.get(path, path) for path in group.left_out)
        return replace(group, tasks=tasks, rows=tuple(rows), left_out=left_out)

    def _intern_row(self, node: str, row: Row) -> Row:
        """Return the node's cached matrix row if it equals `row`, to save memory, or else `row`."""
        known = self._rows.setdefault(node, row)
        # Compare the order of the keys too, because tables show their columns in that order.
        is_same = known == row and [*known] == [*row]
        return known if is_same else row
