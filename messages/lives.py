"""The values that the reconciler and a provider exchange about runs of a command (lives) and their
outputs.
"""

from datetime import datetime, timedelta
from enum import StrEnum, auto
from hashlib import sha256
from typing import final

from msgspec import UNSET, Struct, UnsetType

ANY_LIFE = 0
"""A special sequence number for a start request.  It starts no command, and only attaches to the
one that the machine is running or has last run.
"""

Presumed = tuple[tuple[str, str], ...]
"""Pairs of a job's node and the `result_id` that it is expected to give."""


class Move(Struct, frozen=True, gc=False):
    """A move of the project's folder, from the absolute path `old` to `new`."""

    old: str
    new: str

    def path(self, path: str) -> str:
        """Return where `path` is after the move.  A path outside the folder stays as it is."""
        is_inside = f"{path}/".startswith(f"{self.old}/")
        return self.new + path.removeprefix(self.old) if is_inside else path


class LifeSpec(Struct, frozen=True, gc=False, omit_defaults=True):
    """The files and variables that a provider needs to run a node's main or setup command once.

    If that execution is already under way, the provider attaches to it instead of starting another.
    """

    number: int
    """The sequence number of this start of the node's command.  It grows with each start, but may
    skip numbers.
    """
    is_setup: bool = False
    """Whether to run the group's `setup` instead of its main command.  A node never counts as ready
    during its setup.
    """
    variables: dict[str, str] = {}
    """Environment variables such as the rank and the group's size.  `env` overrides them."""
    copy: str = ""
    """The local folder with the node's code, as given by the `copy` key."""
    code: str = ""
    """The path of the code snapshot to send to the node instead of the current `copy` folder.

    The file name contains a hash of the content, so a provider can tell whether the machine already
    has this code.
    """
    inputs: tuple[str, ...] = ()
    """The local output folders of the jobs that this node depends on (`after`).

    Each folder that exists is copied into `outputs/` in the node's working folder, once per
    machine.
    """
    resumes: str = ""
    """A folder with the outputs of the node's own unfinished work on an earlier machine.  If it
    exists, its content is copied into the working folder, together with the inputs."""
    named_inputs: dict[str, str] = {}
    """The user's input files and folders to send to the node, as a map from their name in its
    working folder to their local path.
    """
    origins: dict[str, str] = {}
    """For each folder of fetched outputs, the id of the fetch that filled it.

    Another run may reuse the folder before it is read; `executors.origins.find` then locates the
    files by this id.
    """
    shared: tuple[str, ...] = ()
    """The folders with the saved work of all members of the node's gang.

    For each path that matches `checkpoints`, the node gets the newest file among these folders in
    place of its own.
    """
    checkpoints: tuple[str, ...] = ()
    """The paths of the checkpoints to take from the `shared` folders.  For a task with `row_files`,
    they are those to take from `resumes` even inside the folders of its row.
    """
    move: Move | None = None
    """How the project's folder has moved since this command started.  `life_digest` ignores the
    move, so that the running command is still recognized.
    """
    secret_files: tuple[str, ...] = ()
    """The files with secrets that any group names.  No link in an input is followed to them."""
    has_lived: bool = False
    """Whether the command or its `setup` is known to have begun on this machine.  If the machine
    has no record of any start, it has lost the node's folder.  The node must then fail, and not
    start.
    """
    renewed: tuple[str, ...] = ()
    """The inputs that this start brings up to date on a machine that already has them.

    Each is a key of `named_inputs`, or "outputs" for all of `inputs`.  The request may be repeated,
    and may reach a machine that has no inputs yet.  No digest includes it.
    """

    @property
    def has_inputs(self) -> bool:
        """Return whether files other than the code must be sent before the command first starts."""
        return bool(self.inputs or self.resumes or self.named_inputs or self.shared)


class Copy(Struct, frozen=True, gc=False, omit_defaults=True):
    """A folder on the reconciler's computer that holds a job's checkpoints.  They were either
    copied while the job ran, or fetched with its outputs.
    """

    folder: str
    at: datetime | None = None
    """When the command wrote the checkpoints, if that is known."""
    was_put_back: bool = False
    """Whether a try has started from this folder.  It then stays until the job has succeeded,
    because the program may have ignored it, so that newer copies hold less work.
    """
    is_empty: bool = False
    """Whether these are outputs without any checkpoint.  Going back to them would start the job
    from scratch.
    """


