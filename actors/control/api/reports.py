"""What the verbs for a running cluster return, and print with `--json`.

Programs rely on it: fields may be added, but not renamed or removed.  Spans are seconds.
"""

from datetime import datetime
from typing import Literal

from msgspec import Struct
from msgspec.structs import force_setattr, replace

from cluster_reconciler.messages.uncoded import cause_in_event, step_of, wait_kind_of

RunState = Literal[
    "starting",
    "running",
    "stopping",
    "unattended",
    "not answering",
    "damaged",
    "needs upgrade",
    "ended",
]


class SpendView(Struct, frozen=True):
    """The estimated costs of a run, in US dollars."""

    total: float
    """So far, also under earlier reconcilers."""
    per_hour: float
    machines: int
    unpriced: int = 0
    """Further rented machines, whose price is unknown."""
    budget_per_hour: float | None = None
    budget_total: float | None = None
    stops_in: float | None = None
    """When the budget stops the run, if the rate stays as it is."""
    ends_in: float | None = None
    """Without a reconciler: when the last machine destroys itself or stops.  None: never."""
    is_spent: bool = False
    """The budget has stopped the run."""
    keep_disks: int = 0
    """How many machines stop and keep their disks when no reconciler is there."""
    disks_per_day: float = 0.0
    """What they cost then, as far as that is known."""


class Quote(Struct, frozen=True, tag_field="type", tag="quote"):
    """What a start or a change would cost, in US dollars, at the present offers."""

    machines: int
    """How many it rents, without those that replace the machine of an ended job."""
    per_hour: float | None
    """The highest rate of the whole run from then on.  None: a price is unknown."""
    lines: tuple[str, ...]
    warnings: tuple[str, ...] = ()
    repeats: str | None = None
    """The last run has spent this very total, so the start needs an explicit yes."""


class RunInfo(Struct, frozen=True):
    """A run of this machine."""

    name: str
    """Its number if it has no name."""
    id: str
    """Tells runs of the same name apart."""
    folder: str
    state: RunState
    pid: int | None
    """None: no reconciler runs."""
    run_id: int | None = None
    file: str = ""
    background: bool = False
    started_at: datetime | None = None
    unattended: float = 0.0
    unattended_left: float | None = None
    """How long the nodes go on at most.  None while a reconciler runs."""
    wanted: int | None = None
    running: int | None = None
    """None: not known."""
    jobs: int = 0
    """How many of its nodes are jobs."""
    succeeded: int = 0
    failed: int = 0
    spend: SpendView | None = None
    """None: it has no budget, and has rented nothing."""
    left: int = 0
    """So many machines have outlasted its drain.  A reconciler that still runs keeps trying."""
    other_host: str | None = None
    """The host of `pid`, if that is a controller, or has the same state directory."""
    finishes_jobs: bool = False
    """Its jobs run to their end without a reconciler.  The two times are then for its services."""
    commands: tuple[str, ...] = ()
    """One for each group, with secrets masked.  Empty if an earlier release has stored the run."""
    ended_at: datetime | None = None
    """Only `ps --all` sets this and the next."""
    outputs: tuple[str, ...] = ()
    """Of each group, the first folder of fetched outputs, where it is now."""
    spare: int = 0
    """So many machines of its pools have no task, and wait for their `idle_timeout`."""


class GroupView(Struct, frozen=True):
    """The numbers of one group."""

    group: str
    provider: str
    count: int
    count_in_file: int
    running: int
    stopped: int = 0
    """So many of `count` are taken out by `stop`."""
    is_job: bool = False
    together: bool = False
    outputs_to: str | None = None
    """None: the group has no `outputs`."""
    outputs: tuple[str, ...] = ()
    restart_on: str | None = None
    """same-machine or new-machine.  None: its reconciler is too old to tell."""
    workdir: str | None = None
    """The user's own folder in which its nodes work.  None: each has one that goes with it."""
    summary: str | None = None
    """The one of `outputs` whose numbers `results` shows."""


class UsageView(Struct, frozen=True, gc=False):
    """What a node uses, as last measured.  None: not known."""

    cpu: float | None = None
    """Cores in use, over the last interval."""
    memory: int | None = None
    """In bytes."""
    gpu: float | None = None
    """In percent, as the mean over the node's devices."""
    gpu_memory: int | None = None
    """In bytes, as the sum over the node's devices."""
    idle_for: float | None = None
    """For how long it has been idle.  None also while it works."""
    silent_for: float | None = None
    """For how long the command of a job or gang has printed nothing."""


