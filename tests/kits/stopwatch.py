"""Functions that measure times and summarize them."""

import gc
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from time import thread_time_ns


def measure_cpu_microseconds(work: Callable[[], object]) -> float:
    """Call `work` once, and return the microseconds of CPU time that this thread spent on it."""
    begun = thread_time_ns()
    work()
    return (thread_time_ns() - begun) / 1000


@contextmanager
def gc_disabled() -> Iterator[None]:
    """Disable garbage collection during the block, so that it does not distort timings.

    Garbage is collected before and after the block instead.
    """
    gc.collect()
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.collect()
        if was_on:
            gc.enable()


def evenly_spaced_sample[T](all_of_them: Collection[T], count: int) -> list[T]:
    """Return up to `count` members, evenly spaced."""
    members = list(all_of_them)
    count = min(count, len(members))
    return [members[number * len(members) // count] for number in range(count)]


def percentile(times: Sequence[float], percent: int) -> float:
    """Return the smallest time that at least `percent` percent of the times do not exceed."""
    ordered = sorted(times)
    return ordered[max(0, -(-len(ordered) * percent // 100) - 1)]
