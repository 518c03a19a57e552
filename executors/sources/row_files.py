"""Finds the local files and folders that the cells of `row_files` name."""

import glob
import os
from collections.abc import Iterable, Iterator

from cluster_reconciler.executors.sources.input_links import InputLinks
from cluster_reconciler.messages.lifecycle import has_wildcard, normalize_input_name
from cluster_reconciler.messages.matrix import Row
from cluster_reconciler.messages.row_files import HOMES, RowFiles, row_file_path_on_node


def absolute_row_file_path(files: RowFiles, cell: str) -> str:
    """Return the absolute local path for `cell`, a matrix value that names a file or folder."""
    first, _, rest = cell.partition("/")
    if first in HOMES:
        cell = os.path.expanduser(f"~/{rest}")
    path = cell if cell.startswith("/") else f"{files.folder}/{cell}"
    before, dots, rest = f"{path}/".rpartition("/../")
    if dots and not _is_safe_to_normalize(before + dots):
        path = f"{os.path.realpath(before + dots)}/{rest}"
    return os.path.normpath(path)


def _is_safe_to_normalize(folder: str) -> bool:
    """Return whether `normpath` keeps the folder's meaning.  After a link, `..` leads elsewhere."""
    try:
        return os.path.samefile(folder, os.path.normpath(folder))
    except OSError:
        return False


def row_file_locations(files: RowFiles, row: Row) -> Iterator[tuple[str, str, str]]:
    """Yield the variable, the path on the node and the local path of each file that a matrix row
    names.
    """
    for variable, cell in files.paths_in_row(row).items():
        yield (
            variable,
            normalize_input_name(row_file_path_on_node(variable, cell)),
            absolute_row_file_path(files, cell),
        )


def with_row_files(
    files: RowFiles, row: Row, own: dict[str, str], secret_files: Iterable[str] = ()
) -> dict[str, str]:
    """Return a task's files to upload, `own`, plus the files that its matrix row names.  Both map
    paths on the node to local paths.

    A file inside one of the row's folders gets no entry, because it is uploaded with that folder.
    A symlink that points outside the folder does get one: a copy of the link would be broken, or
    point to the original file.  A link to secrets, such as one of `secret_files`, gets none.
    """
    named = {name: source for _, name, source in row_file_locations(files, row)}
    folders = tuple(f"{name}/" for name in named)
    found = {name: path for name, path in (own | named).items() if not name.startswith(folders)}
    is_secret = InputLinks({}, secret_files).is_secret
    for name, source in named.items():
        if not name.startswith(folders) and os.path.isdir(source):
            targets = _external_link_targets(name, [os.path.realpath(source)])
            found.update((path, at) for path, at in targets if not is_secret(os.stat(at)))
    return found


def _external_link_targets(name: str, way: list[str]) -> Iterator[tuple[str, str]]:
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
                yield from _external_link_targets(f"{name}/{path}", [*way, target])


def copy_exclusions(copy: str, files: RowFiles, rows: Iterable[Row]) -> list[str]:
    """Return the patterns that exclude the input files named in a sweep's `rows` when the code
    folder `copy` is sent to nodes.  Each task gets its own files separately.
    """
    roots = {os.path.join(form(copy), "") for form in (os.path.abspath, os.path.realpath)}
    paths: dict[str, None] = {}
    folders = {""}
    for cell in files.paths_in_rows(rows):
        source = absolute_row_file_path(files, cell)
        for root in filter(source.startswith, roots):
            path = source.removeprefix(root)
            paths[path] = None
            while (path := path.rpartition("/")[0]) not in folders:
                folders.add(path)
                # If a parent folder is a symlink, leave that link out of the `copy` upload too.
                # The node needs a real folder at the same path for the task's files.
                if os.path.islink(root + path):
                    paths[path] = None
    return [glob.escape(path) if has_wildcard(path) else path for path in paths]
