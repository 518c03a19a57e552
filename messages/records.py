"""The lasting record of a job: how it ended, and what it was made from.

Records are stored with the outputs, so fields may be added with a default, but never changed.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime
from enum import Enum
from hashlib import sha256
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.messages.boot import BootSpec
from cluster_reconciler.messages.lifecycle import Lifecycle, Pruned, TrainingStep
from cluster_reconciler.messages.lives import Copy
from cluster_reconciler.messages.verdicts import FolderDiff

TaskKey = tuple[str, str | tuple[tuple[str, str], ...]]
"""Identifies a task across the starts of a run: its group, and its sorted `matrix` values as they
were written.  Without a `matrix`, the node's name takes the place of the values.
"""

Outcome = Literal["started", "succeeded", "failed", "stopped", "skipped", "cancelled"]

EarlierSuccess = Literal["", "kept", "awaits_fetch", "at_risk", "withdrawn"]
"""What an unsuccessful job means for an earlier success of its task.

- "kept": all tries so far were false starts, so undoing an edit can bring the success back.
- "awaits_fetch": the last try has failed at once, but may have written outputs.
- "at_risk": the last try is running, or has ended and was no false start.
- "withdrawn": an earlier try was no false start, or the user has asked for a new result.
- "": nothing was recorded, as in all records up to version 0.8.0.
"""

Condition = Literal["intact", "unchecked", "partial", "edited", "gone"]
"""The state of a job's fetched outputs.  They are "partial" if only some files are missing."""

MIXED = "+"
"""Joins the fingerprints of an input before and after a job during which it changed.  No data ever
has the joined fingerprint, so the result stays stale even if the change is undone.
"""
STAMPED = "~"
"""Begins an input's fingerprint if it covers only file metadata, because the run ended before the
data was read.  Equal data can have different such fingerprints.
"""
OWN_FILES = "/files"
"""The name among a job's inputs for the files that `files` in a `matrix` has given to it alone.  No
entry of `inputs` can have this name.
"""


def task_key(group: str, node: str, values: Mapping[str, str]) -> TaskKey:
    """Return a task's id: its group and its parameter `values`, or its group and `node` if it has
    no parameters.
    """
    return group, tuple(sorted(values.items())) if values else node


