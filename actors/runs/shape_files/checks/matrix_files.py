"""Turns `files` in a `matrix` into values, and checks it against the other keys."""

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress

from cluster_reconciler.actors.runs.shape_files.faults import LoggedNotice, describe_value
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import resolve_from_shape_file, shape_file_base_folder
from cluster_reconciler.executors.node.globs import glob_covers
from cluster_reconciler.executors.sources import copied_files, matrix_files
from cluster_reconciler.executors.sources.matrix_files import RESERVED, TooManyFiles
from cluster_reconciler.executors.support.text import (
    closest_match,
    join_first_few,
    printable,
    quoted,
)
from cluster_reconciler.messages import RunNodeGroupSpec
from cluster_reconciler.messages.lifecycle import output_folder_name
from cluster_reconciler.messages.matrix import SHARDS_MAX, MatrixFiles
lazy from cluster_reconciler.actors.runs.shape_files.checks.stored_inputs import stored_rows

KEYS = "files", "shards"
PLAIN_GLOB_MAX = 255
"""A longer plain value is a text, such as a prompt, and is not tried as a pattern."""
_EXAMPLE = 'such as { files = "texts/*.txt" }'


def expand_file_pattern(document: Document, path: Path, table: dict[str, object]) -> list[str]:
    """Return the values of a matrix variable such as `{ files = "*.csv" }`, by matching files.

    The pattern is recorded in `document`.  If it is invalid, report an error and return no values.
    """
    if not _validate_files_table(document, path, table):
        return []
    written, shards = str(table["files"]), int(str(table.get("shards", 0)))
    files = _resolve_pattern(document, str(path[-1]), written, shards)
    at = (*path, "files")
    if not files.pattern.strip("*/."):
        hint = f"the pattern matches your scripts too; keep the files in a folder, {_EXAMPLE}"
        document.add_fault(at, "a narrower pattern", quoted(written), hint=hint)
        return []
    try:
        matches = matrix_files.find_matching_files(files)
    except TooManyFiles as error:
        hint = "narrow the pattern" if shards else "let tasks share them, as with shards = 16"
        document.add_fault(at, "fewer files", printable(f"that {error}"), hint=hint)
        return []
    except OSError as error:
        if not (values := _values_from_stored_run(document, path, files)):
            document.add_fault(at, "folders that can be read", printable(str(error)))
        return values
    if matches.broken:
        named = printable(join_first_few([*map(quoted, matches.broken)], 3))
        text = f"no task gets these broken links: {named}; fetch their targets, or remove them"
        document.add_hazard(at, HazardName.MISSING_FILES, text)
    if document.advises and (
        links := [*matrix_files.unfollowed_links_with_matches(files, matches)]
    ):
        named = printable(join_first_few([*map(quoted, links)], 3))
        cause = f"** does not follow links to folders, so no task gets the files in {named}"
        remedy = "write * for each level of folders instead"
        document.add_hazard(at, HazardName.MISSING_FILES, f"{cause}; {remedy}")
    if not (by_value := matches.by_value):
        if values := _values_from_stored_run(document, path, files):
            return values
        hint = _why_no_match(document, files)
        document.add_fault(at, "a pattern that matches a file", quoted(written), hint=hint)
    try:
        "".join(name for own in by_value.values() for name in own).encode()
    except UnicodeEncodeError as error:
        near = error.object[max(error.start - 30, 0) : error.end + 10]
        document.add_fault(at, "names in UTF-8", f"one near {near!a}", hint="rename that file")
        return []
    document.matrix_files[path[:-2]] = files
    return [*by_value]


def warn_of_unexpanded_glob(document: Document, path: Path, name: str, value: str) -> bool:
    """Warn if a matrix value like "*.csv" was probably meant as `{ files = "*.csv" }`.

    Return whether a warning was added.
    """
    if "\0" in value or len(value) > PLAIN_GLOB_MAX:
        return False
    files = _resolve_pattern(document, name, value, 0)
    if not files.pattern.strip("*/."):
        return False
    # Assume that a value with `**/` was meant as a glob, since checking would need a slow scan of
    # all subfolders.  A value without `**` counts as a glob only if it matches a file.
    if is_meant := "**/" in value or ("**" not in value and matrix_files.has_match(files)):
        remedy = f"for a task for each file, write {name} = {{ files = {quoted(value)} }}"
        text = f"{quoted(value)} is one value, which one task gets as text; {remedy}"
        document.add_caution(path, printable(text), LoggedNotice)
    return is_meant