class NodeView(Struct, frozen=True, gc=False):
    """One node.  Without a reconciler its state is `unknown`, and the rest is as last seen."""

    node: str
    group: str
    provider: str
    state: str
    attempt: int | None = None
    restarts: int = 0
    started_at: datetime | None = None
    host: str | None = None
    machine: str | None = None
    waits_for: str | None = None
    until: datetime | None = None
    error: str | None = None
    """Only while it fails."""
    last_failure: str | None = None
    last_failure_at: datetime | None = None
    details: dict[str, str] = {}
    address: str | None = None
    ports: tuple[str, ...] = ()
    exit_code: int | None = None
    """Of the last command that ended by itself, also after the node's restart."""
    is_job: bool = False
    result: str | None = None
    """Of a job: succeeded, failed or skipped.  `error` then says why it has not succeeded."""
    duration: float | None = None
    """For how long its command ran."""
    outputs: str | None = None
    """The folder that its outputs were fetched to."""
    missing_outputs: tuple[str, ...] = ()
    has_old_code: bool = False
    """`copy` has changed since the node got it."""
    price: float | None = None
    """Of its machine, in US dollars per hour."""
    usage: UsageView | None = None
    is_idle: bool = False
    """It has been idle for minutes, and costs money, holds GPUs or is a silent job or gang."""
    wait_kind: str | None = None
    """The code for `waits_for`: a value of `WaitKind`.  None if that is None."""
    origin: str | None = None
    """The id of the fetch that has filled `outputs`."""
    code: str | None = None
    """The fingerprint of the snapshot of `copy` that it has got."""
    command_digest: str | None = None
    """Of a job whose command has succeeded.  It is equal for equal commands."""
    has_old_command: bool = False
    """It has succeeded with another command, setup, image or `env` than its group has now."""
    checkpoint: str | None = None
    """The newest copy of its `checkpoints`, unless a fetch has brought later ones."""
    checkpoint_at: datetime | None = None
    """When its command wrote them."""
    is_torn: bool = False
    """The checkpoints among its `outputs` may be cut short, so they are not put back."""
    values: dict[str, str] = {}
    """Its row of the group's `matrix`."""
    cost: float | None = None
    """Of a job with a result: the estimate for all its machines.  None: not known."""
    is_pool: bool = False
    """It holds a machine for the tasks of a group with `reuse`, and is neither job nor service."""
    runs_on: str | None = None
    """Of such a task: the node whose machine it has now."""
    starts_alone: bool = False
    """It waits in a scheduler's queue, and its command starts there without a reconciler."""

    @property
    def is_service(self) -> bool:
        """Whether it is meant to run until it is stopped."""
        return not (self.is_job or self.is_pool)

    def __post_init__(self) -> None:
        if self.wait_kind is None and self.waits_for:  # It is from an older reconciler.
            force_setattr(self, "wait_kind", wait_kind_of(self.waits_for))

    def at_rest(self, state: str) -> "NodeView":
        """In this state, and without what only holds while a reconciler keeps the node."""
        return replace(
            self, state=state, waits_for=None, wait_kind=None, until=None, usage=None, is_idle=False
        )


class LogLine(Struct, frozen=True, gc=False, tag_field="type", tag="log"):
    """A line of a node's output.  `number` counts within its attempt and stream."""

    at: datetime
    node: str
    attempt: int
    stream: str
    number: int
    text: str
    life: int = 0
    """How often the command had been restarted on the machine of this attempt."""
    missing: int = 0
    """If it is not 0, this is no output, but a note that so many lines were not kept."""


class RunEvent(Struct, frozen=True, gc=False, tag_field="type", tag="run_event"):
    """One thing that happened.  `kind` is a value of `EventKind`."""

    at: datetime
    kind: str
    node: str | None
    attempt: int | None
    text: str
    details: str = ""
    """Of a failure: the command and its last output, as they follow the text."""
    exit_code: int | None = None
    host: str | None = None
    same_machine: bool = False
    """Of a restart: the command starts again within its attempt."""
    nodes: tuple[str, ...] = ()
    """Of an event without a `node`: the jobs that begin or cease to wait for their turn."""
    step: str = ""
    """A value of `Step`."""
    cause: str = ""
    """Of a failure: the text without the time of the next try."""

    def __post_init__(self) -> None:
        if not self.step:  # It is from an older reconciler.
            force_setattr(self, "step", step_of(self.kind, self.text))
            if self.kind in {"failed", "retry"}:
                force_setattr(self, "cause", cause_in_event(self.text))


