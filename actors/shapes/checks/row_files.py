"""Checks the files that `row_files` gives to single rows, and suggests that key where it fits."""

import os
import re
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import permutations
from unicodedata import normalize

from msgspec import Struct

from cluster_reconciler.actors.shapes.faults import LoggedNotice
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.actors.shapes.syntax.table import BadTable, read_table
from cluster_reconciler.executors import copied_files
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.kinds.paths import full_path
from cluster_reconciler.executors.matrix_files import RESERVED
from cluster_reconciler.executors.named_inputs import content_of
from cluster_reconciler.executors.node.globs import covers, may_match_in
from cluster_reconciler.executors.row_files import places_of
from cluster_reconciler.executors.text import printable, quoted
from cluster_reconciler.messages import Lifecycle
from cluster_reconciler.messages.lifecycle import folder_name, has_wildcard, tidy_name
from cluster_reconciler.messages.matrix import Row
from cluster_reconciler.messages.row_files import RowFiles

ROWS_TRIED = 20
_WINDOWS_ROOT = re.compile(r"[A-Za-z]:[\\/]|\\\\")


class _Problem(Struct, frozen=True):
    """Says what is wrong with one cell.  `cause` goes on from "the cell, which"."""

    row: int
    variable: str
    cause: str
    remedy: str


def judge_row_files(
    document: Document,
    path: Path,
    groups: dict[Path, GroupTable],
    takes_over: Callable[[], bool],
) -> None:
    """Check that each task of the group at `path` can get the files that its row names.

    For a takeover a missing file is only a notice, since the run's machines need a reconciler.
    """
    group = groups[path]
    files = group.boot.row_files
    assert files is not None
    unusable = [*_unreadable(document, group, files), *_holding_outputs(group, files)]
    for key_path, cause, remedy in _worded(document, path, group, unusable):
        if takes_over():
            document.notice(key_path, f"{cause}; {remedy}")
        else:
            document.conflict(key_path, cause, remedy)
    clashes = [*_clashes(document, group, files, [*groups.values()])]
    for key_path, cause, remedy in _worded(document, path, group, clashes):
        document.conflict(key_path, cause, remedy)


def suggest_row_files(document: Document, path: Path, group: GroupTable) -> None:
    """Add a notice if the cells of a table name different files in one of the group's `inputs`."""
    for name, source in group.of_lifecycle("inputs").items():
        folder = full_path(document.file, source)
        named: dict[str, set[str]] = {}
        for row in group.matrix[:ROWS_TRIED]:
            for variable, cell in row.items():
                inside = tidy_name(cell).removeprefix(f"{tidy_name(name)}/")
                if inside and os.path.exists(f"{folder}/{inside}"):
                    named.setdefault(variable, set()).add(inside)
        least = min(len(group.matrix), 2)
        if variables := [variable for variable in named if len(named[variable]) >= least]:
            text = (
                f"the table names files of the input {quoted(name)}, so one new or edited file "
                "repeats all rows; to give each row only its own, write their paths in the cells, "
                f"and row_files = [{', '.join(map(quoted, variables))}] in place of that input"
            )
            document.caution((*path, "matrix"), printable(text), LoggedNotice)


def _unreadable(document: Document, group: GroupTable, files: RowFiles) -> Iterator[_Problem]:
    seen: set[str] = set()
    for number, row in enumerate(group.matrix):
        for variable, _, source in places_of(files, row):
            cell = row[variable]
            if cell not in seen and (why := _why_unreadable(document, cell, source)):
                yield _Problem(number, variable, *why)
            seen.add(cell)


