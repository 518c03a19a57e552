"""Checks the files that `row_files` gives to single rows, and suggests that key where it fits."""

import os
import re
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import permutations
from unicodedata import normalize

from msgspec import Struct

from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.actors.runs.shape_files.syntax.table import BadTable, read_csv_table
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.kinds.paths import resolve_from_shape_file
from cluster_reconciler.executors.node.globs import glob_covers, may_match_in
from cluster_reconciler.executors.sources import copied_files
from cluster_reconciler.executors.sources.matrix_files import RESERVED
from cluster_reconciler.executors.sources.named_inputs import walk_folder
from cluster_reconciler.executors.sources.row_files import row_file_locations
from cluster_reconciler.executors.support.text import printable, quoted
from cluster_reconciler.messages import Lifecycle
from cluster_reconciler.messages.lifecycle import (
    has_wildcard,
    normalize_input_name,
    output_folder_name,
)
from cluster_reconciler.messages.matrix import Row
from cluster_reconciler.messages.row_files import RowFiles

ROWS_TRIED = 20
_WINDOWS_ROOT = re.compile(r"[A-Za-z]:[\\/]|\\\\")


class _RowFileProblem(Struct, frozen=True):
    """A problem with the file that one matrix value names.

    `cause` completes a sentence such as `data is "a.csv", which ...`.
    """

    row: int
    variable: str
    cause: str
    remedy: str