class RunStatus(Struct, frozen=True, tag_field="type", tag="status"):
    """A run with its groups and nodes."""

    run: RunInfo
    at: datetime
    generation: int | None = None
    converged: bool = False
    groups: tuple[GroupView, ...] = ()
    nodes: tuple[NodeView, ...] = ()
    differences: tuple[str, ...] = ()
    """How the run differs from its file."""
    warnings: tuple[str, ...] = ()
    stalled: str | None = None
    """Why a change does not go on."""
    found: str | None = None
    """What the reconciler found of an earlier one."""
    output: tuple[LogLine, ...] = ()
    """The last lines, if one node was asked for."""
    started: bool = False
    """There are jobs, the services run, and each job group that can start has begun."""
    finished: bool = False
    """There are jobs, and each has its result."""
    failure: str | None = None
    """The first cause for which a job has failed."""
    ends_with_jobs: bool = False
    """The run ends by itself when it is `finished`."""
    unfetched: tuple[str, ...] = ()
    """The outputs that were given up at the run's end, each with its node and the cause."""
    refusal: str | None = None
    """Why the run ends before a node has worked: it gets no machines until somebody acts."""
    silent_hosts: tuple[str, ...] | None = None
    """Those `warnings` that give the way around a host for which nodes wait.  None: not told."""
    outdated: tuple[str, ...] = ()
    """The jobs that were to run again when the run's end began, after a change or a restart."""
    removed: tuple[NodeView, ...] = ()
    """Of a run that is ending or has ended: the tasks that were taken out of a `matrix` after they
    had begun.  `up --failed` goes on from them if their rows come back."""
    is_warm: bool = False
    """Its jobs have ended, and it lasts only for an `idle_timeout`.  An `up` runs them again."""
    results_wait: tuple[str, ...] = ()
    """With `unattended = "finish"`: where jobs leave their results, and for how long."""


class RunPlan(Struct, frozen=True, tag_field="type", tag="plan"):
    """What a file would change in a run."""

    file: str
    token: str
    """Stands for the file and the run as they were compared."""
    changed: bool
    summary: str
    kept: int
    added: int
    removed: int
    replaced: int
    lines: tuple[str, ...]
    needs_restart: tuple[str, ...]
    warnings: tuple[str, ...]
    restarted: int = 0
    """How many of the kept nodes start their command again, on the same machine."""
    edited_code: tuple[str, ...] = ()
    """The groups whose `copy` folder was edited."""
    repeated: tuple[str, ...] = ()
    """The jobs that have succeeded, and would run again."""
    quote: Quote | None = None
    """None: it rents nothing that has a price, and leaves the budget as it is."""


class DownReport(Struct, frozen=True, tag_field="type", tag="down"):
    """The end of a run."""

    name: str
    drained: bool
    left: tuple[str, ...] = ()
    error: str | None = None
    unfetched: tuple[str, ...] = ()
    """See `RunStatus`."""
    spend: SpendView | None = None
    unchecked: tuple[str, ...] = ()
    """The hosts and services that could not be asked at the end, each with what to do."""
    kept_outputs: tuple[str, ...] = ()
    """The run's working folders whose outputs were never fetched, each as HOST:PATH."""


class FetchReport(Struct, frozen=True, tag_field="type", tag="fetch"):
    """What `fetch --json` prints."""

    name: str
    folders: tuple[str, ...]
    """Those that have come from the controller.  Without one: all that the run has fetched."""
    errors: tuple[str, ...]
    exit_code: int


class Orphan(Struct, frozen=True):
    """A machine with this user's mark that no run knows."""

    provider: str
    run_id: int
    node: str
    machine: str
    alive: bool
    removed: bool = False


class GcReport(Struct, frozen=True, tag_field="type", tag="gc"):
    """`errors` names what could not be listed or removed."""

    machines: tuple[Orphan, ...]
    errors: tuple[str, ...]
    of_other_owners: tuple[Orphan, ...] = ()
    """They are of a run with a file's name.  Only those that were named are removed."""


class RunList(Struct, frozen=True, tag_field="type", tag="runs"):
    """What `ps --json` prints."""

    runs: tuple[RunInfo, ...]


class ExecResult(Struct, frozen=True):
    """A command on one node.  Bytes of its output that are not UTF-8 become U+FFFD."""

    node: str
    exit_code: int | None
    """128 + N after signal N.  None: see `error`."""
    stdout: str = ""
    stderr: str = ""
    error: str | None = None
    """Why it has not run, or why its end is not known."""
    timed_out: bool = False

    @property
    def ok(self) -> bool:
        """Whether it has succeeded."""
        return self.exit_code == 0


class ExecReport(Struct, frozen=True, tag_field="type", tag="exec"):
    """What `exec --json` prints.  `skipped`: the state of each node that has no machine."""

    results: tuple[ExecResult, ...]
    exit_code: int
    skipped: dict[str, str] = {}


class CopyResult(Struct, frozen=True):
    """A copy to or from one node.  `size` is in bytes.  `unchanged`: so many of the `files` were
    there already, and not sent."""

    node: str
    files: int = 0
    size: int = 0
    error: str | None = None
    unchanged: int = 0


class CopyReport(Struct, frozen=True, tag_field="type", tag="cp"):
    """What `cp --json` prints.  See `ExecReport`."""

    results: tuple[CopyResult, ...]
    exit_code: int
    skipped: dict[str, str] = {}


class ForwardReport(Struct, frozen=True, tag_field="type", tag="port_forward"):
    """What `port-forward --json` prints for each port, once it listens."""

    node: str
    port: int
    local_host: str
    local_port: int


class ErrorReport(Struct, frozen=True, tag_field="type", tag="error"):
    """What `--json` prints for a `ControlError`."""

    error: str
    exit_code: int
    status: RunStatus | None = None