def _why_unreadable(document: Document, cell: str, source: str) -> tuple[str, str] | None:
    try:
        mode = os.stat(source).st_mode
    except UnicodeError:
        return "has letters that this locale lacks", "set LC_ALL=C.UTF-8"
    except PermissionError:
        return "cannot be reached", "check the permissions of its folders"
    except OSError:
        return _why_missing(document, cell, source)
    if not (stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
        return "is no file or folder", "save its content in a file"
    if not os.access(source, os.R_OK | os.X_OK * stat.S_ISDIR(mode)):
        return "cannot be read", "check its permissions"
    return None


def _why_missing(document: Document, cell: str, source: str) -> tuple[str, str]:
    begins = f"a relative path begins at {document.folder_name}"
    if _WINDOWS_ROOT.match(cell):
        return "is a Windows path", f"write its path on this machine, with /; {begins}"
    if "\\" in cell:
        return "is a Windows path", "write / in place of each \\"
    if "://" in cell:
        return "is a URL", "download it in the command, and take its variable out of row_files"
    if os.path.islink(source):
        return "is a link that leads nowhere", "fetch its target first"
    if os.path.exists(normalize("NFC", source)) or os.path.exists(normalize("NFD", source)):
        return "encodes its accents unlike the file's name", "copy the name from the output of ls"
    if has_wildcard(cell):
        return "does not exist", "wildcards are not expanded here, so name one file or folder"
    return "does not exist", f"correct it, or leave it empty for no file; {begins}"


def _holding_outputs(group: GroupTable, files: RowFiles) -> Iterator[_Problem]:
    """Yield the cells whose folders already hold an output of their task.

    Such a file would pass for a result, and no retry could get it again as it was sent.
    """
    lifecycle = group.boot.lifecycle or Lifecycle()
    for number, row in enumerate(group.matrix):
        for variable, name, source in places_of(files, row):
            if os.path.isdir(source) and (found := _output_in(name, source, lifecycle, row)):
                cause = f"holds {quoted(found)}, a file that outputs would also fetch"
                remedy = "move that file away, or give the results other names"
                yield _Problem(number, variable, cause, remedy)


def _output_in(name: str, source: str, lifecycle: Lifecycle, row: Row) -> str:
    outputs = lifecycle.with_values(row).outputs
    inside = [glob for glob in outputs if may_match_in(glob, name) and not covers(glob, name)]
    if not inside:
        return ""
    with suppress(OSError):  # The start says what cannot be read.
        for path, entry in content_of(source):
            if entry.is_dir() or entry.name == ".gitkeep":
                continue
            if any(covers(glob, f"{name}/{path}") for glob in inside):
                return path
    return ""


def _clashes(
    document: Document, group: GroupTable, files: RowFiles, groups: Sequence[GroupTable]
) -> Iterator[_Problem]:
    """Yield the cells whose files would be mixed up with code, results or other data."""
    lifecycle = group.boot.lifecycle or Lifecycle()
    copy = group.option("copy", {})
    code = os.path.normpath(full_path(document.file, copy)) if copy else files.folder
    taken = {name for name in files.variables if copy and _is_file_or_link(f"{code}/{name}")}
    results = tuple(
        f"{other.boot.lifecycle.outputs_to}/{folder_name(other.group_id)}-"
        for other in groups
        if other.boot.lifecycle and other.boot.lifecycle.outputs_to
    )
    outputs = lifecycle.outputs_of_all(group.matrix)
    is_output = copied_files.matcher(code, outputs)
    fetches_all = any(covers(glob, "\0") for glob in outputs)  # No literal name matches that.

    def why_clash(name: str, source: str) -> tuple[str, str] | None:
        top = name.partition("/")[0]
        if _holds(source, files.folder) or _holds(source, code):
            return "holds your scripts too", "keep a row's files in a folder of their own"
        is_result = source.startswith(results) or any(_holds(source, at) for at in results)
        if top == RESERVED or is_result:
            return "is where results arrive", "move it; a step gets results with after"
        if top in taken and source != f"{files.folder}/{name}":
            return f"arrives in {top}/, a name that is taken in copy", "rename the variable"
        for other in lifecycle.inputs:
            if _holds(other, name) or _holds(name, other):
                return f"overlaps with the input {quoted(other)}", "remove that input, or rename it"
        if fetches_all or is_output(name):
            remedy = 'write the results to a folder of their own, and name that, such as "runs"'
            return "outputs would also fetch", remedy
        return None

    for number, row in enumerate(group.matrix):
        places = [*places_of(files, row)]
        for variable, name, source in places:
            if why := why_clash(name, source):
                yield _Problem(number, variable, *why)
        for (other, outer, origin), (variable, name, source) in permutations(places, 2):
            if _holds(outer, name) and source != origin + name.removeprefix(outer):
                cause = f"arrives as {quoted(name)}, where the task gets its {other}"
                yield _Problem(number, variable, cause, "rename one of the variables")


def _holds(outer: str, path: str) -> bool:
    return path.startswith(outer) and f"{path}/".startswith(f"{outer.rstrip('/')}/")


def _is_file_or_link(path: str) -> bool:
    return os.path.isfile(path) or os.path.islink(path)


def _worded(
    document: Document, path: Path, group: GroupTable, problems: Sequence[_Problem]
) -> Iterator[tuple[Path, str, str]]:
    """Yield the key, the cause and the remedy of the first problem, with a count of the others."""
    for problem in problems[:1]:
        cell = group.matrix[problem.row][problem.variable]
        cause = f"{problem.variable} is {quoted(cell)}, which {problem.cause}"
        if len(problems) > 1:
            cause += f" (the first of {len(problems)} values to correct)"
        key_path: Path = (*path, "matrix")
        if group.matrix_table:
            with suppress(BadTable, IndexError):  # A takeover may have only the stored rows.
                line = read_table(group.matrix_table).lines[problem.row]
                cause = f"in line {line} of {os.path.basename(group.matrix_table)}, {cause}"
        elif (*key_path, problem.row) in document.positions:
            key_path += (problem.row, problem.variable)
        else:
            key_path += (problem.variable,)
        yield key_path, printable(cause), problem.remedy
