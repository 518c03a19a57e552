"""Gathers what `messages/freshness.py` needs from the project's files, and asks it for verdicts.

Live runs, ended runs and new starts all go through `FreshnessJudge`.  It reads files, so the
driver's thread must not call it.  This module is slow to import.
"""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache, cached_property, partial
from itertools import chain, filterfalse, groupby, tee
from math import inf
from time import monotonic

from msgspec.structs import replace

from cluster_reconciler.actors.results.records.groups import portable_command_digest
from cluster_reconciler.actors.results.records.homes import results_folders
from cluster_reconciler.executors.made_from import (
    WAIT_S,
    Fingerprinter,
    Sources,
    TaskFileHashes,
    recorded_settings_of,
    sources_of,
    sweep_input_files,
)
from cluster_reconciler.executors.origins import RESULTS
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.sources import gitignore
from cluster_reconciler.executors.sources.copied_files import paths_matching_outputs
from cluster_reconciler.executors.sources.input_hashes import InputFiles, combine_input_hashes
from cluster_reconciler.executors.sources.listings import (
    Listing,
    folder_of_record_file,
    is_editor_or_desktop_file,
)
from cluster_reconciler.executors.sources.matrix_files import task_input_paths
from cluster_reconciler.executors.sources.named_inputs import group_copy_exclusions
from cluster_reconciler.executors.sources.workdir_code import JobTimes, filter_user_edits
from cluster_reconciler.executors.support.text import join_first_few, printable
from cluster_reconciler.messages import ClusterShape, RunNodeGroupSpec
from cluster_reconciler.messages.freshness import (
    FreshnessAssessment,
    TaskFiles,
    WantedTasks,
    assess_task_freshness,
)
from cluster_reconciler.messages.matrix import Row
from cluster_reconciler.messages.records import (
    OWN_FILES,
    Condition,
    Fingerprints,
    JobRecord,
    TaskKey,
)
from cluster_reconciler.messages.verdicts import REMOVED, CodeGaps, FolderDiff
lazy from cluster_reconciler.actors.results.records import left_out_files
lazy from cluster_reconciler.actors.results.records.own_results import paths_written_by_groups

CLOCK_STEP_S = 0.02
"""How far the times of files may differ from the clock."""
NO_FILES = combine_input_hashes({})


def sources_by_group(
    shape: ClusterShape,
    elsewhere: Mapping[str, Mapping[str, RunNodeGroupSpec]] | None = None,
    secret_files: tuple[str, ...] = (),
) -> dict[str, Sources]:
    """Return each group's command digest, its settings, and the paths of its code and data.

    `elsewhere` has the groups' specs on other providers, as in `LoadedShape`.  `secret_files` are
    the paths that the shape file names with `file:`.
    """
    sources: dict[str, Sources] = {}
    for group in shape.groups:
        name = group.group_id
        left_out = group_copy_exclusions(group, shape)
        specs = dict((elsewhere or {}).get(name, {}))
        specs |= {alone.provider: alone for alone in group.on_each_provider()}
        by_provider = {
            provider: replace(
                sources_of(spec, portable_command_digest(spec), left_out),
                settings=recorded_settings_of(
                    spec.boot, group.count, is_matrix=name in shape.rows, shape=spec.shape
                ),
            )
            for provider, spec in specs.items()
        }
        sources[name] = replace(
            by_provider[group.provider], elsewhere=by_provider, secret_files=secret_files
        )
    return sources


