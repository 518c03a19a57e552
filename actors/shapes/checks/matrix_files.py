"""Turns `files` in a `matrix` into values, and checks it against the other keys."""

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress

from cluster_reconciler.actors.shapes.faults import LoggedNotice, described
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors import copied_files, matrix_files
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import base_folder, full_path
from cluster_reconciler.executors.matrix_files import RESERVED, TooManyFiles
from cluster_reconciler.executors.node.globs import covers
from cluster_reconciler.executors.text import nearest, printable, quoted, some
from cluster_reconciler.messages import RunNodeGroupSpec
from cluster_reconciler.messages.lifecycle import folder_name
from cluster_reconciler.messages.matrix import SHARDS_MAX, MatrixFiles

KEYS = "files", "shards"
PLAIN_GLOB_MAX = 255
"""A longer plain value is a text, such as a prompt, and is not tried as a pattern."""
_EXAMPLE = 'such as { files = "texts/*.txt" }'


def values_in(document: Document, path: Path, table: dict[str, object]) -> list[str]:
    """Return the values of a variable that is written as `{ files = ... }`, and note its pattern in
    the document.  If it is invalid, report a fault and return no values.
    """
    if not _is_well_formed(document, path, table):
        return []
    written, shards = str(table["files"]), int(str(table.get("shards", 0)))
    files = _located(document, str(path[-1]), written, shards)
    at = (*path, "files")
    if not files.pattern.strip("*/."):
        hint = f"this matches your scripts too; keep the files in a folder, {_EXAMPLE}"
        document.fault(at, "a narrower pattern", quoted(written), hint=hint)
        return []
    try:
        matches = matrix_files.matches_of(files)
    except TooManyFiles as error:
        hint = "narrow the pattern" if shards else "let tasks share them, as with shards = 16"
        document.fault(at, "fewer files", printable(f"that {error}"), hint=hint)
        return []
    except OSError as error:
        if not (values := _stored_values(document, path, files)):
            document.fault(at, "folders that can be read", printable(str(error)))
        return values
    if matches.broken:
        named = printable(some([*map(quoted, matches.broken)], 3))
        text = f"no task gets the links that lead nowhere: {named}; fetch their targets first"
        document.caution(at, text, LoggedNotice)
    if document.advises and (links := [*matrix_files.missed_links(files, matches)]):
        named = printable(some([*map(quoted, links)], 3))
        cause = f"** follows no link to a folder, so no task gets the files in {named}"
        document.caution(at, f"{cause}; write * for each level of folders instead", LoggedNotice)
    if not (by_value := matches.by_value):
        if values := _stored_values(document, path, files):
            return values
        hint = _why_no_match(document, files)
        document.fault(at, "a pattern that matches a file", quoted(written), hint=hint)
    try:
        "".join(name for own in by_value.values() for name in own).encode()
    except UnicodeEncodeError as error:
        near = error.object[max(error.start - 30, 0) : error.end + 10]
        document.fault(at, "names in UTF-8", f"one near {near!a}", hint="rename that file")
        return []
    document.matrix_files[path[:-2]] = files
    return [*by_value]


def judge_plain_glob(document: Document, path: Path, name: str, value: str) -> bool:
    """Add a notice if a plain value was probably meant as `files`, and return whether it was."""
    if "\0" in value or len(value) > PLAIN_GLOB_MAX:
        return False
    files = _located(document, name, value, 0)
    if not files.pattern.strip("*/."):
        return False
    # A search through all subfolders could take long.
    if is_meant := "**/" in value or ("**" not in value and matrix_files.has_match(files)):
        remedy = f"for a task for each file, write {name} = {{ files = {quoted(value)} }}"
        text = f"{quoted(value)} is one value, which one task gets as text; {remedy}"
        document.caution(path, printable(text), LoggedNotice)
    return is_meant


def clashes_of(
    group: RunNodeGroupSpec, groups: Sequence[RunNodeGroupSpec]
) -> Iterator[tuple[str, str]]:
    """Yield the cause and the remedy for each path that clashes with the files of a group."""
    files, lifecycle = group.boot.matrix_files, group.boot.lifecycle
    if files is None or lifecycle is None:
        return
    for other in groups:
        home = other.boot.lifecycle.outputs_to if other.boot.lifecycle else ""
        if home in {"", os.path.join(files.folder, RESERVED)}:
            continue
        if matrix_files.patterns_in(f"{home}/{folder_name(other.group_id)}-0", files):
            cause = f"{quoted(files.pattern)} could match the fetched outputs in {home}"
            yield cause, "narrow the pattern, or choose another outputs_to"
    paths: list[str] = []
    with suppress(OSError):  # That was reported when the files were listed.
        paths += (path for own in matrix_files.matches_of(files).by_value.values() for path in own)
    for name in lifecycle.inputs:
        inside = f"{name}/"
        overlaps = (p for p in paths if f"{p}/".startswith(inside) or name.startswith(f"{p}/"))
        if path := next(overlaps, None):
            cause = f"the input {quoted(name)} would take the place of {quoted(path)}"
            yield cause, "remove that input, or give it another name"
    outputs = lifecycle.outputs_of_all(group.matrix)
    fetched = [path for path in paths[:1] if any(covers(glob, path) for glob in outputs)]
    if fetched := fetched or copied_files.matching(paths, outputs):
        remedy = 'write the results to a folder of their own, and name that, such as "runs"'
        yield f"outputs would also fetch {quoted(fetched[0])}", remedy


def _stored_values(document: Document, path: Path, files: MatrixFiles) -> list[str]:
    """Return the variable's values in the run that is to be taken over, if there is one."""
    from cluster_reconciler.actors.shapes.checks.stored_rows import stored_rows  # noqa: PLC0415  # slow

    rows = stored_rows(document, (*path, "files"), files)
    if rows:
        document.matrix_files[path[:-2]] = files
    return [*dict.fromkeys(row[files.variable] for row in rows)]


def _located(document: Document, name: str, pattern: str, shards: int) -> MatrixFiles:
    whole = full_path(document.file, pattern)
    return matrix_files.located(name, whole, base_folder(document.file), shards)


def _is_well_formed(document: Document, path: Path, table: dict[str, object]) -> bool:
    for key in table:
        if key not in KEYS:
            near = nearest(key, KEYS)
            document.fault((*path, key), "files or shards", quoted(key), nearest=near)
            return False
    pattern, shards = table.get("files"), table.get("shards", 1)
    if not isinstance(pattern, str) or not pattern.strip("/") or "\0" in pattern:
        found = described(pattern) if "files" in table else "nothing"
        document.fault((*path, "files"), "one pattern of files", found, hint=_EXAMPLE)
    elif type(shards) is not int or not 1 <= shards <= SHARDS_MAX:
        document.fault((*path, "shards"), f"an integer from 1 to {SHARDS_MAX}", described(shards))
    elif path[:-2] in document.matrix_files:
        remedy = "bring the other files with inputs, and name them in the command"
        document.conflict(path, "only one variable of a matrix can have files", remedy)
    else:
        return True
    return False


def _why_no_match(document: Document, files: MatrixFiles) -> str:
    if files.pattern.startswith(f"{RESERVED}/"):
        return f"a folder called {RESERVED} is never searched; a step gets results with after"
    if os.path.isdir(os.path.join(files.folder, files.pattern)):
        return "that is a folder; add /* for the files in it"
    if "{" in files.pattern:
        return 'braces are not expanded; use *, ? or [abc], or a folder of its own, as in "texts/*"'
    return f"a relative path begins at {document.folder_name}, and folders do not match"
