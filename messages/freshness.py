"""Decides whether each task is done, stale or not done, and which tasks a start must run.

`assess_task_freshness` compares what each result was made from with what its group would get now.
Staleness is always shown, but `tasks_to_run` repeats a stale task only on request.  It never runs a
cancelled task, but repeats a pruned one as it would a success.

This is outside `decider/` because `status` needs it, and importing that package loads all of it.
"""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from graphlib import TopologicalSorter
from typing import NamedTuple, Protocol

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.lifecycle import Lifecycle, normalize_input_name
from cluster_reconciler.messages.lives import Presumed
from cluster_reconciler.messages.reads import Reads
from cluster_reconciler.messages.records import (
    MIXED,
    OWN_FILES,
    STAMPED,
    Condition,
    EarlierStep,
    Fingerprints,
    JobRecord,
    MadeFrom,
    Settings,
    TableDigest,
    TaskKey,
    hash_earlier_step,
    results_table_digest,
    task_key,
)
from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.verdicts import (
    AfterStep,
    Along,
    Cancelled,
    Change,
    CodeChanged,
    CodeGaps,
    CommandChanged,
    Done,
    EnvFileChanged,
    FolderDiff,
    ImageChanged,
    InputChanged,
    LibraryChanged,
    NotDone,
    OldCheckpoint,
    OutputAdded,
    OutputLacking,
    OutputsEdited,
    OutputsGone,
    Part,
    Reason,
    SettingChanged,
    Stale,
    Verdict,
    is_stale,
)


class TaskFiles(Struct, frozen=True, gc=False):
    """The current hash of the input files that a sweep gives to one particular task."""

    fingerprint: str | None
    name: str = OWN_FILES
    """The file's path, unless the task has a shard."""


class ImageTag(Struct, frozen=True, gc=False):
    """A group's container image tag, such as `app:latest`, and whether it still points to the image
    that each earlier try used.
    """

    name: str = ""
    is_current: dict[str, bool] = {}
    """The answer for each digest of software whose image could be compared."""
    image_id: str = ""


class WantedTasks(Struct, frozen=True, gc=False):
    """The tasks that a group of jobs should have, and how they depend on other tasks."""

    tasks: tuple[TaskKey, ...]
    after: tuple[str, ...] = ()
    is_gang: bool = False
    input_paths: dict[str, str] = {}
    """The paths by which the user knows the group's inputs, by their keys."""
    code_gaps: CodeGaps = CodeGaps()
    own_files: tuple[tuple[TaskKey, TaskFiles], ...] = ()
    new_files: tuple[str, ...] = ()
    """The files that `files` in a `matrix` matches now, but that belong to none of the tasks."""
    tags: dict[str, ImageTag] = {}
    """The group's tag on each provider whose images are to be compared."""
    lifecycle: Lifecycle | None = None
    """The group's present settings, which say what outputs it requires."""
    same_variables: frozenset[tuple[str | None, str | None]] = frozenset()
    """The `code` and `env_file` of tries that had the present variables, though partly in their
    copy: the user has since moved a file from there to `env_file`.
    """

    @property
    def is_matrix(self) -> bool:
        """Return whether the tasks are the rows of a `matrix`."""
        return bool(self.tasks) and not isinstance(self.tasks[0][1], str)


class FreshnessAssessment(NamedTuple):
    """Says for each task of a run whether it is done, out of date, or not done yet."""

    groups: dict[str, WantedTasks]
    """The groups in the order of their dependencies, the earliest steps first."""
    verdicts: dict[TaskKey, Verdict]
    reproducible: Mapping[TaskKey, str] = frozendict()
    """The tasks of earlier steps that are due, but are expected to give the same files again, each
    with the id of those files.
    """


Running = dict[TaskKey, Along | None]
"""Maps each task to run to the group that forces that, or to None if it is itself not done or
stale.
"""


class ChangedFilesLookup(Protocol):
    """Looks up which files changed between two versions of a job's code or data.

    A dict keyed by `(old hash, new hash)` satisfies this protocol.
    """

    def get(self, old_and_new: tuple[str, str], /) -> FolderDiff | None:
        """Return the files that changed between two hashed versions of code or data.

        Return None if that is unknown.  An empty result means that the versions count as the same.
        """


class _UpstreamResults(Struct, frozen=True, gc=False):
    """The current results of a group of jobs that other groups depend on."""

    gives: EarlierStep
    is_stale: bool
    lacks_tasks: bool = False


_GONE = OutputsGone()
_ALTERED: dict[Condition, Reason] = {
    "gone": _GONE,
    "partial": OutputsGone(is_partial=True),
    "edited": OutputsEdited(),
}
_NEVER_RUN = NotDone()
SHARDS_CHANGED = SettingChanged("shards")
"""Results from another number of shards are never kept: together with the new shards, they would
cover some files twice or not at all.
"""
_CURRENT_STATE_REASONS = frozenset({"not_done", "stale"})
"""The reasons that describe an earlier step as it is now, and not what a job has got from it."""


