"""Turns a `matrix` as it is written (a grid, a list or a table) into rows, and checks its use."""

import math
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice, product
from typing import TypeGuard

from msgspec import Struct

from cluster_reconciler.actors.shapes.faults import LoggedNotice, described
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.kinds.paths import full_path, full_reference
from cluster_reconciler.executors.redaction.logins import keys_among
from cluster_reconciler.executors.redaction.secret_references import (
    LITERAL,
    ReferenceUnresolved,
    is_reference,
    looks_like_secret,
    parts_to_hide,
    resolve,
    resolve_env,
)
from cluster_reconciler.executors.redaction.secret_words import HARMLESS_NAME, secrets_among
from cluster_reconciler.executors.text import printable, quoted
from cluster_reconciler.messages import NODES_MAX
from cluster_reconciler.messages.lifecycle import why_no_output
from cluster_reconciler.messages.matrix import Row, Rows, filled, row_text, variables_in

# ruff: noqa: PLC0415  # most matrices have no files or ranges, and `validate` must be quick

EXPANDED_MAX = 10_000
GLOBS_TRIED = 10
_HINT = 'such as matrix = { lr = ["1e-3", "1e-4"], seed = [1, 2, 3] }'
_OF_THE_SYSTEM = {
    "PATH": ("the folders in which the task's shell looks for programs", r"/s?bin/?(?::|$)"),
    "HOME": ("the folder in which the task's programs keep settings and caches", r"^[/.]"),
}
"""What these variables mean, and an expression for the values that replace them on purpose."""


class Sampling(Struct, frozen=True):
    """Holds a group's `samples` and `sample_seed`, or None for a missing or faulty key."""

    samples: int | None
    seed: int | None


def judge_sampling(document: Document, path: Path, written: object, sampling: Sampling) -> None:
    """Refuse `samples` and `sample_seed` in a group whose `matrix` has no range."""
    if isinstance(written, dict) and any(map(_is_range, written.values())):
        return
    if sampling == Sampling(None, None) or (not written and document.was_tried("matrix", path)):
        return
    key = "sample_seed" if sampling.samples is None else "samples"
    remedy = f"add one, such as matrix.lr = {{ log_uniform = [1e-5, 1e-2] }}, or remove {key}"
    if isinstance(written, dict) and written:
        remedy = f"to draw from a list, write {{ choice = [...] }}; to run all rows, remove {key}"
    document.conflict((*path, key), f"{key} needs a variable of matrix with a range", remedy)


def rows_in(document: Document, path: Path, written: object, sampling: Sampling) -> Rows:
    """Convert a `matrix` value to rows.  If it is invalid, report a fault and return no rows."""
    if isinstance(written, dict) and written:
        rows = _grid(document, path, written, sampling)
    elif isinstance(written, list) and written:
        rows = tuple(_row(document, (*path, n), row) for n, row in enumerate(written))
    elif isinstance(written, str) and written and "\0" not in written:
        rows = _table(document, path, written)
    else:
        found = "an empty one" if isinstance(written, dict | list) else described(written)
        document.fault(path, "a table of lists, a list of tables, or a CSV file", found, hint=_HINT)
        return ()
    return () if document.has_fault(path) else rows


def judge_matrix(document: Document, path: Path, group: GroupTable) -> None:
    """Warn about matrix variables in `args`, where they are not expanded, and about secrets."""
    if group.matrix:
        _judge_secrets(document, path, group)
        _judge_globs(document, path, group)
    names = {name for row in group.matrix for name in row}
    if names:
        _judge_case(document, path, group, names)
    for name in sorted(names & _OF_THE_SYSTEM.keys()):
        meaning, usual = _OF_THE_SYSTEM[name]
        if not all(re.search(usual, row[name]) for row in group.matrix if name in row):
            text = f"{name} replaces {meaning}; give it another name"
            document.caution((*path, "matrix"), text, LoggedNotice)
    for number, word in enumerate(group.short.get("args", ()) if names else ()):
        match = re.fullmatch(r"[^\s$]*\$\{?(\w+)\S*", word)
        if match and match[1] in names:
            text = f'${match[1]} stays as it is in args; write "${match[1]}" in command instead'
            document.caution((*path, "args", number), text)


