"""Compares the tasks of a run with the rows that the tables of its matrices have now."""

import os
from collections.abc import Iterable, Mapping

from msgspec import Struct

from cluster_reconciler.executors.support.text import join_first_few, printable, shortened
from cluster_reconciler.messages import RunNodeGroupSpec
from cluster_reconciler.messages.matrix import Rows, row_text
from cluster_reconciler.messages.records import TaskKey, task_key
from cluster_reconciler.messages.verdicts import Cancelled, Done, RowRemoved, Stale, Verdict


class TableEdit(Struct, frozen=True):
    """The rows that were added to or removed from a sweep's table file since its tasks were made.

    An edited row counts as both removed and added.
    """

    group: str
    table: str
    removed: frozenset[TaskKey]
    added: tuple[Mapping[str, str], ...]

    def mark_removed_rows_stale(
        self, verdicts: Mapping[TaskKey, Verdict]
    ) -> dict[TaskKey, Verdict]:
        """Mark as stale the results of tasks whose rows were removed from the sweep's table.

        `verdicts` says whether each task is done, stale or cancelled.  Return only the changed
        entries.  A pruned trial stays cancelled, but gains the removal as a reason.
        """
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

    def added_rows_notice(self) -> str:
        """Return the notice that names the added rows."""
        rows = join_first_few([shortened(row_text(row)) for row in self.added], 3)
        return printable(
            f"{self.group} has no task yet for {rows}; "
            f"`up --stale` adds tasks for the new rows of {self.table}, "
            "as does `apply` while the run is up"
        )


def compare_table_with_tasks(
    group: RunNodeGroupSpec, tasks: Iterable[TaskKey], rows: Rows
) -> TableEdit:
    """Compare the `tasks` that a run has of this group with the present `rows` of its table."""
    old = frozenset(tasks)
    new = {task_key(group.group_id, "", row): row for row in rows}
    return TableEdit(
        group.group_id,
        printable(os.path.basename(group.boot.matrix_table)),
        # A program can add rows to an open matrix, and those rows are never in the table.  So a
        # task that is missing from the table does not count as removed.
        removed=frozenset() if group.open_matrix else old.difference(new),
        added=tuple(row for task, row in new.items() if task not in old),
    )