def wanted_tasks(shape: ClusterShape) -> dict[str, WantedTasks]:
    """Return the tasks of each group of jobs in the shape."""
    return {
        group.group_id: WantedTasks(
            tuple(task_key(group.group_id, *task) for task in shape.tasks_of(group).items()),
            group.after,
            group.boot.lifecycle.together,
            lifecycle=group.boot.lifecycle,
        )
        for group in shape.groups
        if group.boot.lifecycle and group.boot.lifecycle.is_job
    }


def assess_task_freshness(
    wanted: Mapping[str, WantedTasks],
    current: Mapping[str, Fingerprints],
    records: Mapping[TaskKey, JobRecord],
    outputs: Mapping[str, Condition] | None = None,
    differences: ChangedFilesLookup | None = None,
    successes: Mapping[TaskKey, Sequence[JobRecord]] | None = None,
    *,
    elsewhere: Mapping[str, Mapping[str, Fingerprints]] | None = None,
) -> FreshnessAssessment:
    """Decide whether each task in `wanted` is done, out of date, or not done yet.

    `records` describes each task's last job.  `current` has the hashes of each group's present code
    and data, where known.  `outputs` has the condition of the fetched files, by record id.
    `successes` has the successful jobs so far of tasks that others depend on, oldest first.
    `elsewhere` has, by group and provider, what replaces `current` for work done on that provider.

    Raises ValueError if the groups depend on each other in a cycle.
    """
    groups = _sort_by_dependencies(wanted)
    followed = {name for group in groups.values() for name in group.after}
    jobs = _RecordedJobs(records, outputs or {}, successes or {})
    mixed = jobs.inputs_changed_during_jobs()
    tabled = jobs.groups_in_results_files(groups.values())
    steps: dict[str, _UpstreamResults] = {}
    verdicts: dict[TaskKey, Verdict] = {}
    reproducible: dict[TaskKey, str] = {}
    for name, group in groups.items():
        now = _CurrentSources(
            now=current.get(name, Fingerprints()),
            steps={step: steps[step] for step in group.after},
            differences={} if differences is None else differences,
            input_paths=group.input_paths,
            mixed=mixed,
            elsewhere=(elsewhere or {}).get(name, {}),
            after=wanted[name].after,
            code_gaps=group.code_gaps,
            tags=group.tags,
            same_variables=group.same_variables,
        )
        own = jobs.verdicts(group, now)
        verdicts |= own
        if name in followed:
            same = jobs.reproducible_tasks(group, own, now)
            reproducible |= {task: job.result_id or job.id for task, job in same.items()}
            steps[name] = jobs.results_for_later_steps(group, own, same, has_table=name in tabled)
    return FreshnessAssessment(groups, verdicts, reproducible)


def assess_cached_call_freshness(then: Reads, now: Reads) -> Done | Stale:
    """Decide whether the cached result of a Python function call is stale, by comparing the files,
    variables and libraries that it read (`then`) with their current state (`now`).
    """
    paths = _changed_keys(then.files, now.files) + _changed_keys(then.listings, now.listings)
    variables = _changed_keys(then.variables, now.variables)
    libraries = _changed_keys(then.libraries, now.libraries)
    reasons: list[Reason] = [InputChanged(path) for path in paths]
    reasons += (SettingChanged(f"${name}") for name in variables)
    reasons += (LibraryChanged(path.rpartition("/")[2]) for path in libraries)
    inherited: tuple[Part, ...] = () if then.inherited == now.inherited else ("inherited",)
    return Stale(tuple(reasons)) if reasons else Done(then.unchecked + inherited)


def tasks_to_rerun(assessment: FreshnessAssessment, chosen: Container[TaskKey]) -> Running:
    """Return the tasks that must run from scratch when the user asks to rerun `chosen`, each with
    the reason.

    This includes their gangs and all later pipeline steps, but not tasks that the user has
    cancelled.
    """
    running: Running = {}
    renewed: set[str] = set()
    for name, group in assessment.groups.items():
        tasks = [
            task for task in group.tasks if not _is_cancelled_by_user(assessment.verdicts[task])
        ]
        due: Running = {task: Along(name, "chosen") for task in tasks if task in chosen}
        for step in group.after:
            if step in renewed:
                due = dict.fromkeys(tasks, Along(step, "after")) | due
        if due:
            renewed.add(name)
        running |= _with_all_gang_members(due, name, group)
    return running


