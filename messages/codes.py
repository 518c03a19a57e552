"""Machine-readable codes for waits and events.  Programs should use these, never the texts.

Their values are stored and printed as JSON: they may be added to, but not renamed.
"""

from enum import StrEnum, auto


class WaitKind(StrEnum):
    """What a node waits for."""

    OTHER = auto()
    POLL = auto()
    """The node waits for the next poll of its provider, or for the answer to a poll."""
    TURN = auto()
    """The node waits for its turn under a limit on starts, repairs or replacements."""
    RESTART = auto()
    """The node waits for the end of the backoff after a failure."""
    AFTER = auto()
    """The node waits for the jobs in its `after` to succeed."""
    PARALLEL = auto()
    """The node waits for its turn under `parallel`."""
    NAMED_NODES = auto()
    """The node waits for the nodes whose addresses it needs."""
    GANG = auto()
    FETCH = auto()
    """The node waits while its outputs are fetched."""
    LOG = auto()
    """The node's command has ended, and its result waits until the rest of its log has arrived."""
    QUEUE = auto()
    """The node waits in a scheduler's queue, or under a quota."""
    SCHEDULER = auto()
    """The node waits for a scheduler to answer, or to prepare a machine that has left the queue."""
    NEVER_STARTS = auto()
    """The node's machine cannot start until the user changes something."""
    SLOT = auto()
    """The node waits for a free slot on a host."""
    CORDONED_SLOT = auto()
    """The node waits for a free slot, and `hosts resume` would provide one."""
    GPUS = auto()
    """The node waits for GPUs that others are using."""
    CORDONED_GPUS = auto()
    """The node waits for free GPUs, and `hosts resume` would provide them."""
    ATTEMPT_ID = auto()
    """The run has used up all attempt ids, so the node waits for ever."""
    GIVEN_UP = auto()
    """The node waits for nothing, because `up --once` does not start it again."""
    POOL = auto()
    """With `reuse`: a task waits for a machine of its pool, or such a machine for a task."""


AT_SCHEDULER = frozenset({WaitKind.QUEUE, WaitKind.SCHEDULER})
"""The waits for a scheduler.  They may take any time, and no default limit ends them."""
FOR_GPUS = frozenset({WaitKind.GPUS, WaitKind.CORDONED_GPUS})
FOR_CAPACITY = FOR_GPUS | {WaitKind.SLOT, WaitKind.CORDONED_SLOT}
CORDONED = frozenset({WaitKind.CORDONED_SLOT, WaitKind.CORDONED_GPUS})


class Step(StrEnum):
    """A code that says in more detail than an event's kind what has happened."""

    OTHER = auto()
    QUEUED = auto()
    LEFT_QUEUE = auto()
    """The node's turn in the queue has come."""
    UNQUEUED = auto()
    """The node has left the queue without starting."""
    MACHINE_CREATED = auto()
    MACHINE_REACHABLE = auto()
    NEVER_STARTS = auto()
    """The node's current machine cannot start, although a new machine might."""
    START_BEGINS = auto()
    SETUP_BEGINS = auto()
    SETUP_DONE = auto()
    COMMAND_RUNS = auto()
    DONE_BEFORE_GANG = auto()
    """The node's command has succeeded, but its result depends on the rest of its gang."""
    STOPPING = auto()
    SAVED = auto()
    """A copy of the node's checkpoints has arrived."""
    FETCHING = auto()
    FETCH_FAILED = auto()
    """The fetch of the node's outputs has failed, and will be tried again."""
    OUTPUTS_LOST = auto()
    """The fetch of the node's outputs has been given up."""
    TRANSIENT_FAILURE = auto()
    """A failure of the network, or of a provider that is slow.  It may pass by itself."""
    CONVERGED_WITH_JOBS = auto()
    OUTPUT_DROPPED = auto()
    """Events were dropped, and all of them were lines of output."""
    REDRAWN = auto()
    """The line is an update of a progress bar, which the next line of its stream replaces."""
    GAP = auto()
    """The line is a note that the provider has skipped some of the node's output."""
    NAME_COLLISION = auto()
    """Another owner has machines of a run with the same name.  `down` does not remove them."""
