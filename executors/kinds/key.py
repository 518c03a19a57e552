"""How a key of a shape file is declared.  Checks, the JSON schema and plans follow from that.

A table's keys are the annotations of a class, so that type checkers read the same declaration:

    slots: Annotated[int | None, Key("How many nodes a host runs.", bounds=(1, 100))]

The first member of a union is the type of the loaded value.  The others are further forms in which
it may be given.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from types import UnionType
from typing import Annotated, Any, Protocol, Union, get_args, get_origin

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.text import quoted

Path = tuple[str | int, ...]
"""A place in a document: keys, and the indexes of list entries."""

Duration = timedelta | float | str
PathText = str | os.PathLike[str]
Texts = tuple[str, ...] | Sequence[PathText]
NumbersToo = Sequence[PathText | int]
"""A further form of `Texts`, as for ports.  The numbers are loaded as texts."""
Alternatives = Sequence[Annotated[str, "unlike the lists of other keys"]]
"""A further form of a text.  It is loaded with commas between the entries."""

OPTION = "shape.options.{name}"
"""The `Key.to` of a key that is short for the option of its own name."""

FROM_ONE = (1, 1_000_000)
"""The bounds of a count that cannot be 0."""


class Findings(Protocol):
    """Collects the faults and warnings of one file."""

    file: str
    folder_name: str
    """What messages call the folder at which relative paths begin."""

    def fault(self, path: Path, expected: str, found: str, *, hint: str | None = None) -> None:
        """Add a fault."""

    def conflict(self, path: Path, cause: str, remedy: str) -> None:
        """Add a fault for a key that does not go together with others."""

    def caution(self, path: Path, text: str) -> None:
        """Add a warning."""

    def notice(self, path: Path, text: str) -> None:
        """Add a warning that does not fail `--strict`."""

    def has_fault(self, path: Path) -> bool:
        """Whether there is a fault at this path or below it."""

    def was_tried(self, key: str, *tables: Path) -> bool:
        """Whether the key is missing from these tables only because of another fault."""


class Key(Struct, frozen=True):
    """Everything that is known about one key."""

    help: str = ""
    bounds: tuple[float, float] | None = None
    choices: tuple[str, ...] = ()
    word: str = ""
    """A text that it also takes, in place of a value of its type."""
    expected: Callable[[Any], str | None] | None = None
    """Given a value of the right type, returns what was expected if it is not allowed."""
    check: Callable[[Findings, Path, Any], None] | None = None
    """For a check that needs the file's folder, or that reports several faults."""
    hint: str | None = None
    """What to do about a value of the wrong type."""
    is_path: bool = False
    """It is a path on this machine, and is made absolute."""

    # Only for keys of a group:
    to: str = ""
    """The part of the group's spec that it is short for, such as "shape.options.gpus"."""
    replaces: bool = True
    """Whether a change replaces or restarts the group's nodes.  `change_between` must agree."""
    default: str = ""
    """This text is left out of `shape.options`, so that writing it replaces no node."""
    reads: Callable[[str, str], str] | None = None
    """For a key that names a file.  Given the shape file and the value, returns what the spec has
    in its place, so that an edit of that file is a change of the group."""
    completes: Callable[[str, str], str] | None = None
    """Given the shape file and the value, returns the value that the spec has."""

    # Only for settings of a provider:
    required: tuple[str, str] | None = None
    """What is expected when it is missing, and an example of a value."""
    or_else: str = ""
    """Another key that will do in place of a required one."""
    is_live: bool = False
    """A running provider takes a new value; see `fleet.ChangesSettings`."""
    is_watched: bool = False
    """It names a file that is read with the shape file, so `--watch` follows that too."""
    unique: bool = False
    """No two providers may have the same value."""
    secret: bool = False
    """It should be "env:NAME" or "file:PATH", which is read when the provider is made."""
    only_rents: bool = False
    """A secret without which machines can still be destroyed; see `Request.unread`."""
    locates: bool = False
    """With another value, the provider would not find the machines that it has made."""
    looks_up: Callable[[Mapping[str, Any]], str | None] | None = None
    """Given the settings, returns the value that the user's environment chooses if the table has
    none, as with a current context.  A run keeps the one of its start.  It connects nowhere."""

    # Filled in by `declared`:
    name: str = ""
    types: tuple[Any, ...] = ()

    @property
    def destination(self) -> tuple[str, ...]:
        """The path of a group's key in the group's spec."""
        return tuple((self.to or self.name).split("."))


Keys = Mapping[str, Key]


def declared(table: type, **described: Key) -> dict[str, Key]:
    """The keys of a class.  `described` is for classes whose annotations have only the types."""
    keys = {}
    for name, annotation in table.__annotations__.items():
        form, key = annotation, described.get(name, Key())
        if hasattr(annotation, "__metadata__"):
            form, key = get_args(annotation)
        types = get_args(form) if get_origin(form) in {Union, UnionType} else (form,)
        keys[name] = replace(key, name=name, types=types, to=key.to.format(name=name))
    return keys


def above_zero(value: timedelta) -> str | None:
    """For `Key.expected`."""
    return None if value else "a duration greater than 0"


def as_text(value: object) -> str:
    """A value as `shape.options` has it.  2 and 2.0 are the same."""
    if isinstance(value, tuple):
        return " ".join(map(as_text, value))
    if isinstance(value, timedelta):
        value = value.total_seconds()
    return value if isinstance(value, str) else str(value).lower().removesuffix(".0")


def texts_in(findings: Findings, place: Path, value: object) -> Iterable[tuple[Path, str]]:
    """The `entries` of a list, or any other value as one text."""
    if isinstance(value, tuple):
        return entries(findings, place, value)
    return [(place, as_text(value))]


def check_text(
    expected: Callable[[str], str | None], findings: Findings, place: Path, value: object
) -> None:
    """With its first argument, a `Key.check`.  Unlike `Key.expected`, it judges long forms too."""
    if wanted := expected(text := as_text(value)):
        findings.fault(place, wanted, quoted(text))


def entries(findings: Findings, place: Path, texts: Sequence[str]) -> Iterator[tuple[Path, str]]:
    """The entries of a list that have no fault yet."""
    for number, text in enumerate(texts):
        if text or not findings.has_fault((*place, number)):
            yield (*place, number), text