def tasks_to_run(
    assessment: FreshnessAssessment,
    mode: Mode,
    under_way: Container[TaskKey] = (),
    rerun: Running | None = None,
) -> Running:
    """Return the tasks to run when the user resumes a run, and why.

    In either mode, a successful task is repeated along with any task that it depends on or must
    start together with.  It is also repeated if it depends on a `matrix` whose tasks or results
    have changed, or if another task needs its deleted outputs.  But if a group without a `matrix`
    is expected to give the same files again, the tasks that depend on it are not repeated.

    `under_way` has the tasks that an interrupted run had already started.  These just continue, so
    they cause no repeat of the tasks that depend on them.  The tasks in `rerun`, which comes from
    `tasks_to_rerun`, run in any case.
    """
    groups, verdicts = assessment.groups, assessment.verdicts
    running: dict[str, Running] = {}
    renewed: set[str] = set()
    for name, group in groups.items():
        tasks = [task for task in group.tasks if not _is_cancelled_by_user(verdicts[task])]
        due: Running = {
            task: None for task in tasks if needs_run_for_own_sake(verdicts[task], mode, groups)
        }
        if rerun:
            due |= {task: rerun[task] for task in tasks if task in rerun}
        steps = [step for step in group.after if step in renewed]
        for step in steps:
            due = dict.fromkeys(tasks, Along(step, "after")) | due
        running[name] = _with_all_gang_members(due, name, group)
        may_differ = steps or group.is_matrix or not due.keys() <= assessment.reproducible.keys()
        if may_differ and any(task not in under_way for task in running[name]):
            renewed.add(name)
    # Also rerun a task if its outputs were deleted and a later step is about to need them.  Go
    # backwards through the pipeline, because that rerun can need an earlier step's outputs in turn.
    needed: dict[str, Along] = {}
    for name, group in reversed(groups.items()):
        if name in needed:
            lacking = {task: needed[name] for task in group.tasks if _lacks_outputs(verdicts[task])}
            # These reruns do not make other later steps rerun, since the outputs might be the same.
            running[name] = _with_all_gang_members(lacking | running[name], name, group)
        if running[name]:
            needed |= dict.fromkeys(group.after, Along(name, "needed"))
    return {task: cause for tasks in running.values() for task, cause in tasks.items()}


def expected_upstream_results(assessment: FreshnessAssessment, mode: Mode) -> dict[str, Presumed]:
    """Return, for each group, the upstream jobs that will rerun but should produce the same files
    as before.  Each job is paired with the id of that expected result.

    If the files turn out to differ, `--stale` reruns the group too.  Other modes keep stale
    results, so the result is empty for them.
    """
    presumed: dict[str, dict[str, str]] = {}
    for name, group in assessment.groups.items():
        presumed[name] = {}
        for step in group.after if mode is Mode.STALE else ():
            presumed[name] |= presumed[step]
            for task in assessment.groups[step].tasks:
                # `task[1]` is the node's name, or the row's values for a `matrix` task.  Skip
                # `matrix` tasks, because rerunning one always reruns the later steps.
                node = task[1]
                if isinstance(node, str) and task in assessment.reproducible:
                    presumed[name][node] = assessment.reproducible[task]
    return {name: tuple(jobs.items()) for name, jobs in presumed.items() if jobs}


def changes_since_checkpoint(made: MadeFrom) -> list[Change]:
    """Return what changed in a job's code, settings, data and upstream results between the saving
    of a checkpoint and the try that resumed from it.

    `made` holds the hashes of both.
    """
    hashed = {name: data for name, data in (made.inputs or {}).items() if STAMPED not in str(data)}
    # Do not compare the `workdir` hash.  The job's own writes change that hash too, so a difference
    # does not prove that the user has edited anything.
    now = replace(made, inputs=hashed, workdir=None)
    # For a try that ran on another provider, do not compare the command's hash.  That hash includes
    # the provider's default settings, so it can differ without any edit.
    others = {old.provider for old in made.checkpoint} - {made.provider, ""}
    elsewhere = dict.fromkeys(others, replace(now, command=None))
    after = made.after or {}
    steps = {
        name: _UpstreamResults(got, is_stale=False) for name, got in after.items() if got.results
    }
    return _CurrentSources(now, steps, {}, {}, {}, elsewhere, (*after,)).changes_since(
        made.checkpoint
    )


def _sort_by_dependencies(wanted: Mapping[str, WantedTasks]) -> dict[str, WantedTasks]:
    """Sort the groups so that dependencies come first, dropping dependencies outside `wanted`."""
    after = {
        name: tuple(step for step in group.after if step in wanted)
        for name, group in wanted.items()
    }
    order = TopologicalSorter(after).static_order()
    return {name: replace(wanted[name], after=after[name]) for name in order}


