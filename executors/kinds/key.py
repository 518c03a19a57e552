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
"""The position of a value in a shape file, as a sequence of keys and list indexes."""

Duration = timedelta | float | str
PathText = str | os.PathLike[str]
Texts = tuple[str, ...] | Sequence[PathText]
NumbersToo = Sequence[PathText | int]
"""A list that may mix strings and numbers, as for ports.  The numbers are loaded as strings."""
Alternatives = Sequence[Annotated[str, "unlike the lists of other keys"]]
"""A list of alternatives that may stand for a string.  It is loaded joined by commas."""

OPTION = "shape.options.{name}"
"""The `Key.to` that stores a key's value under the same name in `shape.options`."""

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
        """Return whether there is a fault at this path or below it."""

    def was_tried(self, key: str, *tables: Path) -> bool:
        """Return whether the key is missing from these tables only because of another fault."""


class Key(Struct, frozen=True):
    """The declaration of one key of a shape file: its help text, its checks and its effects."""

    help: str = ""
    bounds: tuple[float, float] | None = None
    choices: tuple[str, ...] = ()
    word: str = ""
    """A special word that the key accepts in place of a value of its type."""
    expected: Callable[[Any], str | None] | None = None
    """A validator that returns what was expected if a value is not allowed, or else None."""
    check: Callable[[Findings, Path, Any], None] | None = None
    """A validator for checks that need the file's folder, or that report several faults."""
    hint: str | None = None
    """The advice to show when a value has the wrong type."""
    is_path: bool = False
    """Whether the value is a local path, which is made absolute when it is loaded."""

    # Only for keys of a group:
    to: str = ""
    """The field of the group's spec that this key sets, such as "shape.options.gpus"."""
    replaces: bool = True
    """Whether a change replaces or restarts the group's nodes.  `change_between` must agree."""
    default: str = ""
    """The default as text.  It is left out of `shape.options`, so writing it replaces no node."""
    reads: Callable[[str, str], str] | None = None
    """A function (shape file, value) that returns the content of the file that the key names.

    The spec holds that content, so that an edit of the file is a change of the group.
    """
    completes: Callable[[str, str], str] | None = None
    """A function (shape file, value) that converts the written value to its form in the spec."""

    # Only for settings of a provider:
    required: tuple[str, str] | None = None
    """For a required setting: a description and an example, for the error when it is missing."""
    or_else: str = ""
    """Another key that will do in place of a required one."""
    is_live: bool = False
    """Whether a running provider can take a new value; see `fleet.ChangesSettings`."""
    is_watched: bool = False
    """Whether the value names a file that is read with the shape file, so `--watch` follows it."""
    unique: bool = False
    """Whether two providers are forbidden to have the same value."""
    secret: bool = False
    """Whether the value is a secret, to be given as "env:NAME" or "file:PATH".

    It is read when the provider is created.
    """
    only_rents: bool = False
    """Whether this secret is needed only to rent machines, and not to destroy them."""
    locates: bool = False
    """Whether changing this setting would keep the provider from finding its existing machines."""
    looks_up: Callable[[Mapping[str, Any]], str | None] | None = None
    """A function that takes the setting's default from the environment, such as a kube context.

    It gets the other settings, and must not connect anywhere.  A run keeps the value of its start.
    """

    # Filled in by `declared`:
    name: str = ""
    types: tuple[Any, ...] = ()

    @property
    def destination(self) -> tuple[str, ...]:
        """Return the path of a group's key in the group's spec."""
        return tuple((self.to or self.name).split("."))


Keys = Mapping[str, Key]


def declared(table: type, **described: Key) -> dict[str, Key]:
    """Return the keys that a class declares in its annotations.

    `described` supplies the `Key` for annotations that have only a type.
    """
    keys = {}
    for name, annotation in table.__annotations__.items():
        form, key = annotation, described.get(name, Key())
        if hasattr(annotation, "__metadata__"):
            form, key = get_args(annotation)
        types = get_args(form) if get_origin(form) in {Union, UnionType} else (form,)
        keys[name] = replace(key, name=name, types=types, to=key.to.format(name=name))
    return keys


def above_zero(value: timedelta) -> str | None:
    """Describe what was expected if the duration is zero, or else return None."""
    return None if value else "a duration greater than 0"


def as_text(value: object) -> str:
    """Convert a value to its string form in `shape.options`.  2 and 2.0 give the same string."""
    if isinstance(value, tuple):
        return " ".join(map(as_text, value))
    if isinstance(value, timedelta):
        value = value.total_seconds()
    return value if isinstance(value, str) else str(value).lower().removesuffix(".0")


def texts_in(findings: Findings, key_path: Path, value: object) -> Iterable[tuple[Path, str]]:
    """Return (path, text) for each entry of a list, or a single pair for any other value."""
    if isinstance(value, tuple):
        return entries(findings, key_path, value)
    return [(key_path, as_text(value))]


def check_text(
    expected: Callable[[str], str | None], findings: Findings, key_path: Path, value: object
) -> None:
    """Report a fault if `expected` rejects the value's text.

    With `expected` bound, this is a `Key.check`.  Unlike `Key.expected`, it also applies to values
    written under `shape.options`.
    """
    if wanted := expected(text := as_text(value)):
        findings.fault(key_path, wanted, quoted(text))


def entries(findings: Findings, key_path: Path, texts: Sequence[str]) -> Iterator[tuple[Path, str]]:
    """Yield (path, text) for each entry of a list, except those already reported as faulty."""
    for number, text in enumerate(texts):
        if text or not findings.has_fault((*key_path, number)):
            yield (*key_path, number), text
