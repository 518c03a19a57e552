"""The rows of a group's `matrix`.  Each is one task, which is identified by its values.

A row keeps its index for as long as the run lasts, even after it is removed from the matrix.
Otherwise a new value in the middle of a grid would repeat finished tasks, and give one the
checkpoint of another.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain, compress, count
from zlib import crc32

from msgspec import Struct
from msgspec.structs import replace

Row = dict[str, str]
"""The parameters of one task in a `matrix`, as environment variable names and values."""
Rows = tuple[Row, ...]

SHARDS_MAX = 10_000

_NAME = re.compile(r"[A-Za-z_]\w*", re.ASCII)
_WORD = re.compile(r"""[^\s'"]+""")
_VARIABLE = re.compile(r"\$(?:([A-Za-z_]\w*)|\{([A-Za-z_]\w*)\})", re.ASCII)
_RESERVED = "CLUSTER_RECONCILER_"


class MatrixFiles(Struct, frozen=True, gc=False, omit_defaults=True):
    """The settings of a sweep over input files: a glob pattern, and how its matches are divided
    among the tasks.
    """

    variable: str
    """The variable whose value is the path of the task's file, or the number of its shard."""
    folder: str
    """The absolute local path at which `pattern` and the files' paths begin."""
    pattern: str
    shards: int = 0
    """How many tasks share the files.  With 0, each file has a task."""

    def value_of(self, path: str) -> str:
        """Return the matrix value of the tasks that get this file: its path, or its shard's number.

        A shard is a batch of files for one task.  It is chosen by a hash of the path alone, so
        adding a file moves no other file to another shard.
        """
        if not self.shards:
            return path
        return str(crc32(path.encode(errors="surrogateescape")) % self.shards)

    def of_one_task(self) -> MatrixFiles:
        """Return a copy with only the settings that affect a single task.

        If each file has its own task (no `shards`), the task's row names its file, so the glob
        pattern is dropped.
        """
        return self if self.shards else replace(self, pattern="")


def why_invalid_matrix_files(files: MatrixFiles, rows: Rows) -> str | None:
    """Return why a matrix's `files` setting is invalid for these rows, or None if it is valid."""
    if not files.folder.startswith("/") or "\0" in files.folder:
        return "matrix_files needs an absolute folder"
    if not 0 <= files.shards <= SHARDS_MAX:
        return f"there can be at most {SHARDS_MAX} shards"
    if not rows or any(files.variable not in row for row in rows):
        return f"matrix_files needs a value of {files.variable} in each row of matrix"
    for path in (files.pattern, *(row[files.variable] for row in rows)):
        if "\0" in path or not {"", ".", ".."}.isdisjoint(path.split("/")):
            return f"{path!r} is not a plain path inside the folder of matrix_files"
    return None


def row_identity(row: Mapping[str, str]) -> tuple[str, ...]:
    """Return a hashable key for one task's parameters, ignoring their order."""
    # Use a flat tuple, because a frozenset takes four times the memory.
    return tuple(chain.from_iterable(sorted(row.items())))


def normalize_rows(given: Iterable[Mapping[str, str | float]]) -> Rows:
    """Convert matrix rows from a Python program to rows of strings, such as "true" for True.

    Raises ValueError.
    """

    def value_as_text(value: object) -> str:
        if not isinstance(value, str | int | float):
            raise ValueError(
                "each value in a matrix row must be a string or a number, found "
                f"{type(value).__name__}"
            )
        # Encode and decode the text only to validate it.  Invalid Unicode, such as a lone
        # surrogate, then raises ValueError here, instead of when the row is saved.
        return str(value).lower() if isinstance(value, bool) else str(value).encode().decode()

    rows = [*given]
    if not all(isinstance(row, Mapping) for row in rows):
        raise ValueError('the rows of a matrix must be a list of dicts, such as [{"lr": 0.1}]')
    return tuple(
        {value_as_text(name): value_as_text(value) for name, value in row.items()} for row in rows
    )


def with_new_rows(known: Rows, rows: Rows) -> Rows:
    """Return a sweep's `known` parameter combinations, followed by the new ones in `rows`."""
    # Return early if there is nothing to merge, because the code below is slow for a large sweep.
    if not known or known == rows:
        return tuple(known or rows)
    seen = {row_identity(known[index]) for index in _candidate_row_indexes(known, rows)}
    return (*known, *(row for row in rows if row_identity(row) not in seen))


def row_indexes(known: Rows, rows: Rows) -> list[int]:
    """Return the indexes that `rows` have in `known`, in ascending order."""
    if known == rows:
        return [*range(len(known))]
    wanted = set(map(row_identity, rows))
    return [
        index
        for index in _candidate_row_indexes(known, rows)
        if row_identity(known[index]) in wanted
    ]


def _candidate_row_indexes(known: Rows, rows: Rows) -> Iterable[int]:
    """Return the indexes of the `known` rows that may be among `rows`, in ascending order.

    This is a fast prefilter for a sweep with many removed rows.  It drops each known row that has a
    value which occurs nowhere in `rows`.
    """
    if len(known) <= 2 * len(rows):
        return range(len(known))
    values = {value for row in rows for value in row.values()}
    return compress(count(), map(values.issuperset, map(dict.values, known)))


def rows_missing_from_repeat(earlier: Rows, later: Rows) -> list[Row]:
    """Return the `earlier` rows that the `later` matrix lacks, if it evidently repeats them.

    It does if all its rows are among the earlier ones.  Only the variables that both matrices have
    count, because a later step may add one, or average over one.
    """
    names = {name for row in earlier for name in row} & {name for row in later for name in row}

    def shared_part(row: Row) -> Row:
        return {name: value for name, value in row.items() if name in names}

    rows = {row_identity(row): row for row in map(shared_part, earlier)}
    repeated = {*map(row_identity, map(shared_part, later))}
    if not repeated <= rows.keys():
        return []
    return [row for identity, row in rows.items() if row and identity not in repeated]


def variables_in(text: str) -> list[str]:
    """Return the names that the text uses as `$name` or `${name}`."""
    return [bare or braced for bare, braced in _VARIABLE.findall(text)]


def substitute_variables(text: str, row: Mapping[str, str]) -> str:
    """Replace each `$name` and `${name}` in `text` with `row[name]`.  Unknown names stay as
    written.
    """
    return _VARIABLE.sub(lambda match: row.get(match[1] or match[2], match[0]), text)


def row_text(row: Mapping[str, str]) -> str:
    """Format a matrix row for display, such as `lr=1e-3 note='a b'`."""
    texts = (value if _WORD.fullmatch(value) else repr(value) for value in row.values())
    return " ".join(f"{name}={text}" for name, text in zip(row, texts, strict=True))


def why_invalid_matrix(rows: Sequence[Row], env: Mapping[str, str]) -> tuple[str, str] | None:
    """Validate a group's `matrix`, in which each row holds the variables of one task.

    Return `(problem, how to fix it)` for the first problem, or None if there is none.  `env` has
    the group's other variables, whose names the rows must not reuse.
    """
    for name in dict.fromkeys(name for row in rows for name in row):
        if not _NAME.fullmatch(name):
            return f"{name!r} cannot be a variable", "use letters, digits and _, no digit first"
        if name.startswith(_RESERVED):
            return f"names that begin with {_RESERVED} are reserved", f"rename {name}"
        if name in env:
            return f"{name} is both in matrix and in env", "remove it from one"
    seen = set()
    for row in rows:
        if not row:
            return "a row of matrix has no values", "give it one, or remove it"
        if any("\0" in value for value in row.values()):
            return "a value of matrix has a NUL character", "remove that"
        if (identity := row_identity(row)) in seen:
            return f"matrix has {row_text(row)} twice", "remove one, or add a value such as a seed"
        seen.add(identity)
    return None
