"""Profile one event: find the functions that take the most time.

Times are CPU time of this thread, so other programs do not affect them.  The profiler reads the
clock at each call and return.  This makes functions with many calls look slower than they are.
"""

import cProfile
import pstats
from pathlib import Path
from time import thread_time_ns

from msgspec import Struct

from cluster_reconciler.actors.bench.events import at_rest, lose, repair
from cluster_reconciler.actors.bench.loop import Ready
from cluster_reconciler.actors.bench.stopwatch import quiet, spread

LINES = 25
PACKAGE = Path(__file__).resolve().parents[2]


class ProfileLine(Struct, frozen=True):
    """The cost of one function in one event, from reporting a loss to requesting the destroy."""

    function: str
    place: str
    """File within the package and line number; empty for functions written in C."""
    calls: float
    own_microseconds: float
    """Time in the function itself."""
    total_microseconds: float
    """Time including the functions that it calls."""


def event_profile(ready: Ready, *, events: int, lines: int = LINES) -> list[ProfileLine]:
    """Return the functions that take the most time themselves, slowest first."""
    production, executors = at_rest(ready)
    nodes = spread(ready.state.nodes, events)
    profile = cProfile.Profile(thread_time_ns, 1e-9)
    with quiet():
        for node in nodes:
            profile.enable()
            lose(production, executors, node)
            profile.disable()
            repair(production, executors)
    production.close()
    found = pstats.Stats(profile).stats  # type: ignore[attr-defined]  # missing in the type stubs
    made = [
        ProfileLine(name, _place(file, line), calls / len(nodes), *_each(len(nodes), own, total))
        for (file, line, name), (_, calls, own, total, _) in found.items()
    ]
    return sorted(made, key=lambda line: -line.own_microseconds)[:lines]


def _each(events: int, *seconds: float) -> tuple[float, ...]:
    return tuple(one / events * 1e6 for one in seconds)


def _place(file: str, line: int) -> str:
    if not line:
        return ""
    path = Path(file)
    name = path.relative_to(PACKAGE) if path.is_relative_to(PACKAGE) else Path(path.name)
    return f"{name}:{line}"
