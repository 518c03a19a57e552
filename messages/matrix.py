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
    """Says which files each task of a `matrix` gets for itself alone."""

    variable: str
    """The variable whose value is the path of the task's file, or the number of its shard."""
    folder: str
    """The absolute local path at which `pattern` and the files' paths begin."""
    pattern: str
    shards: int = 0
    """How many tasks share the files.  With 0, each file has a task."""

    def value_of(self, path: str) -> str:
        """Return the variable's value in the tasks that get this file.

        A shard depends on nothing but the path, so that a new file moves no other.
        """
        if not self.shards:
            return path
        return str(crc32(path.encode(errors="surrogateescape")) % self.shards)

    def of_one_task(self) -> "MatrixFiles":
        """Return a copy without what does not affect a task.  Only a shard needs the pattern."""
        return self if self.shards else replace(self, pattern="")


def why_no_files(files: MatrixFiles, rows: Rows) -> str | None:
    """Return why these rows cannot get their files as `files` says, or None if they can."""
    if not files.folder.startswith("/") or "\0" in files.folder:
        return "matrix_files needs an absolute folder"
    if not 0 <= files.shards <= SHARDS_MAX:
        return f"there can be at most {SHARDS_MAX} shards"
    if not rows or any(files.variable not in row for row in rows):
        return f"matrix_files needs a value of {files.variable} in each row of matrix"
    for path in (files.pattern, *(row[files.variable] for row in rows)):
        if "\0" in path or not {"", ".", ".."}.isdisjoint(path.split("/")):
            return f"{path!r} is no plain path inside the folder of matrix_files"
    return None


def identity_of(row: Mapping[str, str]) -> tuple[str, ...]:
    """Return a hashable key for one task's parameters, ignoring their order."""
    return tuple(chain.from_iterable(sorted(row.items())))  # A frozenset is four times as large.


def rows_from(given: Iterable[Mapping[str, str | float]]) -> Rows:
    """Copy a program's rows, writing their values as a shape file would.  Raises ValueError."""

    def text(value: object) -> str:
        if not isinstance(value, str | int | float):
            raise ValueError(f"a row holds only texts and numbers, found {type(value).__name__}")
        # A lone surrogate could not be stored, and makes `encode` raise a ValueError.
        return str(value).lower() if isinstance(value, bool) else str(value).encode().decode()

    rows = [*given]
    if not all(isinstance(row, Mapping) for row in rows):
        raise ValueError('expected a list of rows, such as [{"lr": 0.1}]')
    return tuple({text(name): text(value) for name, value in row.items()} for row in rows)


def extended(known: Rows, rows: Rows) -> Rows:
    """Return a sweep's `known` parameter combinations, followed by the new ones in `rows`."""
    if not known or known == rows:  # This is usual, and much quicker for a long table.
        return tuple(known or rows)
    seen = {identity_of(known[index]) for index in _candidates(known, rows)}
    return (*known, *(row for row in rows if identity_of(row) not in seen))


def indexes_in(known: Rows, rows: Rows) -> list[int]:
    """Return the indexes that `rows` have in `known`, in ascending order."""
    if known == rows:
        return [*range(len(known))]
    wanted = set(map(identity_of, rows))
    return [index for index in _candidates(known, rows) if identity_of(known[index]) in wanted]


def _candidates(known: Rows, rows: Rows) -> Iterable[int]:
    """Return the indexes of the `known` rows that may be among `rows`, in ascending order.

    After many replacements most known rows are former ones.  A value that none of `rows` has rules
    such a row out, much faster than its identity would.
    """
    if len(known) <= 2 * len(rows):
        return range(len(known))
    values = {value for row in rows for value in row.values()}
    return compress(count(), map(values.issuperset, map(dict.values, known)))


def variables_in(text: str) -> list[str]:
    """Return the names that the text uses as `$name` or `${name}`."""
    return [bare or braced for bare, braced in _VARIABLE.findall(text)]


def filled(text: str, row: Mapping[str, str]) -> str:
    """Replace each `$name` and `${name}` in `text` with `row[name]`.  Unknown names stay as
    written.
    """
    return _VARIABLE.sub(lambda match: row.get(match[1] or match[2], match[0]), text)


def row_text(row: Mapping[str, str]) -> str:
    """Format a matrix row for display, such as `lr=1e-3 note='a b'`."""
    texts = (value if _WORD.fullmatch(value) else repr(value) for value in row.values())
    return " ".join(f"{name}={text}" for name, text in zip(row, texts, strict=True))


def why_no_matrix(rows: Sequence[Row], env: Mapping[str, str]) -> tuple[str, str] | None:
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
        if (identity := identity_of(row)) in seen:
            return f"matrix has {row_text(row)} twice", "remove one, or add a value such as a seed"
        seen.add(identity)
    return None
