"""Flushes a journal for a cluster, and turns each failure into a warning."""

from functools import partial
from pathlib import Path

from cluster_reconciler.actors.results.logs.journal import Journal
from cluster_reconciler.actors.results.logs.scalars_follower import READING, ScalarsFollower
from cluster_reconciler.actors.results.records.recorder import Recorder
from cluster_reconciler.executors.support.background import BackgroundRunner
from cluster_reconciler.executors.support.text import join_first_few

WRITING = "the writing of the logs"


class JournalWriter:
    """Writes the logs when its owner or the recorder asks for that.  It is thread-safe."""

    def __init__(
        self, journal: Journal, folder: Path, recorder: Recorder, background: BackgroundRunner
    ) -> None:
        self._journal, self._background = journal, background
        self.scalars = ScalarsFollower(folder, recorder, self.flush)
        recorder.flush_logs, recorder.run_folder = self.flush_or_warn, folder
        recorder.settle_numbers = partial(self.scalars.record_final_metrics, is_last=True)

    def flush(self) -> None:
        """Write what is buffered.  A disk's error becomes a warning, and any other is raised."""
        self._journal.flush(self._background.limit_s)
        self._background.report(WRITING, None)
        self._background.warn("journal", self._journal.fault)

    def flush_or_warn(self) -> None:
        """Flush for a caller whose own work must go on after a failure."""
        with self._background.guarded(WRITING):
            self.flush()

    def finish(self) -> None:
        """Write the last lines and the jobs' final metrics, and name the logs that lack lines."""
        self.flush_or_warn()
        if nodes := self._journal.nodes_with_unwritten_output():
            text = f"the last output of {join_first_few(nodes)} could not be saved"
            self._background.warn("unsaved output", text)
        with self._background.guarded(READING, "the records may lack the last metrics"):
            self.scalars.record_final_metrics(is_last=True)