def _written_values(group: GroupTable) -> dict[tuple[str, str], None]:
    """Return the distinct names and values of the rows, without those that `files` has made."""
    made = group.matrix_files.variable if group.matrix_files else None
    return dict.fromkeys(item for row in group.matrix for item in row.items() if item[0] != made)


def _judge_globs(document: Document, path: Path, group: GroupTable) -> None:
    """Add a notice for the first plain value that looks like a pattern of files."""
    globs = (item for item in _written_values(group) if "*" in item[1] or "?" in item[1])
    for name, value in islice(globs, GLOBS_TRIED):
        from cluster_reconciler.actors.shapes.checks.matrix_files import judge_plain_glob

        if judge_plain_glob(document, (*path, "matrix", name), name, value):
            return


def _judge_case(document: Document, path: Path, group: GroupTable, names: set[str]) -> None:
    """Add a notice if the command never uses a matrix variable, except in another letter case."""
    command = group.short.get("command") or group.boot.start_swactor_command
    used = dict.fromkeys(re.findall(r"\$\{?(\w+)", command))
    assigned = re.findall(r"(?:^|[\s;])(\w+)=(?![\"']?\$\{?\1\b)", command)
    known = {*names, *assigned, *(group.short.get("env") or group.boot.env), "HOME", "PATH", "USER"}
    unused = {name.lower(): name for name in sorted(names) if name not in used}
    for written in used:
        if written not in known and (meant := unused.get(written.lower())):
            text = (
                f"${written} gets no value from matrix, where the name is {meant}; write ${meant}"
            )
            document.caution((*path, "command"), text, LoggedNotice)


def _judge_secrets(document: Document, path: Path, group: GroupTable) -> None:
    """Add a notice for each variable of the matrix that has a secret among its values.

    Such a value cannot be masked in the records, because it identifies its task.
    """
    secrets = parts_to_hide(_secrets_of(document, group))
    command = group.short.get("command") or group.boot.start_swactor_command
    commands = f"{group.short.get('setup') or ''}\n{command}"
    names = {
        name
        for name, value in _written_values(group)
        if any(secret in value for secret in secrets)
        or looks_like_secret(LITERAL + value, HARMLESS_NAME.sub("", name))
        or keys_among({name: value}, commands)
    }
    cause = "this seems to hold a secret, and matrix values are never masked in results and records"
    for name in sorted(names):
        remedy = 'put each secret into env as "env:NAME", and let the task choose by name'
        document.notice((*path, "matrix", name), f"{cause}; {remedy}")


def _secrets_of(document: Document, group: GroupTable) -> Iterator[str]:
    """Yield the readable secrets of the group's `env` and `env_file`."""
    for text in filter(is_reference, (group.short.get("env") or group.boot.env).values()):
        with suppress(ReferenceUnresolved):
            yield resolve(full_reference(document.file, text))
    files = group.short.get("env_file") or group.boot.env_file
    with suppress(ReferenceUnresolved):
        paths = [full_path(document.file, file) for file in files]
        yield from secrets_among(resolve_env({}, paths), HARMLESS_NAME)


def why_unfilled(output: str, rows: Rows) -> str | None:
    """Explain why a `$name` in the path `output` cannot be replaced with a task's matrix value.

    Return None if it can be replaced for every row of the matrix.
    """
    names = variables_in(output)
    for name in names:
        if not (rows and all(name in row for row in rows)):
            cause = f"${name} stays as it is unless the task has that value in matrix"
            return f"{cause}; correct the name, or use a wildcard"
    for row in rows if names else ():
        if why := why_no_output(filled(output, row)):
            values = printable(row_text({name: row[name] for name in names}))
            return f"this path is not fetched, because with {values} {why}; change that value"
    return None


def differs_by_task(output: str, rows: Rows) -> bool:
    """Return whether the matrix gives each task a different path for this output."""
    return bool(rows) and len({filled(output, row) for row in rows}) == len(rows)


