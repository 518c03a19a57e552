"""Compares the tasks of a run with the rows that the tables of its matrices have now."""

import os
from collections.abc import Iterable, Mapping

from msgspec import Struct

from cluster_reconciler.executors.text import printable, shortened, some
from cluster_reconciler.messages import RunNodeGroupSpec
from cluster_reconciler.messages.matrix import Rows, row_text
from cluster_reconciler.messages.records import TaskKey, task_key
from cluster_reconciler.messages.verdicts import Cancelled, Done, RowRemoved, Stale, Verdict


class TableEdit(Struct, frozen=True):
    """Says how a group's table differs from its tasks.  An edited row is removed and added."""

    group: str
    table: str
    removed: frozenset[TaskKey]
    added: tuple[Mapping[str, str], ...]

    def outdated(self, verdicts: Mapping[TaskKey, Verdict]) -> dict[TaskKey, Verdict]:
        """Return a new verdict for each success or pruned trial whose row was removed."""
        stale: dict[TaskKey, Verdict] = {}
        for task in self.removed:
            match verdicts.get(task):
                case Done():
                    stale[task] = Stale((RowRemoved(self.table),))
                case Stale(reasons):
                    stale[task] = Stale((RowRemoved(self.table), *reasons))
                case Cancelled(reasons, is_pruned=True):
                    stale[task] = Cancelled((RowRemoved(self.table), *reasons), is_pruned=True)
        return stale

    def notice(self) -> str:
        """Return the notice that names the added rows."""
        rows = some([shortened(row_text(row)) for row in self.added], 3)
        return printable(
            f"{self.group} has no task yet for {rows}; "
            f"`up --stale` adds tasks for the new rows of {self.table}, "
            "as does `apply` while the run is up"
        )


def table_edit(group: RunNodeGroupSpec, tasks: Iterable[TaskKey], rows: Rows) -> TableEdit:
    """Compare the `tasks` that a run has of this group with the present `rows` of its table."""
    old = frozenset(tasks)
    new = {task_key(group.group_id, "", row): row for row in rows}
    return TableEdit(
        group.group_id,
        printable(os.path.basename(group.boot.matrix_table)),
        # The rows that a program has added were never in the table.
        removed=frozenset() if group.open_matrix else old.difference(new),
        added=tuple(row for task, row in new.items() if task not in old),
    )
