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
    Break("Python 3.11 to 3.13 are not supported.", "docs/upgrading.md#python-314-or-later"),
    Break(
        "Jobs outlive their reconciler and its terminal, unless `unattended` has a time.",
        "docs/upgrading.md#jobs-finish-by-default",
    ),
    Break(
        "A shape that would give a wrong result or leak a secret is refused, unless it is allowed.",
        "docs/upgrading.md#files-with-hazards-are-refused",
    ),
    Break(
        "A group with outputs and no `restart` is a job.",
        "docs/upgrading.md#from-0110",
    ),
    Break(
        "Jobs must write their outputs and end at the first failure, among other new defaults.",
        "docs/upgrading.md#stricter-defaults-for-jobs",
    ),
    Break(
        "Services roll, keep their applied version, and keep a pipeline's run up.",
        "docs/upgrading.md#services-roll-and-keep-their-version",
    ),
    Break(
        "Slurm jobs inherit the user's Slurm settings, such as SBATCH_GRES.",
        "docs/upgrading.md#from-0110",
    ),
    Break(
        "On an SSH host, a slot can have two working folders at once.",
        "docs/upgrading.md#from-0110",
    ),
    Break(
        "A cluster without a state file is drained when its program ends.",
        "docs/upgrading.md#from-0110",
    ),
    Break(
        "Logins need the program `ssh`. The extra `ssh`, which installed asyncssh, is gone.",
        "docs/upgrading.md#from-0110",
        ("extra ssh",),
    ),
    Break(
        "Files in UTF-16 or Windows-1252 are refused.",
        "docs/upgrading.md#files-that-are-not-utf-8",
    ),
    Break(
        "A run of a plug-in that is named like a built-in kind can only be ended.",
        "docs/upgrading.md#from-0110",
    ),
    Break("A pickled `ResultTable` names a module that has moved.", "docs/upgrading.md#from-0110"),
    Break("The syntax of TOML 1.1 gets no warning.", "docs/upgrading.md#from-0110"),
    Break("Older releases need not read what this one stores.", "docs/upgrading.md#from-0110"),
    Break("`replay` compares fewer things in an older trace.", "docs/upgrading.md#from-0110"),
]

NEVER_SHOWN = {
    "cluster_reconciler.messages:OrderNodes(kept)",
    "cluster_reconciler.messages:OrderNodes(kept) at position 13",
    "cluster_reconciler.messages:OrderNodes.kept",
}
"""Lost names that test_names.py takes for public, although their page means another thing."""

EXCUSED = NEVER_SHOWN.union(*(each.names for each in BREAKS))
