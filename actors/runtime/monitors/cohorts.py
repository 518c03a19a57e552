"""Sorts a sweep's trials into cohorts, within which `prune` may compare them.

The current trials are one cohort.  An edit of the code makes the running trials stale, but no less
alike.  So the stale trials of this start are compared with those that were made from the same.
"""

from collections.abc import Mapping, Sequence
from contextlib import closing

import msgspec
from msgspec.structs import replace

from cluster_reconciler.actors.records.judge import FreshnessJudge, sources_by_group
from cluster_reconciler.actors.records.recorder import Recorder
from cluster_reconciler.executors.made_from import Fingerprinter
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.freshness import wanted_in
from cluster_reconciler.messages.records import OWN_FILES, JobRecord, MadeFrom, TaskKey
from cluster_reconciler.messages.verdicts import Done

_CURRENT = b"current"


class Cohorts:
    """Finds the cohorts of one group.  It reads code and data only when a new origin appears."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._origins: dict[str, tuple[MadeFrom, bytes]] = {}
        """The origin of each job, by its id, with what that was computed from."""
        self._judged: set[bytes] = set()
        self._current: set[bytes] = set()
        self._stale_ids: set[str] = set()

    def of(self, jobs: Sequence[JobRecord], shape: ClusterShape) -> list[list[JobRecord]]:
        """Return the cohorts.  A stale job that is like no other is in none."""
        start = self._recorder.start_id
        origins = {job.id: self._origin_of(job) for job in jobs}
        distinct = {*origins.values()}
        if len(distinct) < 2 and all(job.start == start for job in jobs):
            return [[*jobs]]
        if not distinct <= self._judged:
            self._judge(jobs, origins, shape)
        cohorts: dict[bytes, list[JobRecord]] = {}
        for job in jobs:
            origin = origins[job.id]
            if origin not in self._current:
                if job.start == start:
                    cohorts.setdefault(origin, []).append(job)
            elif job.id not in self._stale_ids:  # The files of its own row may have changed.
                cohorts.setdefault(_CURRENT, []).append(job)
        return [*cohorts.values()]

    def _origin_of(self, job: JobRecord) -> bytes:
        """Return what the job was made from, without the parts that differ within a sweep."""
        made, origin = self._origins.get(job.id, (None, b""))
        if made is not job.made_from:
            made = job.made_from
            inputs = {name: data for name, data in (made.inputs or {}).items() if name != OWN_FILES}
            settings = made.settings and replace(made.settings, outputs=None)
            origin = msgspec.msgpack.encode(replace(made, inputs=inputs, settings=settings))
            self._origins[job.id] = made, origin
        return origin

    def _judge(
        self, jobs: Sequence[JobRecord], origins: Mapping[str, bytes], shape: ClusterShape
    ) -> None:
        records: dict[TaskKey, JobRecord] = self._recorder.latest() | {j.task: j for j in jobs}
        homes = self._recorder.homes()
        with closing(Fingerprinter()) as fingerprinter:
            # The recorded values hold even if the outputs have been removed.
            judge = FreshnessJudge(fingerprinter, homes, lambda _: "intact", waits=True)
            verdicts = judge.assess(wanted_in(shape), sources_by_group(shape), records).verdicts
        self._stale_ids = set()
        for job in jobs:
            verdict = verdicts[job.task]
            if not isinstance(verdict, Done) and verdict.reasons:
                self._stale_ids.add(job.id)
        self._current = {origins[job.id] for job in jobs if job.id not in self._stale_ids}
        self._judged = {*origins.values()}