def needs_run_for_own_sake(verdict: Verdict, mode: Mode, groups: Mapping[str, WantedTasks]) -> bool:
    """Return whether `up` in this mode must run a task because it is unfinished or stale.

    A task may also have to run because other tasks do, which is not considered here.
    """
    if isinstance(verdict, Cancelled) and is_stale(verdict):
        verdict = Stale(verdict.reasons)
    if not isinstance(verdict, Stale):
        return isinstance(verdict, NotDone)
    if mode is Mode.STALE or SHARDS_CHANGED in verdict.reasons:
        return True
    return any(
        type(reason) is AfterStep
        and reason.why not in {"other_numbers", "altered", "stale", "dropped"}
        and groups[reason.group].is_matrix
        for reason in verdict.reasons
    )


def _is_cancelled_by_user(verdict: Verdict) -> bool:
    return isinstance(verdict, Cancelled) and not verdict.is_pruned


def _with_all_gang_members(tasks: Running, name: str, group: WantedTasks) -> Running:
    """Return the `tasks` that must run, plus all other members if their group `name` is a gang.

    If `tasks` is empty, so is the result.
    """
    members = group.tasks if tasks and group.is_gang else ()
    return dict.fromkeys(members, Along(name, "gang")) | tasks


def _lacks_outputs(verdict: Verdict) -> bool:
    """Return whether the task's result is stale because its downloaded outputs are gone."""
    return isinstance(verdict, Stale) and _GONE in verdict.reasons


