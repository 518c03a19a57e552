"""Counts what a resumed executor does with the calls of earlier starts, and says so in one line."""

import sys
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from cluster_reconciler.actors.reports.staleness import NAMED_MAX, UNCHECKED
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages.verdicts import Part

NOT_DONE = "the earlier call had not succeeded"


class Reuse:
    """The fate of each submitted call, by the name of its job."""

    def __init__(self) -> None:
        self.kept: set[str] = set()
        self.attached: set[str] = set()
        """The calls that an earlier script had submitted, and that had not ended."""
        self.stale: dict[str, str] = {}
        """Why each of these kept or attached calls is out of date."""
        self.repeated: dict[str, str] = {}
        """Why each of these calls runs again."""
        self.unchecked: set[Part] = set()
        self.new = 0
        self.new_state: set[str] = set()
        """The variables of modules that are in the keys of the new calls."""

    def __str__(self) -> str:
        return "; ".join(self._parts())

    def repeat(self, node: str, why: str) -> None:
        """Note that a call runs again, although it may have been counted as kept."""
        self.kept.discard(node)
        self.attached.discard(node)
        self.repeated[node] = why

    def size(self) -> tuple[int, ...]:
        """Return a value that changes with all news but further new calls."""
        facts = self.kept, self.attached, self.stale, self.repeated, self.unchecked
        return *map(len, facts), min(self.new, 1)

    def _parts(self) -> Iterator[str]:
        yield f"kept {counted(len(self.kept), 'result')}"
        if self.attached:
            yield f"attached to {counted(len(self.attached), 'unfinished call')}"
        if self.stale:
            names = some(sorted(self.stale, key=lambda node: (len(node), node)))
            why = _reasons(self.stale.values())
            count = f"{len(self.stale)} of them stale"
            yield f'{count}, which resume="stale" runs again: {names} ({why})'
        if self.repeated:
            yield f"{len(self.repeated)} repeated ({_reasons(self.repeated.values())})"
        if self.new_state:
            yield f"{self.new} with new code, arguments or values of {some(sorted(self.new_state))}"
        elif self.new:
            yield f"{self.new} with new code or arguments"
        if self.unchecked:
            yield f"{UNCHECKED}: {', '.join(sorted(self.unchecked))}"


def _reasons(texts: Iterable[str]) -> str:
    return some([text for text, _ in Counter(texts).most_common()], NAMED_MAX, "; ")


def after_each_cell(method: Callable[[], None]) -> None:
    """In a notebook, call a method at the end of each cell, for as long as its object lives.

    A line that came a moment later would appear under the next cell, or nowhere.
    """
    shell = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None
    if shell is None:
        return
    reference = weakref.WeakMethod(method)

    def call() -> None:
        if alive := reference():
            alive()

    shell.events.register("post_execute", call)
