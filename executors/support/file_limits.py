"""Limits the size, nesting and expansion of the YAML, TOML and JSON files that users bring.

Without the limits, a parser can hang, exhaust the memory, or overflow the stack.  No message quotes
a file, because it may hold credentials.
"""

import os
from collections.abc import Callable
from typing import Any
lazy import tomllib

lazy import yaml

from cluster_reconciler.executors.support.patterns import lazy_pattern

SHAPE_BYTES_MAX = 2**20
"""The size limit of a shape file.  A thousand groups need a tenth of it."""
BYTES_MAX = 8 * 2**20
DEPTH_MAX = 100
EXPANDED_BYTES_MAX = 16 * 2**20
"""The size limit of a YAML file after each alias is replaced by its value."""
VALUE_BYTES_MIN = 32
"""The least that a key or value counts towards that limit, since even an empty one takes memory."""

TOO_LONG = lazy_pattern(r"(?m)^[ \t]*\[*(?:[\w-]+[ \t]*\.[ \t]*){64}|(?<=[=:,\[\s])\d{4000}")
"""A pattern for keys and numbers that are so long that they would stall a parser."""
TOO_DEEP = f"at most {DEPTH_MAX} levels of nesting", "more"


class OverLimit(ValueError):
    """Raised for a file beyond a limit.  The arguments say what was expected and what was found."""

    def __str__(self) -> str:
        return "expected {}, found {}".format(*self.args)


def read_limited(
    file: str | os.PathLike[str],
    most: int = BYTES_MAX,
    opener: Callable[[str, int], int] | None = None,
) -> bytes:
    """Return the content of a file of at most `most` bytes.  Raises OverLimit or OSError."""
    # Do not open a pipe, which could wait for ever.  /dev/null is a usual name for an empty file.
    if not os.path.isfile(file) and not os.path.samefile(file, os.devnull):
        raise OverLimit("a file", "a directory, device, socket or pipe")
    with open(file, "rb", opener=opener) as opened:
        content = opened.read(most + 1)
    if len(content) > most:
        raise OverLimit(f"a file of at most {most >> 20} MiB", "a larger one")
    return content


def check_yaml(text: str | bytes) -> None:
    """Raise OverLimit if YAML is nested too deeply or expands too far.  Call this before parsing.

    Syntax errors are left for the caller's parser to report.
    """
    size = 0
    sizes: dict[str | None, int] = {}
    around: list[tuple[str | None, int]] = []
    # Read only events, which needs no recursion and expands nothing.
    try:
        for event in yaml.parse(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader)):
            if isinstance(event, yaml.AliasEvent):
                size += sizes.get(event.anchor, VALUE_BYTES_MIN)
            elif isinstance(event, yaml.ScalarEvent):
                sizes[event.anchor] = max(len(event.value), VALUE_BYTES_MIN)
                size += sizes[event.anchor]
            elif isinstance(event, yaml.CollectionStartEvent):
                around.append((event.anchor, size))
                # Until the list or mapping ends, an alias of it would expand without end.
                sizes[event.anchor] = EXPANDED_BYTES_MAX
                size += VALUE_BYTES_MIN
            elif isinstance(event, yaml.CollectionEndEvent):
                anchor, before = around.pop()
                sizes[anchor] = size - before
            if len(around) > DEPTH_MAX:
                raise OverLimit(*TOO_DEEP)
            if size > EXPANDED_BYTES_MAX:
                limit = f"at most {EXPANDED_BYTES_MAX >> 20} MiB of values with aliases expanded"
                raise OverLimit(limit, "more")
    except yaml.YAMLError as error:
        # libyaml scans ahead, so it can reach its own limit before it yields any nested event.
        if "nesting depth" in str(getattr(error, "problem", "")):
            raise OverLimit(*TOO_DEEP) from None


def parse_toml(text: str) -> dict[str, Any]:
    """Parse a TOML file of a Python project.  Raises OverLimit, or ValueError if it is invalid."""
    if TOO_LONG.search(text):
        raise OverLimit("a shorter key or number", "one that would stall the parser")
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise OverLimit(*TOO_DEEP) from None
