"""Turns a `matrix` as it is written (a grid, a list or a table) into rows, and checks its use."""

import math
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice, product
from typing import TypeGuard

from msgspec import Struct

from cluster_reconciler.actors.runs.shape_files.faults import LoggedNotice, describe_value
from cluster_reconciler.actors.runs.shape_files.syntax.command_words import is_inline_script
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.kinds.paths import (
    resolve_from_shape_file,
    with_absolute_file_reference,
)
from cluster_reconciler.executors.node.secret_values import has_format_of_secret, parts_to_hide
from cluster_reconciler.executors.redaction.logins import find_keys_in_variables
from cluster_reconciler.executors.redaction.secret_references import (
    LITERAL,
    ReferenceUnresolved,
    is_reference,
    looks_like_secret,
    resolve,
    resolve_env,
)
from cluster_reconciler.executors.redaction.secret_words import (
    HARMLESS_NAME,
    secret_values,
    without_public_ids,
)
from cluster_reconciler.executors.support.secret_names import (
    CERTAIN_CREDENTIAL,
    POSSIBLE_CREDENTIAL,
)
from cluster_reconciler.executors.support.text import join_first_few, printable, quoted
from cluster_reconciler.messages import NODES_MAX
from cluster_reconciler.messages.lifecycle import why_invalid_output
from cluster_reconciler.messages.matrix import (
    Row,
    Rows,
    row_text,
    rows_missing_from_repeat,
    substitute_variables,
    variables_in,
)
lazy from cluster_reconciler.actors.runs.shape_files.checks.matrix_files import (
    expand_file_pattern,
    warn_of_unexpanded_glob,
)
lazy from cluster_reconciler.actors.runs.shape_files.checks.matrix_ranges import (
    draw_samples,
    parse_range,
)
lazy from cluster_reconciler.actors.runs.shape_files.checks.stored_inputs import stored_rows
lazy from cluster_reconciler.actors.runs.shape_files.syntax.table import (
    BadTable,
    UndecodableTable,
    read_csv_table,
)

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


def refuse_samples_without_range(
    document: Document, path: Path, written: object, sampling: Sampling
) -> None:
    """Refuse `samples` and `sample_seed` in a group whose `matrix` has no range."""
    if isinstance(written, dict) and any(map(_is_sampling_range, written.values())):
        return
    if sampling == Sampling(None, None) or (
        not written and document.has_fault_about_key("matrix", path)
    ):
        return
    key = "sample_seed" if sampling.samples is None else "samples"
    remedy = f"add one, such as matrix.lr = {{ log_uniform = [1e-5, 1e-2] }}, or remove {key}"
    if isinstance(written, dict) and written:
        remedy = f"to draw from a list, write {{ choice = [...] }}; to run all rows, remove {key}"
    document.report_conflict((*path, key), f"{key} needs a variable of matrix with a range", remedy)


def lists_crossed_with_ranges(written: object) -> tuple[str, ...]:
    """Return the variables with several fixed values, such as data sets, in a random search."""
    if not (isinstance(written, dict) and any(map(_is_sampling_range, written.values()))):
        return ()
    return tuple(
        name
        for name, values in written.items()
        if not _is_sampling_range(values)
        and (isinstance(values, dict) or (isinstance(values, list) and len(values) > 1))
    )


def expand_matrix(document: Document, path: Path, written: object, sampling: Sampling) -> Rows:
    """Convert a `matrix` value to rows.  If it is invalid, report a fault and return no rows."""
    if isinstance(written, dict) and written:
        rows = _expand_grid(document, path, written, sampling)
    elif isinstance(written, list) and written:
        rows = _expand_list(document, path, written)
    elif isinstance(written, str) and written and "\0" not in written:
        rows = _read_csv_rows(document, path, written)
    else:
        found = "an empty one" if isinstance(written, dict | list) else describe_value(written)
        document.add_fault(
            path, "a table of lists, a list of tables, or a CSV file", found, hint=_HINT
        )
        return ()
    return () if document.has_fault(path) else rows


