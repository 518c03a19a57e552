"""Says where a task finds the files that the values of its row name.

A *cell* is the value of one of the variables in `row_files`, as the user has written it.
"""

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from cluster_reconciler.messages.matrix import Row

HOMES = "~", "$HOME", "${HOME}"
_ROOTS = "", *HOMES


class RowFiles(Struct, frozen=True, gc=False):
    """Says which values of a `matrix` name a file or folder that belongs to their row."""

    variables: tuple[str, ...]
    folder: str
    """The absolute local path at which relative cells begin."""

    def cells_of(self, row: Mapping[str, str]) -> Row:
        """Return the cells of a row by their variables.  An empty one names nothing."""
        return {name: row[name] for name in self.variables if row.get(name)}

    def cells_in(self, rows: Iterable[Mapping[str, str]]) -> tuple[str, ...]:
        """Return the distinct cells of these rows."""
        cells = (row.get(name) for row in rows for name in self.variables)
        return tuple(dict.fromkeys(filter(None, cells)))


def value_on_node(variable: str, cell: str) -> str:
    """Return the path at which a task finds what the cell names."""
    parts = cell.split("/")
    if parts[0] not in _ROOTS and ".." not in parts:
        return cell
    names = [part for part in parts if part not in {"", ".", ".."}]
    return "/".join([variable, *names[-1:]])


def values_on_node(row: Row, variables: Sequence[str]) -> Row:
    """Return a row's values as its task gets them, given the variables of `row_files`."""
    if not variables:
        return row
    return row | {name: value_on_node(name, row[name]) for name in variables if row.get(name)}