def matrix_file_conflicts(
    group: RunNodeGroupSpec, groups: Sequence[RunNodeGroupSpec]
) -> Iterator[tuple[str, str]]:
    """Yield (cause, remedy) for each input or output that overlaps with the matrix's `files`."""
    files, lifecycle = group.boot.matrix_files, group.boot.lifecycle
    if files is None or lifecycle is None:
        return
    for other in groups:
        home = other.boot.lifecycle.outputs_to if other.boot.lifecycle else ""
        if home in {"", os.path.join(files.folder, RESERVED)}:
            continue
        if matrix_files.patterns_relative_to(
            f"{home}/{output_folder_name(other.group_id)}-0", files
        ):
            cause = f"{quoted(files.pattern)} could match the fetched outputs in {home}"
            yield cause, "narrow the pattern, or choose another outputs_to"
    paths: list[str] = []
    # Ignore an unreadable folder, because expanding the matrix has already reported it.
    with suppress(OSError):
        paths += (
            path
            for own in matrix_files.find_matching_files(files).by_value.values()
            for path in own
        )
    for name in lifecycle.inputs:
        inside = f"{name}/"
        overlaps = (p for p in paths if f"{p}/".startswith(inside) or name.startswith(f"{p}/"))
        if path := next(overlaps, None):
            cause = f"the input {quoted(name)} would take the place of {quoted(path)}"
            yield cause, "remove that input, or give it another name"
    outputs = lifecycle.outputs_of_all(group.matrix)
    fetched = [path for path in paths[:1] if any(glob_covers(glob, path) for glob in outputs)]
    if fetched := fetched or copied_files.paths_matching_outputs(paths, outputs):
        remedy = 'write the results to a separate folder, such as "runs", and list that in outputs'
        yield f"outputs would also fetch {quoted(fetched[0])}", remedy


def _values_from_stored_run(document: Document, path: Path, files: MatrixFiles) -> list[str]:
    """Return the file names that an existing run has saved for this matrix variable, if any."""
    rows = stored_rows(document, (*path, "files"), files)
    if rows:
        document.matrix_files[path[:-2]] = files
    return [*dict.fromkeys(row[files.variable] for row in rows)]


def _resolve_pattern(document: Document, name: str, pattern: str, shards: int) -> MatrixFiles:
    """Parse the glob of the matrix variable `name`, relative to the shape file's folder."""
    whole = resolve_from_shape_file(document.file, pattern)
    return matrix_files.split_pattern(name, whole, shape_file_base_folder(document.file), shards)


def _validate_files_table(document: Document, path: Path, table: dict[str, object]) -> bool:
    """Return whether a matrix variable's `{ files = ... }` is valid.  If not, report an error."""
    for key in table:
        if key not in KEYS:
            near = closest_match(key, KEYS)
            document.add_fault((*path, key), "files or shards", quoted(key), nearest=near)
            return False
    pattern, shards = table.get("files"), table.get("shards", 1)
    if not isinstance(pattern, str) or not pattern.strip("/") or "\0" in pattern:
        found = describe_value(pattern) if "files" in table else "nothing"
        document.add_fault((*path, "files"), "one pattern of files", found, hint=_EXAMPLE)
    elif type(shards) is not int or not 1 <= shards <= SHARDS_MAX:
        document.add_fault(
            (*path, "shards"), f"an integer from 1 to {SHARDS_MAX}", describe_value(shards)
        )
    elif path[:-2] in document.matrix_files:
        remedy = "bring the other files with inputs, and name them in the command"
        document.report_conflict(path, "only one variable of a matrix can have files", remedy)
    else:
        return True
    return False


def _why_no_match(document: Document, files: MatrixFiles) -> str:
    """Return a hint on why a matrix variable's file pattern matches no file."""
    if files.pattern.startswith(f"{RESERVED}/"):
        return (
            f"a folder called {RESERVED} is never searched; to read another job's results, use "
            "`after`"
        )
    if os.path.isdir(os.path.join(files.folder, files.pattern)):
        return "that is a folder; add /* for the files in it"
    if "{" in files.pattern:
        return 'braces are not expanded; use *, ? or [abc], or a folder of its own, as in "texts/*"'
    return f"a relative path begins at {document.folder_name}, and folders do not match"