class EndCause(StrEnum):
    """The reason why a node's command or setup has ended."""

    EXIT = auto()
    """The command has exited by itself, without being asked to stop."""
    CHECK = auto()
    """A `verify` command or the `ready` check has failed."""
    TIME_LIMIT = auto()
    """The command has exceeded a limit such as `time_limit` or `silence_limit`."""
    START = auto()
    """The command could not be started."""
    LOST = auto()
    """The command began but left no result, as when its machine restarts or disappears."""
    STOPPED = auto()
    """A reconciler has stopped the command."""
    ORPHANED = auto()
    """The command was stopped because no reconciler was attached for too long."""
    OUTDATED = auto()
    """The reconciler expected to find the command on the machine, but the machine last ran a
    different command, or none.
    """


class Software(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The software with which a command ran, as found on its machine.  Empty parts are unknown."""

    python: str | None = None
    packages: dict[str, str] = {}
    """The version or commit of each package.  Conda's are given as `conda:NAME`: `VERSION=BUILD`.
    """
    requested: tuple[str, ...] = ()
    """The packages that the user's own file names."""
    image_id: str = ""

    @property
    def has_python_environment(self) -> bool:
        """Return whether the Python version or the installed packages were recorded."""
        return bool(self.python or self.packages)

    @property
    def digest(self) -> str:
        """Return a hash of these software versions.  Stored records refer to it, so its computation
        must not change.
        """
        parts = self.python, sorted(self.packages.items()), sorted(self.requested), self.image_id
        return sha256(ascii(parts).encode()).hexdigest()[:16]


class LifeEnd(Struct, frozen=True, gc=False, omit_defaults=True):
    """A provider's report on a node's command that has ended: why it ended, its exit code, and how
    long it ran.

    A command that is restarted gets a separate report each time.
    """

    life: int
    """The sequence number of the latest command start on the machine.  It can be higher than the
    reconciler expects if the state file was lost.
    """
    cause: EndCause
    reason: str = ""
    """A description, for the user, of how the command has ended."""
    exit_code: int | None = None
    """The command's exit code if the cause is EXIT.  Signal N is given as 128 + N."""
    ran: timedelta | None = None
    """How long the command ran."""
    ago: timedelta = timedelta(0)
    """How long ago the command ended.  This is a duration because the machine's clock may differ
    from the reconciler's.
    """
    is_unfit: bool = False
    """Whether the command could not start because this machine is unsuitable for the node.

    Nothing has run on the machine, and `cause` is START.  The node moves to another machine without
    using up a retry.  With `is_last`, the machine counts as unusable, which bounds such moves.

    If `cause` is STOPPED, the start was withdrawn while the machine was still queued.
    """
    is_last: bool = False
    """Whether the machine itself has ended or is about to, as at a scheduler's time limit.

    The outputs are fetched, and the node moves to another machine.  `cause` decides whether that
    uses up a try.
    """
    expects_progress: bool = False
    """Whether this stop before a wall time uses up no try only because the job has written outputs.
    It uses one after all if the next machine cannot get them.
    """
    was_given_back: bool = False
    """Whether the machine has ended by itself after the command, which is then no preemption."""
    software: Software | None = None
    """What the command ran with, for the job's record.  Leave it out unless it is certain."""
    is_unbegun: bool = False
    """Whether a wall time came before the command or `setup` began, as during a build."""
    is_unsent: bool = False
    """Whether the provider can prove that no request to start `setup` or the command has been sent
    to this machine for the node, or still can be.  A start that was stored on a shared disk counts
    as unsent if that disk proves that it has not begun, and never will.

    This answers a stop, with the cause LOST.  If the machine was lost, that then uses no try.
    """

    @property
    def is_success(self) -> bool:
        """Return whether the command has exited with 0 by itself."""
        return self.cause is EndCause.EXIT and self.exit_code == 0


@final
class CommandStopped(Struct, frozen=True, gc=False, tag=True):
    """Reports that nothing runs on the machine any more,
    and how its last command ended if known."""

    end: LifeEnd | None = None
    is_off: bool = False
    """Whether the machine is switched off, so that the command's result on its disk could not be
    read.

    Repeating the stop request makes the provider start the machine.
    """


@final
class Fetching(Struct, frozen=True, gc=False, tag=True):
    """The progress of a running download of a node's outputs.  `done` and `total` are bytes, and
    the totals are 0 while unknown.
    """

    done: int = 0
    total: int = 0
    files: int = 0
    files_total: int = 0


class Integrity(StrEnum):
    """Says whether fetched checkpoints are complete."""

    UNKNOWN = auto()
    """Nobody has judged them."""
    WHOLE = auto()
    """They are complete, and were written since the command last started."""
    TORN = auto()
    """They are taken to be half written."""
    DOUBTED = auto()
    """Nothing shows them to be incomplete, but they were saved shortly before a kill."""
    UNWATCHED = auto()
    """They are doubted, and nobody was watching the node during that save."""
    DISPUTED = auto()
    """The node doubts an unwatched save, but the reconciler finds it whole by its file times."""
    DISPUTED_BEFORE_0_7 = auto()
    """A release before 0.7 has recorded a `DISPUTED` save.  As in that release, an earlier copy is
    preferred to it, and it is never blamed for a failure.
    """

    @property
    def was_found_whole(self) -> bool:
        """Return whether the node or the reconciler has found the checkpoints complete."""
        return self in {Integrity.WHOLE, Integrity.DISPUTED, Integrity.DISPUTED_BEFORE_0_7}


@final
class Fetched(Struct, frozen=True, gc=False, tag=True):
    """Reports that all existing outputs of a node were downloaded to the reconciler's disk."""

    files: int = 0
    size: int = 0
    missing: tuple[str, ...] = ()
    """The entries of `outputs` that matched nothing."""
    earlier: str = ""
    """The path to which the output folder's previous content was moved to make room, or ""."""
    origin: str | UnsetType = UNSET
    """The id of this download, which the reconciler fills in and also stores with the output
    folder.
    """
    is_cut: bool | UnsetType = UNSET
    """Whether the downloaded checkpoints may be incomplete, as after a kill during a save.

    False means that they are complete, and were written since the command last started.  It is
    unset if the provider does not report this.
    """
    result_id: str | UnsetType = UNSET
    """Identifies the files as a job's record does.  The reconciler fills it in only if later steps
    presume certain files.
    """
    may_be_whole: bool | UnsetType = UNSET
    """Says that the node only doubts the checkpoints.  See `integrity`."""
    has_new_save: bool | UnsetType = UNSET
    """Says that the command has saved its checkpoints since it last started.

    The reconciler fills it in, unless the checkpoints are `WHOLE`, which implies it.
    """
    unwritten: tuple[str, ...] | UnsetType = UNSET
    """The required entries of `outputs` that exist, but hold no file that a try has written."""
    has_only_folders: bool | UnsetType = UNSET
    """Says that nothing but empty folders has displaced `earlier`."""

    @property
    def integrity(self) -> Integrity:
        """Classify the downloaded checkpoints as complete, partly written, or uncertain.

        This combines the fields `is_cut`, `may_be_whole` and `has_new_save`.
        """
        is_doubted = self.may_be_whole is True
        if self.is_cut is True:
            return Integrity.DOUBTED if is_doubted else Integrity.TORN
        if self.is_cut is False and is_doubted and self.has_new_save is not True:
            return Integrity.DISPUTED_BEFORE_0_7
        if self.is_cut is False:
            return Integrity.DISPUTED if is_doubted else Integrity.WHOLE
        return Integrity.UNWATCHED if is_doubted else Integrity.UNKNOWN

    @property
    def shows_progress(self) -> bool:
        """Return whether the command has written a checkpoint, complete or not, since it last
        started.
        """
        return self.integrity.was_found_whole or self.has_new_save is True


@final
class NotFetched(Struct, frozen=True, gc=False, tag=True, omit_defaults=True):
    """Reports that the outputs cannot be fetched.

    `reason` says why, and where they may still be.
    """

    reason: str
    is_machine_gone: bool = False
    """Whether the machine was taken away with the outputs.  A job with a try left then runs again.
    """


FetchAnswer = Fetching | Fetched | NotFetched
