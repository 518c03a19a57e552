"""What the dashboard sends of the jobs' series."""

from math import inf, nan

from cluster_reconciler.actors.interfaces.dashboard.api import NAMES_MAX
from cluster_reconciler.actors.interfaces.dashboard.curves import (
    POINTS_MAX,
    MetricPlotData,
    PlotCurve,
    downsampled_curves,
)
from cluster_reconciler.actors.results.series.series import Series
from cluster_reconciler.actors.runs.control.api.job_series import JobSeries


def job(**numbers):
    series = {name: Series((*range(len(ys)),), (*ys,), 0, 0, 0) for name, ys in numbers.items()}
    return JobSeries("t-0", "t", {}, "running", series)


def test_only_the_chosen_number_is_sent_and_series_without_points_are_not_offered():
    jobs = job(loss=[1, nan, inf], recorded=[]), job(accuracy=[1], loss=[])

    curve = PlotCurve("t-0", (0, 1, 2), (1, "NaN", "Infinity"))
    assert downsampled_curves(jobs, "loss") == MetricPlotData("loss", ["loss", "accuracy"], [curve])


def test_many_curves_are_thinned_and_keep_both_ends():
    curves = downsampled_curves([job(loss=range(500))] * NAMES_MAX, "loss").curves

    assert sum(len(curve.steps) - 1 for curve in curves) <= POINTS_MAX
    assert curves[0].steps == curves[0].values
    assert (curves[0].steps[0], curves[0].steps[-1]) == (0, 499)
