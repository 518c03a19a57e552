"""What the reconciler and a provider tell each other about lives and outputs."""

from datetime import timedelta
from enum import StrEnum, auto
from typing import final

from msgspec import UNSET, Struct, UnsetType

ANY_LIFE = 0
"""A special life number that starts nothing, and attaches to whatever the machine has run."""


class LifeSpec(Struct, frozen=True, gc=False, omit_defaults=True):
    """Describes one start of a command or setup, which a provider begins or attaches to."""

    number: int
    """The sequence number of this start.  It grows with each start, but may skip numbers."""
    is_setup: bool = False
    """Whether the session runs the group's `setup`, whose readiness is ignored."""
    variables: dict[str, str] = {}
    """Environment variables such as the rank and the group's size.  `env` overrides them."""
    copy: str = ""
    """The local folder with the node's code, as given by the `copy` key."""
    code: str = ""
    """The path of a snapshot of the `copy` folder, which is sent in place of the folder.

    The file's name shows whether the machine has this code already.
    """
    inputs: tuple[str, ...] = ()
    """Folders with the fetched outputs of the jobs in `after`.  Each one that exists is copied to
    `outputs/ITS_NAME` in the working folder, once for each machine."""
    resumes: str = ""
    """A folder with the outputs of the node's own unfinished work on an earlier machine.  If it
    exists, its content is copied into the working folder, together with the inputs."""
    named_inputs: dict[str, str] = {}
    """The local path of each of the group's `inputs`, by name.  They are sent with `inputs`."""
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
    """The paths of the checkpoints to take from the `shared` folders.  Empty without `shared`."""

    @property
    def has_inputs(self) -> bool:
        """Return whether a machine needs more than the code before its first life."""
        return bool(self.inputs or self.resumes or self.named_inputs or self.shared)


class EndCause(StrEnum):
    """What has ended a life."""

    EXIT = auto()
    """The command has exited by itself, without being asked to stop."""
    CHECK = auto()
    """A `verify` command or the `ready` check has failed."""
    TIME_LIMIT = auto()
    START = auto()
    """The command could not be started."""
    LOST = auto()
    """The command began but left no result, as when its machine restarts or disappears."""
    STOPPED = auto()
    """A reconciler has stopped the command."""
    ORPHANED = auto()
    """The command was stopped because no reconciler was attached for too long."""
    OUTDATED = auto()
    """The machine last ran a different command, or has no command to attach to."""


class LifeEnd(Struct, frozen=True, gc=False, omit_defaults=True):
    """A provider's report of how one start of a command has ended."""

    life: int
    """The number of the machine's latest life.  If a state file was lost, it is higher than the
    number that was asked for."""
    cause: EndCause
    reason: str = ""
    """A description of the end for the user."""
    exit_code: int | None = None
    """The command's exit code if the cause is EXIT.  Signal N is given as 128 + N."""
    ran: timedelta | None = None
    """How long the command ran."""
    ago: timedelta = timedelta(0)
    """The time since the end, by the machine's own clock, which may differ from ours."""
    is_unfit: bool = False
    """Whether the start failed because this machine cannot take the node, although another may.

    Nothing has ever run on the machine.  The node moves on and loses no try.  The cause is START.
    """
    is_last: bool = False
    """Whether the machine has ended or is about to, as at a wall time.

    The outputs are fetched, and the node moves to another machine.  `cause` decides whether that
    uses up a try.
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
    """Whether the machine is switched off, with the result on its disk.

    Repeating the stop request makes the provider start the machine.
    """


@final
class Fetching(Struct, frozen=True, gc=False, tag=True):
    """The progress of a running fetch.  Sizes are bytes, and a total is 0 while it is unknown."""

    done: int = 0
    total: int = 0
    files: int = 0
    files_total: int = 0


@final
class Fetched(Struct, frozen=True, gc=False, tag=True):
    """All outputs that exist are safe on the reconciler's disk."""

    files: int = 0
    size: int = 0
    missing: tuple[str, ...] = ()
    """The entries of `outputs` that matched nothing."""
    earlier: str = ""
    """Where the folder's earlier content was moved to."""
    origin: str | UnsetType = UNSET
    """The id of this fetch, which the reconciler fills in and also stores with the folder.

    While unset, it is left out of the checksums of traces.
    """
    is_cut: bool | UnsetType = UNSET
    """Whether the fetched checkpoints may be incomplete, as after a kill during a save.

    False means that they are complete and were written by the latest life.  It is unset if the
    provider does not report this.
    """


@final
class NotFetched(Struct, frozen=True, gc=False, tag=True):
    """Reports that the outputs cannot be fetched.

    `reason` says why, and where they may still be.
    """

    reason: str


FetchAnswer = Fetching | Fetched | NotFetched
