"""Says where a task finds the files that the values of its row name.

A *cell* is the value of one of the variables in `row_files`, as the user has written it.
"""

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from cluster_reconciler.messages.matrix import Row

HOMES = "~", "$HOME", "${HOME}"
_ROOTS = "", *HOMES


class RowFiles(Struct, frozen=True, gc=False):
    """The `row_files` setting: the matrix variables whose values are paths of files or folders to
    upload for each task.
    """

    variables: tuple[str, ...]
    folder: str
    """The absolute local path at which relative cells begin."""

    def paths_in_row(self, row: Mapping[str, str]) -> Row:
        """Return the row's file paths by variable name, leaving out empty values."""
        return {name: row[name] for name in self.variables if row.get(name)}

    def paths_in_rows(self, rows: Iterable[Mapping[str, str]]) -> tuple[str, ...]:
        """Return the distinct file paths that these rows name."""
        cells = (row.get(name) for row in rows for name in self.variables)
        return tuple(dict.fromkeys(filter(None, cells)))


def row_file_path_on_node(variable: str, cell: str) -> str:
    """Return the path on the node for `cell`, a local path that a matrix row gives for
    `variable`.
    """
    parts = cell.split("/")
    if parts[0] not in _ROOTS and ".." not in parts:
        return cell
    names = [part for part in parts if part not in {"", ".", ".."}]
    return "/".join([variable, *names[-1:]])


def row_with_node_paths(row: Row, variables: Sequence[str]) -> Row:
    """Return the matrix row with the local file paths in `variables` replaced by their paths on the
    node.
    """
    if not variables:
        return row
    return row | {
        name: row_file_path_on_node(name, row[name]) for name in variables if row.get(name)
    }
