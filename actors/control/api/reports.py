"""The reports that subcommands return for a running cluster, and print with `--json`.

Programs rely on them: fields may be added, but not renamed or removed.  Durations are in seconds.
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
    """The amount spent so far, including under earlier reconcilers."""
    per_hour: float
    machines: int
    unpriced: int = 0
    """The number of additional rented machines whose price is unknown."""
    budget_per_hour: float | None = None
    budget_total: float | None = None
    stops_in: float | None = None
    """The seconds until the budget stops the run, at the current rate."""
    ends_in: float | None = None
    """The seconds until the last machine destroys itself or stops, or None for never.  Set only
    while no reconciler runs.
    """
    is_spent: bool = False
    """Whether the budget has stopped the run."""
    keep_disks: int = 0
    """The number of machines that stop and keep their disks when no reconciler runs."""
    disks_per_day: float = 0.0
    """The daily cost of the disks of those machines that stop, as far as it is known."""


class Quote(Struct, frozen=True, tag_field="type", tag="quote"):
    """The estimated cost of a start or a change, in US dollars, at current offers."""

    machines: int
    """The number of machines to rent, not counting those that replace an ended job's machine."""
    per_hour: float | None
    """The whole run's highest hourly rate after the change, or None if a price is unknown."""
    lines: tuple[str, ...]
    warnings: tuple[str, ...] = ()
    repeats: str | None = None
    """A warning that the last run used up this same budget, so the start needs an explicit yes."""


class RunInfo(Struct, frozen=True):
    """The summary of one run, as `ps` lists it."""

    name: str
    """The run's name, or its number if it has no name."""
    id: str
    """An identifier that distinguishes runs with the same name."""
    folder: str
    state: RunState
    pid: int | None
    """The reconciler's process id, or None if no reconciler runs."""
    run_id: int | None = None
    file: str = ""
    background: bool = False
    started_at: datetime | None = None
    unattended: float = 0.0
    unattended_left: float | None = None
    """The most seconds that the nodes will keep running, or None while a reconciler runs."""
    wanted: int | None = None
    running: int | None = None
    """The number of running nodes, or None if unknown."""
    jobs: int = 0
    """The number of nodes that are jobs."""
    succeeded: int = 0
    failed: int = 0
    spend: SpendView | None = None
    """The estimated costs, or None if the run has no budget and has rented nothing."""
    left: int = 0
    """The number of machines that the drain failed to remove.  A running reconciler keeps trying.
    """
    other_host: str | None = None
    """The reconciler's host, if that is a controller or another host with this state directory."""
    finishes_jobs: bool = False
    """Whether jobs run to their end without a reconciler.  If so, `unattended` and
    `unattended_left` apply only to services.
    """
    commands: tuple[str, ...] = ()
    """Each group's command, with secrets masked.  Empty if an earlier release stored the run."""
    ended_at: datetime | None = None
    """The time at which the run ended.  Only `ps --all` sets it."""
    outputs: tuple[str, ...] = ()
    """The current path of each group's first folder of outputs.  Only `ps --all` sets it."""
    spare: int = 0
    """The number of pool machines that have no task and wait for their `idle_timeout`."""


class GroupView(Struct, frozen=True):
    """The node counts and main settings of one group."""

    group: str
    provider: str
    count: int
    count_in_file: int
    running: int
    stopped: int = 0
    """The number of nodes that `stop` has stopped.  They are included in `count`."""
    is_job: bool = False
    together: bool = False
    outputs_to: str | None = None
    """The folder that outputs are fetched to, or None if the group has no `outputs`."""
    outputs: tuple[str, ...] = ()
    restart_on: str | None = None
    """Where nodes restart: same-machine or new-machine.  None if the reconciler is too old."""
    workdir: str | None = None
    """The user's folder in which the nodes work, or None if each has a temporary folder."""
    summary: str | None = None
    """The output file whose numbers `results` shows."""


class UsageView(Struct, frozen=True, gc=False):
    """A node's resource usage, as last measured.  Unknown values are None."""

    cpu: float | None = None
    """The number of cores in use, averaged over the last interval."""
    memory: int | None = None
    """The memory in use, in bytes."""
    gpu: float | None = None
    """The GPU utilization in percent, averaged over the node's devices."""
    gpu_memory: int | None = None
    """The GPU memory in use in bytes, summed over the node's devices."""
    idle_for: float | None = None
    """The seconds for which the node has been idle, or None if it is busy or not measured."""
    silent_for: float | None = None
    """The seconds since the command of a job or gang last printed anything."""