def check_row_files(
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
    unusable = [
        *_unreadable_row_files(document, group, files),
        *_row_folders_with_outputs(group, files),
    ]
    for key_path, cause, remedy in _describe_first_problem(document, path, group, unusable):
        if takes_over():
            document.add_notice(key_path, f"{cause}; {remedy}")
        else:
            document.report_conflict(key_path, cause, remedy)
    clashes = [*_row_file_clashes(document, group, files, [*groups.values()])]
    for key_path, cause, remedy in _describe_first_problem(document, path, group, clashes):
        document.report_conflict(key_path, cause, remedy)


def suggest_row_files(document: Document, path: Path, group: GroupTable) -> None:
    """Suggest `row_files` if the matrix's rows name different files inside one shared input."""
    for name, source in group.lifecycle_setting("inputs").items():
        folder = resolve_from_shape_file(document.file, source)
        named: dict[str, set[str]] = {}
        for row in group.matrix[:ROWS_TRIED]:
            for variable, cell in row.items():
                inside = normalize_input_name(cell).removeprefix(f"{normalize_input_name(name)}/")
                if inside and os.path.exists(f"{folder}/{inside}"):
                    named.setdefault(variable, set()).add(inside)
        least = min(len(group.matrix), 2)
        if variables := [variable for variable in named if len(named[variable]) >= least]:
            text = (
                f"the table names files of the input {quoted(name)}, so one new or edited file "
                "repeats all rows; to give each row only its own, write their paths in the cells, "
                f"and row_files = [{', '.join(map(quoted, variables))}] in place of that input"
            )
            document.add_advice((*path, "matrix"), printable(text))


def _unreadable_row_files(
    document: Document, group: GroupTable, files: RowFiles
) -> Iterator[_RowFileProblem]:
    """Yield a problem for each matrix value that names a missing or unreadable file."""
    seen: set[str] = set()
    for number, row in enumerate(group.matrix):
        for variable, _, source in row_file_locations(files, row):
            cell = row[variable]
            if cell not in seen and (why := _why_unreadable(document, cell, source)):
                yield _RowFileProblem(number, variable, *why)
            seen.add(cell)


def _why_unreadable(document: Document, cell: str, source: str) -> tuple[str, str] | None:
    """Return (cause, remedy) if the file that a matrix value names is unreadable, or else None."""
    try:
        mode = os.stat(source).st_mode
    except UnicodeError:
        return "has letters that this locale lacks", "set LC_ALL=C.UTF-8"
    except PermissionError:
        return "cannot be reached", "check the permissions of its folders"
    except OSError:
        return _explain_missing_file(document, cell, source)
    if not (stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
        return "is not a regular file or a folder", "save its content in a file"
    if not os.access(source, os.R_OK | os.X_OK * stat.S_ISDIR(mode)):
        return "cannot be read", "check its permissions"
    return None


def _explain_missing_file(document: Document, cell: str, source: str) -> tuple[str, str]:
    """Return (cause, remedy) for a matrix value that names a file which does not exist."""
    begins = f"a relative path begins at {document.folder_name}"
    if _WINDOWS_ROOT.match(cell):
        return "is a Windows path", f"write its path on this machine, with /; {begins}"
    if "\\" in cell:
        return "is a Windows path", "write / in place of each \\"
    if "://" in cell:
        return "is a URL", "download it in the command, and take its variable out of row_files"
    if os.path.islink(source):
        return "is a broken link", "fetch its target first"
    if os.path.exists(normalize("NFC", source)) or os.path.exists(normalize("NFD", source)):
        return "encodes its accents unlike the file's name", "copy the name from the output of ls"
    if has_wildcard(cell):
        return "does not exist", "wildcards are not expanded here, so name one file or folder"
    return "does not exist", f"correct it, or leave it empty for no file; {begins}"


def _row_folders_with_outputs(group: GroupTable, files: RowFiles) -> Iterator[_RowFileProblem]:
    """Yield a problem for each `row_files` folder that contains a file matching `outputs`.

    Such a file would be mistaken for a result, and a retry could not get its original version.
    """
    lifecycle = group.boot.lifecycle or Lifecycle()
    for number, row in enumerate(group.matrix):
        for variable, name, source in row_file_locations(files, row):
            if os.path.isdir(source) and (
                found := _find_file_matching_outputs(name, source, lifecycle, row)
            ):
                cause = f"holds {quoted(found)}, a file that outputs would also fetch"
                remedy = "move that file away, or give the results other names"
                yield _RowFileProblem(number, variable, cause, remedy)


def _find_file_matching_outputs(name: str, source: str, lifecycle: Lifecycle, row: Row) -> str:
    """Return a file in a row's input folder `source` that also matches `outputs`, or "".

    `name` is the folder's path on the node.
    """
    outputs = lifecycle.with_values(row).outputs
    inside = [glob for glob in outputs if may_match_in(glob, name) and not glob_covers(glob, name)]
    if not inside:
        return ""
    # Ignore unreadable files here; they are reported when the task starts.
    with suppress(OSError):
        for path, entry in walk_folder(source):
            if entry.is_dir() or entry.name == ".gitkeep":
                continue
            if any(glob_covers(glob, f"{name}/{path}") for glob in inside):
                return path
    return ""


def _row_file_clashes(
    document: Document, group: GroupTable, files: RowFiles, groups: Sequence[GroupTable]
) -> Iterator[_RowFileProblem]:
    """Yield a problem for each `row_files` path that overlaps with code, inputs or outputs."""
    lifecycle = group.boot.lifecycle or Lifecycle()
    copy = group.option("copy", {})
    code = os.path.normpath(resolve_from_shape_file(document.file, copy)) if copy else files.folder
    taken = {name for name in files.variables if copy and _is_file_or_link(f"{code}/{name}")}
    results = tuple(
        f"{other.boot.lifecycle.outputs_to}/{output_folder_name(other.group_id)}-"
        for other in groups
        if other.boot.lifecycle and other.boot.lifecycle.outputs_to
    )
    outputs = lifecycle.outputs_of_all(group.matrix)
    is_output = copied_files.copy_exclusion_matcher(code, outputs)
    # No real file is named "\0", so only a catch-all pattern such as "*" matches that name.
    fetches_all = any(glob_covers(glob, "\0") for glob in outputs)

    def why_clash(name: str, source: str) -> tuple[str, str] | None:
        """Return (cause, remedy) if a row's file overlaps with code, inputs or outputs."""
        top = name.partition("/")[0]
        if _contains_path(source, files.folder) or _contains_path(source, code):
            return "holds your scripts too", "keep a row's files in a folder of their own"
        is_result = source.startswith(results) or any(_contains_path(source, at) for at in results)
        if top == RESERVED or is_result:
            remedy = (
                "to give each task one result of a sweep, "
                'see "Evaluate each trial" in docs/guides/sweeps.md; '
                "to read all results of a group, use `after`; if it is not a result, move it"
            )
            return "is where outputs are fetched to", remedy
        if top in taken and source != f"{files.folder}/{name}":
            return f"arrives in {top}/, a name that is taken in copy", "rename the variable"
        for other in lifecycle.inputs:
            if _contains_path(other, name) or _contains_path(name, other):
                return f"overlaps with the input {quoted(other)}", "remove that input, or rename it"
        if fetches_all or is_output(name):
            remedy = (
                'write the results to a separate folder, such as "runs", and list that in outputs'
            )
            return "outputs would also fetch", remedy
        return None

    for number, row in enumerate(group.matrix):
        places = [*row_file_locations(files, row)]
        for variable, name, source in places:
            if why := why_clash(name, source):
                yield _RowFileProblem(number, variable, *why)
        for (other, outer, origin), (variable, name, source) in permutations(places, 2):
            if _contains_path(outer, name) and source != origin + name.removeprefix(outer):
                cause = f"arrives as {quoted(name)}, where the task gets its {other}"
                yield _RowFileProblem(number, variable, cause, "rename one of the variables")


def _contains_path(outer: str, path: str) -> bool:
    """Return whether `path` is `outer` or lies inside it, judging by the text alone."""
    return path.startswith(outer) and f"{path}/".startswith(f"{outer.rstrip('/')}/")


def _is_file_or_link(path: str) -> bool:
    return os.path.isfile(path) or os.path.islink(path)


def _describe_first_problem(
    document: Document, path: Path, group: GroupTable, problems: Sequence[_RowFileProblem]
) -> Iterator[tuple[Path, str, str]]:
    """Yield (key path, cause, remedy) for the first problem with a `row_files` value, if any.

    If there are more problems, the cause says how many.
    """
    for problem in problems[:1]:
        cell = group.matrix[problem.row][problem.variable]
        cause = f"{problem.variable} is {quoted(cell)}, which {problem.cause}"
        if len(problems) > 1:
            cause += f" (the first of {len(problems)} values to correct)"
        key_path: Path = (*path, "matrix")
        if group.matrix_table:
            # Add the CSV line number if possible.  After a takeover the rows can come from the
            # saved run, and the CSV file might be gone or shorter.
            with suppress(BadTable, IndexError):
                line = read_csv_table(group.matrix_table).lines[problem.row]
                cause = f"in line {line} of {os.path.basename(group.matrix_table)}, {cause}"
        elif (*key_path, len(group.matrix) - 1) in document.positions:
            # Each table of the list gives one row.
            key_path += (problem.row, problem.variable)
        else:
            key_path += (problem.variable,)
        yield key_path, printable(cause), problem.remedy
