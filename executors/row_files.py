"""Finds the local files and folders that the cells of `row_files` name."""

import glob
import os
from collections.abc import Iterable, Iterator

from cluster_reconciler.messages.lifecycle import has_wildcard, tidy_name
from cluster_reconciler.messages.matrix import Row
from cluster_reconciler.messages.row_files import HOMES, RowFiles, value_on_node


def source_of(files: RowFiles, cell: str) -> str:
    """Return the absolute local path of what a cell names."""
    first, _, rest = cell.partition("/")
    if first in HOMES:
        cell = os.path.expanduser(f"~/{rest}")
    path = cell if cell.startswith("/") else f"{files.folder}/{cell}"
    before, dots, rest = f"{path}/".rpartition("/../")
    if dots and not _is_same_without_dots(before + dots):
        path = f"{os.path.realpath(before + dots)}/{rest}"
    return os.path.normpath(path)


def _is_same_without_dots(folder: str) -> bool:
    """Return whether `normpath` keeps the folder's meaning.  After a link, `..` leads elsewhere."""
    try:
        return os.path.samefile(folder, os.path.normpath(folder))
    except OSError:
        return False


def places_of(files: RowFiles, row: Row) -> Iterator[tuple[str, str, str]]:
    """Yield the variable, the name on the node and the local path for each cell of a row."""
    for variable, cell in files.cells_of(row).items():
        yield variable, tidy_name(value_on_node(variable, cell)), source_of(files, cell)


def with_files_of(files: RowFiles, row: Row, own: dict[str, str]) -> dict[str, str]:
    """Add a row's files to a task's `own`, which are local paths by their names on the node.

    What lies in one of the row's folders arrives with that folder, and gets no entry.  But a link
    that leads out of it gets one: in a copy it would lead nowhere, or to the original.
    """
    named = {name: source for _, name, source in places_of(files, row)}
    folders = tuple(f"{name}/" for name in named)
    found = {name: path for name, path in (own | named).items() if not name.startswith(folders)}
    for name, source in named.items():
        if not name.startswith(folders) and os.path.isdir(source):
            found.update(_link_targets(name, [os.path.realpath(source)]))
    return found


def _link_targets(name: str, way: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the name on the node and the target of each link that leads out of the folder `name`.

    `way` has the real paths of the folders that were entered, this one last.  A link that is
    broken, or leads back to or above one of them, is left out.
    """
    for folder, inner, files in os.walk(way[-1]):
        for link in filter(os.path.islink, (f"{folder}/{entry}" for entry in inner + files)):
            path = os.path.relpath(link, way[-1])
            written = os.path.normpath(os.path.join(os.path.dirname(path), os.readlink(link)))
            if written.partition("/")[0] not in {"", ".."}:
                continue
            target = os.path.realpath(link)
            if any(os.path.commonpath([target, entered]) == target for entered in way):
                continue
            if os.path.isfile(target) or os.path.isdir(target):
                yield f"{name}/{path}", target
                yield from _link_targets(f"{name}/{path}", [*way, target])


def left_out_for(copy: str, files: RowFiles, rows: Iterable[Row]) -> list[str]:
    """Return the patterns that keep the files of these rows out of a copy of the folder `copy`."""
    roots = {os.path.join(form(copy), "") for form in (os.path.abspath, os.path.realpath)}
    paths: dict[str, None] = {}
    folders = {""}
    for cell in files.cells_in(rows):
        source = source_of(files, cell)
        for root in filter(source.startswith, roots):
            path = source.removeprefix(root)
            paths[path] = None
            while (path := path.rpartition("/")[0]) not in folders:
                folders.add(path)
                # On a node, a link would be in the way of the folder that gets the task's files.
                if os.path.islink(root + path):
                    paths[path] = None
    return [glob.escape(path) if has_wildcard(path) else path for path in paths]
