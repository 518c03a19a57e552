"""Reads a run that has not ended from its reconciler, and chooses the source for any run."""

from collections.abc import Callable

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.reports import RunStatus
from cluster_reconciler.actors.runs.control.api.stale_jobs import (
    copy_staleness,
    mark_staleness_unchecked,
)
from cluster_reconciler.actors.runs.control.client.connection import Connection
from cluster_reconciler.actors.runs.control.client.reader import RunReader
from cluster_reconciler.actors.runs.control.errors import ControlError, NoAnswer
from cluster_reconciler.actors.runs.control.run_dir.archive import is_archived
from cluster_reconciler.actors.runs.control.run_dir.judged import StatusWithStaleness
from cluster_reconciler.actors.runs.control.run_dir.stored import (
    RunFiles,
    StoredSource,
    saved_status_source,
)

LookUp = Callable[[Connection, RunStatus, bool], RunStatus]
"""Adds to a status what has happened while no reconciler ran, given whether details are wanted."""


def create_run_reader(
    run: Connection, look_up: LookUp | None = None, *, short: bool = False
) -> RunReader:
    """Return a reader that asks the run's reconciler, or reads its files if the run has ended.

    With `short`, its status may count similar tasks instead of listing each.  Such a status is only
    good for showing the whole run.
    """
    if is_archived(run.folder):
        return RunReader(saved_status_source(run.current_files()))
    return RunReader(ReconcilerSource(run, look_up, short=short))


class ReconcilerSource:
    """Reads a run's status from its reconciler, or from its folder while no reconciler runs."""

    def __init__(self, run: Connection, look_up: LookUp | None, *, short: bool) -> None:
        self._short = short
        self._run = run
        self._look_up = look_up

    def files(self) -> RunFiles:
        """Return the run's folder, which is in the archive once the run has ended."""
        return self._run.current_files()

    def has_ended(self) -> bool:
        """Return whether the run has ended."""
        return self._run.has_ended()

    def status(self, *, details: bool) -> RunStatus:
        """Return the reconciler's status, or else the stored one with advice on what to do."""
        run = self._run
        try:
            status = run.status(details=details, short=self._short)
        except NoAnswer:
            if run.folder.pid() is not None:
                raise
            stored = StoredSource(run.folder).last_status()
            status = replace(stored, warnings=(run.no_reconciler_message(),))
        return self._look_up(run, status, details) if self._look_up else status

    def last_status(self) -> RunStatus:
        """Return the stored status."""
        return saved_status_source(self.files()).last_status()

    def mark_stale_results(self, status: RunStatus) -> StatusWithStaleness | None:
        """Ask the reconciler to mark the stale results, or return None if no reconciler runs.

        If the reconciler does not answer, the results are marked as unchecked.
        """
        if status.run.pid is None:
            return None
        if not (status.run.succeeded or status.run.cancelled):
            return StatusWithStaleness(status)
        status = mark_staleness_unchecked(status)
        try:
            answer = self._run.status(verdicts=True)
            notices = tuple(text for text in answer.warnings if text not in status.warnings)
            return StatusWithStaleness(copy_staleness(answer, status), warnings=notices)
        except ControlError:
            return StatusWithStaleness(status)

    def collect_logs(self, *, follows: bool) -> None:
        """If the reconciler runs only as short Slurm jobs, start one to collect the nodes' logs."""
        self._run.launch_pass_to_update_logs(follows=follows)
