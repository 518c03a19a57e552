"""Faults and warnings about shape files, and how they are printed."""

import json
from collections.abc import Iterable

from msgspec import Struct

from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.redaction.secret_words import with_secrets_masked
from cluster_reconciler.executors.support.text import printable, quoted, shortened
from cluster_reconciler.messages import ShapeError

KEY_CONFLICT = "keys that go together"
"""The value of `Fault.expected` that marks an error about conflicting keys.  Such an error is
printed as its `found` text alone, not as "expected ..., found ...".
"""


class Fault(Struct, frozen=True, gc=False):
    """An error that must be corrected before a shape file can be used."""

    file: str
    expected: str
    found: str
    path: str = ""
    """The path of the faulty key, such as `groups[1].count`, or empty for the whole file."""
    line: int | None = None
    """The line number, counted from 1, or None if it is unknown."""
    nearest: str | None = None
    """The valid key or value to suggest in "did you mean ...?", if there is one."""
    hint: str | None = None
    """Advice on how to correct the fault, if that is not obvious."""
    column: int | None = None
    """The column number, counted from 1."""
    source: str | None = None
    """The text of the shape file's line that has the error, with secrets hidden."""

    def __str__(self) -> str:
        return f"{_format_location(self)}: {self.text}"

    @property
    def text(self) -> str:
        """Return the description of the fault, without its file, line and key."""
        meant = f" (did you mean {quoted(self.nearest)}?)" if self.nearest else ""
        wanted = "" if self.expected == KEY_CONFLICT else f"expected {self.expected}, found "
        return f"{wanted}{self.found}{meant}{f'; {self.hint}' if self.hint else ''}"


class Caution(Struct, frozen=True, gc=False):
    """A warning about something in a shape file that is allowed, but is probably a mistake."""

    file: str
    text: str
    path: str = ""
    line: int | None = None
    column: int | None = None

    def __str__(self) -> str:
        return f"{_format_location(self)}: warning: {self.text}"


class UnresolvedReferenceWarning(Caution, frozen=True, gc=False):
    """A warning about an `env:` or `file:` reference that cannot be read at present."""


class Notice(Caution, frozen=True, gc=False):
    """A warning about something that may be intentional.  It does not fail `--strict`.

    Every start shows it, highlighted, so it must concern a wrong or lost result, spending or a
    secret.  Anything else is `Advice`.
    """

    is_notice: bool = True
    """Always true.  This field distinguishes notices from warnings in JSON output."""

    def __str__(self) -> str:
        return f"{_format_location(self)}: notice: {self.text}"


class LoggedNotice(Notice, frozen=True, gc=False):
    """A notice about a group's settings that must not become a Python warning.

    The Python API logs it instead of calling `warnings.warn`, which would break existing programs
    that run with `-W error`.
    """


class Hazard(LoggedNotice, frozen=True, gc=False, kw_only=True):
    """A finding that the run would probably succeed with a wrong result, or leak a secret.

    It stops a new run and a change of a run, unless the shape file's `allow` has its name.
    Anywhere else it is a notice, so that a stored run can always be taken over, read and ended.
    """

    name: HazardName


class UploadNotice(LoggedNotice, frozen=True, gc=False):
    """A notice about an upload that only this computer can give, not the run's controller."""


class Advice(LoggedNotice, frozen=True, gc=False):
    """A notice that can be ignored without risk to a result, money or a secret.

    `validate`, `doctor` and `run` show it.  `up`, `plan` and `apply` do not.
    """


def shown_at_start(cautions: Iterable[Caution]) -> list[Caution]:
    """Return the warnings and notices that a start shows as soon as the file is loaded.

    Hazards come later, once it is known whether they refuse the start.
    """
    return [caution for caution in cautions if not isinstance(caution, Advice | Hazard)]


class ShapeFileError(ShapeError):
    """Raised for an invalid shape file.  The message has one line for each error and warning."""

    def __init__(self, faults: Iterable[Fault], warnings: Iterable[Caution] = ()) -> None:
        self.faults, self.warnings = tuple(faults), tuple(warnings)
        super().__init__("\n".join(format_faults((*self.faults, *self.warnings), sources=False)))

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.faults, self.warnings), self.__dict__


def format_faults(faults: Iterable[Fault | Caution], *, sources: bool) -> list[str]:
    """Format each error or warning about a shape file as text.

    With `sources`, each error also quotes the offending line.  Use that only for terminals, since
    programs that read the output expect one line per error.
    """
    return [
        f"{fault}\n{fault.line:>6} | {printable(shortened(fault.source, 100))}"
        if sources and isinstance(fault, Fault) and fault.source
        else str(fault)
        for fault in faults
    ]


def format_key_path(path: Iterable[str | int]) -> str:
    """Return the path as text, such as `groups[1].boot.env.MODE`, with secrets hidden."""
    text = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in path)
    return printable(with_secrets_masked(text.removeprefix(".")))


def describe_value(value: object) -> str:
    """Format a value for an error message.  A table or list is described only by its type."""
    if isinstance(value, str):
        return quoted(value)
    if isinstance(value, dict | list):
        return "a table" if isinstance(value, dict) else "a list"
    if isinstance(value, int) and value.bit_length() > 200:
        # Python refuses to convert very long integers to text.
        return "a number with more than 60 digits"
    return shortened(json.dumps(value, default=str).strip('"'))


def _format_location(finding: Fault | Caution) -> str:
    """Return the known parts of the location, such as `shape.toml:3:1: groups[0].count`."""
    numbers = "".join(
        f":{number}" for number in (finding.line, finding.column) if number is not None
    )
    return f"{printable(finding.file)}{numbers}{f': {finding.path}' if finding.path else ''}"
