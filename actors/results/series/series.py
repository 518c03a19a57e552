"""Collects the values that a job reports over time, in bounded memory."""

from bisect import bisect_left
from itertools import groupby
from math import isfinite, isnan, nan

from msgspec import Struct

from cluster_reconciler.messages.lifecycle import STEP_TOLERANCE

POINTS_MAX = 500
"""The most points that a series keeps.  A longer series is thinned evenly."""
NAMES_MAX = 2000
"""The most names that are read for one job."""


class Series(Struct, frozen=True, gc=False):
    """The values of one number over time, such as a loss at each step."""

    steps: tuple[float, ...]
    """The steps, in increasing order.  Thinning keeps the first and the last."""
    values: tuple[float, ...]
    last: float
    min: float
    """The lowest of all reported values, thinned out or not.  It is NaN only if all are NaN."""
    max: float


class _GrowingSeries(Struct):
    """A metric's curve to which (step, value) points are still being added.

    To bound its memory, it keeps only every `stride`-th point, and the latest.
    """

    steps: list[float] = []
    values: list[float] = []
    min: float = nan
    max: float = nan
    stride: int = 1
    skipped: int = 0
    frozen: Series | None = None
    first_rung: int | float = 0

    def add(self, step: float | None, value: float) -> None:
        """Append a point to the curve, replacing any points at the same or a later step.

        Without a `step`, the point follows the previous one.  A long curve is thinned out.
        """
        steps, values = self.steps, self.values
        if step is None or not isfinite(step):
            step = steps[-1] + 1 if steps else 0
        if steps and step <= steps[-1]:
            kept = bisect_left(steps, step)
            del steps[kept:], values[kept:]
            if not kept:
                self.stride, self.skipped = 1, 0
        elif steps:
            if self.skipped:
                del steps[-1], values[-1]
            self.skipped = (self.skipped + 1) % self.stride
        steps.append(step)
        values.append(value)
        if len(steps) > POINTS_MAX and self.first_rung:
            self._thin_between_rungs()
        elif len(steps) > POINTS_MAX:
            del steps[1:-1:2], values[1:-1:2]
            self.skipped += self.stride * bool(self.skipped)
            self.stride *= 2
        self.update_min_max(value, value)

    def _thin_between_rungs(self) -> None:
        """Thin the series, keeping the points that matter at the steps where trials are pruned.

        Those steps are the rungs.  From each rung to the next, the first, lowest and highest points
        stay.  So does the latest point.
        """
        steps = self.steps
        values = self.values

        def rungs_reached(index: int) -> int:
            """Count how many rungs the curve has reached at its point `index`.

            A rung is a step at which `prune` compares trials: `first_rung`, twice that, four times
            that, and so on.
            """
            return int(max(0, steps[index] + STEP_TOLERANCE) // self.first_rung).bit_length()

        kept = {len(steps) - 1}
        for _, group in groupby(range(len(steps)), rungs_reached):
            indexes = [*group]
            finite = sorted((i for i in indexes if isfinite(values[i])), key=values.__getitem__)
            kept.update(indexes[:1], finite[:1], finite[-1:])
        self.steps = [steps[index] for index in sorted(kept)]
        self.values = [values[index] for index in sorted(kept)]

    def update_min_max(self, low: float, high: float) -> None:
        """Widen the metric's recorded range to include `low` and `high`."""
        if low < self.min or isnan(self.min):
            self.min = low
        if high > self.max or isnan(self.max):
            self.max = high
        self.frozen = None

    def series(self) -> Series:
        """Return an immutable copy of the curve, which is cached until the curve changes."""
        if self.frozen is None:
            points = tuple(self.steps), tuple(self.values)
            self.frozen = Series(*points, self.values[-1], self.min, self.max)
        return self.frozen


class SeriesCollector(Struct):
    """Builds a curve for each metric of a job.  It can be serialized, and is not thread-safe."""

    _growing: dict[str, _GrowingSeries] = {}
    first_rung: int | float = 0
    """The `after` of `prune`, if thinning must keep the points that decide at its rungs."""

    def __contains__(self, name: str) -> bool:
        """Return whether the series `name` has a point."""
        return name in self._growing

    def add(self, name: str, step: float | None, value: float) -> None:
        """Add a point.  Without a `step`, the point follows the previous one, counting from 0.

        A resumed job repeats steps, so a point replaces those at the same or a later step.
        Replaced values still count for `min` and `max`.  Names beyond `NAMES_MAX` are ignored.
        """
        growing = self._growing.get(name)
        if growing is None:
            if len(self._growing) >= NAMES_MAX:
                return
            growing = self._growing[name] = _GrowingSeries(first_rung=self.first_rung)
        growing.add(step, value)

    def series(self) -> dict[str, Series]:
        """Return the series so far, in the order in which their names first appeared."""
        return {name: growing.series() for name, growing in self._growing.items()}