def check_matrix_use(document: Document, path: Path, group: GroupTable) -> None:
    """Report matrix variables in `args`, where they are not expanded, and secret values."""
    if group.matrix:
        _check_secrets_in_matrix(document, path, group)
        _warn_of_first_literal_glob(document, path, group)
    names = {name for row in group.matrix for name in row}
    for name in sorted(names & _OF_THE_SYSTEM.keys()):
        meaning, usual = _OF_THE_SYSTEM[name]
        if not all(re.search(usual, row[name]) for row in group.matrix if name in row):
            text = f"{name} replaces {meaning}; give it another name"
            document.add_caution((*path, "matrix"), text, LoggedNotice)
    args = group.short.get("args", ()) if names else ()
    for number, word in enumerate(args):
        match = re.fullmatch(r"[^\s$]*\$\{?(\w+)\S*", word)
        before = [*group.command_line.split(), *args[:number]]
        if match and match[1] in names and not is_inline_script(word, before):
            # With `lr=$lr` in the command, the program may expand `${lr}` itself, as Hydra does.
            is_own = f"${{{match[1]}}}" in word and match[1] in variables_in(group.command_line)
            text = f'${match[1]} is not expanded in args; write "${match[1]}" in command instead'
            key_path = (*path, "args", number)
            document.add_hazard_if(not is_own, key_path, HazardName.WRONG_VALUE, text)


def warn_of_rows_missing_in_later_steps(
    document: Document, groups: Mapping[Path, GroupTable]
) -> None:
    """Add a notice if a pipeline step repeats the matrix of an earlier step, but lacks a row."""
    # Skip the rows that come from files, because each step may have its own glob or `shards`.
    matrices = {group.group_id: group.matrix for group in groups.values() if not group.matrix_files}
    for path, group in groups.items():
        for step in group.after if matrices.get(group.group_id) else ():
            if rows := rows_missing_from_repeat(matrices.get(step, ()), group.matrix):
                named = join_first_few([*map(row_text, rows)], 3, "; ")
                text = (
                    f"{group.group_id} repeats the matrix of {step}, but has no task for {named}; "
                    f"add the missing values to the matrix of {group.group_id}, unless you left "
                    "them out on purpose"
                )
                document.add_caution((*path, "matrix"), printable(text), LoggedNotice)


def _literal_matrix_values(group: GroupTable) -> dict[tuple[str, str], None]:
    """Return the matrix's distinct (variable, value) pairs, except file names from a glob."""
    made = group.matrix_files.variable if group.matrix_files else None
    return dict.fromkeys(item for row in group.matrix for item in row.items() if item[0] != made)


def _warn_of_first_literal_glob(document: Document, path: Path, group: GroupTable) -> None:
    """Warn about the first matrix value that looks like a glob but is passed as plain text."""
    globs = (item for item in _literal_matrix_values(group) if "*" in item[1] or "?" in item[1])
    for name, value in islice(globs, GLOBS_TRIED):
        if warn_of_unexpanded_glob(document, (*path, "matrix", name), name, value):
            return


def _check_secrets_in_matrix(document: Document, path: Path, group: GroupTable) -> None:
    """Report each variable of the matrix that has a secret among its values.

    Such a value cannot be masked in the records, because it identifies its task.
    """
    secrets = parts_to_hide(_group_secret_values(document, group))
    commands = f"{group.short.get('setup') or ''}\n{group.command_line}"
    is_certain = dict[str, bool]()
    for name, value in _literal_matrix_values(group):
        text = without_public_ids(value)
        known = [secret for secret in secrets if secret in value]
        if find_keys_in_variables({name: value}, commands):
            is_certain[name] = True
        elif known or looks_like_secret(LITERAL + text, HARMLESS_NAME.sub("", name)):
            # `env:` also passes on settings, such as a project's name, so judge `known` too.
            is_certain[name] = (
                is_certain.get(name)
                or is_surely_secret(name, text)
                or any(is_surely_secret("key", secret) for secret in known)
            )
    cause = (
        "this value seems to hold a secret, and matrix values are never masked in results and "
        "records"
    )
    for name in sorted(is_certain):
        remedy = 'put each secret into env as "env:NAME", and let the task choose by name'
        key_path, text = (*path, "matrix", name), f"{cause}; {remedy}"
        document.add_hazard_if(is_certain[name], key_path, HazardName.EXPOSED_SECRET, text)


