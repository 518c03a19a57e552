"""The curves that `Run.series` returns and the dashboard draws."""

from msgspec import Struct

from cluster_reconciler.actors.results.series.series import Series


class JobSeries(Struct, frozen=True, gc=False):
    """The metrics that one job has reported over time."""

    node: str
    group: str
    values: dict[str, str]
    """The job's row of the `matrix`."""
    state: str
    series: dict[str, Series]
    age: float | None = None
    """The seconds since the job reported its latest metrics, or None if they are final."""
    note: str = ""
    """Why metrics are missing, inexact or stale."""