class _CurrentSources(NamedTuple):
    """The code, data and upstream results that a group's jobs would use if they started now."""

    now: Fingerprints
    steps: dict[str, _UpstreamResults]
    differences: ChangedFilesLookup
    input_paths: dict[str, str]
    mixed: dict[str, str]
    """Identifies input data that changed while a job ran, and that the job may have written.

    Each key is the data's hash after the change.  Its value is the entry in the job's record.
    """
    elsewhere: Mapping[str, Fingerprints] = frozendict()
    after: tuple[str, ...] = ()
    """All groups in `after`.  Unlike `steps`, this includes those that are not being assessed."""
    code_gaps: CodeGaps = CodeGaps()
    tags: Mapping[str, ImageTag] = frozendict()
    same_variables: frozenset[tuple[str | None, str | None]] = frozenset()

    def with_task_files(self, own: TaskFiles) -> _CurrentSources:
        """Return a copy for one task, whose inputs include the files that it gets from its
        `matrix`.
        """

        def add_own_files(now: Fingerprints) -> Fingerprints:
            """Return the hashes `now`, with the hash of this task's files added as an input."""
            return replace(now, inputs=(now.inputs or {}) | {OWN_FILES: own.fingerprint})

        return self._replace(
            now=add_own_files(self.now),
            elsewhere={provider: add_own_files(now) for provider, now in self.elsewhere.items()},
            input_paths=self.input_paths | {OWN_FILES: own.name},
        )

    def _current_fingerprints(self, old: Fingerprints) -> Fingerprints:
        """Return the hashes that the job would have if it started now on the same provider as the
        try `old`.  Using that provider keeps a switch of providers from looking like an edit.
        """
        if old.provider in self.elsewhere:
            return self.elsewhere[old.provider]
        # The try's provider is no longer configured.  Fall back to another provider whose command
        # hash has not changed since that try, which suggests that the job was not edited.
        for provider, command in old.other_commands.items():
            there = self.elsewhere.get(provider)
            if there and there.command == command:
                settings = there.settings and replace(there.settings, pod_template=None)
                # Mark the command as unknown, because the equal hashes are no proof.  They would
                # miss an edit that sets a value which is already this provider's default.
                return replace(there, command=None, settings=settings)
        return self.now

    def decide_done_or_stale(self, made: MadeFrom) -> Done | Stale:
        """Decide whether a job's result is stale, by comparing the hashes that it started with
        (`made`) with the current code, settings, data and upstream results.

        Each accepted version of the code counts too.  If none matches, the reasons are the changes
        since the version that was accepted last.
        """
        verdict = self._compare_with_version(made)
        for accepted in made.accepted_versions() if isinstance(verdict, Stale) else ():
            verdict = self._compare_with_version(accepted)
            if returned := self._returned_files(made, accepted):
                others = verdict.reasons if isinstance(verdict, Stale) else ()
                verdict = Stale((CodeChanged(FolderDiff(changed=returned)), *others))
            elif isinstance(verdict, Done):
                return replace(verdict, is_accepted=True)
        return verdict

    def _returned_files(self, made: MadeFrom, accepted: MadeFrom) -> tuple[str, ...]:
        """Return the files whose removal was accepted, and that are back with other content.

        These are not merely added, because the job ran with another version of them.
        """
        since_run, since_acceptance = (
            self._changed_files(old.code_hash, self.now.code_hash) for old in (made, accepted)
        )
        if since_run is None or since_acceptance is None:
            return ()
        changed = {*since_run.changed}
        if since_run == FolderDiff():
            # The files that the job ran with are unknown, so assume that any of them may differ.
            changed = {path for each in made.accepted for path in each.files.removed}
        return tuple(sorted(changed.intersection(since_acceptance.added)))

    def _compare_with_version(self, made: MadeFrom) -> Done | Stale:
        """Decide whether a result is stale, if only the code in `made` counts for it."""
        reasons: list[Reason] = [*self._changes_since_try(made)]
        of_steps = [*self._changed_upstream_steps(made)]
        unknown = [*self._uncomparable_parts(made)]
        older = self.changes_since(made.checkpoint)
        if changes := tuple(change for change in older if change not in (*reasons, *of_steps)):
            reasons.append(OldCheckpoint(changes))
        if any(
            part not in unknown for old in made.checkpoint for part in self._uncomparable_parts(old)
        ):
            unknown.append("checkpoint")
        reasons += of_steps
        if reasons:
            return Stale(tuple(reasons))
        if any(made.after is None or made.after[name].results is None for name in self.steps):
            unknown.append("after")
        code_files: tuple[str, ...] = ()
        if "code" not in unknown:
            code_files = self._possibly_edited_files(made)
            if code_files:
                unknown.append("code_files")
            if self.code_gaps.lacks_git:
                unknown.append("untracked")
        files = self._changed_files(made.code_hash, self.now.code_hash) or FolderDiff()
        return Done(
            tuple(unknown),
            files.added,
            (*self._inputs_changed_during_other_jobs(made),),
            code_files,
        )

    def _possibly_edited_files(self, made: MadeFrom) -> tuple[str, ...]:
        """Return the files in the job's `workdir` for which we cannot tell whether the user has
        edited them since the job ran.
        """
        paths = {*self.code_gaps.files}
        for old in (made, *made.checkpoint):
            if files := self._changed_files(old.code_hash, self.now.code_hash):
                paths.update(files.unchecked)
        return tuple(sorted(paths))

    def changes_since(self, tries: Iterable[Fingerprints]) -> list[Change]:
        """Return what has changed since any of these earlier tries of a job, without duplicates."""
        changes: list[Change] = []
        for old in tries:
            changes += self._changes_since_try(old)
            of_steps = self._changed_upstream_steps(old)
            changes += (change for change in of_steps if change.why not in _CURRENT_STATE_REASONS)
        return [*dict.fromkeys(changes)]

    def _inputs_changed_during_other_jobs(self, made: Fingerprints) -> Iterator[InputChanged]:
        """Yield the inputs that changed while another job was running, and that this job then used
        in their changed form.
        """
        for name, data in (made.inputs or {}).items():
            if (files := self._changed_files(self.mixed.get(data or ""), data)) is not None:
                yield InputChanged(self.input_paths.get(name, name), files)

    def _comparable_command_hash(self, made: Fingerprints) -> str | None:
        """Return the recorded hash of the command, or None if it cannot be compared.

        A record without `inputs` was reconstructed from a saved status.  Its command hash also
        covers the paths of inputs and `.env` files, so a mismatch need not mean an edit.
        """
        has_paths = made.inputs is None and (self.now.inputs or self.now.env_file)
        return None if has_paths and made.command != self.now.command else made.command

    def matches(self, job: JobRecord) -> bool:
        """Return whether the job is known to have run with the current code, settings, data and
        upstream results.
        """
        verdict = self.decide_done_or_stale(job.made_from_with_software)
        return isinstance(verdict, Done) and not verdict.unknown

    def _changes_since_try(self, old: Fingerprints) -> Iterator[Change]:
        """Yield the changes to the code, command, image, settings and inputs since the
        try `old`.
        """
        now = self._current_fingerprints(old)
        files = self._changed_files(old.code_hash, now.code_hash)
        files = files and old.relevant_changes(files)
        if files and (files.changed or files.removed or files.added_data or files == FolderDiff()):
            yield CodeChanged(files)
        if _are_known_and_differ(self._comparable_command_hash(old), now.command):
            before = old.settings or Settings()
            after = now.settings or Settings()
            yield CommandChanged(
                has_new_requirements=before.requirements != after.requirements,
                has_new_install=before.install != after.install,
            )
        elif (tag := self.tags.get(old.provider)) and tag.is_current.get(old.software) is False:
            yield ImageChanged(tag.name)
        was_moved = (old.code, old.env_file) in self.same_variables
        if _are_known_and_differ(old.env_file, now.env_file) and not was_moved:
            yield EnvFileChanged()
        if old.settings and now.settings and old.settings != now.settings:
            yield from _changed_settings(old.settings, now.settings)
        # Report inputs whose content has changed.  Added and removed inputs need no check here,
        # because they change the command's hash.
        for name, fingerprint in (now.inputs or {}).items():
            files = self._changed_files(self._comparable_hash(old, name, fingerprint), fingerprint)
            if files is not None:
                yield InputChanged(self.input_paths.get(name, name), files)

    def _comparable_hash(self, made: Fingerprints, name: str, new: str | None) -> str | None:
        """Return the recorded hash of the input `name`, or None if comparing it with the present
        hash `new` would not tell whether the data has changed.
        """
        old = (made.inputs or {}).get(name)
        if old and new and old.startswith(STAMPED) and self.differences.get((old, new)) is None:
            return None
        return old

    def _changed_files(self, old: str | None, new: str | None) -> FolderDiff | None:
        """Return the files that changed between the hashes `old` and `new` of a job's code or data.

        The result is empty if the changed files are unknown.  It is None if nothing changed or a
        hash is missing.
        """
        if old is None or new is None or old == new:
            return None
        files = self.differences.get((old, new))
        return None if files == FolderDiff() else files or FolderDiff()

    def _uncomparable_parts(self, old: Fingerprints) -> Iterator[Part]:
        """Yield the parts of a job, such as "code" or "inputs", for which we cannot tell whether
        they have changed since the try `old`.
        """
        now = self._current_fingerprints(old)
        if _is_change_undecidable(old.code_hash, now.code_hash):
            yield "code"
        if _is_change_undecidable(self._comparable_command_hash(old), now.command):
            yield "command"
        if _is_change_undecidable(old.env_file, now.env_file):
            yield "env_file"
        if (tag := self.tags.get(old.provider)) and old.software not in tag.is_current:
            yield "image"
        yield from _uncomparable_settings(old.settings or Settings(), now.settings or Settings())
        if now.inputs is None:
            if old.inputs != {}:
                yield "inputs"
        elif any(
            None in (self._comparable_hash(old, name, new), new) for name, new in now.inputs.items()
        ):
            yield "inputs"

    def _changed_upstream_steps(self, old: Fingerprints) -> Iterator[AfterStep]:
        """Yield a reason for each earlier pipeline step that makes the result of the try `old`
        stale, for example because that step now has other results.
        """
        after = old.after
        for name, step in self.steps.items():
            got = EarlierStep(step.gives.tasks) if after is None else after.get(name)
            if got is None:
                yield AfterStep(name, "added")
            elif got.tasks != step.gives.tasks or step.lacks_tasks:
                yield AfterStep(name, "other_tasks")
            elif step.gives.results is None:
                yield AfterStep(name, "not_done")
            elif _are_known_and_differ(got.results, step.gives.results):
                yield AfterStep(name, "other_results")
            elif _has_results_table_changed(got.table, step.gives.table):
                yield AfterStep(name, "other_numbers")
            elif got.was_altered:
                yield AfterStep(name, "altered")
            elif step.is_stale:
                yield AfterStep(name, "stale")
        if old.is_reconstructed:
            # Do not report removed dependencies.  This record was reconstructed after the job ran,
            # so its `after` may list every group of the run and not only the real dependencies.
            return
        for name in after or ():
            if name not in self.after:
                yield AfterStep(name, "dropped")