def is_surely_secret(name: str, value: str) -> bool:
    """Return whether a suspicious value is no setting, unlike a checksum or `tokens = "10B"`."""
    # The name of a model, such as `hf-internal-testing/bert`, can begin like a key.
    if has_format_of_secret(value) and re.search(r"[A-Za-z0-9]{16}|://|-----", value):
        return True
    is_random = looks_like_secret(LITERAL + value) and not has_format_of_secret(value)
    return bool(CERTAIN_CREDENTIAL.search(name) or (is_random and POSSIBLE_CREDENTIAL.search(name)))


def _group_secret_values(document: Document, group: GroupTable) -> Iterator[str]:
    """Yield the readable secrets of the group's `env` and `env_file`."""
    for text in filter(is_reference, (group.short.get("env") or group.boot.env).values()):
        with suppress(ReferenceUnresolved):
            yield resolve(with_absolute_file_reference(document.file, text))
    files = group.short.get("env_file") or group.boot.env_file
    with suppress(ReferenceUnresolved):
        paths = [resolve_from_shape_file(document.file, file) for file in files]
        yield from secret_values(resolve_env({}, paths), HARMLESS_NAME)


def why_output_not_expandable(output: str, rows: Rows) -> str | None:
    """Explain why a `$name` in the path `output` cannot be replaced with a task's matrix value.

    Return None if it can be replaced for every row of the matrix.
    """
    names = variables_in(output)
    for name in names:
        if not (rows and all(name in row for row in rows)):
            cause = f"${name} is not expanded unless the task has that value in matrix"
            return f"{cause}; correct the name, or use a wildcard"
    for row in rows if names else ():
        if why := why_invalid_output(substitute_variables(output, row)):
            values = printable(row_text({name: row[name] for name in names}))
            return f"this path is not fetched, because with {values} {why}; change that value"
    return None


def _read_csv_rows(document: Document, path: Path, written: str) -> Rows:
    """Read the rows of the CSV file that a `matrix` names."""
    file = document.matrix_tables[path[:-1]] = os.path.normpath(
        resolve_from_shape_file(document.file, written)
    )
    try:
        table = read_csv_table(file)
    except BadTable as bad:
        rows: Rows = ()
        if isinstance(bad, UndecodableTable):
            remedy = f"{quoted(written)} is not UTF-8 text, so {bad.hint}"
            rows = stored_rows(document, path, file, remedy)
        elif not os.access(file, os.R_OK):
            rows = stored_rows(document, path, file)
        if rows:
            return rows
        document.add_fault(path, f"a CSV table in {quoted(written)}", bad.found, hint=bad.hint)
        return ()
    for remark in table.remarks:
        document.add_caution(path, f"{quoted(written)}: {remark}", LoggedNotice)
    return table.rows


def _expand_grid(
    document: Document, path: Path, table: dict[str, object], sampling: Sampling
) -> Rows:
    """Expand a `matrix` table, which has a list of values for each variable, into one row for each
    combination.

    The order is that of nested loops, with the last variable innermost.  If there are too many
    rows, record an error and return none.  With `document.samples_grids`, a large grid gives only
    enough rows to show each value.

    The samples of all ranges are the outermost loop, so more samples only append rows.
    """
    ranges = {name: values for name, values in table.items() if _is_sampling_range(values)}
    axes = {
        name: _variable_values(document, (*path, name), values)
        for name, values in table.items()
        if name not in ranges
    }
    samples = _sample_rows_from_ranges(document, path, ranges, sampling)
    size = len(samples) * math.prod(map(len, axes.values()))
    if not size:
        return ()
    if size > NODES_MAX:
        hint = "remove values, or lower samples" if ranges else "remove values"
        _refuse_size(document, path, size, hint)
        return ()
    # Start each row from this dict, so that its variables keep the order of the shape file.
    names = dict.fromkeys(table, "")
    if (
        document.samples_grids
        and size > EXPANDED_MAX
        and (*path[:-1], "count") not in document.positions
    ):
        document.grid_sizes[path[:-1]] = size
        first = names | samples[0] | {name: values[0] for name, values in axes.items()}
        others = ({name: value} for name in axes for value in axes[name][1:])
        return tuple(first | change for change in (*samples, *others))
    grid = tuple(_combinations(axes))
    if not ranges:
        return grid
    return tuple(names | sample | row for sample in samples for row in grid)


