"""Decides whether each task is done, stale or not done, and which tasks a start must run.

`assess` compares what each result was made from with what its group would get now.  Staleness is
always shown, but `to_run` repeats a stale task only on request.
It never runs a cancelled task, but repeats a pruned one as it would a success.

This is outside `decider/` because `status` needs it, and importing that package loads all of it.
"""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from graphlib import TopologicalSorter
from typing import NamedTuple, Protocol

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.lifecycle import Lifecycle, tidy_name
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
    earlier_step,
    table_digest,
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


class OwnFiles(Struct, frozen=True, gc=False):
    """The files that `files` in a `matrix` would give to one task now."""

    fingerprint: str | None
    name: str = OWN_FILES
    """The file's path, unless the task has a shard."""


class Tag(Struct, frozen=True, gc=False):
    """Says which tries had the image that a group's tag names now."""

    name: str = ""
    is_current: dict[str, bool] = {}
    """The answer for each digest of software whose image could be compared."""
    image_id: str = ""


class Wanted(Struct, frozen=True, gc=False):
    """The tasks that a group of jobs should have, and how they depend on other tasks."""

    tasks: tuple[TaskKey, ...]
    after: tuple[str, ...] = ()
    is_gang: bool = False
    input_paths: dict[str, str] = {}
    """The paths by which the user knows the group's inputs, by their keys."""
    code_gaps: CodeGaps = CodeGaps()
    own_files: tuple[tuple[TaskKey, OwnFiles], ...] = ()
    new_files: tuple[str, ...] = ()
    """The files that `files` in a `matrix` matches now, but that belong to none of the tasks."""
    tags: dict[str, Tag] = {}
    """The group's tag on each provider whose images are to be compared."""
    lifecycle: Lifecycle | None = None
    """The group's present settings, which say what outputs it requires."""

    @property
    def is_matrix(self) -> bool:
        """Return whether the tasks are the rows of a `matrix`."""
        return bool(self.tasks) and not isinstance(self.tasks[0][1], str)


class Assessment(NamedTuple):
    """Says for each task of a run whether it is done, out of date, or not done yet."""

    groups: dict[str, Wanted]
    """The groups in the order of their dependencies, the earliest steps first."""
    verdicts: dict[TaskKey, Verdict]
    reproducible: Mapping[TaskKey, str] = {}
    """The tasks of earlier steps that are due, but are expected to give the same files again, each
    with the id of those files.
    """


Running = dict[TaskKey, Along | None]
"""Maps each task to run to the group that forces that, or to None if it is itself not done or
stale.
"""


class Differences(Protocol):
    """Looks up which files changed between two versions of a job's code or data.

    A dict keyed by `(old hash, new hash)` satisfies this protocol.
    """

    def get(self, old_and_new: tuple[str, str], /) -> FolderDiff | None:
        """Return the files that changed between two hashed versions of code or data.

        Return None if that is unknown.  An empty result means that the versions count as the same.
        """


class _Step(Struct, frozen=True, gc=False):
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
DEALT_ANEW = SettingChanged("shards")
"""Such work is never kept.  Beside the new shards, it would count some files twice or never."""
_OF_THE_PRESENT = frozenset({"not_done", "stale"})
"""The reasons that describe an earlier step as it is now, and not what a job has got from it."""


def wanted_in(shape: ClusterShape) -> dict[str, Wanted]:
    """Return the tasks of each group of jobs in the shape."""
    return {
        group.group_id: Wanted(
            tuple(task_key(group.group_id, *task) for task in shape.tasks_of(group).items()),
            group.after,
            group.boot.lifecycle.together,
            lifecycle=group.boot.lifecycle,
        )
        for group in shape.groups
        if group.boot.lifecycle and group.boot.lifecycle.is_job
    }


