"""The output of a supervisor: progress for a listener, and a final report.

Programs rely on the report: fields may be added, but not renamed or removed.  Times are RFC 3339.
"""

from datetime import timedelta

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.reports.events import ClusterEvent
from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus, StatusCounts
from cluster_reconciler.actors.runs.control.api.reports import NodeView, Quote, RunStatus, SpendView
from cluster_reconciler.actors.runs.shape_files.faults import Caution, Fault
from cluster_reconciler.actors.runs.shape_files.shape_file import Loading
from cluster_reconciler.actors.runtime.errors import LeftLease
from cluster_reconciler.actors.system.text import joined_lines
from cluster_reconciler.executors.node.reasons import SHORTAGE
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.executors.support.shortages import is_shortage


class UpReport(Struct, frozen=True, tag_field="type", tag="report"):
    """The report that `up --json` prints at the end.  With `--once`, nothing else is printed."""

    file: str
    run_id: int | None = None
    generation: int | None = None
    converged: bool = False
    """Whether all wanted nodes were running just before the run began to shut down."""
    counts: StatusCounts | None = None
    nodes: tuple[NodeStatus, ...] = ()
    drained: bool = False
    left: tuple[LeftLease, ...] = ()
    leftovers: tuple[str, ...] = ()
    """The machines found at startup that an earlier reconciler of this run had left behind."""
    exit_code: int = 0
    signal: str | None = None
    error: str | None = None
    faults: tuple[Fault, ...] = ()
    warnings: tuple[str, ...] = ()
    finished: bool = False
    """Whether the run had jobs, and all of them had ended before it began to shut down."""
    failure: str | None = None
    """The cause of the first job failure."""
    results: tuple[NodeView, ...] = ()
    """The final status of each job, after the run has shut down."""
    unfetched: tuple[str, ...] = ()
    """A message for each node whose outputs could not be downloaded before the run ended, with the
    cause.
    """
    quote: Quote | None = None
    """The price quote that was shown before the start."""
    spend: SpendView | None = None
    """The run's estimated final cost in US dollars, including its shutdown."""
    unchecked: tuple[str, ...] = ()
    """A message with advice for each host or provider that could not be checked for leftover
    machines.
    """
    kept_outputs: tuple[str, ...] = ()
    """The working folders whose outputs were never fetched, each as HOST:PATH."""


class RunListener:
    """Receives a run's progress.  This base class only logs the warnings.

    Methods are called on any thread, and must not block.
    """

    def warn(self, text: str) -> None:
        """Report something that needs the user's attention."""
        logger.warning("{}", text)

    def inform(self, text: str) -> None:
        """Show the user an informational message about the run's progress."""

    def loaded(self, loading: Loading) -> None:
        """Handle the result of loading the shape file at startup."""

    def faults(self, faults: tuple[Fault, ...], cautions: tuple[Caution, ...]) -> None:
        """Report the errors and warnings in an edited shape file."""

    def report_shape_edit_result(self, report: Struct) -> None:
        """Report, as structured data for `--json`, whether an edit of the watched shape file was
        applied.
        """

    def event(self, event: ClusterEvent) -> None:
        """Handle an event of the cluster."""

    def converged(self, event: ClusterEvent) -> None:
        """Report that all nodes are ready.  This is called only for runs that have no jobs."""

    def running(self, status: ClusterStatus) -> None:
        """Report that all nodes are running and that the run stays up."""

    def report_jobs_ended_run_kept(self, status: RunStatus) -> None:
        """Report that all jobs have ended and that the run stays up."""

    def report_final_node_states(self, status: ClusterStatus) -> None:
        """Report the final state of the nodes of a run without jobs."""

    def draining(self, status: ClusterStatus, left: timedelta) -> None:
        """Report which nodes a slow shutdown is waiting for.  `left` is the time until it times
        out.
        """


class RunReporter:
    """Builds the final report of `up`, and passes errors and node states to a listener as they
    arrive.  Not thread-safe.
    """

    def __init__(self, file: str, listener: RunListener) -> None:
        self.report, self._listener = UpReport(file), listener
        self.signal: str | None = None
        """The name of the signal that interrupted the run, if any.

        It is kept outside `report`, so that a signal handler's write is not lost during an update
        of the report.
        """

    def update_report(self, **fields: object) -> None:
        """Set fields of the `up` command's final report, without showing anything to the user."""
        self.report = replace(self.report, **fields)

    def record_status(self, status: ClusterStatus) -> None:
        """Copy the nodes, counts and warnings of `status` into the `up` command's final report.

        If the run has no jobs, also show the nodes to the user.
        """
        same = ("generation", "converged", "counts", "nodes", "warnings")
        self.update_report(**{name: getattr(status, name) for name in same})
        # A run with jobs shows their results instead of the nodes' states.
        if not any(node.is_job for node in status.nodes):
            self._listener.report_final_node_states(status)

    def report_error(self, text: str) -> None:
        """Show an error to the user, and add it to the `up` command's final report."""
        self._listener.warn(text)
        self.update_report(error=f"{self.report.error}\n{text}" if self.report.error else text)

    def record_exception(self, error: BaseException, option: str = "--trace") -> None:
        """Record an exception as a cause of the run's failure.

        For a file error, the message names `option`, the command-line option that specified the
        file.
        """
        if is_shortage(error):
            self.report_error(f"{joined_lines(str(error))}: {SHORTAGE}, and run `up` again")
        elif isinstance(error, OSError) and error.filename:
            self.report_error(f"{option}: '{error.filename}' cannot be written: {error.strerror}")
        else:
            kind = f"{type(error).__name__}: " if type(error).__module__ == "builtins" else ""
            self.report_error(joined_lines(f"{kind}{error}"))