class Settings(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The settings that affect a job's result, but that the digest of its command omits."""

    count: int = 1
    """The number of nodes that share the work.  Each task of a `matrix` works alone."""
    together: bool = False
    shell: str = ""
    env: dict[str, str | None] = {}
    """A digest of each `plain-env:` variable's value, or None if that is unknown."""
    outputs: tuple[str, ...] | None = None
    """The entries of `outputs`.  A record gets them with its success, since until then they can
    change without harm.
    """
    has_mounts: bool = False
    shards: int = 0
    """The number of tasks among which `files` in a `matrix` has dealt its files."""
    requirements: str = ""
    """The digest of `requirements`.  The command's digest covers it, but cannot name the cause."""
    pod_template: str | None = None
    """A digest of the template's variables and volumes, or "" if it has none.  It is None without
    an image, and in the records of older releases.
    """
    install: tuple[str, ...] = ()
    """The entries of `install`, which the command's digest covers too."""
    copy_exclude: tuple[str, ...] = ()
    """The patterns of the files that the job did not get.  Only the files are compared."""
    inherited: dict[str, str | None] = {}
    """A digest of each inherited variable that the code of a local `run` names.  The key "" has a
    digest of all inherited variables.
    """
    counts_added_data: bool = False
    """Whether `FolderDiff.added_data` makes the result stale.  Older releases did not set this."""


class TableDigest(Struct, frozen=True, gc=False):
    """Hashes of one group's part of the table of results that a later pipeline step gets as its
    `results_file`.
    """

    rows: str
    """A digest of the tasks' settings, outcomes and recorded numbers."""
    keys: str | None
    """A digest of the group's `scalars` and `summary`, or None if they are unknown.  The records
    keep their numbers after an edit of these keys, although the table shows others.
    """


class EarlierStep(Struct, frozen=True, omit_defaults=True, gc=False):
    """Hashes of the tasks and results of a group that a job depends on.

    Using hashes keeps this object small, even for a large group.
    """

    tasks: str
    """A digest of which tasks the group had."""
    results: str | None = None
    """A digest of those tasks' results, or None if any was unknown."""
    was_altered: bool = False
    """Whether some of those results' files had been edited or removed when the job got them."""
    table: TableDigest | None = None
    """What the job's `results_file` said about the group, if it had one."""


class Fingerprints(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """Hashes of a job's code, command, variables, input files and earlier steps.

    A field is empty if the job does not use that setting.  None means unknown, which never counts
    as unchanged.
    """

    code: str | None = None
    """The fingerprint of the files in `copy`.  It is unknown for a `workdir`."""
    command: str | None = None
    """A digest of the command, with its variables, setup and image."""
    env_file: str | None = None
    """A digest of those variables in `env_file` that are not secret."""
    inputs: dict[str, str | None] | None = None
    """The fingerprint of each input's content, by the input's name."""
    settings: Settings | None = None
    provider: str = ""
    """The provider whose defaults for `setup`, `env` and `image` went into these hashes."""
    after: dict[str, EarlierStep] | None = None
    """What the job got from each group of jobs in its `after`, or None if that is unknown."""
    workdir: str | None = None
    """The fingerprint of the code in a `workdir` on this machine.  Unlike `code`, it names no
    snapshot, and only tells whether a result is stale.
    """
    software: str = ""
    """The `JobRecord.software` of the try.  Only the entries of a `checkpoint` store it."""
    other_commands: dict[str, str] = {}
    """What `command` would have been on each other provider in the job's list."""

    @property
    def code_hash(self) -> str | None:
        """Return the hash of the job's code, whether it was uploaded (`copy`) or used in place
        (`workdir`).
        """
        return self.workdir or self.code

    def relevant_changes(self, files: FolderDiff) -> FolderDiff:
        """Return the changes to this try's code, with `added_data` only if that counts for it."""
        counts = self.settings and self.settings.counts_added_data and not self.workdir
        return files if counts else replace(files, added_data=())

    @property
    def is_reconstructed(self) -> bool:
        """Return whether these hashes were reconstructed after the job ran, instead of being
        recorded when it started.
        """
        return self.settings is None


class Acceptance(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The user's declaration that a later version of the code would give the same result."""

    at: datetime
    code: str | None = None
    workdir: str | None = None
    copy_exclude: tuple[str, ...] = ()
    files: FolderDiff = FolderDiff()
    """The edits that the user has accepted.  This is empty if the files were unknown."""
    unlisted_files: int = 0
    """How many edited files `files` omits, to keep the record small."""

    def applied_to[Try: Fingerprints](self, old: Try) -> Try:
        """Return the hashes that the try `old` would have if it had got the accepted code."""
        settings = old.settings and replace(old.settings, copy_exclude=self.copy_exclude)
        return replace(old, code=self.code, workdir=self.workdir, settings=settings)


class MadeFrom(Fingerprints, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """Hashes of everything that a job started with, including any checkpoint."""

    checkpoint: tuple[Fingerprints, ...] = ()
    """The distinct fingerprints of all earlier tries whose work the job continued, oldest first.
    It is empty if the job started from scratch.
    """
    accepted: tuple[Acceptance, ...] = ()
    """The later versions of the code that count too, oldest first.  A release that ignores or drops
    this field shows the result as stale, which is the safe side.
    """

    def accepted_versions(self) -> list[MadeFrom]:
        """Return a variant of these hashes for each accepted version of the code."""
        return [
            replace(each.applied_to(self), checkpoint=tuple(map(each.applied_to, self.checkpoint)))
            for each in self.accepted
        ]


StoredNumber = int | float | Literal["nan", "inf", "-inf"]
Extremes = dict[str, tuple[StoredNumber, StoredNumber, StoredNumber]]


class OutputFile(Struct, frozen=True, array_like=True, gc=False):
    """A file in a job's outputs, as it was fetched."""

    path: str
    size: int
    hash: str
    stamp: int
    """Stands for the file's inode and time.  While it stays the same, the file is not read."""


class PrintedNumbers(Struct, frozen=True, omit_defaults=True, gc=False):
    """The metrics that were found in a job's log with the patterns in its `scalars` setting."""

    numbers: Extremes = {}
    """The last, lowest and highest value, by name."""
    doubts: tuple[str, ...] = ()
    """The reasons why they may not be exact."""


RungValues = dict[TrainingStep, float | None]
"""A trial's value at each rung, by the rung's step.  None stands for NaN and the infinities."""


class Obstacle(Enum):
    """Says why a trial could not be pruned, however poor it was."""

    NO_METRIC = "no_metric"
    NO_STEP = "no_step"
    STEP_FELL = "step_fell"
    TOO_SHORT = "too_short"
    RETRIED = "retried"
    LATE_METRICS = "late_metrics"


class Rungs(Struct, frozen=True, omit_defaults=True, gc=False):
    """A trial's metric at each training step where pruning compares the trials (a rung)."""

    basis: str
    """A digest of the settings by which they were read.  After an edit they are read again."""
    values: RungValues = {}
    is_final: bool = False
    """Whether they were read after the try had ended."""
    obstacle: Obstacle | None = None
    """Set only once the try has succeeded."""
    steps_per_epoch: float | None = None


class JobRecord(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """What is known about one execution of a task.  Its texts hold no secrets."""

    id: str
    """Identifies the execution.  A later record with the same id supersedes this record."""
    result_id: str = ""
    """Identifies what a successful job produced.  A rerun that gives identical files keeps it.  If
    it is empty, `id` takes its place.
    """
    run: str = ""
    start: str = ""
    """Identifies the start of the run in which the job ran."""
    group: str
    node: str
    ran_as: str = ""
    """The node's name in the start in which the job ran, if a later start has renamed the node."""
    values: dict[str, str] = {}
    attempt: int = 0
    life: int = 0
    """The number of the node's life in which the command last started."""
    is_retry_in_place: bool = False
    """Whether an earlier try ran on the same machine, so that this one may have found its files."""
    absent_summary: str = ""
    """The `summary`, if a local `workdir` lacked it when this try began.  It has no older rows."""
    replaces: str = ""
    """The id of the task's result that `apply`, `restart` or `up --rerun` has undone."""
    earlier_success: EarlierSuccess = ""

    outcome: Outcome
    is_outdated: bool = False
    """Whether this failed job was to run again, after a change, a restart or a resume."""
    never_ran: bool = False
    """Whether the job failed before its command could start, for example in its setup."""
    cause: str = ""
    exit_code: int | None = None
    began_at: datetime | None = None
    ended_at: datetime | None = None
    duration: float | None = None
    """The seconds for which the command ran."""
    cost: float | None = None
    """The estimated US dollars spent on the job's machines."""

    outputs: str = ""
    """The folder that the outputs were fetched to, relative to `outputs_to`."""
    missing_outputs: tuple[str, ...] = ()
    unwritten_outputs: tuple[str, ...] = ()
    """The entries of `outputs` that exist, but to which the successful job has written no file."""
    fetch: str = ""
    """The id of the fetch, by which the folder is found after a move to `earlier/`."""
    fetched_at: datetime | None = None
    files: str = ""
    """A digest of the fetched files."""
    listed: tuple[OutputFile, ...] = ()
    """The fetched files by which their folder is recognized."""
    inode: int = 0
    """The folder's inode, which is the quickest way to find it in `earlier/`."""
    file_count: int = 0
    """The number of fetched files, if they may be too many to list."""
    checkpoint: str = ""
    """The folder with the copy of the checkpoints to continue from, relative to `outputs_to`."""
    checkpoint_at: datetime | None = None
    is_torn: bool = False
    """Whether the checkpoint files in `outputs` may be only partly written."""
    copies: tuple[Copy, ...] = ()
    """The folders that an unfinished job could continue from, oldest first and relative to
    `outputs_to`.
    """
    is_suspect: bool = False
    """Whether the command has ended uncleanly since its last known save."""

    numbers: dict[str, str | bool | int | float | None] = {}
    """The values in the job's `summary` file."""
    summary: str = ""
    """The path or glob from which `extremes` were read."""
    extremes: Extremes = {}
    """The last, the lowest and the highest value of each series."""
    not_finite: dict[str, str] = {}
    """The numbers that JSON cannot express, such as "nan".  Only the stored form has entries."""
    summary_fault: str = ""
    """Why the `summary` file could not be used."""
    printed: PrintedNumbers | None = None

    provider: str = ""
    workdir_host: str = ""
    """The host on which the job used its `workdir`, if the provider names its hosts."""
    image: str = ""
    setup: str = ""
    command: str = ""
    args: tuple[str, ...] = ()
    env: dict[str, str] = {}
    env_file: tuple[str, ...] = ()
    inputs: dict[str, str] = {}
    count: int = 0
    source: str = ""
    """The folder that held the job's code: its `copy` or `workdir`."""
    commit: str = ""
    is_dirty: bool = False
    """Whether tracked files in `copy` differed from the commit."""
    patch: str = ""
    """The file with those differences, relative to the folder of the records."""
    untracked: str | None = None
    """The file there that names the untracked files in `copy`.  It is "" if there were none, and
    None if that is unknown.
    """
    untracked_patch: str = ""
    """The file there that adds the source files among them."""
    software: str = ""
    """The digest of the `Software` of this try, once it has ended.  It is empty if unknown."""

    made_from: MadeFrom = MadeFrom()

    rungs: Rungs | None = None
    pruned: Pruned | None = None
    """Why `prune` has cancelled the job, or None if it has not."""
    is_exempt: bool = False
    """Whether the user has started the job again after it was pruned."""

    @property
    def task(self) -> TaskKey:
        """Return the task's id, which is the same for every execution of that task."""
        return task_key(self.group, self.node, self.values)

    @property
    def attempt_provider(self) -> str:
        """Return the provider of the job's attempt, or "" if it had none."""
        return (self.made_from.provider or self.provider) if self.attempt else ""

    @property
    def made_from_with_software(self) -> MadeFrom:
        """Return the hashes of everything that the job's result depends on.

        The field `made_from` has the hashes of the code, settings and data at the job's start.
        This adds the software versions that the job reported at its end.
        """
        return replace(self.made_from, software=self.software)

    @property
    def is_succeeded_or_cancelled(self) -> bool:
        """Return whether the task needs no further try, because it succeeded or was cancelled."""
        return self.outcome in {"succeeded", "cancelled"}

    @property
    def is_succeeded_or_pruned(self) -> bool:
        """Return whether the job has a result that an edit can make stale."""
        return self.outcome == "succeeded" or bool(self.pruned and not self.pruned.cancelled)

    def cancelled(self) -> JobRecord:
        """Return a copy of this unsuccessful job's record that is marked as cancelled."""
        cause = "" if self.outcome == "skipped" else self.cause
        return replace(self, outcome="cancelled", cause=cause)

    def uncancelled(self) -> JobRecord:
        """Return a copy of this job's record with its cancellation undone.

        The outcome becomes "failed" if a cause was recorded, and otherwise "stopped".  A pruned
        trial becomes exempt from pruning.  It loses its acceptances, because they cover its result
        so far, and not the training that follows.
        """
        job = replace(self, pruned=None, is_exempt=self.is_exempt or self.pruned is not None)
        return replace(job.with_acceptances(()), outcome="failed" if self.cause else "stopped")

    def with_acceptances(self, accepted: tuple[Acceptance, ...]) -> JobRecord:
        """Return a copy of this record in which exactly these versions of the code are accepted."""
        return replace(self, made_from=replace(self.made_from, accepted=accepted))


def hash_earlier_step(
    tasks: Iterable[TaskKey], records: Mapping[TaskKey, JobRecord]
) -> EarlierStep:
    """Hash a group's tasks and their results, so that a dependent job can detect changes.

    Reordering the tasks does not change the hashes.  Cancelled tasks are left out.
    """
    used = (task for task in tasks if task not in records or records[task].outcome != "cancelled")
    results = {ascii(task): _successful_result_id(records.get(task)) for task in used}
    is_known = all(results.values())
    names = sorted(results)
    pairs = (f"{name}{results[name]!a}" for name in names)
    return EarlierStep(_digest(names), _digest(pairs) if is_known else None)


def results_table_digest(
    tasks: Iterable[TaskKey], records: Mapping[TaskKey, JobRecord], lifecycle: Lifecycle | None
) -> TableDigest:
    """Hash the settings, outcomes and metrics of a group's tasks.

    This detects a change in the table that a later pipeline step gets as its `results_file`.
    Times, costs and paths do not count.
    """
    rows = sorted(ascii((task, _outcome_and_metrics(records.get(task)))) for task in tasks)
    if lifecycle is None:
        return TableDigest(_digest(rows), None)
    keys = sorted(lifecycle.scalars.items()), lifecycle.summary
    return TableDigest(_digest(rows), _digest([ascii(keys)]))


def _outcome_and_metrics(record: JobRecord | None) -> object:
    """Return a job's outcome and metrics in a fixed order, for hashing, or None without a
    record.
    """
    if record is None:
        return None
    printed = (record.printed or PrintedNumbers()).numbers
    curves = {name: [*map(float, ends)] for name, ends in (record.extremes | printed).items()}
    return record.outcome, sorted(record.numbers.items()), sorted(curves.items())


def _successful_result_id(record: JobRecord | None) -> str:
    """Return the id of what the job produced if it succeeded, or else ""."""
    return (record.result_id or record.id) if record and record.outcome == "succeeded" else ""


def _digest(lines: Iterable[str]) -> str:
    """Hash the lines as if they were joined by line breaks, without holding all of them."""
    total = sha256()
    separator = b""
    for line in lines:
        total.update(separator + line.encode())
        separator = b"\n"
    return total.hexdigest()[:16]


def command_digest(boot: BootSpec, image: str) -> str:
    """Return a hash of the settings that affect what a job computes: command, setup, image, env,
    inputs, requirements and install.
    """
    lifecycle = boot.lifecycle or Lifecycle()
    named = sorted(boot.env.items()), [*boot.env_file], sorted(lifecycle.inputs.items())
    parts = boot.start_swactor_command, [*boot.args], lifecycle.setup, image, named
    text = ascii(parts) + lifecycle.environment_digest
    # Hash the name of the matrix variable that uses `files`.  With `files`, a value such as "a.csv"
    # gives the task that file, so the job differs from one that only gets the text "a.csv".
    if files := boot.matrix_files:
        text += ascii((files.variable, bool(files.shards)))
    if lifecycle.row_files:
        text += ascii(sorted(lifecycle.row_files))
    if lifecycle.results_file:
        text += ascii(("results_file", lifecycle.results_file))
    return sha256(text.encode()).hexdigest()[:16]