def _expand_list(document: Document, path: Path, tables: list[object]) -> Rows:
    """Expand each table of a list-style `matrix` like a grid, and return the rows of all tables."""
    grids = [_parse_table(document, (*path, n), table) for n, table in enumerate(tables)]
    if (size := sum(math.prod(map(len, axes.values())) for axes in grids)) > NODES_MAX:
        _refuse_size(document, path, size, "remove values")
        return ()
    return tuple(row for axes in grids for row in _combinations(axes))


def _combinations(axes: dict[str, list[str]]) -> Iterator[Row]:
    """Yield a row for each combination of the variables' values, the last one changing fastest."""
    return (dict(zip(axes, values, strict=True)) for values in product(*axes.values()))


def _refuse_size(document: Document, path: Path, size: int, hint: str) -> None:
    """Report that a matrix has too many rows."""
    found = str(size) if size < 10**18 else "far more"
    document.add_fault(path, f"at most {NODES_MAX} combinations", found, hint=hint)


def _is_sampling_range(values: object) -> TypeGuard[dict[str, object]]:
    """Return whether a matrix variable is a range to sample, such as `{ uniform = [0, 1] }`.

    Any table counts, unless it resembles `{ files = ... }`.
    """
    if not isinstance(values, dict):
        return False
    return not any(key.lower().startswith(("fil", "shard")) for key in values)


def _sample_rows_from_ranges(
    document: Document, path: Path, tables: dict[str, dict[str, object]], sampling: Sampling
) -> list[Row]:
    """Draw random rows from the matrix's ranges.  Without ranges, return one empty row."""
    if not tables:
        return [{}]
    ranges = {
        name: parse_range(document, (*path, name), tables[name], _variable_values)
        for name in tables
    }
    return draw_samples(document, path, ranges, sampling.samples, sampling.seed or 0)


def _variable_values(document: Document, path: Path, values: object) -> list[str]:
    """Return a matrix variable's values as strings, from one value, a list or a file pattern."""
    if isinstance(values, dict):
        return expand_file_pattern(document, path, values)
    if not isinstance(values, list):
        return [_value_as_text(document, path, values)]
    if not values:
        document.add_fault(path, "at least one value", "an empty list")
    return [_value_as_text(document, (*path, n), value) for n, value in enumerate(values)]


def _parse_table(document: Document, path: Path, table: object) -> dict[str, list[str]]:
    """Return the values of each variable in one table of a list-style `matrix`."""
    if not isinstance(table, dict):
        document.add_fault(
            path, "a table of values", describe_value(table), hint='such as { lr = "1e-3" }'
        )
        return {}
    axes = {}
    for name, values in table.items():
        if isinstance(values, dict):
            hint = "files and ranges work only if matrix is one table; use a group for each variant"
            document.add_fault((*path, name), "a value or a list of values", "a table", hint=hint)
        else:
            axes[name] = _variable_values(document, (*path, name), values)
    return axes


def _value_as_text(document: Document, path: Path, value: object) -> str:
    """Convert a matrix value to text.  Numbers keep their spelling, so 3.10 does not become 3.1."""
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int | float) and (written := document.number_as_written(path, value)):
        return written
    expected = "a string, a decimal number, true or false"
    document.add_fault(path, expected, describe_value(value), hint="put it in quotes")
    return ""