class NodeView(Struct, frozen=True, gc=False):
    """The status of one node.  Without a reconciler, `state` is `unknown` and the other fields are
    as last seen.
    """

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
    """The current error, set only while the node is failing."""
    last_failure: str | None = None
    last_failure_at: datetime | None = None
    details: dict[str, str] = {}
    address: str | None = None
    ports: tuple[str, ...] = ()
    exit_code: int | None = None
    """The exit code of the last command that ended by itself.  It stays after a restart."""
    is_job: bool = False
    result: str | None = None
    """A job's result: succeeded, failed or skipped.  For the last two, `error` says why."""
    duration: float | None = None
    """The seconds for which the node's command ran."""
    outputs: str | None = None
    """The folder that the node's outputs were fetched to."""
    missing_outputs: tuple[str, ...] = ()
    has_old_code: bool = False
    """Whether the `copy` folder has changed since the node received it."""
    price: float | None = None
    """The price of the node's machine, in US dollars per hour."""
    usage: UsageView | None = None
    is_idle: bool = False
    """Whether the node has been idle for minutes while it costs money, holds GPUs, or is a job or
    gang that prints nothing.
    """
    wait_kind: str | None = None
    """The machine-readable form of `waits_for`: a value of `WaitKind`, or None without a wait."""
    origin: str | None = None
    """The id of the fetch that has filled `outputs`."""
    code: str | None = None
    """The fingerprint of the snapshot of `copy` that the node received."""
    command_digest: str | None = None
    """A digest of the job's command, set once that command has succeeded."""
    has_old_command: bool = False
    """Whether the job succeeded with another command, setup, image or `env` than it has now."""
    checkpoint: str | None = None
    """The folder with the newest copy of `checkpoints`, unless fetched outputs are newer."""
    checkpoint_at: datetime | None = None
    """The time at which the command wrote the files in `checkpoint`."""
    is_torn: bool = False
    """Whether the checkpoints in `outputs` may be incomplete.  If so, they are not restored."""
    values: dict[str, str] = {}
    """The task's row of the group's `matrix`."""
    cost: float | None = None
    """The estimated cost of all machines of a finished job, or None if unknown."""
    is_pool: bool = False
    """Whether the node only holds a machine for the tasks of a group with `reuse`.  Such a node is
    neither a job nor a service.
    """
    runs_on: str | None = None
    """The pool node whose machine this task uses now, in a group with `reuse`."""
    starts_alone: bool = False
    """Whether the node is in a scheduler's queue and will start even without a reconciler."""

    @property
    def is_service(self) -> bool:
        """Return whether the node is meant to run until it is stopped."""
        return not (self.is_job or self.is_pool)

    def __post_init__(self) -> None:
        if self.wait_kind is None and self.waits_for:  # It is from an older reconciler.
            force_setattr(self, "wait_kind", wait_kind_of(self.waits_for))

    def at_rest(self, state: str) -> "NodeView":
        """Return a copy in this state, with the live data (waits and usage) cleared."""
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
    """The number of times that the command had been restarted on this attempt's machine."""
    missing: int = 0
    """The number of lines lost here.  If it is not 0, `text` is a note rather than output."""


class RunEvent(Struct, frozen=True, gc=False, tag_field="type", tag="run_event"):
    """One event in a run's history.  `kind` is a value of `EventKind`."""

    at: datetime
    kind: str
    node: str | None
    attempt: int | None
    text: str
    details: str = ""
    """The failed command and its last output, to be shown after `text`."""
    exit_code: int | None = None
    host: str | None = None
    same_machine: bool = False
    """Whether a restart keeps the node's machine and attempt."""
    nodes: tuple[str, ...] = ()
    """The jobs that start or stop waiting for their turn, in an event without a `node`."""
    step: str = ""
    """The machine-readable code for what happened: a value of `Step`."""
    cause: str = ""
    """A failure's `text` without the time of the next try."""

    def __post_init__(self) -> None:
        if not self.step:  # It is from an older reconciler.
            force_setattr(self, "step", step_of(self.kind, self.text))
            if self.kind in {"failed", "retry"}:
                force_setattr(self, "cause", cause_in_event(self.text))


class RunStatus(Struct, frozen=True, tag_field="type", tag="status"):
    """The status of a run, with its groups and nodes."""

    run: RunInfo
    at: datetime
    generation: int | None = None
    converged: bool = False
    groups: tuple[GroupView, ...] = ()
    nodes: tuple[NodeView, ...] = ()
    differences: tuple[str, ...] = ()
    """The ways in which the run differs from its shape file."""
    warnings: tuple[str, ...] = ()
    stalled: str | None = None
    """The reason why the current change makes no progress, if it is stuck."""
    found: str | None = None
    """A description of what the reconciler found left over from an earlier reconciler."""
    output: tuple[LogLine, ...] = ()
    """The last lines of output, if the status of a single node was requested."""
    started: bool = False
    """Whether the run has jobs, all services run, and each job group that can start has begun."""
    finished: bool = False
    """Whether the run has jobs and all of them have a result."""
    failure: str | None = None
    """The cause of the first job failure."""
    ends_with_jobs: bool = False
    """Whether the run ends by itself once its jobs have finished."""
    unfetched: tuple[str, ...] = ()
    """The outputs that were given up at the run's end, each with its node and the cause."""
    refusal: str | None = None
    """The provider's refusal to supply machines, if that ends the run before any node has run."""
    silent_hosts: tuple[str, ...] | None = None
    """The `warnings` about unreachable hosts that nodes wait for.  None if not reported."""
    outdated: tuple[str, ...] = ()
    """The jobs that were due to rerun after a change or restart when the run began to end."""
    removed: tuple[NodeView, ...] = ()
    """The tasks that were removed from a `matrix` after they had begun, listed once the run is
    ending.  `up --failed` continues them if their rows come back.
    """
    is_warm: bool = False
    """Whether the jobs have ended and only `idle_timeout` keeps the run up.  `up` reruns them."""
    results_wait: tuple[str, ...] = ()
    """Lines that say where and how long results are kept, with `unattended = "finish"`."""