def _without_outputs(files: FolderDiff, sources: Sources, written: Sequence[str]) -> FolderDiff:
    """Return the code changes `files`, without the "removed" files that now count as outputs.

    With `outputs = ["$x.pt"]`, adding the task x=c excludes `c.pt` from the code.  That is no edit.
    An added file is no data if it matches `written`, the outputs of the jobs in a `workdir`.
    """
    made = {*paths_matching_outputs(files.added_data, written)}
    files = replace(files, added_data=tuple(path for path in files.added_data if path not in made))
    outputs = {*paths_matching_outputs(files.removed, sources.left_out)}
    # The copy also loses a folder when a group begins to fetch into it.
    homes = (os.path.dirname(p) for p in sources.left_out if p.endswith(f"/{RESULTS}"))
    inside = tuple(f"{home.removeprefix(f'{sources.copy}/')}/" for home in homes)
    outputs.update(path for path in files.removed if f"{path}/".startswith(inside))
    return replace(files, removed=tuple(path for path in files.removed if path not in outputs))


def _without_former_results(
    files: FolderDiff, folder: str, jobs: _JobsToCheckForStaleness
) -> FolderDiff:
    """Return the changes to the code in `folder`, without what the run once fetched there.

    After an edit of `outputs_to`, the former folder is copied as code.  Deleting that folder whole,
    or excluding it from the copy, is no edit.  It is recognized by the record file of one of the
    run's starts.  Files that the user has put beside the jobs' folders still count.
    """
    records = {path: found for path in files.removed if (found := folder_of_record_file(path))}
    gone = tuple(
        home
        for path, (home, start) in records.items()
        if home and start in jobs.starts()
        if os.path.lexists(f"{folder}/{path}") or not os.path.lexists(f"{folder}/{home}")
    )
    written = paths_written_by_groups(jobs.groups)

    def was_fetched(path: str) -> bool:
        return any(path.startswith(home) and written.match(path, len(home)) for home in gone)

    edits = (path for path in files.removed if not (path in records or was_fetched(path)))
    return replace(files, removed=tuple(edits))


def _count_unexcluded_files_as_changed(
    differences: Mapping[tuple[str, str], FolderDiff],
    jobs: Iterable[JobRecord],
    copy: str,
    now: Fingerprints,
) -> dict[tuple[str, str], FolderDiff]:
    """Count as changed each file that `copy_exclude` hid from a job, but that is copied now."""
    distinct = (made for made, _ in groupby(job.made_from for job in jobs))
    tries = (
        old for made in distinct for old in (made, *made.accepted_versions(), *made.checkpoint)
    )
    versions = {(old.code or "", old.settings.copy_exclude) for old in tries if old.settings}
    updated: dict[tuple[str, str], FolderDiff] = {}
    for code, patterns in versions:
        pair = code, now.code or ""
        if patterns and (files := updated.get(pair) or differences.get(pair)):
            returned = {*filter(gitignore.pattern_matcher(copy, patterns), files.added)}
            added = tuple(path for path in files.added if path not in returned)
            updated[pair] = replace(files, changed=(*files.changed, *sorted(returned)), added=added)
    return updated


def _make_was_running_check(jobs: Iterable[JobRecord]) -> Callable[[float], bool]:
    """Return a function that says whether any of the jobs was running at a given time.

    `jobs` is not read until that function is first called.
    """

    @cache
    def running_intervals() -> list[tuple[float, float]]:
        """Return each job's (start, end) timestamps.  The end is infinite if it still runs."""
        begun = [(job.began_at.timestamp(), job) for job in jobs if job.began_at]
        last_start = max((job.start for _, job in begun), default="")
        found = []
        for began, job in begun:
            if job.ended_at:
                found.append((began, job.ended_at.timestamp()))
            elif job.outcome == "started" and job.start == last_start:
                found.append((began, inf))
        return found

    return lambda at: any(
        a - CLOCK_STEP_S <= at <= b + CLOCK_STEP_S for a, b in running_intervals()
    )


def _without_workdir(sources: Sources) -> Sources:
    """Return a group's code and data locations without `workdir`, so that it is not hashed."""
    elsewhere = {at: replace(there, workdir="") for at, there in sources.elsewhere.items()}
    return replace(sources, workdir="", elsewhere=elsewhere)