def _table(document: Document, path: Path, written: str) -> Rows:
    """Read the rows of the CSV file that a `matrix` names."""
    from cluster_reconciler.actors.shapes.syntax.table import BadTable, read_table

    file = document.matrix_tables[path[:-1]] = os.path.normpath(full_path(document.file, written))
    try:
        table = read_table(file)
    except BadTable as bad:
        from cluster_reconciler.actors.shapes.checks.stored_rows import stored_rows

        if not os.access(file, os.R_OK) and (rows := stored_rows(document, path, file)):
            return rows
        document.fault(path, f"a CSV table in {quoted(written)}", bad.found, hint=bad.hint)
        return ()
    for remark in table.remarks:
        document.caution(path, f"{quoted(written)}: {remark}", LoggedNotice)
    return table.rows


def _grid(document: Document, path: Path, table: dict[str, object], sampling: Sampling) -> Rows:
    """Expand a `matrix` table, which has a list of values for each variable, into one row for each
    combination.

    The order is that of nested loops, with the last variable innermost.  If there are too many
    rows, record an error and return none.  With `document.samples_grids`, a large grid gives only
    enough rows to show each value.

    The samples of all ranges are the outermost loop, so more samples only append rows.
    """
    ranges = {name: values for name, values in table.items() if _is_range(values)}
    axes = {
        name: _axis(document, (*path, name), values)
        for name, values in table.items()
        if name not in ranges
    }
    samples = _samples(document, path, ranges, sampling)
    size = len(samples) * math.prod(map(len, axes.values()))
    if not size:
        return ()
    if size > NODES_MAX:
        found = str(size) if size < 10**18 else "far more"
        hint = "remove values, or lower samples" if ranges else "remove values"
        document.fault(path, f"at most {NODES_MAX} combinations", found, hint=hint)
        return ()
    names = dict.fromkeys(table, "")  # A row has its names in the written order.
    if (
        document.samples_grids
        and size > EXPANDED_MAX
        and (*path[:-1], "count") not in document.positions
    ):
        document.grid_sizes[path[:-1]] = size
        first = names | samples[0] | {name: values[0] for name, values in axes.items()}
        others = ({name: value} for name in axes for value in axes[name][1:])
        return tuple(first | change for change in (*samples, *others))
    grid = tuple(dict(zip(axes, values, strict=True)) for values in product(*axes.values()))
    if not ranges:
        return grid
    return tuple(names | sample | row for sample in samples for row in grid)


def _is_range(values: object) -> TypeGuard[dict[str, object]]:
    """Return whether a variable has a table that is not meant as `{ files = ... }`."""
    if not isinstance(values, dict):
        return False
    return not any(key.lower().startswith(("fil", "shard")) for key in values)


def _samples(
    document: Document, path: Path, tables: dict[str, dict[str, object]], sampling: Sampling
) -> list[Row]:
    """Return the rows that are drawn from these ranges.  Without any, that is one empty row."""
    if not tables:
        return [{}]
    from cluster_reconciler.actors.shapes.checks.matrix_ranges import range_in, samples_in

    ranges = {name: range_in(document, (*path, name), tables[name], _axis) for name in tables}
    return samples_in(document, path, ranges, sampling.samples, sampling.seed or 0)


def _axis(document: Document, path: Path, values: object) -> list[str]:
    if isinstance(values, dict):
        from cluster_reconciler.actors.shapes.checks.matrix_files import values_in

        return values_in(document, path, values)
    if not isinstance(values, list):
        return [_text(document, path, values)]
    if not values:
        document.fault(path, "at least one value", "an empty list")
    return [_text(document, (*path, n), value) for n, value in enumerate(values)]


def _row(document: Document, path: Path, row: object) -> Row:
    if not isinstance(row, dict):
        document.fault(path, "a table of values", described(row), hint='such as { lr = "1e-3" }')
        return {}
    return {name: _text(document, (*path, name), value) for name, value in row.items()}


def _text(document: Document, path: Path, value: object) -> str:
    """Convert a matrix value to text.  Numbers keep their spelling, so 3.10 does not become 3.1."""
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int | float) and (written := document.spelling(path, value)):
        return written
    expected = "a string, a decimal number, true or false"
    document.fault(path, expected, described(value), hint="put it in quotes")
    return ""