class RunPlan(Struct, frozen=True, tag_field="type", tag="plan"):
    """The changes that applying a shape file would make to a run."""

    file: str
    token: str
    """A fingerprint of the compared file and run, by which `apply` detects an outdated plan."""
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
    """The number of kept nodes whose command restarts on the same machine."""
    edited_code: tuple[str, ...] = ()
    """The groups whose `copy` folder was edited."""
    repeated: tuple[str, ...] = ()
    """The jobs that have succeeded, and would run again."""
    quote: Quote | None = None
    """The cost of the change, or None if it rents nothing priced and keeps the budget."""


class DownReport(Struct, frozen=True, tag_field="type", tag="down"):
    """The outcome of taking a run down."""

    name: str
    drained: bool
    left: tuple[str, ...] = ()
    error: str | None = None
    unfetched: tuple[str, ...] = ()
    """The outputs that were given up at the run's end, each with its node and the cause."""
    spend: SpendView | None = None
    unchecked: tuple[str, ...] = ()
    """The hosts and services that could not be asked at the end, each with what to do."""
    kept_outputs: tuple[str, ...] = ()
    """The run's working folders whose outputs were never fetched, each as HOST:PATH."""


class FetchReport(Struct, frozen=True, tag_field="type", tag="fetch"):
    """The report that `fetch --json` prints."""

    name: str
    folders: tuple[str, ...]
    """The folders downloaded from the controller, or without a controller all fetched folders."""
    errors: tuple[str, ...]
    exit_code: int


class Orphan(Struct, frozen=True):
    """A machine that is tagged as this user's, but belongs to no known run."""

    provider: str
    run_id: int
    node: str
    machine: str
    alive: bool
    removed: bool = False


class GcReport(Struct, frozen=True, tag_field="type", tag="gc"):
    """The orphaned machines that `gc` found.  `errors` names what it could not list or remove."""

    machines: tuple[Orphan, ...]
    errors: tuple[str, ...]
    of_other_owners: tuple[Orphan, ...] = ()
    """Other owners' machines whose run has the same name as in a given shape file.  They are
    removed only if named explicitly.
    """


class RunList(Struct, frozen=True, tag_field="type", tag="runs"):
    """The list of runs that `ps --json` prints."""

    runs: tuple[RunInfo, ...]


class ExecResult(Struct, frozen=True):
    """The result of a command on one node.  Output bytes that are not UTF-8 become U+FFFD."""

    node: str
    exit_code: int | None
    """The exit code, or 128 + N after signal N.  If it is None, `error` says why."""
    stdout: str = ""
    stderr: str = ""
    error: str | None = None
    """The reason why the command did not run, or why its outcome is unknown."""
    timed_out: bool = False

    @property
    def ok(self) -> bool:
        """Return whether the command exited with code 0."""
        return self.exit_code == 0


class ExecReport(Struct, frozen=True, tag_field="type", tag="exec"):
    """The report of `exec --json`.  `skipped` has the state of each node without a machine."""

    results: tuple[ExecResult, ...]
    exit_code: int
    skipped: dict[str, str] = {}


class CopyResult(Struct, frozen=True):
    """The result of a copy to or from one node.  `size` is in bytes.  `unchanged` counts the
    `files` that were already there and were not sent.
    """

    node: str
    files: int = 0
    size: int = 0
    error: str | None = None
    unchanged: int = 0


class CopyReport(Struct, frozen=True, tag_field="type", tag="cp"):
    """The report of `cp --json`.  `skipped` has the state of each node without a machine."""

    results: tuple[CopyResult, ...]
    exit_code: int
    skipped: dict[str, str] = {}


class ForwardReport(Struct, frozen=True, tag_field="type", tag="port_forward"):
    """The report that `port-forward --json` prints for each port, once it listens."""

    node: str
    port: int
    local_host: str
    local_port: int


class ErrorReport(Struct, frozen=True, tag_field="type", tag="error"):
    """The report that `--json` prints for a `ControlError`."""

    error: str
    exit_code: int
    status: RunStatus | None = None
