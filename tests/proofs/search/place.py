"""A place of the search: everything that can make a difference later, as frozen values."""

from datetime import datetime, timedelta
from enum import IntEnum

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.decider import ExpandedShape, ManagedNode, RetryPolicy, expand_shape
from cluster_reconciler.executors.operations.ledger import OperationState
from cluster_reconciler.executors.operations.provisioner import HeldResource
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapSessionSpec,
    ExecutorResult,
    Lifecycle,
    LifeEnd,
    PlannedEffect,
)
from tests.kits.decider.decider_words import group, shape

SETTLE_TIME = timedelta(seconds=2)

POLICY = RetryPolicy(
    initial_delay=timedelta(seconds=1),
    max_delay=timedelta(seconds=2),
    jitter=0.0,
    operation_timeout=timedelta(seconds=3),
    endpoint_probe_interval=timedelta(seconds=1),
    endpoint_timeout=timedelta(seconds=5),
    join_timeout=timedelta(seconds=5),
    cancel_timeout=timedelta(seconds=4),
    stable_after=timedelta(seconds=3),
    least_delay=timedelta(seconds=1),
)
"""Small whole numbers of one size: deadlines pass in many orders, and together, and there are few
distances between them."""


class Operation(Struct, frozen=True, gc=False):
    """One record of the ledger; for one that runs, also the call that has not returned."""

    effect: PlannedEffect
    state: OperationState
    expired: bool = False
    began_at: datetime | None = None
    result: ExecutorResult | None = None
    call: str = ""
    acted: bool = False
    """That call has had its effect."""


class Side(Struct, frozen=True, gc=False):
    """The executors' side of one attempt: its ledger, and its provisioner as it was when the running
    operation began."""

    identity: AttemptIdentity
    lease: HeldResource = HeldResource()
    session: HeldResource = HeldResource()
    starts: int = 0
    done: tuple = ()
    """The endings that have succeeded: kind, command and outcome of each."""
    running: Operation | None = None
    waiting: Operation | None = None
    answered: Operation | None = None
    """The record of the operation that the driver waits for, when it is over."""
    stopped: tuple | None = None
    fetched: tuple | None = None
    """The latest stop and fetch that have succeeded: command and outcome."""


class Record(Struct, frozen=True, gc=False):
    """A machine's latest life."""

    number: int
    command: str
    is_setup: bool
    end: LifeEnd | None = None


class Thing(Struct, frozen=True, gc=False):
    """What really exists of one attempt."""

    machines: int = 0
    session: int | None = None
    """The latest session on the machine; `alive`: it runs."""
    alive: bool = False
    late: str = ""
    """The call that was given up and may still have its effect: "create", "start" or nothing."""
    late_session: int | None = None
    doubled: bool = False
    """There were two machines, or two running sessions, at once."""
    record: Record | None = None
    fence: int = 0
    """No life up to this number may start."""
    outdated: bool = False
    """The latest session has asked for another life than the machine has."""
    owes: bool = False
    """It has outputs that are not fetched."""
    late_spec: BootstrapSessionSpec | None = None
    on: AttemptIdentity | None = None
    """It is no machine, but a task's place on this one."""


NOTHING = Thing()


class Forgot(IntEnum):
    NOTHING = 0
    THE_FILE = 1
    AND_A_FAULT = 2
    """A machine that is given up before it is attached cannot tell whose success it has."""


class Place(Struct, frozen=True, gc=False):
    nodes: tuple[tuple[str, ManagedNode], ...]
    next_attempt: int
    wanted: int
    """Which of the setting's shapes is desired."""
    now: datetime
    sides: tuple[Side, ...] = ()
    things: tuple[tuple[AttemptIdentity, Thing], ...] = ()
    unread: tuple[ExecutorResult, ...] = ()
    retired: tuple[tuple[int, ...], tuple[int, ...]] = ((), ())
    """The spans of attempts that the executors hold for retired."""
    faults_left: int = -1
    """How many faults may still happen; below 0: any number."""
    kills_left: int = 0
    succeeded: bool | frozenset[str] = False
    """The wanted job has succeeded, and must not run again. With a pool: which tasks have."""
    forgot: Forgot = Forgot.NOTHING


class Setting(Struct, frozen=True):
    shapes: tuple[ExpandedShape, ...]
    """The nodes with spec A, with spec B, and none; the first one is desired at first."""
    faults: int = -1
    """How many faults, delays and changes of the shape there may be; below 0: any number."""
    start: Place | None = None
    """Where the search begins; None: at the empty cluster."""
    kills: int = 0
    """How often the reconciler may be killed, as long as a fault may happen."""
    lifecycle: Lifecycle | None = None

    @property
    def has_pool(self):
        """Then a kill may also come when no fault may."""
        return self.lifecycle is not None and self.lifecycle.reuse


LIFECYCLES = {
    "job": Lifecycle(
        restart="on-failure",
        retries=1,
        setup="install",
        outputs=("model.pt",),
        outputs_to="/results",
        fetch_timeout=timedelta(seconds=1),
    ),
    "service": Lifecycle(),
}


def one_node(faults=-1):
    return Setting(_shapes(1, 64), faults)


def one_with_lives(name, faults):
    """Spec B is another command for the same machine. Lives are numbered, so faults need a bound."""
    return Setting(_shapes(1, 64, LIFECYCLES[name]), faults, lifecycle=LIFECYCLES[name])


POOLS = {"pool": ("g.pool-1",), "spare": ("g-1",), "pools": ()}
"""What is stopped of two tasks and two machines: two tasks for one machine, one for two, or all."""


def with_a_pool(name, faults):
    lifecycle = replace(LIFECYCLES["job"], reuse=True)
    shapes = (replace(one.shape, stopped=POOLS[name]) for one in _shapes(2, 64, lifecycle))
    return Setting(tuple(map(expand_shape, shapes)), faults, lifecycle=lifecycle)


def two_nodes(faults, in_flight):
    """Two nodes of one provider, which lets so many operations of a kind run at once."""
    return Setting(_shapes(2, in_flight), faults)


def _shapes(count, in_flight, lifecycle=None):
    both = (group(count=count, command=command) for command in "ab")
    groups = (*((replace(one, boot=replace(one.boot, lifecycle=lifecycle)),) for one in both), ())
    return tuple(
        expand_shape(shape(*wanted, generation=generation, limits={"memory": in_flight}))
        for generation, wanted in enumerate(groups, start=1)
    )