def assess(
    wanted: Mapping[str, Wanted],
    current: Mapping[str, Fingerprints],
    records: Mapping[TaskKey, JobRecord],
    outputs: Mapping[str, Condition] | None = None,
    differences: Differences | None = None,
    successes: Mapping[TaskKey, Sequence[JobRecord]] | None = None,
    *,
    elsewhere: Mapping[str, Mapping[str, Fingerprints]] | None = None,
) -> Assessment:
    """Decide whether each task in `wanted` is done, out of date, or not done yet.

    `records` describes each task's last job.  `current` has the hashes of each group's present code
    and data, where known.  `outputs` has the condition of the fetched files, by record id.
    `successes` has the successful jobs so far of tasks that others depend on, oldest first.
    `elsewhere` has, by group and provider, what replaces `current` for work done on that provider.

    Raises ValueError if the groups depend on each other in a cycle.
    """
    groups = _in_order(wanted)
    followed = {name for group in groups.values() for name in group.after}
    jobs = _RecordedJobs(records, outputs or {}, successes or {})
    mixed = jobs.mixed_inputs()
    tabled = jobs.in_tables(groups.values())
    steps: dict[str, _Step] = {}
    verdicts: dict[TaskKey, Verdict] = {}
    reproducible: dict[TaskKey, str] = {}
    for name, group in groups.items():
        now = _Present(
            now=current.get(name, Fingerprints()),
            steps={step: steps[step] for step in group.after},
            differences={} if differences is None else differences,
            input_paths=group.input_paths,
            mixed=mixed,
            elsewhere=(elsewhere or {}).get(name, {}),
            after=wanted[name].after,
            code_gaps=group.code_gaps,
            tags=group.tags,
        )
        own = jobs.verdicts(group, now)
        verdicts |= own
        if name in followed:
            same = jobs.reproducible(group, own, now)
            reproducible |= {task: job.result_id or job.id for task, job in same.items()}
            steps[name] = jobs.as_step(group, own, same, has_table=name in tabled)
    return Assessment(groups, verdicts, reproducible)


def assess_reads(then: Reads, now: Reads) -> Done | Stale:
    """Decide whether a call's result is out of date, given what it would read now."""
    paths = _changed_keys(then.files, now.files) + _changed_keys(then.listings, now.listings)
    variables = _changed_keys(then.variables, now.variables)
    libraries = _changed_keys(then.libraries, now.libraries)
    reasons: list[Reason] = [InputChanged(path) for path in paths]
    reasons += (SettingChanged(f"${name}") for name in variables)
    reasons += (LibraryChanged(path.rpartition("/")[2]) for path in libraries)
    return Stale(tuple(reasons)) if reasons else Done(then.unchecked)


def to_rerun(assessment: Assessment, chosen: Container[TaskKey]) -> Running:
    """Return the tasks that run from scratch if the user names those in `chosen`, and why.

    Their gangs and all steps after them are among these, but no cancelled task is.
    """
    running: Running = {}
    renewed: set[str] = set()
    for name, group in assessment.groups.items():
        tasks = [task for task in group.tasks if not _is_given_up(assessment.verdicts[task])]
        due: Running = {task: Along(name, "chosen") for task in tasks if task in chosen}
        for step in group.after:
            if step in renewed:
                due = dict.fromkeys(tasks, Along(step, "after")) | due
        if due:
            renewed.add(name)
        running |= _with_gang(due, name, group)
    return running


