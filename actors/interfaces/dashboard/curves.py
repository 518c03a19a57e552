"""Reduces the jobs' series to what the dashboard's plot draws: one metric, in a bounded size."""

from collections.abc import Sequence
from math import ceil

from msgspec import Struct

from cluster_reconciler.actors.results.series.series import NAMES_MAX
from cluster_reconciler.actors.runs.control.api.job_series import JobSeries
from cluster_reconciler.actors.runs.control.api.result_table import Cell, non_finite_as_text

POINTS_MAX = 20_000
"""The most points of all curves together, besides the last point of each."""


class PlotCurve(Struct, frozen=True, gc=False):
    """One job's line in the plot.  NaN and infinities are strings, as in the table."""

    node: str
    steps: tuple[float, ...]
    values: tuple[Cell, ...]


class MetricPlotData(Struct, frozen=True):
    """The data for the dashboard's plot of one metric, with one curve per job.

    `number` is the name of that metric.  `names` lists all metrics that can be plotted.
    """

    number: str
    names: list[str]
    curves: list[PlotCurve]


def downsampled_curves(jobs: Sequence[JobSeries], number: str) -> MetricPlotData:
    """Return each job's curve of the metric named `number`, downsampled for plotting.

    Each curve keeps its first and last point.
    """
    names = {name: None for job in jobs for name, series in job.series.items() if series.steps}
    curves = []
    for job in jobs:
        series = job.series.get(number)
        if series and series.steps:
            stride = ceil(len(series.steps) / max(1, POINTS_MAX // len(jobs)))
            steps = *series.steps[:-1:stride], series.steps[-1]
            values = *series.values[:-1:stride], series.values[-1]
            curves.append(PlotCurve(job.node, steps, tuple(map(non_finite_as_text, values))))
    return MetricPlotData(number, [*names][:NAMES_MAX], curves)