class _RecordedJobs(NamedTuple):
    """The stored records of a run's jobs, with methods that decide which results are stale."""

    last: Mapping[TaskKey, JobRecord]
    outputs: Mapping[str, Condition]
    """The condition of the fetched files, by record id."""
    successes: Mapping[TaskKey, Sequence[JobRecord]]
    """The successes of the tasks that others depend on, oldest first."""

    def inputs_changed_during_jobs(self) -> dict[str, str]:
        """Return the hashes of the input files and folders that changed while a job was running.

        The job's record stores both hashes as "BEFORE+AFTER".  The result maps AFTER to that text.
        """
        inputs = (job.made_from.inputs or {} for job in self.last.values())
        used = (data for of_job in inputs for data in of_job.values())
        return {data.partition(MIXED)[2]: data for data in used if data and MIXED in data}

    def groups_in_results_files(self, groups: Iterable[WantedTasks]) -> set[str]:
        """Return the names of the earlier pipeline steps whose table of results was given to a job
        in `groups`, as its `results_file`.
        """
        steps = (self.last.get(task) for group in groups if group.after for task in group.tasks)
        got = (job.made_from.after or {} for job in steps if job)
        return {name for after in got for name, step in after.items() if step.table}

    def verdicts(self, group: WantedTasks, now: _CurrentSources) -> dict[TaskKey, Verdict]:
        """Return whether each task of the group is done, stale, not done or cancelled.

        If one member of a gang is cancelled, all members count as cancelled.
        """
        own = dict(_task_verdicts(group, self.last, self.outputs, now))
        if group.is_gang and (cancelled := [v for v in own.values() if type(v) is Cancelled]):
            return dict.fromkeys(own, cancelled[0])
        return own

    def reproducible_tasks(
        self, group: WantedTasks, verdicts: Mapping[TaskKey, Verdict], now: _CurrentSources
    ) -> dict[TaskKey, JobRecord]:
        """Return the tasks that should produce the same files if they run again.  Each maps to the
        record of the successful job that produced those files.
        """
        same: dict[TaskKey, JobRecord] = {}
        for task, verdict in verdicts.items():
            successes = self._successes_if_stale_or_not_done(task, verdict)
            if successes and _is_reproducible(successes, self.last.get(task), self.outputs, now):
                same[task] = successes[-1]
        # A gang runs again as a whole, so include its members that are done.
        if same and group.is_gang:
            same |= {task: self.last[task] for task in verdicts if type(verdicts[task]) is Done}
        return same

    def results_for_later_steps(
        self,
        group: WantedTasks,
        verdicts: Mapping[TaskKey, Verdict],
        reproducible: dict[TaskKey, JobRecord],
        *,
        has_table: bool,
    ) -> _UpstreamResults:
        """Summarise the group's tasks and results, for checking whether later pipeline steps are
        stale.
        """
        last = {task: self.last[task] for task in verdicts if task in self.last}
        # The `reproducible` tasks will run again, but are expected to write the same files.  Hash
        # their earlier successes, so that an interrupted rerun does not make later steps stale.
        gives = hash_earlier_step(group.tasks, last | reproducible)
        if has_table:
            table = results_table_digest(group.tasks, last | reproducible, group.lifecycle)
            gives = replace(gives, table=table)
        others = verdicts.keys() - reproducible.keys()
        has_stale = any(is_stale(verdicts[task]) for task in others)
        return _UpstreamResults(gives, has_stale, lacks_tasks=bool(group.new_files))

    def _successes_if_stale_or_not_done(
        self, task: TaskKey, verdict: Verdict
    ) -> Sequence[JobRecord]:
        """Return the task's successful records, oldest first, if the task is stale or not done."""
        if isinstance(verdict, Stale):
            return [*self.successes.get(task, ()), self.last[task]]
        if isinstance(verdict, NotDone):
            return self.successes.get(task, ())
        return ()


