"""Finds the results that may hold another task's file, because both ran at once in a `workdir`."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from cluster_reconciler.actors.results.records.format import GroupRecord
from cluster_reconciler.executors.support.text import join_first_few, printable
from cluster_reconciler.messages.records import JobRecord, OutputFile

_Fetch = tuple[JobRecord, OutputFile]


def shared_output_warnings(
    groups: Iterable[GroupRecord], jobs: Iterable[JobRecord]
) -> dict[str, str]:
    """Return warnings about outputs that another task in the same `workdir` may have written.

    The keys are the ids of the job records.
    """
    # A gang's members share files on purpose, so skip gangs.  Consecutive pipeline steps share
    # files too, so a different `after` counts as a different place.
    places = {g.name: (g.workdir, g.after) for g in groups if g.workdir and not g.together}
    by_path: dict[object, list[_Fetch]] = defaultdict(list)
    for job in jobs:
        # Skip a job that ran in its own copy of the code (`made_from.code`), and so shared no
        # files.  Such a job ran before the user switched its group to `workdir`.
        if job.group in places and not job.made_from.code:
            for file in (file for file in job.listed if file.size):
                by_path[job.attempt_provider, places[job.group], file.path].append((job, file))
    paths: dict[str, set[str]] = defaultdict(set)
    for fetches in by_path.values():
        # Compare identical files across hosts too, because the hosts may share a disk.
        by_content: dict[object, list[_Fetch]] = defaultdict(list)
        for fetch in fetches:
            by_content[fetch[1].hash].append(fetch)
        suspects = [f for same in by_content.values() for f in _fetches_of_concurrent_jobs(same)]
        for host in {job.workdir_host for job, _ in fetches}:
            suspects += _fetches_of_concurrent_jobs(
                [(j, f) for j, f in fetches if j.workdir_host in {host, ""}]
            )
        for job, file in suspects:
            if job.outcome == "succeeded":
                paths[job.id].add(file.path)
    cause = "may come from another task in the same workdir; use copy instead of workdir"
    return {
        job: printable(f"{join_first_few(sorted(names), 3)} {cause}")
        for job, names in paths.items()
    }


def _fetches_of_concurrent_jobs(fetches: Sequence[_Fetch]) -> Iterator[_Fetch]:
    """Yield the fetches of the jobs that ran at the same time as another of these jobs."""
    spans = sorted(
        (job.began_at.timestamp(), job.ended_at.timestamp(), index)
        for index, (job, _) in enumerate(fetches)
        if job.began_at and job.ended_at
    )
    latest_end, latest = 0.0, 0
    for began, ended, index in spans:
        if began < latest_end:
            yield from (fetches[latest], fetches[index])
        if ended > latest_end:
            latest_end, latest = ended, index
