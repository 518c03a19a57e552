"""Whether a task is done, stale or not done, and why.  `messages/freshness.py` decides that."""

from typing import Literal

from msgspec import Struct


class FolderDiff(Struct, frozen=True, gc=False):
    """The paths of the files that differ between two versions of a folder."""

    changed: tuple[str, ...] = ()
    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    unchecked: tuple[str, ...] = ()
    """The files of a `workdir` that differ, but perhaps without an edit by the user."""
    added_data: tuple[str, ...] = ()
    """The `added` files that make a result stale, because a new run may read them as data, as with
    `glob("data/*.csv")`.  Any other added file leaves the result current.
    """


REMOVED = FolderDiff(removed=("",))
"""An input that was a single file is gone."""


class CodeGaps(Struct, frozen=True, gc=False):
    """The files in a `workdir` that may be code but are not hashed, so that editing them would not
    make a result stale.
    """

    files: tuple[str, ...] = ()
    lacks_git: bool = False
    """Whether Git lists no files there, so that only those in the command are covered."""


class CodeChanged(Struct, frozen=True, gc=False, tag=True):
    """A job's code in `copy` or `workdir` has changed.  `files` lists the files, if known."""

    files: FolderDiff = FolderDiff()


class CommandChanged(Struct, frozen=True, gc=False, tag=True):
    """The command has changed, or its setup, requirements, image or variables."""

    has_new_requirements: bool = False
    has_new_install: bool = False


class EnvFileChanged(Struct, frozen=True, gc=False, tag=True):
    """A non-secret variable in a job's `env_file` has changed."""


class InputChanged(Struct, frozen=True, gc=False, tag=True):
    """A job's input file or folder has changed.  `files` lists the changed files, if known."""

    name: str
    """The input's path on the user's machine if that is known, or else its key in `inputs`."""
    files: FolderDiff = FolderDiff()


class SettingChanged(Struct, frozen=True, gc=False, tag=True):
    """A key of the group, such as `count`, has changed, or a `plain-env:` value, such as `$LR`."""

    name: str


class ImageChanged(Struct, frozen=True, gc=False, tag=True):
    """A job's result is stale because the container image tag `name` now points to
    another image.
    """

    name: str


class LibraryChanged(Struct, frozen=True, gc=False, tag=True):
    """A function call's result is stale because the version of a package that it imported has
    changed.
    """

    name: str


class OutputAdded(Struct, frozen=True, gc=False, tag=True):
    """The group's `outputs` has a new entry, which was not fetched from the job."""

    path: str


class AfterStep(Struct, frozen=True, gc=False, tag=True):
    """A job's result is out of date because of `group`, a group of jobs that it depends on."""

    group: str
    why: Literal[
        "not_done",
        "other_tasks",
        "other_results",
        "other_numbers",
        "altered",
        "stale",
        "added",
        "dropped",
    ]


Change = (
    AfterStep
    | CodeChanged
    | CommandChanged
    | EnvFileChanged
    | ImageChanged
    | InputChanged
    | SettingChanged
    | LibraryChanged
    | OutputAdded
)


class OldCheckpoint(Struct, frozen=True, gc=False, tag=True):
    """A job resumed from an outdated checkpoint.  `changes` lists what has changed since the
    checkpoint was saved.
    """

    changes: tuple[Change, ...]


class OutputsGone(Struct, frozen=True, gc=False, tag=True):
    """The job's fetched outputs have been removed, wholly or in part, or replaced by another's."""

    is_partial: bool = False


class OutputsEdited(Struct, frozen=True, gc=False, tag=True):
    """A file in the job's fetched outputs differs from what the job produced."""


class OutputLacking(Struct, frozen=True, gc=False, tag=True):
    """A job's result is stale because it lacks an output that `require_outputs` now requires."""

    path: str


class RowRemoved(Struct, frozen=True, gc=False, tag=True):
    """A job's row was edited or deleted in `table`, the file from which its `matrix` is read."""

    table: str


Reason = Change | OldCheckpoint | OutputsGone | OutputsEdited | OutputLacking | RowRemoved

Part = Literal[
    "code",
    "code_files",
    "untracked",
    "command",
    "env",
    "env_file",
    "inherited",
    "mounts",
    "image",
    "pod_template",
    "inputs",
    "after",
    "checkpoint",
    "outputs",
    "files",
    "libraries",
]
"""Names something that a job was made from, or the job's own outputs."""


class Done(Struct, frozen=True, gc=False, tag=True):
    """The task has succeeded, and its result is up to date as far as we know."""

    unknown: tuple[Part, ...] = ()
    """The parts that could not be compared."""
    added: tuple[str, ...] = ()
    """The files that have been added to `copy` since, such as a saved table."""
    rewritten: tuple[InputChanged, ...] = ()
    """The inputs that it got after they had changed while another job ran.  That job may have
    damaged them, or the user may have meant the edit.
    """
    code_files: tuple[str, ...] = ()
    """The files that the part "code_files" of `unknown` stands for."""
    is_accepted: bool = False
    """Whether it ran with other code, and counts only because the user has accepted the edits."""


class Stale(Struct, frozen=True, gc=False, tag=True):
    """The task has succeeded, but its result is out of date."""

    reasons: tuple[Reason, ...]


class NotDone(Struct, frozen=True, gc=False, tag=True):
    """The task has not succeeded."""

    reasons: tuple[Reason, ...] = ()
    """Why the work of its last try, such as a checkpoint, is out of date."""


class Cancelled(Struct, frozen=True, gc=False, tag=True):
    """The user has cancelled the task, so no change makes it run."""

    reasons: tuple[Reason, ...] = ()
    """Why the metrics and outputs of its last try are out of date."""
    is_pruned: bool = False
    """Whether `prune` cancelled it instead.  It then runs again whenever a success would."""


Verdict = Done | Stale | NotDone | Cancelled


class Along(Struct, frozen=True, gc=False, tag=True):
    """The reason why a successful task must run again along with tasks of `group`.

    `why` is "after" if it depends on those tasks, "gang" if it starts together with them, "needed"
    if they need its deleted outputs, and "chosen" if the user asked to rerun it.
    """

    group: str
    why: Literal["after", "gang", "needed", "chosen"]


def is_stale(verdict: Verdict | None) -> bool:
    """Return whether the task's result is out of date.  That can apply to a successful task, or to
    a pruned trial.
    """
    if isinstance(verdict, Cancelled):
        return verdict.is_pruned and bool(verdict.reasons)
    return isinstance(verdict, Stale)