def _is_reproducible(
    successes: Sequence[JobRecord],
    latest: JobRecord | None,
    outputs: Mapping[str, Condition],
    now: _CurrentSources,
) -> bool:
    """Return whether rerunning a task should produce the same files as the last of its `successes`.

    That is so if its outputs were merely deleted, or if the current code and data have produced
    those files before.  The task's `latest` try counts for this even if it failed afterwards.
    """
    last = successes[-1]
    condition = outputs.get(last.id)
    if isinstance(now.decide_done_or_stale(last.made_from_with_software), Done):
        remade = latest.result_id if latest and latest.outcome == "failed" else ""
        return condition in {"gone", "partial"} or remade == last.result_id != ""
    identical = (job for job in successes[:-1] if job.result_id == last.result_id != "")
    return condition != "edited" and any(map(now.matches, identical))


def _task_verdicts(
    group: WantedTasks,
    records: Mapping[TaskKey, JobRecord],
    outputs: Mapping[str, Condition],
    now: _CurrentSources,
) -> Iterator[tuple[TaskKey, Verdict]]:
    """Yield each task of the group with its state: done, stale, not done or cancelled."""
    own_files = dict(group.own_files)
    compared: MadeFrom | None = None
    verdict: Done | Stale = Done()
    for task in group.tasks:
        record = records.get(task)
        if record is None or record.outcome == "skipped":
            yield task, _NEVER_RUN
            continue
        made = record.made_from_with_software if now.tags else record.made_from
        if own := own_files.get(task):
            verdict = now.with_task_files(own).decide_done_or_stale(made)
        elif made != compared:
            # Compare again only if the hashes differ from the previous task's.  Adjacent tasks of a
            # sweep usually have equal hashes, and can share the verdict.
            compared = made
            verdict = now.decide_done_or_stale(made)
        reasons = verdict.reasons if isinstance(verdict, Stale) else ()
        if record.outcome == "cancelled":
            is_pruned = record.pruned is not None and not record.pruned.cancelled
            yield task, Cancelled(reasons, is_pruned=is_pruned)
        elif record.outcome != "succeeded":
            yield task, NotDone(reasons)
        elif (condition := outputs.get(record.id, "intact")) in _ALTERED:
            yield task, Stale((*reasons, _ALTERED[condition]))
        elif lacking := _missing_required_outputs(record, group.lifecycle):
            yield task, Stale((*reasons, *map(OutputLacking, lacking)))
        elif condition == "unchecked" and isinstance(verdict, Done):
            yield task, replace(verdict, unknown=(*verdict.unknown, "outputs"))
        else:
            yield task, verdict


