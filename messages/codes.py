"""The codes that stand beside the texts of waits and events.  Decide by these, never by a text.

Their values are stored and printed as JSON: they may be added to, but not renamed.
"""

from enum import StrEnum, auto


class WaitKind(StrEnum):
    """What a node waits for."""

    OTHER = auto()
    POLL = auto()
    """The next question to its provider, or the answer to one that is asked again and again."""
    TURN = auto()
    """Its turn under a limit on starts, repairs or replacements."""
    RESTART = auto()
    """The end of the pause after a failure."""
    AFTER = auto()
    """The success of the jobs in its `after`."""
    PARALLEL = auto()
    """Its turn under `parallel`."""
    NAMED_NODES = auto()
    """The nodes whose addresses it needs."""
    GANG = auto()
    FETCH = auto()
    """A fetch of its outputs that is under way."""
    LOG = auto()
    """The rest of its log.  Its command has ended, and the result follows the last line."""
    QUEUE = auto()
    """Its turn in a scheduler's queue, or under a quota."""
    SCHEDULER = auto()
    """News from a scheduler, or the preparation of a machine that has left its queue."""
    NEVER_STARTS = auto()
    """A change by the user, without which its machine cannot start."""
    SLOT = auto()
    """A free slot on a host."""
    CORDONED_SLOT = auto()
    """A free slot, which `hosts resume` would give it."""
    GPUS = auto()
    """Devices that others use."""
    CORDONED_GPUS = auto()
    """Free devices, which `hosts resume` would give it."""
    ATTEMPT_ID = auto()
    """An attempt id.  The run has used up all of them, so the wait never ends."""
    GIVEN_UP = auto()
    """Nothing: `up --once` does not start it again."""
    POOL = auto()
    """With `reuse`: a task waits for a machine of its pool, or such a machine for a task."""


AT_SCHEDULER = frozenset({WaitKind.QUEUE, WaitKind.SCHEDULER})
"""These may take any time, and no default limit ends them."""
FOR_GPUS = frozenset({WaitKind.GPUS, WaitKind.CORDONED_GPUS})
FOR_CAPACITY = FOR_GPUS | {WaitKind.SLOT, WaitKind.CORDONED_SLOT}
CORDONED = frozenset({WaitKind.CORDONED_SLOT, WaitKind.CORDONED_GPUS})


class Step(StrEnum):
    """What an event tells, where its kind does not say enough."""

    OTHER = auto()
    QUEUED = auto()
    LEFT_QUEUE = auto()
    """Its turn in the queue has come."""
    UNQUEUED = auto()
    """It has left the queue without a start."""
    MACHINE_CREATED = auto()
    MACHINE_REACHABLE = auto()
    NEVER_STARTS = auto()
    """Its present machine cannot start, which says nothing about the next one."""
    START_BEGINS = auto()
    SETUP_BEGINS = auto()
    SETUP_DONE = auto()
    COMMAND_RUNS = auto()
    DONE_BEFORE_GANG = auto()
    """Its command has succeeded, and its result depends on the other members."""
    STOPPING = auto()
    SAVED = auto()
    """A copy of its checkpoints has arrived."""
    FETCHING = auto()
    FETCH_FAILED = auto()
    """The fetch of its outputs is tried again."""
    OUTPUTS_LOST = auto()
    """The fetch of its outputs is given up."""
    TRANSIENT_FAILURE = auto()
    """A failure of the network, or of a provider that is slow.  It may pass by itself."""
    CONVERGED_WITH_JOBS = auto()
    OUTPUT_DROPPED = auto()
    """All the missing events are lines of output."""
    REDRAWN = auto()
    """This line of output is a state of a progress bar.  The next one of its stream replaces it."""
    GAP = auto()
    """This is no output of the node, but a note that its provider has skipped some lines."""
    NAME_COLLISION = auto()
    """Another owner has machines of a run like this one.  They outlast `down`."""
