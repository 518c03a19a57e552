"""What is known of a node's lives: the numbered starts of a command on its machine.

    NextLife        its end, or EndLife        the stop succeeds
   ----------> runs -------------------> ending -----------------> quiet

See "Lives and jobs" in docs/design.md.
"""

from datetime import datetime, timedelta
from enum import StrEnum, auto

from msgspec import Struct

from cluster_reconciler.messages import EndCause, FetchAnswer, NotFetched
from cluster_reconciler.messages.lifecycle import FREE_TRIES
from cluster_reconciler.messages.pools import Place


class JobResult(StrEnum):
    """How a job has ended."""

    SUCCEEDED = auto()
    FAILED = auto()


class Ending(Struct, frozen=True, gc=False, omit_defaults=True):
    """How a life has ended."""

    cause: EndCause
    at: datetime
    reason: str = ""
    exit_code: int | None = None
    ran: timedelta | None = None
    result: JobResult | None = None
    """None: it was interrupted, which says nothing about the command.  A service never succeeds."""
    is_unfit: bool = False
    """See `LifeEnd`."""
    is_last: bool = False
    """See `LifeEnd`."""


class Version(Struct, frozen=True, gc=False):
    """What a job has run.  An empty text: not known."""

    code: str = ""
    """The fingerprint of `copy`."""
    command: str = ""
    """A digest of the command, with its variables, setup and image."""


class Setback(Struct, frozen=True, gc=False):
    """A job's failures on one host."""

    host: str
    at: datetime
    """Of the latest."""
    tries: int


class Life(Struct, frozen=True, gc=False, omit_defaults=True):
    """The node's latest life, and what its earlier ones have left."""

    number: int = 0
    """It grows, also from one attempt to the next.  The members of a gang share it."""
    is_setup: bool = False
    began_at: datetime | None = None
    may_run: bool = False
    """From `NextLife` until a stop has succeeded or the machine is gone."""
    end: Ending | None = None
    next_at: datetime | None = None
    """The end of the backoff after it."""
    tries: int = 0
    """The failures since the last change or requested restart."""
    size: int = 0
    """The group's count, as the life was told it."""
    peers: tuple[str, ...] = ()
    """The hosts of its gang, by rank."""
    code: str = ""
    """The snapshot that its first try got.  Later tries get the same."""
    inputs: tuple[str, ...] = ()
    resumes: str = ""
    """The folder with the outputs of its unfinished work on an earlier machine.  They are put back,
    so that a checkpoint serves on a new machine as it does on the same."""
    set_up: str = ""
    """The `setup` that has succeeded on this machine."""
    has_run: bool = False
    """The command has begun on this machine, so there may be outputs."""
    result: JobResult | None = None
    """Set by `Conclude`.  The job does not run again, unless it is changed or restarted."""
    verdict: str = ""
    """Why the job has failed.  In a gang it names the member that failed first."""
    fetch: FetchAnswer | None = None
    fetched_to: str = ""
    """The folder that its fetch has filled.  Empty if there was no file: then that folder may still
    hold the results of an earlier run."""
    fetched_most: int = 0
    """A fetch that begins again makes progress only beyond this size."""
    stuck_since: datetime | None = None
    """Since when the stop has failed, or the fetch has made no progress."""
    unwatched_s: int = 0
    """For how long the reconciler has stood still during the node's cleanup."""
    origin: str = ""
    """The id of the fetch that has filled `fetched_to`, or else `resumes`.  It finds the files
    after another run has moved them.  Empty for a fetch of an older release."""
    version: Version | None = None
    """Of a success that `up --failed` has kept, whose spec is that of the new run."""
    saved_to: str = ""
    """The newest copy of its checkpoints, until a fetch brings whole ones.  It becomes `resumes`
    only on the next machine: on this one it would be unpacked over newer files."""
    saved_at: datetime | None = None
    """When the command wrote them."""
    is_torn: bool = False
    """Its command was killed, and the checkpoints in `fetched_to` may be those of an unfinished
    save.  They are not put back."""
    shared: tuple[str, ...] = ()
    """See `LifeSpec`."""
    has_progress: bool = False
    """A copy was made since the latest start of the command."""
    was_preempted: bool = False
    """A node with `checkpoints` has lost its machine since that start."""
    preemptions: int = 0
    """How many earlier starts have ended so, since the last change or requested restart."""
    host: str = ""
    """Its `HostEndpoint.hardware`.  This and the following are for `lives/hosts.py`."""
    setbacks: tuple[Setback, ...] = ()
    """Since the last change or requested restart.  The host of the latest comes last."""
    returned: int = 0
    """How many of those tries it has got back."""
    leaves: bool = False
    """It gives its machine back because of the host."""
    is_overtaken: bool = False
    """The jobs before it have changed since it began, so it runs again, after them and on a new
    machine: a machine gets their outputs only once.  See `lives/overtaken.py`."""
    place: Place | None = None
    """Of a task with `reuse`, from its create until its attempt is destroyed."""
    idle_since: datetime | None = None
    """Of a pool's node: when the latest task has left its machine."""
    billed: float = 0.0
    """Of a pool's node: what its machine had cost when the latest task came."""

    @property
    def runs(self) -> bool:
        """Whether it has begun or is about to, and no end is known."""
        return self.may_run and self.end is None

    @property
    def may_be_excused(self) -> bool:
        """Whether it has lost its machine, and not too often."""
        return self.was_preempted and self.preemptions < FREE_TRIES

    @property
    def is_misplaced(self) -> bool:
        """Whether its machine could not take it, so that there is nothing to keep or fetch."""
        return self.end is not None and self.end.is_unfit

    @property
    def has_succeeded(self) -> bool:
        """Whether a job's command has exited with 0."""
        return not self.is_setup and self.end is not None and self.end.result is JobResult.SUCCEEDED

    @property
    def is_done(self) -> bool:
        """Whether the job has succeeded, as far as is known now."""
        return self.has_succeeded and self.outcome is not JobResult.FAILED

    @property
    def outcome(self) -> JobResult | None:
        """The result for the user: a job whose outputs did not come home has failed."""
        return JobResult.FAILED if self.result and type(self.fetch) is NotFetched else self.result

    @property
    def duration(self) -> timedelta | None:
        """For how long the command ran.  None: it has not ended."""
        if (end := self.end) is None or self.is_setup:
            return None
        return end.ran or (None if self.began_at is None else end.at - self.began_at)

    @property
    def exit_code(self) -> int | None:
        """Of the command, or of a setup that has failed."""
        return None if self.end is None or (self.is_setup and self.set_up) else self.end.exit_code

    @property
    def goes_on_from(self) -> str:
        """The folder that its next machine gets.  Empty: it starts from scratch."""
        if self.result is JobResult.SUCCEEDED:
            return self.saved_to if type(self.fetch) is NotFetched else ""
        return self.saved_to or ("" if self.is_torn else self.fetched_to or self.resumes)

    @property
    def outputs(self) -> str:
        """The folder with its outputs, or else with those that `up --failed` goes on from."""
        if self.fetched_to or not self.resumes:
            return self.fetched_to
        is_awaited = self.result is not None and self.has_run and self.fetch is None
        return "" if self.has_succeeded or is_awaited else self.saved_to or self.resumes