def _missing_required_outputs(success: JobRecord, lifecycle: Lifecycle | None) -> tuple[str, ...]:
    """Return the outputs that a successful job lacks, but that `require_outputs` now requires.

    The default does not count, so that it makes no result of an earlier release stale.  Nor does a
    gang, of which one member may write alone.
    """
    if lifecycle is None or not lifecycle.require_outputs or lifecycle.together:
        return ()
    if success.outputs and not (success.missing_outputs or success.unwritten_outputs):
        return ()
    task = lifecycle.with_values(success.values)
    settings = success.made_from.settings
    declared = settings.outputs if settings else None
    examined = replace(lifecycle, outputs=declared or ()).with_values(success.values).outputs
    # Find the paths that the user added to `outputs` after this job's files were fetched.
    added = [path for path in task.outputs if path not in examined]

    def with_added_outputs_inside(entries: tuple[str, ...]) -> tuple[str, ...]:
        """Return these output paths, plus the newly declared outputs that lie inside them."""
        return (
            *entries,
            *(path for path in added if any(_output_entry_covers(old, path) for old in entries)),
        )

    # An added path, such as `out/model.pt`, is missing if the record lists `out` as missing.
    missing = with_added_outputs_inside(success.missing_outputs)
    unwritten = with_added_outputs_inside(success.unwritten_outputs)
    if not success.outputs:
        if not (task.names_results or unwritten):
            # The job's only output is its `summary` file, which was not fetched.  Set `missing`
            # here, because `success.missing_outputs` never includes the summary.
            missing = task.outputs
        # Nothing was fetched, so treat all outputs as unwritten.  `success.unwritten_outputs` is
        # not enough, because older releases did not list empty output folders there.
        unwritten = task.outputs
    return task.lacking(missing, unwritten)


def _changed_settings(old: Settings, new: Settings) -> Iterator[Change]:
    """Yield the changes that make a result stale although the command is the same, such as a
    different `count` or a new entry in `outputs`.
    """
    for key in ("count", "together", "shell", "shards"):
        if getattr(old, key) != getattr(new, key):
            yield SettingChanged(key)
    if _are_known_and_differ(old.pod_template, new.pod_template):
        yield SettingChanged("pod_template")
    for name, digest in new.env.items():
        if _are_known_and_differ(old.env.get(name), digest):
            yield SettingChanged(f"${name}")
    for name, digest in new.inherited.items():
        if name and _are_known_and_differ(old.inherited.get(name), digest):
            yield SettingChanged(f"${name}")
    for path in new.outputs or ():
        if old.outputs is not None and not any(
            _output_entry_covers(entry, path) for entry in old.outputs
        ):
            yield OutputAdded(path)


def _output_entry_covers(entry: str, path: str) -> bool:
    """Return whether fetching this entry of `outputs` also fetches the entry `path`."""
    outer, inner = (
        [*filter(None, normalize_input_name(text).split("/"))] for text in (entry, path)
    )
    return len(outer) <= len(inner) and all(
        name == glob or fnmatchcase(name, glob) for glob, name in zip(outer, inner, strict=False)
    )


def _uncomparable_settings(old: Settings, new: Settings) -> Iterator[Part]:
    """Yield the settings, such as "env" or "mounts", for which we cannot tell whether they have
    changed since the job ran.
    """
    if any(_is_change_undecidable(old.env.get(name), digest) for name, digest in new.env.items()):
        yield "env"
    if new.inherited and old.inherited != new.inherited:
        yield "inherited"
    if old.has_mounts or new.has_mounts:
        yield "mounts"
    if new.pod_template and old.pod_template is None:
        yield "pod_template"


def _changed_keys(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    return sorted(key for key in old if old[key] != new[key])


def _has_results_table_changed(old: TableDigest | None, new: TableDigest | None) -> bool:
    """Return whether the table of an earlier pipeline step's results is known to have changed,
    given its old and new hashes.
    """
    if old is None or new is None:
        return False
    return old.rows != new.rows or _are_known_and_differ(old.keys, new.keys)


def _are_known_and_differ(old: str | None, new: str | None) -> bool:
    """Return whether two hashes differ.  Return False if either is unknown (None)."""
    return None not in (old, new) and old != new


def _is_change_undecidable(old: str | None, new: str | None) -> bool:
    """Return whether a missing hash (None) makes it impossible to tell if a job's input changed.

    The result is False if either hash is "", which means that the job has no such input.
    """
    return None in (old, new) and "" not in (old, new)
