"""The content of a shape file, with the positions of its values and its faults."""

import re
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
lazy import unicodedata

from msgspec import Struct
from msgspec.structs import asdict, replace

from cluster_reconciler.actors.runs.shape_files.faults import (
    KEY_CONFLICT,
    Advice,
    Caution,
    Fault,
    Hazard,
    LoggedNotice,
    Notice,
    format_key_path,
)
from cluster_reconciler.actors.runs.shape_files.schema.notify_targets import mask_urls
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.redaction.secret_words import line_without_secrets, redact_excerpt
from cluster_reconciler.executors.support.text import printable, quoted
from cluster_reconciler.messages.matrix import MatrixFiles

_without_secrets = lru_cache(maxsize=64)(line_without_secrets)
_KEY_ALONE = r"""^(?:- )?["']?([\w-]+)["']?:$"""

ODD_SPACE = (
    "[\0-\x08\x0e-\x1f\x7f\x85\xa0\xad\u1680\u2000-\u200b\u2028-\u202f\u205f-\u2064\u3000\ufeff]"
)
"""A pattern for invisible characters and for lookalikes of a space, such as a no-break space.  It
is left uncompiled, because compiling is slow and most shape files never need it.
"""


def character_name(character: str) -> str:
    """Return the name of a character, such as `no-break space (U+00A0)`."""
    unnamed = "next-line character" if character == "\x85" else "character"
    return f"{unicodedata.name(character, unnamed).lower()} (U+{ord(character):04X})"


