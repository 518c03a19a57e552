"""The collector of series: repeated steps, thinning and limits."""

from itertools import pairwise
from math import inf, isnan, nan

import pytest

from cluster_reconciler.actors.results.series.series import (
    NAMES_MAX,
    POINTS_MAX,
    Series,
    SeriesCollector,
)


def collected(points):
    collector = SeriesCollector()
    for step, value in points:
        collector.add("loss", step, value)
    return collector.series()["loss"]


@pytest.mark.parametrize(
    ("points", "expected"),
    [
        ([(None, 3), (None, 1), (nan, 2)], Series((0, 1, 2), (3, 1, 2), 2, 1, 3)),
        ([(5, 3), (5, 4)], Series((5,), (4,), 4, 3, 4)),
        ([(1, 9), (2, 8), (3, 1), (2, 7)], Series((1, 2), (9, 7), 7, 1, 9)),
    ],
    ids=["no steps", "repeated step", "resumed"],
)
def test_a_point_replaces_those_at_the_same_or_a_later_step(points, expected):
    assert collected(points) == expected


def test_nan_can_be_the_last_value_but_hides_no_extreme():
    series = collected(enumerate([nan, 2, inf, nan]))

    assert isnan(series.last) and (series.min, series.max) == (2, inf)


@pytest.mark.parametrize("count", [POINTS_MAX, POINTS_MAX + 1, 1000, 1001, 12_345])
def test_a_long_series_is_thinned_evenly_and_keeps_its_ends_and_extremes(count):
    series = collected((step, -1 if step == 77 else step) for step in range(count))

    assert POINTS_MAX // 2 <= len(series.steps) <= POINTS_MAX
    assert (series.steps[0], series.steps[-1]) == (0, count - 1)
    assert len({after - before for before, after in pairwise(series.steps[:-1])}) == 1
    assert (series.last, series.min, series.max) == (count - 1, -1, count - 1)


def test_names_beyond_the_limit_are_ignored():
    collector = SeriesCollector()

    for number in range(NAMES_MAX + 1):
        collector.add(str(number), 0, 0)

    assert len(collector.series()) == NAMES_MAX
