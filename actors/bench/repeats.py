"""Define how often each measurement is repeated."""

from msgspec import Struct
from msgspec.structs import replace

LARGE_FROM = 10_001
"""From this number of nodes on, slow measurements are repeated less."""


class Repeats(Struct, frozen=True):
    """The numbers of repeats for one cluster size."""

    converged: int
    """How often a new cluster is brought to ready, for each way to do it."""
    turns: int
    """How often a full pass, a bare walk and planning after one event are measured."""
    planned: int
    """Number of nodes for which planning is measured in each turn."""
    lost: int
    """Number of nodes that are lost to measure or profile one event."""
    repair_seconds: float
    """How long nodes are lost at a constant rate."""
    traced_pairs: int
    """Number of pairs of a run with a trace and a run without."""
    traced_repairs: int
    """Number of nodes that are lost in each of these runs."""


THOROUGH = Repeats(3, 101, 27, 300, 3.0, 5, 60)
LARGE = replace(THOROUGH, converged=1, turns=11)
QUICK = Repeats(1, 11, 27, 100, 1.0, 2, 10)


def repeats_with(nodes: int, *, quick: bool) -> Repeats:
    """Return the numbers of repeats for a cluster of `nodes` nodes."""
    if quick:
        return QUICK
    return LARGE if nodes >= LARGE_FROM else THOROUGH