def _user_code_edits(
    differences: Mapping[tuple[str, str], FolderDiff],
    sources: Sources,
    now: Fingerprints,
    jobs: _JobsToCheckForStaleness,
    written: Sequence[str],
) -> dict[tuple[str, str], FolderDiff]:
    """Return the changes to a group's code, leaving out the files that jobs have written."""

    def user_edits(files: FolderDiff) -> FolderDiff:
        """Return the changed `files` without those that jobs wrote, or that are now outputs."""
        if now.workdir:
            files = filter_user_edits(
                files, sources.workdir, sources.scripts, sources.left_out, jobs.times
            )
        folder = sources.workdir if now.workdir else sources.copy
        return _without_former_results(_without_outputs(files, sources, written), folder, jobs)

    return {
        pair: user_edits(files) for pair, files in differences.items() if pair[1] == now.code_hash
    }


class _JobsToCheckForStaleness:
    """Selects the job records that must be checked for stale results."""

    def __init__(
        self,
        wanted: Mapping[str, WantedTasks],
        records: Mapping[TaskKey, JobRecord],
        past: Iterable[JobRecord],
    ) -> None:
        last = [job for group in wanted.values() for job in map(records.get, group.tasks) if job]
        self.groups = [*wanted]
        past, writers, earlier = tee(past, 3)
        self.starts = cache(lambda: {job.start for job in chain(records.values(), earlier)})
        """Returns the ids of the starts in which the run's jobs ran."""
        job_ran_at = _make_was_running_check(chain(records.values(), writers))
        self.successes = _successes_of_dependencies(wanted, past)
        self.latest = [*(of_task[-1] for of_task in self.successes.values()), *last]
        """The last success of each task that others depend on, and the last job of each task."""
        began = min((job.began_at.timestamp() for job in self.latest if job.began_at), default=inf)
        self.times = JobTimes(began, job_ran_at)

    def dependency_successes(self) -> list[JobRecord]:
        """Return all successful records of the tasks that later pipeline steps depend on."""
        return [job for of_task in self.successes.values() for job in of_task]

    def successes_with_outputs(self) -> list[JobRecord]:
        """Return the latest jobs that have succeeded, and whose outputs were fetched."""
        return [job for job in self.latest if job.outcome == "succeeded" and job.outputs]

    def sources_to_hash(self, sources: Mapping[str, Sources]) -> dict[str, Sources]:
        """Return the code and data locations of only those groups that have a recorded job."""
        begun = {job.group for job in self.latest}
        # Hash a group's `workdir` only if a job has recorded a hash to compare with.  A `workdir`
        # that has no recorded hash might be on a remote host.
        hashed = {job.group for job in self.latest if job.made_from.code_hash}
        return {
            name: own if name in hashed else _without_workdir(own)
            for name, own in sources.items()
            if name in begun
        }


