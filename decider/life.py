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
    """The cause, time and result of the end of one start of a command."""

    cause: EndCause
    at: datetime
    reason: str = ""
    exit_code: int | None = None
    ran: timedelta | None = None
    result: JobResult | None = None
    """Whether the command succeeded or failed, or None if it was interrupted.

    A service never succeeds.
    """
    is_unfit: bool = False
    """Whether the machine could not take the node, which then moves on without losing a try."""
    is_last: bool = False
    """Whether the machine itself is ending, as at a wall time, so that the node must move."""


class Version(Struct, frozen=True, gc=False):
    """Identifies the code and command that a job has run.  An empty field is unknown."""

    code: str = ""
    """The fingerprint of the files in the `copy` folder."""
    command: str = ""
    """A digest of the command, with its variables, setup and image."""


class Setback(Struct, frozen=True, gc=False):
    """A job's failures on one host."""

    host: str
    at: datetime
    """The time of the job's latest failure on this host."""
    tries: int


class Life(Struct, frozen=True, gc=False, omit_defaults=True):
    """The state of the latest start of a node's command,
    with data carried over from earlier ones."""

    number: int = 0
    """The life's sequence number, which grows across attempts.  The members of a gang share it."""
    is_setup: bool = False
    began_at: datetime | None = None
    may_run: bool = False
    """Whether the command may be running: from `NextLife` until a stop or the machine's end."""
    end: Ending | None = None
    next_at: datetime | None = None
    """The end of the backoff before the next life may start."""
    tries: int = 0
    """The number of failed tries since the job was last changed or restarted on request."""
    size: int = 0
    """The number of nodes that the group had when this life started."""
    peers: tuple[str, ...] = ()
    """The hosts of all members of the node's gang, in order of rank."""
    code: str = ""
    """The code snapshot that the job's first try got.  Later tries get the same snapshot."""
    inputs: tuple[str, ...] = ()
    resumes: str = ""
    """The local folder with the node's unfinished outputs from an earlier machine.

    They are copied to the new machine, so that the command finds its checkpoints there.
    """
    set_up: str = ""
    """The `setup` that has succeeded on this machine."""
    has_run: bool = False
    """Whether the command has begun on this machine, so that there may be outputs."""
    result: JobResult | None = None
    """The job's final result.  Once it is set, only a change or a restart runs the job again."""
    verdict: str = ""
    """Why the job has failed.  In a gang it names the member that failed first."""
    fetch: FetchAnswer | None = None
    fetched_to: str = ""
    """The local folder to which the outputs were fetched, or "" if no file was fetched.

    In the latter case the node's folder may still hold the results of an earlier run.
    """
    fetched_most: int = 0
    """The most bytes fetched so far.  A restarted fetch counts as progress only beyond this."""
    stuck_since: datetime | None = None
    """The time since which stops have kept failing, or the fetch has made no progress."""
    unwatched_s: int = 0
    """The seconds for which the reconciler was suspended during the node's cleanup."""
    origin: str = ""
    """The id of the fetch that filled `fetched_to`, or else `resumes`.

    It is used to find the files after another run has moved them.  It is empty for a fetch by an
    older release.
    """
    version: Version | None = None
    """The code and command of an earlier success that `up --failed` has kept.

    The node's spec cannot show them, because it is the spec of the new run.
    """
    saved_to: str = ""
    """The folder with the newest copy of the checkpoints, until a fetch brings complete ones.

    It becomes `resumes` only on the next machine.  On the same machine it would overwrite newer
    files.
    """
    saved_at: datetime | None = None
    """When the command wrote the checkpoints that were copied to `saved_to`."""
    is_torn: bool = False
    """Whether the fetched checkpoints may be partly written, because the command was killed.

    Such checkpoints are not restored on the next machine.
    """
    shared: tuple[str, ...] = ()
    """The folders with the checkpoints of all gang members, from which this life resumes."""
    has_progress: bool = False
    """Whether checkpoints were copied from the machine since the command last started."""
    was_preempted: bool = False
    """Whether a node with `checkpoints` has lost its machine since the command last started."""
    preemptions: int = 0
    """How many earlier starts lost their machine, since the last change or requested restart."""
    host: str = ""
    """The physical host on which this life runs.  `lives/hosts.py` uses it to find bad hosts."""
    setbacks: tuple[Setback, ...] = ()
    """The job's failures by host since its last change or requested restart, the latest last."""
    returned: int = 0
    """The number of tries that the job has got back because a host may have been at fault."""
    leaves: bool = False
    """Whether the node must give up its machine because the host is suspected to be faulty."""
    is_overtaken: bool = False
    """Whether the job must run again because the jobs in its `after` have changed.

    It needs a new machine for that, because a machine gets their outputs only once.  See
    `lives/overtaken.py`.
    """
    place: Place | None = None
    """The pool machine assigned to a task with `reuse`, until the task's attempt is destroyed."""
    idle_since: datetime | None = None
    """When the latest task left this machine.  Only the nodes of a pool have this."""
    billed: float = 0.0
    """A pool machine's total cost at the moment when its latest task was assigned to it."""

    @property
    def runs(self) -> bool:
        """Return whether the command is starting or running, and no end has been reported."""
        return self.may_run and self.end is None

    @property
    def may_be_excused(self) -> bool:
        """Return whether the machine was lost, and the node has free tries for that left."""
        return self.was_preempted and self.preemptions < FREE_TRIES

    @property
    def is_misplaced(self) -> bool:
        """Return whether the machine could not take the node, so that there is nothing to fetch."""
        return self.end is not None and self.end.is_unfit

    @property
    def has_succeeded(self) -> bool:
        """Return whether a job's command has exited with 0."""
        return not self.is_setup and self.end is not None and self.end.result is JobResult.SUCCEEDED

    @property
    def is_done(self) -> bool:
        """Return whether the job has succeeded, as far as is known now."""
        return self.has_succeeded and self.outcome is not JobResult.FAILED

    @property
    def outcome(self) -> JobResult | None:
        """Return the result shown to the user, which is FAILED if the outputs were not fetched."""
        return JobResult.FAILED if self.result and type(self.fetch) is NotFetched else self.result

    @property
    def duration(self) -> timedelta | None:
        """Return how long the command ran, or None if it has not ended."""
        if (end := self.end) is None or self.is_setup:
            return None
        return end.ran or (None if self.began_at is None else end.at - self.began_at)

    @property
    def exit_code(self) -> int | None:
        """Return the exit code of the command or of a failed setup, or None if there is none."""
        return None if self.end is None or (self.is_setup and self.set_up) else self.end.exit_code

    @property
    def goes_on_from(self) -> str:
        """Return the folder to restore on the node's next machine, or "" to start from scratch."""
        if self.result is JobResult.SUCCEEDED:
            return self.saved_to if type(self.fetch) is NotFetched else ""
        return self.saved_to or ("" if self.is_torn else self.fetched_to or self.resumes)

    @property
    def outputs(self) -> str:
        """Return the folder of the fetched outputs, or else the one that `up --failed` resumes."""
        if self.fetched_to or not self.resumes:
            return self.fetched_to
        is_awaited = self.result is not None and self.has_run and self.fetch is None
        return "" if self.has_succeeded or is_awaited else self.saved_to or self.resumes
