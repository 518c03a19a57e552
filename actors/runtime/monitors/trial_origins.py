"""Finds out what a sweep's trials were made from, and which of them are stale."""

from collections.abc import Mapping, Sequence
from contextlib import closing

from msgspec.structs import replace

from cluster_reconciler.actors.results.records.judge import FreshnessJudge, sources_by_group
from cluster_reconciler.actors.results.records.recorder import Recorder
from cluster_reconciler.decider.trials import TrialVersions, trial_version_key
from cluster_reconciler.executors.made_from import Fingerprinter
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.freshness import wanted_tasks
from cluster_reconciler.messages.records import JobRecord, MadeFrom, TaskKey
from cluster_reconciler.messages.verdicts import Done


class OriginReader:
    """Finds out which code and data (the origin) each trial of a group has used.

    The files are read only when a trial has an origin that was not seen before.
    """

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._origins: dict[str, tuple[MadeFrom, bytes]] = {}
        """The origin of each job, by its id, with what that was computed from."""
        self._checked = TrialVersions({}, frozenset())

    def read(self, jobs: Sequence[JobRecord], shape: ClusterShape) -> TrialVersions:
        """Return which code and data each job has used, and which of the jobs are stale."""
        origins = {job.id: self._origin_key_of(job) for job in jobs}
        distinct = frozenset(origins.values())
        # Skip the slow check for stale jobs if all jobs are from this call of `up` and used the
        # same code and data.  The check would give the same answer for each.
        if len(distinct) < 2 and all(job.start == self._recorder.start_id for job in jobs):
            return TrialVersions(origins, distinct)
        if not distinct.issubset(self._checked.by_job.values()):
            self._checked = self._find_stale_trials(jobs, origins, shape)
        return replace(self._checked, by_job=origins)

    def _origin_key_of(self, job: JobRecord) -> bytes:
        """Return a cached key that is equal for trials with the same code, data and settings."""
        made, origin = self._origins.get(job.id, (None, b""))
        if made is not job.made_from:
            origin = trial_version_key(job.made_from)
            self._origins[job.id] = job.made_from, origin
        return origin

    def _find_stale_trials(
        self, jobs: Sequence[JobRecord], origins: Mapping[str, bytes], shape: ClusterShape
    ) -> TrialVersions:
        """Work out which trials are stale, and which versions of the code and data are current.

        `origins` maps each job's id to a key for the code, data and settings that the job used.
        """
        records: dict[TaskKey, JobRecord] = self._recorder.latest_job_records() | {
            j.task: j for j in jobs
        }
        homes = self._recorder.record_folders()
        with closing(Fingerprinter()) as fingerprinter:
            # Do not check whether the output files still exist.  Pruning needs only the recorded
            # metrics, which stay valid without the files.
            judge = FreshnessJudge(fingerprinter, homes, lambda _: "intact", waits=True)
            verdicts = judge.assess(wanted_tasks(shape), sources_by_group(shape), records).verdicts
        stale = set()
        for job in jobs:
            verdict = verdicts[job.task]
            if not isinstance(verdict, Done) and verdict.reasons:
                stale.add(job.id)
        current = frozenset(origins[job.id] for job in jobs if job.id not in stale)
        return TrialVersions(origins, current, frozenset(stale))
