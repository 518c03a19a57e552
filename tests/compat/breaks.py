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


BREAKS = [
    Break(
        "Logins need the program `ssh`. The extra `ssh`, which installed asyncssh, is gone.",
        "docs/upgrading.md#from-0110",
        ("extra ssh",),
    ),
    Break("Files in UTF-16 or Windows-1252 are refused.", "docs/upgrading.md#from-0110"),
    Break("The syntax of TOML 1.1 gets no warning.", "docs/upgrading.md#from-0110"),
    Break("Older releases need not read what this one stores.", "docs/upgrading.md#from-0110"),
    Break("`replay` compares fewer things in an older trace.", "docs/upgrading.md#from-0110"),
]

NEVER_SHOWN: set[str] = set()
"""Lost names that test_names.py takes for public, although their page means another thing."""

EXCUSED = NEVER_SHOWN.union(*(each.names for each in BREAKS))
