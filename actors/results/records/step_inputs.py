"""Finds and checks the outputs of earlier pipeline steps, before a live run's job gets them."""

from collections.abc import Callable, Mapping
from functools import cached_property

from cluster_reconciler.actors.results.records.contents import OutputFilesChecker
from cluster_reconciler.actors.results.records.finder import RunLocation, find_records
from cluster_reconciler.actors.results.records.format import StartRecord
from cluster_reconciler.actors.results.records.reader import Records
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.messages.records import JobRecord, TaskKey, task_key


class StepInputs:
    """Looks up the outputs of the jobs that one starting job comes `after`."""

    def __init__(
        self,
        start: StartRecord | None,
        latest: Mapping[TaskKey, JobRecord],
        note_altered: Callable[[str], None],
    ) -> None:
        """`note_altered` gets the name of each group whose outputs were edited or removed."""
        self._start, self._latest, self._note_altered = start, latest, note_altered

    def moved_folder_of(self, producer: ManagedNode) -> str | None:
        """Return where the earlier job's outputs are, if they were moved to a new `outputs_to`."""
        job = self._record_of(producer)
        if job and any(job.id in start.jobs for start in self._records.starts):
            return self._records.folder_with_outputs_of(job)
        return None

    def lacks_outputs(self, producer: ManagedNode, folder: str) -> bool:
        """Return whether the earlier job's outputs in `folder` are gone, and note any change."""
        if (job := self._record_of(producer)) is None:
            return False
        condition = OutputFilesChecker().check_output_files(folder, job)
        if condition in {"intact", "unchecked"}:
            return False
        self._note_altered(job.group)
        if condition == "gone":
            return True
        # Files that differ may be the outputs of another job.
        held = self._records.find_job_of_folder(folder)
        return held is not None and held.job.files != job.files

    def _record_of(self, producer: ManagedNode) -> JobRecord | None:
        spec = producer.record.desired
        job = self._latest.get(task_key(spec.group_id, spec.logical_node_id, spec.values))
        return job if job and producer.life and job.fetch == producer.life.origin else None

    @cached_property
    def _records(self) -> Records:
        return find_records(RunLocation.of(self._start)) if self._start else Records([], [], {})