class FreshnessJudge:
    """Compares job records with the present code and data.

    Each file is read only once, so use a new object to see later edits.
    """

    def __init__(
        self,
        fingerprinter: Fingerprinter,
        homes: Iterable[str],
        condition_of: Callable[[JobRecord], Condition],
        *,
        waits: bool = False,
    ) -> None:
        """Prepare to judge records.

        Args:
            homes: the folders that keep the records.  They are asked for after `condition_of`.
            condition_of: tells whether a job's fetched outputs are still as it produced them.
            waits: wait until all data is hashed.  Otherwise data that takes long is unknown.
        """
        self._fingerprinter = fingerprinter
        self._condition_of = condition_of
        self._waits = waits
        self._homes = homes
        self._fingerprints: dict[str, Fingerprints] = {}
        self._gaps: dict[tuple[str | None, ...], CodeGaps] = {}
        self._of_tasks: dict[InputFiles, TaskFileHashes | None] = {}

    def assess(
        self,
        wanted: Mapping[str, WantedTasks],
        sources: Mapping[str, Sources],
        records: Mapping[TaskKey, JobRecord],
        past: Iterable[JobRecord] = (),
    ) -> FreshnessAssessment:
        """Decide whether each wanted task is done, stale or not done.

        `records` has each task's last job.  `past` has the run's jobs so far, oldest first, and is
        read only if needed.

        The code and data of a group that is not in `sources` are unknown.  Raises ValueError if the
        groups depend on each other in a cycle.
        """
        jobs = _JobsToCheckForStaleness(wanted, records, past)
        sources = jobs.sources_to_hash(sources)
        deadline = monotonic() + WAIT_S
        # Hash each task's own input files before the code.  In the other order, their many file
        # listings would evict the code's listings from the cache.
        own_files = {
            name: self._task_file_fingerprints(wanted[name], own, records, deadline)
            for name, own in sources.items()
            if own.matrix_files or own.row_files
        }
        current = {name: self._current_fingerprints(own, deadline) for name, own in sources.items()}
        outputs = {job.id: self._condition_of(job) for job in jobs.successes_with_outputs()}

        differences = self._file_differences(
            jobs.latest, jobs.dependency_successes(), current, own_files
        )
        in_place = (own.settings for own in sources.values() if own.has_workdir and own.settings)
        written = [path for settings in in_place for path in settings.outputs or ()]
        for name, own in sources.items():
            differences |= _user_code_edits(differences, own, current[name], jobs, written)
            differences |= self._without_left_out_files(differences, own, current[name])
            of_group = (job for job in jobs.latest if job.group == name)
            differences |= _count_unexcluded_files_as_changed(
                differences, of_group, own.copy, current[name]
            )

        paths = _input_paths(jobs.latest, sources)
        groups = {name: replace(wanted[name], input_paths=paths.get(name, {})) for name in wanted}
        for name in groups.keys() & sources.keys():
            groups[name] = replace(
                groups[name],
                code_gaps=self._unchecked_workdir_code(sources[name], current[name], jobs.times),
                same_variables=self._versions_with_same_variables(
                    (job for job in jobs.latest if job.group == name), sources[name], current[name]
                ),
                own_files=(*own_files.get(name, {}).items(),),
                new_files=self._matching_files_without_task(wanted[name], sources[name], deadline),
            )
        elsewhere = {
            name: self._fingerprints_by_provider(own, deadline) for name, own in sources.items()
        }
        return assess_task_freshness(
            groups, current, records, outputs, differences, jobs.successes, elsewhere=elsewhere
        )

    @cached_property
    def _folders(self) -> list[str]:
        return results_folders(self._homes)

    def present_fingerprints(self, sources: Sources) -> Fingerprints:
        """Return the hashes with which `assess` compares the jobs that have these sources."""
        return self._current_fingerprints(sources, monotonic() + WAIT_S)

    def _file_differences(
        self,
        jobs: list[JobRecord],
        older: list[JobRecord],
        current: Mapping[str, Fingerprints],
        own_files: Mapping[str, Mapping[TaskKey, TaskFiles]],
    ) -> dict[tuple[str, str], FolderDiff]:
        """Return which code and input files have changed since these jobs ran.

        The keys are pairs of a folder's recorded hash and its current hash.
        """
        compared = (job for job in (*jobs, *older) if job.group in current)
        alike = groupby((job.made_from, current[job.group]) for job in compared)
        of_tasks = (
            (job.made_from, Fingerprints(inputs={OWN_FILES: own.fingerprint}))
            for job in jobs
            if (own := own_files.get(job.group, {}).get(job.task))
        )
        of_groups = (
            (version, now)
            for (made, now), _ in alike
            for version in (made, *made.accepted_versions())
        )
        pairs = chain(of_groups, of_tasks)
        differences = self._fingerprinter.differences(self._folders, pairs)
        for job in jobs:
            had = (job.made_from.inputs or {}).get(OWN_FILES)
            file = own_files.get(job.group, {}).get(job.task)
            if had and file and file.fingerprint == NO_FILES and file.name != OWN_FILES:
                differences[had, NO_FILES] = REMOVED
        return differences

    def _listing_of(self, code: str | None) -> Listing:
        """Return the hash of each file in a version of the code, or nothing if that is unknown."""
        return self._fingerprinter.load_file_hashes(self._folders, code or "") or {}

    def _without_left_out_files(
        self, differences: Mapping[tuple[str, str], FolderDiff], sources: Sources, now: Fingerprints
    ) -> dict[tuple[str, str], FolderDiff]:
        """Return the changes to a group's `copy` and inputs, without the harmless removals."""
        inputs = {hashed: sources.inputs.get(name) for name, hashed in (now.inputs or {}).items()}
        found = {}
        for (old, new), files in differences.items():
            if sources.copy and new == now.code:
                listing = partial(self._listing_of, old)
                found[old, new] = left_out_files.without_left_out_files(files, sources, listing)
            elif folder := inputs.get(new):
                found[old, new] = left_out_files.without_removed_secrets(files, folder, sources)
        return found

    def _versions_with_same_variables(
        self, jobs: Iterable[JobRecord], sources: Sources, now: Fingerprints
    ) -> frozenset[tuple[str | None, str | None]]:
        """Return the value of `WantedTasks.same_variables` for the jobs of one group."""
        distinct = (made for made, _ in groupby(job.made_from for job in jobs if sources.env_file))
        before_move = cache(
            lambda code: left_out_files.env_digest_before_move(
                sources, partial(self._listing_of, code)
            )
        )
        return frozenset(
            (code, old.env_file)
            for made in distinct
            for old in (made, *made.checkpoint)
            if old.env_file != now.env_file and old.env_file == before_move(old.code)
            for code in (old.code, *(accepted.code for accepted in made.accepted))
        )

    def _unchecked_workdir_code(
        self, sources: Sources, now: Fingerprints, times: JobTimes
    ) -> CodeGaps:
        """Return the code that the hash of a `workdir` omits.  Edits to that code go unnoticed."""
        key = sources.workdir, now.workdir, *sources.arguments, *sources.inputs.values()
        if key not in self._gaps:
            # The state directory is not code, but can lie inside the `workdir`, so exclude it.
            # ProviderError means that this user has no state directory.
            with suppress(ProviderError):
                state = os.path.realpath(default_state_dir())
                sources = replace(sources, left_out=(*sources.left_out, state))
            self._gaps[key] = self._fingerprinter.unchecked_workdir_code(sources, now, times)
        return self._gaps[key]

    def _task_input_file_hashes(
        self, group: WantedTasks, sources: Sources, deadline: float
    ) -> TaskFileHashes | None:
        """Return the hashes of the input files that the matrix gives to each task, if known."""
        files = sweep_input_files(
            sources.matrix_files, sources.row_files, map(_matrix_row_of, group.tasks)
        )
        if files not in self._of_tasks:
            self._of_tasks[files] = self._fingerprinter.hash_task_files(
                files, self._hashing_timeout(deadline)
            )
        return self._of_tasks[files]

    def _task_file_fingerprints(
        self,
        group: WantedTasks,
        sources: Sources,
        records: Mapping[TaskKey, JobRecord],
        deadline: float,
    ) -> dict[TaskKey, TaskFiles]:
        """Return, for each task, the current hash of the input files that its matrix row names."""
        found = self._task_input_file_hashes(group, sources, deadline)
        matched = sources.matrix_files
        own = {}
        for task in group.tasks:
            row = _matrix_row_of(task)
            name = OWN_FILES
            had = None
            if matched and not (matched.shards or sources.row_files):
                name = printable(row.get(matched.variable, ""))
            elif job := records.get(task):
                had = (job.made_from.inputs or {}).get(OWN_FILES)
            fingerprint = (
                self._fingerprinter.task_fingerprint(found.file_hashes_for_row(row), had)
                if found
                else None
            )
            own[task] = TaskFiles(fingerprint, name)
        return own

    def _matching_files_without_task(
        self, group: WantedTasks, sources: Sources, deadline: float
    ) -> tuple[str, ...]:
        """Return the files that match the matrix's file pattern, but have no task yet."""
        files = sources.matrix_files
        if files is None or not (found := self._task_input_file_hashes(group, sources, deadline)):
            return ()
        values = found.by_value.keys() - {
            _matrix_row_of(task).get(files.variable) for task in group.tasks
        }
        with suppress(OSError):
            paths = (path for value in values for path in task_input_paths(files, value))
            return tuple(sorted(filterfalse(is_editor_or_desktop_file, paths)))
        return ()

    def _hashing_timeout(self, deadline: float) -> float | None:
        """Return how many seconds to wait for file hashes, or None to wait without a limit."""
        # Use one deadline for all groups, so that their waits for large inputs do not add up.
        return None if self._waits else max(WAIT_S / 10, deadline - monotonic())

    def _current_fingerprints(self, sources: Sources, deadline: float) -> Fingerprints:
        """Return the current hashes of a group's code, command and data, cached by location."""
        files = repr(replace(sources, command=None, settings=None, elsewhere={}))
        if files not in self._fingerprints:
            wait_s = self._hashing_timeout(deadline)
            self._fingerprints[files] = self._fingerprinter.current_fingerprints(
                sources, wait_s=wait_s
            )
        return replace(
            self._fingerprints[files], command=sources.command, settings=sources.settings
        )

    def _fingerprints_by_provider(
        self, sources: Sources, deadline: float
    ) -> dict[str, Fingerprints]:
        """Return the current hashes of a group's code, command and data, for each provider."""
        return {
            at: self._current_fingerprints(there, deadline)
            for at, there in sources.elsewhere.items()
        }


