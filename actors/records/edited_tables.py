"""Compares the tasks of a recorded run with the rows that the tables of its matrices have now."""

import os
from collections.abc import Iterator, Mapping

from msgspec import Struct

from cluster_reconciler.executors.text import printable, shortened, some
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.freshness import Wanted
from cluster_reconciler.messages.matrix import row_text
from cluster_reconciler.messages.records import TaskKey, task_key
from cluster_reconciler.messages.verdicts import Done, RowRemoved, Stale, Verdict


class TableEdit(Struct, frozen=True):
    """Says how a group's table differs from its tasks.  An edited row is removed and added."""

    group: str
    table: str
    removed: frozenset[TaskKey]
    added: tuple[Mapping[str, str], ...]

    def outdated(self, verdicts: Mapping[TaskKey, Verdict]) -> dict[TaskKey, Verdict]:
        """Return a new verdict for each success whose row was removed."""
        stale: dict[TaskKey, Verdict] = {}
        for task in self.removed:
            match verdicts[task]:
                case Done():
                    stale[task] = Stale((RowRemoved(self.table),))
                case Stale(reasons):
                    stale[task] = Stale((RowRemoved(self.table), *reasons))
        return stale

    def notice(self) -> str:
        """Return the notice that names the added rows."""
        rows = some([shortened(row_text(row)) for row in self.added], 3)
        return printable(
            f"{self.group} has no task yet for {rows}; "
            f"`up --stale` adds tasks for the new rows of {self.table}"
        )


def table_edits(recorded: Mapping[str, Wanted], shape: ClusterShape) -> Iterator[TableEdit]:
    """Compare each recorded group whose `matrix` is a table in the present `shape`."""
    for group in shape.groups:
        name = group.group_id
        lifecycle = group.boot.lifecycle
        if name not in recorded or not (lifecycle and lifecycle.matrix_table):
            continue
        tasks = frozenset(recorded[name].tasks)
        rows = {task_key(name, node, row): row for node, row in shape.tasks_of(group).items()}
        yield TableEdit(
            name,
            printable(os.path.basename(lifecycle.matrix_table)),
            # The rows that a program has added were never in the table.
            removed=frozenset() if group.open_matrix else tasks.difference(rows),
            added=tuple(row for task, row in rows.items() if task not in tasks),
        )