class Document(Struct, dict=True):
    """A parsed shape file, with the positions of its keys and the faults found so far."""

    file: str
    text: str = ""
    tree: object = None
    positions: dict[Path, int] = {}
    """The character offset in the file's text of each key and list entry, by its path."""
    unread: set[int] = set()
    """The numbers of the lines with a syntax error.  Other errors on these lines are suppressed."""
    faults: list[Fault] = []
    cautions: list[Caution] = []
    folder_name: str = "the folder of this file"
    """The phrase that messages use for the base folder of relative paths."""
    is_from_options: bool = False
    """Whether the `run` subcommand generated the file, so that hints name options, not keys."""
    default_provider: str = ""
    """The value of `--provider`, for the groups that name no provider."""
    listed_provider: str = ""
    """The provider on which the jobs that list it are checked.  Other jobs are on their first."""
    may_take_over: bool = False
    """Whether the file is read for a start, which takes over the file's run if there is one."""
    kept_services: frozenset[str] = frozenset()
    """The groups that would be jobs by default, but that the file's run still has as services."""
    samples_grids: bool = False
    """Whether a large `matrix` is checked by a sample of its rows, which no run may start from."""
    advises: bool = True
    """Whether anyone reads the cautions.  If not, slow checks that find no fault are skipped."""
    shell_variables: frozenset[str] | None = None
    """The names of the variables in the user's shell, if it has not started this process."""
    plain_values: dict[str, str] = {}
    """The values for `plain-env:NAME` that take precedence over this process's, by NAME."""
    grid_sizes: dict[Path, int] = {}
    """The true number of tasks of each group whose `matrix` was sampled."""
    matrix_files: dict[Path, MatrixFiles] = {}
    """The pattern of each group whose `matrix` has `files`."""
    matrix_tables: dict[Path, str] = {}
    """The absolute path of the table of each group whose `matrix` names one."""

    def copy_for_check(self) -> Document:
        """Return a copy that a check can fill without affecting any other check of this file.

        Only `tree` is shared, because no check changes it.
        """
        containers = {
            name: value.copy()
            for name, value in asdict(self).items()
            if name != "tree" and isinstance(value, dict | list | set)
        }
        return replace(self, **containers)

    def add_fault(
        self, path: Path, expected: str, found: str, than: Sequence[str] = (), **more: str | None
    ) -> None:
        """Record an error of the form "expected X, found Y" for the key at `path`.

        If the value was compared with other keys, name them in `than`.  The error is dropped if one
        of those keys already has an error.

        `more` accepts `nearest` (a spelling suggestion) and `hint`.
        """
        at = self._offset_of_key(path) or 0
        odd = re.compile(ODD_SPACE).search(self.text, at, at + 200)
        if odd and quoted(odd[0])[1:-1] in found:
            self.positions[path] = odd.start()
            more["hint"] = f"the text contains a {character_name(odd[0])}"
        where, (line, column) = format_key_path(path), self._line_and_column(path)
        # Stop at a thousand faults, since such a file is probably not a shape file.
        if len(self.faults) >= 1000 or line in self.unread:
            return
        if than and self.has_fault_in_keys(than):
            return
        source, hides_urls = None, path[:1] == ("notify",)
        if line and column:
            written, before = self._lines[line - 1], self._lines[line - 2] if line > 1 else ""
            shown = _without_secrets(written, re.sub(_KEY_ALONE, r"--\1", before[-100:]))
            found = redact_excerpt(found, written, shown)
            # Mask URLs in a line about `notify`, because a webhook's URL is a secret.  A syntax
            # error has no key `path`, so then look for `notify` in the whole file.
            hides_urls = hides_urls or "notify" in (written if path else self.text)
            shown = mask_urls(shown) if hides_urls else shown
            # Do not show the source line if an `env` value is a table, list or multi-line string.
            # The line might hold just a part of a secret, which the masking would miss.
            is_part = found in {"a table", "a list"} or re.search("\"{3}|'{3}", written)
            if not (is_part and ".env." in where):
                source = shown[max(column - 500, 0) : column + 500] or None
        found = mask_urls(found) if hides_urls else found
        fault = Fault(self.file, expected, found, where, line, column=column, source=source, **more)
        self.faults.append(fault)

    def report_conflict(
        self, path: Path, cause: str, remedy: str, nearest: str | None = None
    ) -> None:
        """Record an error saying that the key at `path` conflicts with other settings.

        `cause` explains the conflict, and `remedy` says how to fix it.  `nearest` is an optional
        "did you mean" suggestion.
        """
        self.add_fault(
            path, KEY_CONFLICT, printable(cause), nearest=nearest, hint=printable(remedy)
        )

    def has_fault_in_keys(self, keys: Sequence[str]) -> bool:
        """Return whether any of these keys is invalid or misspelt, in any table."""
        faulty = ({fault.nearest, *fault.path.split(".")} for fault in self.faults)
        return not all(map({*keys}.isdisjoint, faulty))

    def has_fault(self, path: Path) -> bool:
        """Return whether a fault was found at this key path or below it."""
        # Return early to avoid `format_key_path`, whose masking of secrets is slow on the first
        # call.
        if not self.faults:
            return False
        where = format_key_path(path)
        return any(f"{fault.path}.".startswith((f"{where}.", f"{where}[")) for fault in self.faults)

    def clear_findings_at(self, path: Path) -> None:
        """Remove the faults and warnings at exactly this key path."""
        where = format_key_path(path)
        self.faults[:] = [fault for fault in self.faults if fault.path != where]
        self.cautions[:] = [caution for caution in self.cautions if caution.path != where]

    def has_fault_about_key(self, key: str, *tables: Path) -> bool:
        """Return whether an error found so far looks like a failed attempt to set `key` in one of
        `tables`.

        The user may have given an invalid value, or misspelt the name of the key or its table.
        Callers use this to avoid also reporting the key as missing.
        """
        inside = tuple(f"{format_key_path(table)}." for table in tables)
        for fault in self.faults:
            if fault.path.startswith(inside):
                if fault.nearest in {key, "shape"} or fault.path.endswith(f".{key}"):
                    return True
            elif fault.nearest == "providers":
                return True
        return False

    def report_duplicate_key(self, path: Path, first: int, at: int) -> None:
        """Record a duplicate key error.  `first` and `at` are the key's two text offsets."""
        self.positions[path] = at
        found = f"a duplicate of the key on line {bisect_right(self.line_start_offsets, first)}"
        hint = "write [[groups]] for one more group" if path == ("groups",) else "remove one"
        self.add_fault(path, "each key only once", found, hint=hint)

    def add_caution(self, path: Path, text: str, kind: type[Caution] = Caution) -> None:
        """Add a warning about the shape file key at `path`."""
        line, column = self._line_and_column(path)
        if line not in self.unread:
            self.cautions.append(kind(self.file, text, format_key_path(path), line, column))

    def add_notice(self, path: Path, text: str) -> None:
        """Add a mild warning about the shape file key at `path`.  It does not fail `--strict`."""
        self.add_caution(path, text, Notice)

    def add_hazard(self, path: Path, name: HazardName, text: str) -> None:
        """Record that the key at `path` would give a wrong result, or leak a secret.

        `text` gives the cause, and then the correction.
        """
        line, column = self._line_and_column(path)
        if line not in self.unread:
            where = format_key_path(path)
            self.cautions.append(Hazard(self.file, text, where, line, column, name=name))

    def add_hazard_if(self, is_certain: object, path: Path, name: HazardName, text: str) -> None:
        """Record a hazard, or only a notice if correct files often look the same."""
        if is_certain:
            self.add_hazard(path, name, text)
        else:
            self.add_caution(path, text, LoggedNotice)

    def add_advice(self, path: Path, text: str) -> None:
        """Add a tip about the key at `path`.  `validate` shows such tips, but `up` does not."""
        self.add_caution(path, text, Advice)

    def is_plain_decimal(self, path: Path, number: int) -> bool:
        """Return whether the integer at this path is written in plain decimal, unlike 0x10."""
        if number.bit_length() > 200:
            return False
        key_and_digits = re.compile(r"[^:=\n]*[:=]\s*(-?\d+)(?![\w.])")
        written = key_and_digits.match(self.text, self._offset_of_key(path) or 0)
        return not self.text or bool(written and written[1] == str(number))

    def number_as_written(self, path: Path, number: float) -> str | None:
        """Return a setting's number as the user typed it, such as "3.10" for 3.1.

        Underscores are dropped.  Return None if the number is not found at the key `path`.
        """
        if not self.text:
            return repr(number)
        key = "" if isinstance(path[-1], int) else r"[^:=\n]*[:=]"
        value = re.compile(rf"{key}\s*(?:- +)?([-+]?[\d.][-+\deE._]{{0,400}})(?![\w:])")
        written = value.match(self.text, self._offset_of_key(path) or 0)
        with suppress(ValueError):
            if written and type(number)(written[1]) == number:
                return written[1].replace("_", "")
        return None

    def redirect_errors_to_key(self, path: Path, written: Path) -> None:
        """Make errors about the key `path` and its children point at the text of key `written`."""
        moved = {
            (*path, *key_path[len(written) :]): at
            for key_path, at in self.positions.items()
            if key_path[: len(written)] == written
        }
        kept = {key: at for key, at in self.positions.items() if key[: len(path)] != path}
        self.positions = kept | moved

    def line_of(self, path: Path) -> int | None:
        """Return the line number of the key at `path`, or else of its nearest enclosing table."""
        return self._line_and_column(path)[0]

    def _offset_of_key(self, path: Path) -> int | None:
        """Return the text offset of the key at `path`, or else of its nearest enclosing table."""
        around = (path[:n] for n in range(len(path), -1, -1))
        return next((self.positions[prefix] for prefix in around if prefix in self.positions), None)

    def _line_and_column(self, path: Path) -> tuple[int | None, int | None]:
        """Return the line and column of the key at `path`, counted from 1, or None for both."""
        if (at := self._offset_of_key(path)) is None:
            return None, None
        line = bisect_right(self.line_start_offsets, at)
        return line, at - self.line_start_offsets[line - 1] + 1

    @cached_property
    def line_start_offsets(self) -> list[int]:
        """Return the offset at which each line starts."""
        return [0, *(found.end() for found in re.finditer("\n", self.text))]

    @cached_property
    def _lines(self) -> list[str]:
        return [line.strip() for line in self.text.split("\n")]


Broken = tuple[str, int]
"""A syntax error, as its message and its offset in the text.  The message is empty if the error has
already been reported.
"""