def to_run(
    assessment: Assessment,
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
    `to_rerun`, run in any case.
    """
    groups, verdicts = assessment.groups, assessment.verdicts
    running: dict[str, Running] = {}
    renewed: set[str] = set()
    for name, group in groups.items():
        tasks = [task for task in group.tasks if not _is_given_up(verdicts[task])]
        due: Running = {task: None for task in tasks if is_due(verdicts[task], mode, groups)}
        if rerun:
            due |= {task: rerun[task] for task in tasks if task in rerun}
        steps = [step for step in group.after if step in renewed]
        for step in steps:
            due = dict.fromkeys(tasks, Along(step, "after")) | due
        running[name] = _with_gang(due, name, group)
        may_differ = steps or group.is_matrix or not due.keys() <= assessment.reproducible.keys()
        if may_differ and any(task not in under_way for task in running[name]):
            renewed.add(name)
    # This round repeats no later step, because outputs that are only made again may be identical.
    needed: dict[str, Along] = {}
    for name, group in reversed(groups.items()):
        if name in needed:
            lacking = {task: needed[name] for task in group.tasks if _lacks_outputs(verdicts[task])}
            running[name] = _with_gang(lacking | running[name], name, group)
        if running[name]:
            needed |= dict.fromkeys(group.after, Along(name, "needed"))
    return {task: cause for tasks in running.values() for task, cause in tasks.items()}


def presumptions(assessment: Assessment, mode: Mode) -> dict[str, Presumed]:
    """Return, by group, the repeats of earlier steps that must give the same files as before.

    If one does not, `--stale` runs the group in the same start.  Other modes keep stale results.
    """
    presumed: dict[str, dict[str, str]] = {}
    for name, group in assessment.groups.items():
        presumed[name] = {}
        for step in group.after if mode is Mode.STALE else ():
            presumed[name] |= presumed[step]
            for task in assessment.groups[step].tasks:
                node = task[1]  # The steps after a `matrix` are always repeated with it.
                if isinstance(node, str) and task in assessment.reproducible:
                    presumed[name][node] = assessment.reproducible[task]
    return {name: tuple(jobs.items()) for name, jobs in presumed.items() if jobs}


def changes_since_checkpoint(made: MadeFrom) -> list[Change]:
    """Return how a job's code, settings, data and earlier steps differ from its checkpoint's."""
    hashed = {name: data for name, data in (made.inputs or {}).items() if STAMPED not in str(data)}
    # Without the lists of files, the job's own writes in a `workdir` would pass for edits.
    now = replace(made, inputs=hashed, workdir=None)
    # The command's digest includes the provider's defaults, so after a move it proves nothing.
    others = {old.provider for old in made.checkpoint} - {made.provider, ""}
    elsewhere = dict.fromkeys(others, replace(now, command=None))
    after = made.after or {}
    steps = {name: _Step(got, is_stale=False) for name, got in after.items() if got.results}
    return _Present(now, steps, {}, {}, {}, elsewhere, (*after,)).changes_since(made.checkpoint)


def _in_order(wanted: Mapping[str, Wanted]) -> dict[str, Wanted]:
    """Sort the groups so that dependencies come first, dropping dependencies outside `wanted`."""
    after = {
        name: tuple(step for step in group.after if step in wanted)
        for name, group in wanted.items()
    }
    order = TopologicalSorter(after).static_order()
    return {name: replace(wanted[name], after=after[name]) for name in order}


def is_due(verdict: Verdict, mode: Mode, groups: Mapping[str, Wanted]) -> bool:
    """Return whether a start in this mode runs a task for its own sake."""
    if isinstance(verdict, Cancelled) and is_stale(verdict):
        verdict = Stale(verdict.reasons)
    if not isinstance(verdict, Stale):
        return isinstance(verdict, NotDone)
    if mode is Mode.STALE or DEALT_ANEW in verdict.reasons:
        return True
    return any(
        type(reason) is AfterStep
        and reason.why not in {"other_numbers", "altered", "stale", "dropped"}
        and groups[reason.group].is_matrix
        for reason in verdict.reasons
    )


def _is_given_up(verdict: Verdict) -> bool:
    return isinstance(verdict, Cancelled) and not verdict.is_pruned


def _with_gang(tasks: Running, name: str, group: Wanted) -> Running:
    members = group.tasks if tasks and group.is_gang else ()
    return dict.fromkeys(members, Along(name, "gang")) | tasks


def _lacks_outputs(verdict: Verdict) -> bool:
    return isinstance(verdict, Stale) and _GONE in verdict.reasons


class _Present(NamedTuple):
    """The code, data and upstream results that a group's jobs would use if they started now."""

    now: Fingerprints
    steps: dict[str, _Step]
    differences: Differences
    input_paths: dict[str, str]
    mixed: dict[str, str]
    """Identifies input data that changed while a job ran, and that the job may have written.

    Each key is the data's hash after the change.  Its value is the entry in the job's record.
    """
    elsewhere: Mapping[str, Fingerprints] = {}
    after: tuple[str, ...] = ()
    """All groups in `after`.  Unlike `steps`, this includes those that are not being assessed."""
    code_gaps: CodeGaps = CodeGaps()
    tags: Mapping[str, Tag] = {}

    def with_own_files(self, own: OwnFiles) -> "_Present":
        """Return what one task would use, which has its own files among its inputs."""

        def extended(now: Fingerprints) -> Fingerprints:
            return replace(now, inputs=(now.inputs or {}) | {OWN_FILES: own.fingerprint})

        return self._replace(
            now=extended(self.now),
            elsewhere={provider: extended(now) for provider, now in self.elsewhere.items()},
            input_paths=self.input_paths | {OWN_FILES: own.name},
        )

    def _now_for(self, old: Fingerprints) -> Fingerprints:
        """Return what a job would get now on the provider of `old`, so that a move is no change."""
        if old.provider in self.elsewhere:
            return self.elsewhere[old.provider]
        # The provider's table is gone.  If another entry has its old command, the job was hardly
        # edited.  That is no proof, since a new setting of the job may equal that entry's default.
        for provider, command in old.other_commands.items():
            there = self.elsewhere.get(provider)
            if there and there.command == command:
                settings = there.settings and replace(there.settings, pod_template=None)
                return replace(there, command=None, settings=settings)
        return self.now

    def compare(self, made: MadeFrom) -> Done | Stale:
        """Compare a job's recorded code, data and earlier steps (`made`) with the present ones."""
        reasons: list[Reason] = [*self._changes(made)]
        of_steps = [*self._changed_steps(made)]
        unknown = [*self._unknown(made)]
        older = self.changes_since(made.checkpoint)
        if changes := tuple(change for change in older if change not in (*reasons, *of_steps)):
            reasons.append(OldCheckpoint(changes))
        if any(part not in unknown for old in made.checkpoint for part in self._unknown(old)):
            unknown.append("checkpoint")
        reasons += of_steps
        if reasons:
            return Stale(tuple(reasons))
        if any(made.after is None or made.after[name].results is None for name in self.steps):
            unknown.append("after")
        code_files: tuple[str, ...] = ()
        if "code" not in unknown:
            code_files = self._unchecked_files(made)
            if code_files:
                unknown.append("code_files")
            if self.code_gaps.lacks_git:
                unknown.append("untracked")
        files = self._difference(made.any_code, self.now.any_code) or FolderDiff()
        return Done(tuple(unknown), files.added, (*self._rewritten(made),), code_files)

    def _unchecked_files(self, made: MadeFrom) -> tuple[str, ...]:
        """Return the files of a `workdir` that may have been edited since any try of the job."""
        paths = {*self.code_gaps.files}
        for old in (made, *made.checkpoint):
            if files := self._difference(old.any_code, self.now.any_code):
                paths.update(files.unchecked)
        return tuple(sorted(paths))

    def changes_since(self, tries: Iterable[Fingerprints]) -> list[Change]:
        """Return what has changed since any of these earlier tries of a job, without duplicates."""
        changes: list[Change] = []
        for old in tries:
            changes += self._changes(old)
            of_steps = self._changed_steps(old)
            changes += (change for change in of_steps if change.why not in _OF_THE_PRESENT)
        return [*dict.fromkeys(changes)]

    def _rewritten(self, made: Fingerprints) -> Iterator[InputChanged]:
        for name, data in (made.inputs or {}).items():
            if (files := self._difference(self.mixed.get(data or ""), data)) is not None:
                yield InputChanged(self.input_paths.get(name, name), files)

    def _command_of(self, made: Fingerprints) -> str | None:
        """Return the recorded hash of the command, or None if it cannot be compared.

        A record that lacks `inputs` was rebuilt from a status, whose hash also covers the paths of
        inputs and `.env` files.
        """
        has_paths = made.inputs is None and (self.now.inputs or self.now.env_file)
        return None if has_paths and made.command != self.now.command else made.command

    def matches(self, job: JobRecord) -> bool:
        """Return whether the job is known to have had the present code, data and earlier steps."""
        verdict = self.compare(job.made_from_with_software)
        return isinstance(verdict, Done) and not verdict.unknown

    def _changes(self, old: Fingerprints) -> Iterator[Change]:
        now = self._now_for(old)
        files = self._difference(old.any_code, now.any_code)
        if files is not None and (files.changed or files.removed or files == FolderDiff()):
            yield CodeChanged(files)
        if _differs(self._command_of(old), now.command):
            before = old.settings or Settings()
            after = now.settings or Settings()
            yield CommandChanged(
                has_new_requirements=before.requirements != after.requirements,
                has_new_install=before.install != after.install,
            )
        elif (tag := self.tags.get(old.provider)) and tag.is_current.get(old.software) is False:
            yield ImageChanged(tag.name)
        if _differs(old.env_file, now.env_file):
            yield EnvFileChanged()
        if old.settings and now.settings and old.settings != now.settings:
            yield from _changed_settings(old.settings, now.settings)
        # An input that was added or removed changes the command's digest.
        for name, fingerprint in (now.inputs or {}).items():
            files = self._difference(self._comparable(old, name, fingerprint), fingerprint)
            if files is not None:
                yield InputChanged(self.input_paths.get(name, name), files)

    def _comparable(self, made: Fingerprints, name: str, new: str | None) -> str | None:
        """Return the recorded hash of the input `name`, or None if comparing it with the present
        hash `new` would not tell whether the data has changed.
        """
        old = (made.inputs or {}).get(name)
        if old and new and old.startswith(STAMPED) and self.differences.get((old, new)) is None:
            return None
        return old

    def _difference(self, old: str | None, new: str | None) -> FolderDiff | None:
        """Return the files that changed between the hashes `old` and `new` of a job's code or data.

        The result is empty if the changed files are unknown.  It is None if nothing changed or a
        hash is missing.
        """
        if old is None or new is None or old == new:
            return None
        files = self.differences.get((old, new))
        return None if files == FolderDiff() else files or FolderDiff()

    def _unknown(self, old: Fingerprints) -> Iterator[Part]:
        now = self._now_for(old)
        if _is_unknown(old.any_code, now.any_code):
            yield "code"
        if _is_unknown(self._command_of(old), now.command):
            yield "command"
        if _is_unknown(old.env_file, now.env_file):
            yield "env_file"
        if (tag := self.tags.get(old.provider)) and old.software not in tag.is_current:
            yield "image"
        yield from _unknown_settings(old.settings or Settings(), now.settings or Settings())
        if now.inputs is None:
            if old.inputs != {}:
                yield "inputs"
        elif any(
            None in (self._comparable(old, name, new), new) for name, new in now.inputs.items()
        ):
            yield "inputs"

    def _changed_steps(self, old: Fingerprints) -> Iterator[AfterStep]:
        after = old.after
        for name, step in self.steps.items():
            got = EarlierStep(step.gives.tasks) if after is None else after.get(name)
            if got is None:
                yield AfterStep(name, "added")
            elif got.tasks != step.gives.tasks or step.lacks_tasks:
                yield AfterStep(name, "other_tasks")
            elif step.gives.results is None:
                yield AfterStep(name, "not_done")
            elif _differs(got.results, step.gives.results):
                yield AfterStep(name, "other_results")
            elif _is_other_table(got.table, step.gives.table):
                yield AfterStep(name, "other_numbers")
            elif got.was_altered:
                yield AfterStep(name, "altered")
            elif step.is_stale:
                yield AfterStep(name, "stale")
        if old.is_rebuilt:
            return  # Its `after` may name all groups of its run.
        for name in after or ():
            if name not in self.after:
                yield AfterStep(name, "dropped")


class _RecordedJobs(NamedTuple):
    """The jobs that a run has had so far, from which `assess` judges one group after another."""

    last: Mapping[TaskKey, JobRecord]
    outputs: Mapping[str, Condition]
    """The condition of the fetched files, by record id."""
    successes: Mapping[TaskKey, Sequence[JobRecord]]
    """The successes of the tasks that others depend on, oldest first."""

    def mixed_inputs(self) -> dict[str, str]:
        """Return the inputs that changed while a job ran, in the form of `_Present.mixed`."""
        inputs = (job.made_from.inputs or {} for job in self.last.values())
        used = (data for of_job in inputs for data in of_job.values())
        return {data.partition(MIXED)[2]: data for data in used if data and MIXED in data}

    def in_tables(self, groups: Iterable[Wanted]) -> set[str]:
        """Return the names of the groups whose rows a job of `groups` has got in a table."""
        steps = (self.last.get(task) for group in groups if group.after for task in group.tasks)
        got = (job.made_from.after or {} for job in steps if job)
        return {name for after in got for name, step in after.items() if step.table}

    def verdicts(self, group: Wanted, now: _Present) -> dict[TaskKey, Verdict]:
        """Return the verdict on each task of the group.  One cancelled member cancels a gang."""
        own = dict(_verdicts(group, self.last, self.outputs, now))
        if group.is_gang and (cancelled := [v for v in own.values() if type(v) is Cancelled]):
            return dict.fromkeys(own, cancelled[0])
        return own

    def reproducible(
        self, group: Wanted, verdicts: Mapping[TaskKey, Verdict], now: _Present
    ) -> dict[TaskKey, JobRecord]:
        """Return the group's tasks whose repeat should give the same files, each with the success
        that has given those files.
        """
        same: dict[TaskKey, JobRecord] = {}
        for task, verdict in verdicts.items():
            successes = self._successes_if_due(task, verdict)
            if successes and _is_reproducible(successes, self.last.get(task), self.outputs, now):
                same[task] = successes[-1]
        if same and group.is_gang:  # The other members run again too.
            same |= {task: self.last[task] for task in verdicts if type(verdicts[task]) is Done}
        return same

    def as_step(
        self,
        group: Wanted,
        verdicts: Mapping[TaskKey, Verdict],
        reproducible: dict[TaskKey, JobRecord],
        *,
        has_table: bool,
    ) -> _Step:
        """Return what the group gives to the groups that depend on it."""
        last = {task: self.last[task] for task in verdicts if task in self.last}
        # What was made from a reproducible result still holds, even if its repeat was interrupted.
        gives = earlier_step(group.tasks, last | reproducible)
        if has_table:
            table = table_digest(group.tasks, last | reproducible, group.lifecycle)
            gives = replace(gives, table=table)
        others = verdicts.keys() - reproducible.keys()
        has_stale = any(is_stale(verdicts[task]) for task in others)
        return _Step(gives, has_stale, lacks_tasks=bool(group.new_files))

    def _successes_if_due(self, task: TaskKey, verdict: Verdict) -> Sequence[JobRecord]:
        if isinstance(verdict, Stale):
            return [*self.successes.get(task, ()), self.last[task]]
        if isinstance(verdict, NotDone):
            return self.successes.get(task, ())
        return ()


def _is_reproducible(
    successes: Sequence[JobRecord],
    latest: JobRecord | None,
    outputs: Mapping[str, Condition],
    now: _Present,
) -> bool:
    """Return whether the last of a task's `successes` is stale, but a repeat should give its files.

    That is so if its outputs were only removed, or if the present code and data have given the same
    files before.  The task's `latest` try may have done that, and then failed.
    """
    last = successes[-1]
    condition = outputs.get(last.id)
    if isinstance(now.compare(last.made_from_with_software), Done):
        remade = latest.result_id if latest and latest.outcome == "failed" else ""
        return condition in {"gone", "partial"} or remade == last.result_id != ""
    identical = (job for job in successes[:-1] if job.result_id == last.result_id != "")
    return condition != "edited" and any(map(now.matches, identical))


def _verdicts(
    group: Wanted,
    records: Mapping[TaskKey, JobRecord],
    outputs: Mapping[str, Condition],
    now: _Present,
) -> Iterator[tuple[TaskKey, Verdict]]:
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
            verdict = now.with_own_files(own).compare(made)
        elif made != compared:  # Neighbours in a sweep are mostly made from the same.
            compared = made
            verdict = now.compare(made)
        reasons = verdict.reasons if isinstance(verdict, Stale) else ()
        if record.outcome == "cancelled":
            yield task, Cancelled(reasons, is_pruned=record.pruned is not None)
        elif record.outcome != "succeeded":
            yield task, NotDone(reasons)
        elif (condition := outputs.get(record.id, "intact")) in _ALTERED:
            yield task, Stale((*reasons, _ALTERED[condition]))
        elif lacking := _lacking(record, group.lifecycle):
            yield task, Stale((*reasons, *map(OutputLacking, lacking)))
        elif condition == "unchecked" and isinstance(verdict, Done):
            yield task, replace(verdict, unknown=(*verdict.unknown, "outputs"))
        else:
            yield task, verdict


def _lacking(success: JobRecord, lifecycle: Lifecycle | None) -> tuple[str, ...]:
    """Return the outputs for whose lack the job would fail under the present settings."""
    if lifecycle is None or not lifecycle.require_outputs:
        return ()
    if success.outputs and not (success.missing_outputs or success.unwritten_outputs):
        return ()
    task = lifecycle.with_values(success.values)
    settings = success.made_from.settings
    declared = settings.outputs if settings else None
    examined = replace(lifecycle, outputs=declared or ()).with_values(success.values).outputs
    # The fetch has judged its own entries, and one glob says little about another.
    added = [path for path in task.outputs if path not in examined]

    def within(entries: tuple[str, ...]) -> tuple[str, ...]:
        return (*entries, *(path for path in added if any(_covers(old, path) for old in entries)))

    missing = within(success.missing_outputs)
    unwritten = within(success.unwritten_outputs)
    if not success.outputs:
        if not (task.names_results or unwritten):
            missing = task.outputs  # A record does not list a missing `summary`.
        unwritten = task.outputs  # Older releases did not record that a folder was empty.
    return task.lacking(missing, unwritten)


def _changed_settings(old: Settings, new: Settings) -> Iterator[Change]:
    for key in ("count", "together", "shell", "shards"):
        if getattr(old, key) != getattr(new, key):
            yield SettingChanged(key)
    if _differs(old.pod_template, new.pod_template):
        yield SettingChanged("pod_template")
    for name, digest in new.env.items():
        if _differs(old.env.get(name), digest):
            yield SettingChanged(f"${name}")
    for path in new.outputs or ():
        if old.outputs is not None and not any(_covers(entry, path) for entry in old.outputs):
            yield OutputAdded(path)


def _covers(entry: str, path: str) -> bool:
    """Return whether fetching this entry of `outputs` also fetches the entry `path`."""
    outer, inner = ([*filter(None, tidy_name(text).split("/"))] for text in (entry, path))
    return len(outer) <= len(inner) and all(
        name == glob or fnmatchcase(name, glob) for glob, name in zip(outer, inner, strict=False)
    )


def _unknown_settings(old: Settings, new: Settings) -> Iterator[Part]:
    if any(_is_unknown(old.env.get(name), digest) for name, digest in new.env.items()):
        yield "env"
    if old.has_mounts or new.has_mounts:
        yield "mounts"
    if new.pod_template and old.pod_template is None:
        yield "pod_template"


def _changed_keys(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    return sorted(key for key in old if old[key] != new[key])


def _is_other_table(old: TableDigest | None, new: TableDigest | None) -> bool:
    if old is None or new is None:
        return False
    return old.rows != new.rows or _differs(old.keys, new.keys)


def _differs(old: str | None, new: str | None) -> bool:
    return None not in (old, new) and old != new


def _is_unknown(old: str | None, new: str | None) -> bool:
    """Return whether a missing hash (None) makes it impossible to tell if a job's input changed.

    The result is False if either hash is "", which means that the job has no such input.
    """
    return None in (old, new) and "" not in (old, new)