def new_file_notices(assessment: FreshnessAssessment) -> list[str]:
    """Return a notice for each group that has no task for some of the files that it matches."""
    return [
        printable(
            f"{name} has no task yet for {join_first_few(group.new_files, 3)}; "
            "`up --stale` adds tasks for new files, as does `apply` while the run is up"
        )
        for name, group in assessment.groups.items()
        if group.new_files
    ]


def _matrix_row_of(task: TaskKey) -> Row:
    """Return the task's `matrix` settings, or {} if its group has no matrix."""
    return {} if isinstance(task[1], str) else dict(task[1])


def _successes_of_dependencies(
    wanted: Mapping[str, WantedTasks], past: Iterable[JobRecord]
) -> dict[TaskKey, list[JobRecord]]:
    """Return the successes in `past` by task, for groups that others depend on.

    A `matrix` is left out, because the steps after it are always repeated with it.
    """
    followed = wanted.keys() & {step for group in wanted.values() for step in group.after}
    tasks = {task for name in followed if not wanted[name].is_matrix for task in wanted[name].tasks}
    successes: dict[TaskKey, list[JobRecord]] = {}
    for job in past if tasks else ():
        if job.outcome == "succeeded" and not job.values and job.task in tasks:
            successes.setdefault(job.task, []).append(job)
    return successes


def _input_paths(
    jobs: Iterable[JobRecord], sources: Mapping[str, Sources]
) -> dict[str, dict[str, str]]:
    """Return the recorded paths of each group's inputs, which are relative to the project.

    Messages use them to name a changed file.  If the user has since pointed an input at another
    path, it is left out, so that the old file is not blamed.
    """
    paths: dict[str, dict[str, str]] = {name: {} for name in sources}
    for job in (job for job in jobs if job.group in sources):
        for key, path in job.inputs.items():
            if f"/{sources[job.group].inputs.get(key, '')}".endswith(f"/{path}"):
                paths[job.group][key] = path
    return paths
