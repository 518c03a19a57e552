"""The deliberate breaks of programs that follow the last release's manual.

Each needs an upgrade step. Empty both collections when you make a release.
"""

from typing import NamedTuple


class Break(NamedTuple):
    what: str
    step: str
    """A link to the upgrade step."""
    names: tuple[str, ...] = ()
    """What is gone, as test_names.py reports it. A change of behaviour has no names."""


BREAKS: list[Break] = []

NEVER_SHOWN: set[str] = set()
"""Lost names that test_names.py takes for public, although their page means another thing."""

EXCUSED = NEVER_SHOWN.union(*(each.names for each in BREAKS))
