"""What the reconciler and a provider tell each other about lives and outputs."""

from datetime import timedelta
from enum import StrEnum, auto
from typing import final

from msgspec import UNSET, Struct, UnsetType

ANY_LIFE = 0
"""The number of a life that is never started.  It attaches to whatever the machine has."""


class LifeSpec(Struct, frozen=True, gc=False, omit_defaults=True):
    """The life that a session starts, or attaches to."""

    number: int
    """It grows with each life of the node, but may skip numbers."""
    is_setup: bool = False
    """The session's command is the group's `setup`.  Its readiness is ignored."""
    variables: dict[str, str] = {}
    """Rank, size and the like.  The group's own `env` overrides them."""
    copy: str = ""
    """The folder of `copy`."""
    code: str = ""
    """The path of a snapshot of that folder, which is used in its place.  The file's name tells
    whether the machine has this code already."""
    inputs: tuple[str, ...] = ()
    """Folders with the fetched outputs of the jobs in `after`.  Each one that exists is copied to
    `outputs/ITS_NAME` in the working folder, once for each machine."""
    resumes: str = ""
    """A folder with the outputs of the node's own unfinished work on an earlier machine.  If it
    exists, its content is copied into the working folder, together with the inputs."""
    named_inputs: dict[str, str] = {}
    """`Lifecycle.inputs`.  They come together with the other inputs."""
    origins: dict[str, str] = {}
    """For the fetched folders, which another run may take over before they are read: the id of the
    fetch that is meant.  See `executors.origins.find`."""
    shared: tuple[str, ...] = ()
    """The `resumes` of all members of its gang.  Of what matches `checkpoints` in these folders,
    the node gets the newest file of each path, in place of its own."""
    checkpoints: tuple[str, ...] = ()
    """Only with `shared`."""

    @property
    def has_inputs(self) -> bool:
        """Whether a machine needs more than the code before its first life."""
        return bool(self.inputs or self.resumes or self.named_inputs or self.shared)


class EndCause(StrEnum):
    """What has ended a life."""

    EXIT = auto()
    """The command has ended before anything told it to."""
    CHECK = auto()
    """A `verify` command or the `ready` check has failed."""
    TIME_LIMIT = auto()
    START = auto()
    """The command could not be started."""
    LOST = auto()
    """It has begun and left no result, as when its machine restarts or disappears."""
    STOPPED = auto()
    """A reconciler has stopped it."""
    ORPHANED = auto()
    """It was stopped because no reconciler was attached for too long."""
    OUTDATED = auto()
    """The machine's latest life has another command, or there is none to attach to."""


class LifeEnd(Struct, frozen=True, gc=False, omit_defaults=True):
    """How a life has ended."""

    life: int
    """The number of the machine's latest life.  If a state file was lost, it is higher than the
    number that was asked for."""
    cause: EndCause
    reason: str = ""
    """For people, as in `BootstrapFailed`."""
    exit_code: int | None = None
    """Only with EXIT.  Signal N is 128 + N."""
    ran: timedelta | None = None
    """For how long the command ran."""
    ago: timedelta = timedelta(0)
    """The time since the end, by the machine's own clock, which may differ from ours."""
    is_unfit: bool = False
    """Only with START.  Nothing has ever run on this machine, which cannot take the node, and
    another may.  The node goes there, and loses no try."""
    is_last: bool = False
    """The machine is about to end, as at a wall time, or has ended.  Its outputs are fetched, and
    the node moves to another.  As ever, the cause says whether that uses up a try."""

    @property
    def is_success(self) -> bool:
        """Whether the command has exited with 0 by itself."""
        return self.cause is EndCause.EXIT and self.exit_code == 0


@final
class CommandStopped(Struct, frozen=True, gc=False, tag=True):
    """Nothing runs on the machine any more.  `end`: of its latest life, if that is known."""

    end: LifeEnd | None = None
    is_off: bool = False
    """The machine is stopped, and the end is on its disk.  Further stops have it started."""


@final
class Fetching(Struct, frozen=True, gc=False, tag=True):
    """The fetch goes on.  Sizes are bytes; a total is 0 while it is not known."""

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
    """The id in the folder's record, which the reconciler fills in.  Unset, it is left out of the
    checksums of traces."""
    is_cut: bool | UnsetType = UNSET
    """True: its `checkpoints` are not known to be whole, as after a kill during a save.  False:
    they are, and the latest life has written them.  Unset: its provider does not tell."""


@final
class NotFetched(Struct, frozen=True, gc=False, tag=True):
    """Waiting will not bring the outputs.  `reason` also says where they still are, if anywhere."""

    reason: str


FetchAnswer = Fetching | Fetched | NotFetched
