"""The JSON document that `bench --json` prints.

Programs depend on it: fields may be added, but not renamed or removed.
"""

from msgspec import Struct

from cluster_reconciler.actors.bench.comparison import Compared, Missing
from cluster_reconciler.actors.bench.figures import Value
from cluster_reconciler.actors.bench.machine import Machine
from cluster_reconciler.actors.bench.profile import ProfileLine


class BenchReport(Struct, frozen=True, tag_field="type", tag="bench"):
    """All results of one run of `bench`."""

    machine: Machine
    quick: bool
    """True if measured with few repeats (`--quick`)."""
    values: tuple[Value, ...]
    """Sorted by number of nodes, smallest first; the figures of tracing and `local` come last."""
    peers: tuple[Compared, ...] = ()
    """Empty without `--peers`."""
    missing_peers: tuple[Missing, ...] = ()
    """Peers that `--peers` could not measure."""
    profile: tuple[ProfileLine, ...] = ()
    """The profile of one event in the largest cluster; empty without `--profile`."""
    exit_code: int = 0
