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
    """The node waits because too many others are being started, repaired or replaced."""
    RESTART = auto()
    """The node waits for the end of the backoff after a failure."""
    AFTER = auto()
    """The node waits for the jobs that it depends on (`after`) to succeed."""
    PARALLEL = auto()
    """The node waits because its group already runs as many nodes as `parallel` allows."""
    NAMED_NODES = auto()
    """The node waits for the nodes whose addresses it needs."""
    VERDICT = auto()
    """The node waits for the program that embeds the cluster to call `report_ready`."""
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
    """The node waits for a slot on a host that is out of use.  Run `hosts resume` to use it."""
    GPUS = auto()
    """The node waits for GPUs that others are using."""
    CORDONED_GPUS = auto()
    """The node waits for GPUs on a host that is out of use.  Run `hosts resume` to use them."""
    ATTEMPT_ID = auto()
    """The run has used up all attempt ids, so the node waits for ever."""
    GIVEN_UP = auto()
    """The node will not be restarted, because the run was started with `up --once`."""
    POOL = auto()
    """A task waits for a reusable machine (`reuse`), or such a machine waits for a task."""
    BUDGET = auto()
    """The node waits until its machine fits within `budget.per_hour`, or `total` is raised."""
    TRIAL = auto()
    """The node runs, but is on trial: it must stay ready for `min_healthy_time`, and then pass its
    `ready` check again.
    """
    LOGIN_BUILD = auto()
    """The node's job is not submitted until the login node has built an environment."""
    CONNECTION = auto()
    """The reconciler cannot connect to the node's machine yet, because it may start no more
    processes.  A job that starts by itself runs meanwhile.
    """
    PROVIDER = auto()
    """The node waits until a provider in its group's list may be used and has capacity."""
    EARLIER_CALL = auto()
    """The node waits for a provider call, such as its create, that the previous reconciler began
    before it was closed.  Repeating the call meanwhile could create a second machine.
    """
    CHANGED_INPUTS = auto()
    """The replica needs a new machine, but its `inputs` were changed and not applied.  Run `apply`,
    or restore the files.  The run counts as `stalled` meanwhile.
    """


AT_SCHEDULER = frozenset({WaitKind.QUEUE, WaitKind.SCHEDULER})
"""The kinds of wait in which a node waits for a scheduler.  They have no default time limit."""
FOR_GPUS = frozenset({WaitKind.GPUS, WaitKind.CORDONED_GPUS})
FOR_CAPACITY = FOR_GPUS | {WaitKind.SLOT, WaitKind.CORDONED_SLOT}
CORDONED = frozenset({WaitKind.CORDONED_SLOT, WaitKind.CORDONED_GPUS})


class Step(StrEnum):
    """A machine-readable code for what exactly an event reports, such as `machine_created`."""

    OTHER = auto()
    QUEUED = auto()
    LEFT_QUEUE = auto()
    """The node has reached the front of the queue, and may now start."""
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
    """The node's checkpoints were copied to the reconciler's disk."""
    FETCHING = auto()
    FETCH_FAILED = auto()
    """The fetch of the node's outputs has failed, and will be tried again."""
    OUTPUTS_LOST = auto()
    """The fetch of the node's outputs was abandoned."""
    TRANSIENT_FAILURE = auto()
    """The network failed, or a provider was slow.  The problem may be temporary."""
    CONVERGED_WITH_JOBS = auto()
    OUTPUT_DROPPED = auto()
    """A slow or late reader of events has missed lines of the nodes' output, but no other events.
    """
    REDRAWN = auto()
    """This line of a node's output is a progress bar update, which the next line replaces."""
    GAP = auto()
    """This line marks a point at which the provider has skipped some of the node's output."""
    NAME_COLLISION = auto()
    """Another owner has machines of a run with the same name.  `down` does not remove them."""
    MOVED = auto()
    """A node leaves its provider for another in its group's list.  No try is used up."""
    DRIVER_DIED = auto()
    """The cluster has crashed, and manages its machines no longer.  No event follows."""
    OUTAGE_RISK = auto()
    """A removal or stop of nodes may leave a service without a healthy node."""


class Refusal(StrEnum):
    """Why the driver has refused a message, which then changes nothing."""

    MALFORMED = auto()
    """A field of the report has a wrong type or an impossible value."""
    UNKNOWN_TYPE = auto()
    """The driver takes no message of this type."""
    UNKNOWN_NODE = auto()
    OTHER_ATTEMPT = auto()
    """The message names an attempt that is not the node's current one."""
    NOT_PENDING = auto()
    """The node does not await this result: the operation was answered, or it has timed out."""
    ALREADY_ENDED = auto()
    """The attempt or command that the message concerns has failed, ended or begun to stop."""
    NOT_RUNNING = auto()
    """The report concerns a session or command that the node is not running."""
    NOTHING_NEW = auto()
    """The driver already has this report, or a later one."""
    NOT_APPLICABLE = auto()
    """The report does not fit the node, such as a price for a node without a paid machine."""
    HOST_DECIDES = auto()
    """The node has announced itself, but only the host program's `report_ready` makes it ready."""
    INVALID_REQUEST = auto()
    """The new shape or the request breaks a rule.  Its sender gets `ShapeRefused`."""
    STOPPING = auto()
    """The cluster is draining, and takes no more changes."""
    CANCELLED = auto()
    """The sender stopped waiting before the driver reached its request."""


class WaitCause(StrEnum):
    """What keeps a node from its next step, for the mailbox log and the timeline.

    Unlike a `WaitKind`, a cause stays the same while a provider call is retried or polled.
    """

    # The ordinary steps of a node's start and stop.
    MACHINE = auto()
    ADDRESS = auto()
    START = auto()
    SETUP = auto()
    READY = auto()
    MACHINE_CHECK = auto()
    STOP = auto()
    FETCH = auto()
    DESTROY = auto()

    # Limits, other nodes, and the user.
    IN_FLIGHT = auto()
    PARALLEL = auto()
    REPAIR_SHARE = auto()
    MAX_UNAVAILABLE = auto()
    MAX_FAILURES = auto()
    BUDGET_PER_HOUR = auto()
    BUDGET_TOTAL = auto()
    CAPACITY = auto()
    NO_PROVIDER = auto()
    RESTART = auto()
    AFTER = auto()
    SKIPPED = auto()
    NAMED_NODES = auto()
    DEPENDENTS = auto()
    GANG = auto()
    POOL = auto()
    REPORT_READY = auto()
    STOPPED = auto()
    EARLIER_CALL = auto()

    # What only a provider knows.
    QUEUE = auto()
    SCHEDULER = auto()
    SLOT = auto()
    GPUS = auto()
    CORDONED = auto()
    NEVER_STARTS = auto()
    UNREACHABLE = auto()
    PROVIDER_WORK = auto()
