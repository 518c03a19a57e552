"""The reports that subcommands return for a running cluster, and print with `--json`.

Programs rely on them: fields may be added, but not renamed or removed.  Durations are in seconds.
"""

from datetime import datetime
from typing import Literal

from msgspec import Struct
from msgspec.structs import force_setattr, replace

from cluster_reconciler.actors.results.logs.entries import LogLine as LogLine  # noqa: PLC0414 - re-export
from cluster_reconciler.actors.results.logs.entries import RunEvent as RunEvent  # noqa: PLC0414
from cluster_reconciler.messages.lifecycle import Pruned
from cluster_reconciler.messages.money import KeptDisk
from cluster_reconciler.messages.provider_lists import FailoverStatus
from cluster_reconciler.messages.uncoded import wait_kind_of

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
    """The US dollars that the run has spent so far, including before any restart of its reconciler.
    """
    per_hour: float
    machines: int
    unpriced: int = 0
    """The number of rented machines whose price is unknown.  They are not counted in `machines`."""
    budget_per_hour: float | None = None
    budget_total: float | None = None
    stops_in: float | None = None
    """The seconds until the budget stops the run, at the current rate."""
    ends_in: float | None = None
    """The seconds until the last rented machine shuts itself down, in a run without a reconciler.

    It is None if a reconciler is running, or if the machines never shut themselves down.
    """
    is_spent: bool = False
    """Whether the budget has stopped the run."""
    keep_disks: int = 0
    """The number of rented machines that, if left without a reconciler, power off and keep their
    disks instead of destroying themselves.
    """
    disks_per_day: float = 0.0
    """The US dollars per day for the disks that rented machines keep after powering off.  Disks of
    unknown price are not included.
    """
    by_provider: dict[str, float] = {}
    """Each provider's part of `total`, as far as it is known."""
    rentals_ended: bool = False
    """Whether the budget has ended the rentals.  Unless `is_spent`, free providers go on."""
    disks: tuple[KeptDisk, ...] = ()
    """The machines that `keep_disks` counts."""


class Quote(Struct, frozen=True, tag_field="type", tag="quote"):
    """The estimated cost of starting or changing a run, in US dollars at current prices."""

    machines: int
    """The number of machines to rent.  Machines that later replace those of finished jobs are not
    counted.
    """
    per_hour: float | None
    """The whole run's highest hourly rate after the change, or None if a price is unknown."""
    lines: tuple[str, ...]
    warnings: tuple[str, ...] = ()
    repeats: str | None = None
    """A warning that the previous run already spent this same budget, or None.  If it is set, the
    user must confirm the start explicitly.
    """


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
    """The seconds until the nodes stop by themselves because the run has no reconciler, as an upper
    bound.  It is None while a reconciler runs.
    """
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
    """The number of machines that could not be removed when the run was shut down.  The reconciler
    keeps retrying for as long as it runs.
    """
    other_host: str | None = None
    """The host on which the run's reconciler runs, or None if that is this machine."""
    finishes_jobs: bool = False
    """Whether jobs run to their end without a reconciler.  If so, `unattended` and
    `unattended_left` apply only to services.
    """
    commands: tuple[str, ...] = ()
    """Each group's command, with secrets masked.  Empty if an earlier release stored the run."""
    ended_at: datetime | None = None
    """The time at which the run ended.  Only `ps --all` sets it."""
    outputs: tuple[str, ...] = ()
    """One output folder for each group: that of the group's first node with outputs.  Only `ps
    --all` fills this in.
    """
    spare: int = 0
    """The number of idle machines that are kept for reuse until their `idle_timeout` expires."""
    cancelled: int = 0
    scheduled: bool = False
    """Whether Slurm runs the reconciler, so that the run goes on with nobody logged in."""
    next_pass: str = ""
    """What the reconciler's next Slurm job waits for.  It is empty while a reconciler runs."""
    incomplete: int = 0
    """The number of succeeded jobs that lack outputs."""
    pruned: int = 0
    """How many of the `cancelled` jobs were pruned."""


class EntryView(Struct, frozen=True):
    """The status of one provider in a group's list of providers.

    If no reconciler is running, only `provider` is set.
    """

    provider: str
    state: str | None = None
    """Whether the provider gets the next task, or else why not: a value of `Availability`."""
    text: str = ""
    """The state as readable text, with its cause and remedy."""
    opens_in: float | None = None
    """The seconds until a closed, resting or failing entry gets a task, if tasks go on waiting."""
    waits_for: str | None = None
    """What a task that is pending on this provider waits for, in the provider's own words."""
    last_error: str | None = None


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
    """Where the group's nodes restart: `same-machine` or `new-machine`.  It is None if the
    reconciler's version is too old to report it.
    """
    workdir: str | None = None
    """The user's folder in which the nodes work, or None if each has a temporary folder."""
    summary: str | None = None
    """The path of the JSON file in which each job writes its metrics, for the `results` subcommand.
    """
    scalars: dict[str, str] = {}
    """The patterns for the metrics that each job prints, by name."""
    open_until: datetime | None = None
    """Until when the group's open matrix waits for rows, or None if it expects none."""
    row_files: tuple[str, ...] = ()
    """The variables of the `matrix` whose values name files."""
    providers: tuple[EntryView, ...] = ()
    """The entries of the job's list of providers, if it has one.  `provider` is then the first."""
    has_had_list: bool = False
    """Whether the job lists providers or has done so, so that its tasks may be on several."""
    after: tuple[str, ...] | None = None
    """The groups that this one waits for, or None if that is unknown."""

    def without_live_state(self) -> GroupView:
        """Return a copy that keeps only the names of its providers, for a run that is not up."""
        return replace(self, providers=tuple(EntryView(entry.provider) for entry in self.providers))

    @property
    def has_metrics(self) -> bool:
        """Return whether the group's jobs report metrics, in a `summary` or by `scalars`."""
        return bool(self.summary or self.scalars)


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
    """The seconds since the node's command last printed anything.  This is tracked only for jobs,
    and for nodes that run together as a gang.
    """


class NodeView(Struct, frozen=True, gc=False):
    """The status of one node, as shown to the user.

    While the run's reconciler is down, an active node has the `state` "unknown", and its other
    fields keep their last known values.
    """

    node: str
    group: str
    provider: str
    """The node's provider.  It is empty while a task that lists providers is at none of them."""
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
    """The exit code from the last time that the node's command exited without being stopped.  It is
    kept when the node restarts.
    """
    is_job: bool = False
    result: str | None = None
    """A job's result: succeeded, failed, skipped or cancelled.  `error` has the cause, if any."""
    duration: float | None = None
    """The seconds for which the node's command ran."""
    outputs: str | None = None
    """The folder that the node's outputs were fetched to."""
    missing_outputs: tuple[str, ...] = ()
    has_old_code: bool = False
    """Whether the source folder (the group's `copy` setting) has changed since it was copied to the
    node.
    """
    price: float | None = None
    """The price of the node's machine, in US dollars per hour."""
    usage: UsageView | None = None
    is_idle: bool = False
    """Whether to warn that the node has been idle for several minutes.

    An idle node gets the warning if it costs money or holds GPUs.  An idle job or gang member also
    gets it if its command has stopped printing.
    """
    wait_kind: str | None = None
    """The machine-readable form of `waits_for`: a value of `WaitKind`, or None without a wait."""
    origin: str | None = None
    """The id with which the node's output folder was marked when it was fetched.  It is used to
    find the folder after a move to `earlier/`.
    """
    code: str | None = None
    """A hash of the source files that were copied to the node (the group's `copy` folder)."""
    command_digest: str | None = None
    """A digest of the job's command, set once that command has succeeded."""
    has_old_command: bool = False
    """Whether the job succeeded with another command, setup, image or `env` than it has now."""
    checkpoint: str | None = None
    """The folder with the node's latest downloaded checkpoint.  It is None if there is none, or if
    the node's fetched outputs are newer.
    """
    checkpoint_at: datetime | None = None
    """The time at which the node's command wrote its latest downloaded checkpoint."""
    is_torn: bool = False
    """Whether the checkpoint files in the node's fetched outputs may be only partly written.  If
    so, they are not used to resume the job.
    """
    values: dict[str, str] = {}
    """The task's parameter values by name, from its row of the group's `matrix`."""
    cost: float | None = None
    """The estimated US dollars spent on all machines that this finished job used, or None if
    unknown.
    """
    is_pool: bool = False
    """Whether the node is a placeholder that holds a machine which several tasks use in turn (the
    `reuse` setting).  Such a node is neither a job nor a service.
    """
    runs_on: str | None = None
    """The name of the pool node that holds the shared machine on which this task now runs.  It is
    set only in groups with `reuse`.
    """
    starts_alone: bool = False
    """Whether the node is queued or in its setup, and will start even without a reconciler."""
    stale: tuple[str, ...] | None = None
    """The reasons why a success or a pruned trial is out of date.  It is empty for a success if
    none is known, and None for any other job, or one that was not judged.
    """
    remarks: tuple[str, ...] = ()
    """These notes say what could not be checked for a current result, and which files are new."""
    needs_user: bool = False
    """Whether the provider refuses the node a machine for a cause that the user should fix, as
    `error` says, or `waits_for` in a queue.  The run keeps asking.
    """
    unwritten_outputs: tuple[str, ...] = ()
    """The entries of `outputs` that exist, but to which the successful job has written no file."""
    failover: FailoverStatus | None = None
    """Where a task of a list has used up its tries, and what may follow.  A success clears it."""
    pruned: Pruned | None = None
    """Why `prune` has stopped the trial, whose `state` and `result` are then "cancelled"."""
    service_address: str | None = None
    """The HOST:PORT at which other nodes reach the port of the `ready` check, even behind NAT."""

    @property
    def shown_state(self) -> str:
        """Return the state to display: "pruned" for a pruned trial, and otherwise `state`."""
        return "pruned" if self.pruned else self.state

    @property
    def is_service(self) -> bool:
        """Return whether the node is meant to run until it is stopped."""
        return not (self.is_job or self.is_pool)

    def __post_init__(self) -> None:
        # A status that an early release has stored has no `wait_kind`, so derive it from the text.
        if self.wait_kind is None and self.waits_for:
            force_setattr(self, "wait_kind", wait_kind_of(self.waits_for))

    def without_live_state(self, state: str) -> NodeView:
        """Return a copy with the given `state`, and without the fields that apply only to an active
        node: what it is waiting for, and its resource usage.  A stopped node also loses its
        `service_address`.
        """
        return replace(
            self,
            state=state,
            waits_for=None,
            wait_kind=None,
            until=None,
            usage=None,
            is_idle=False,
            needs_user=False,
            failover=self.failover and self.failover.at_rest(),
            service_address=None if state == "stopped" else self.service_address,
        )


class Leaving(Struct, frozen=True):
    """A forecast of what happens to a run if the user turns their computer off for a long time."""

    safe: str
    """From when on leaving does no harm: "now", "soon", "later", "at_end" or "never"."""
    lines: tuple[str, ...]
    """The answer for people, with what bills and what to set."""
    finish: tuple[str, ...] = ()
    wait: tuple[str, ...] = ()
    """The nodes whose commands would not start until a reconciler is back."""
    stopped: tuple[str, ...] = ()
    lose_outputs: tuple[str, ...] = ()
    ends_at_logout: bool = False
    """Whether systemd kills the reconciler when the user logs out."""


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
    """The reason why the run is stuck, or None: a rolling update cannot continue, or nodes cannot
    get machines.
    """
    found: str | None = None
    """A message about the nodes that this reconciler found when it took over from an earlier one.
    """
    output: tuple[LogLine, ...] = ()
    """The last lines of output, if the status of a single node was requested."""
    started: bool = False
    """Whether a run with jobs has finished starting: all its services are running, and a job has
    begun in each group that is able to start.  It is False for a run without jobs.
    """
    finished: bool = False
    """Whether the run has jobs and all of them have a result."""
    failure: str | None = None
    """The cause of the first job failure."""
    ends_with_jobs: bool = False
    """Whether the run ends by itself once its jobs have finished."""
    unfetched: tuple[str, ...] = ()
    """A message for each node whose outputs could not be downloaded before the run ended, with the
    cause.
    """
    refusal: str | None = None
    """The error message if the run ends before any node has run, because a provider refused to
    supply machines.
    """
    silent_hosts: tuple[str, ...] | None = None
    """The entries of `warnings` that say that nodes are waiting for an unreachable host.  It is
    None if the reconciler did not report this field.
    """
    outdated: tuple[str, ...] = ()
    """The names of the jobs whose rerun, requested by `apply` or `restart`, was still pending when
    the run began to shut down.
    """
    removed: tuple[NodeView, ...] = ()
    """The tasks whose rows were deleted from the group's `matrix` after they had started.

    They are listed only once the run is ending, so that `up --resume` can resume them if the rows
    are added again.
    """
    is_warm: bool = False
    """Whether all jobs have ended and the run only keeps idle machines until their `idle_timeout`.
    Another `up` reruns the jobs on those machines.
    """
    results_wait: tuple[str, ...] = ()
    """Messages that say where, and for how long, the results of jobs are kept if the jobs finish
    without a reconciler.
    """
    leaving: Leaving | None = None
    """What happens if the user leaves now.  It is None unless the run's state is "running"."""
    on_trial: tuple[str, ...] = ()
    """The service nodes that run, but have not yet passed their trials."""
    outdated_inputs: tuple[str, ...] = ()
    """Messages that name the service nodes with an old copy of their `inputs`, and the remedy.
    Only a status with details has them.
    """
    found_reasons: dict[str, str] = {}
    """The code that says why the takeover did not keep a node's machine, by node."""


class RunPlan(Struct, frozen=True, tag_field="type", tag="plan"):
    """The changes that applying a shape file would make to a run."""

    file: str
    token: str
    """A hash of the shape file and the run's state at planning time.  `apply` uses it to reject a
    plan that is out of date.
    """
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
    """The names of the groups whose source folder (the `copy` setting) has changed."""
    repeated: tuple[str, ...] = ()
    """The jobs that have succeeded, and would run again."""
    quote: Quote | None = None
    """The price estimate for applying the plan.  It is None if the plan neither rents machines with
    a price nor changes the budget.
    """
    restart: bool = True
    """Whether jobs that have begun get the change too.  It is False for `apply --no-restart`."""
    other_values: tuple[str, ...] = ()
    """Messages that name the variables which the run has with another value than the caller, and
    say how to pass the caller's.
    """
    outdated_inputs: tuple[str, ...] = ()
    """Messages that name the service nodes which have an old copy of their `inputs`."""
    new_versions: tuple[str, ...] = ()
    """The services that get other inputs, `plain-env:` values or results."""
    advice: tuple[str, ...] = ()
    """The entries of `warnings` that put no result, money or secret at risk."""


class DownReport(Struct, frozen=True, tag_field="type", tag="down"):
    """The outcome of taking a run down."""

    name: str
    drained: bool
    left: tuple[str, ...] = ()
    error: str | None = None
    unfetched: tuple[str, ...] = ()
    """A message for each node whose outputs could not be downloaded before the run ended, with the
    cause.
    """
    spend: SpendView | None = None
    unchecked: tuple[str, ...] = ()
    """A message with advice for each host or provider that could not be checked for leftover
    machines.
    """
    kept_outputs: tuple[str, ...] = ()
    """The run's working folders whose outputs were never fetched, each as HOST:PATH."""


class FetchReport(Struct, frozen=True, tag_field="type", tag="fetch"):
    """The report that `fetch --json` prints."""

    name: str
    folders: tuple[str, ...]
    """The output folders that were downloaded from the controller host.  For a run without a
    controller, these are all output folders fetched so far.
    """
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
    """The machines that carry the run name of a shape file given to `gc`, but another owner's tag.
    `gc` removes them only if `--machine` names them.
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
    """The result that `exec --json` prints.

    The command cannot run on nodes that have no machine.  `skipped` maps their names to their
    states.
    """

    results: tuple[ExecResult, ...]
    exit_code: int
    skipped: dict[str, str] = {}


class CopyResult(Struct, frozen=True):
    """The result of copying files to or from one node.

    `files` is the number of files, and `size` is in bytes.  `unchanged` says how many of those
    files were skipped because the destination already had them.
    """

    node: str
    files: int = 0
    size: int = 0
    error: str | None = None
    unchanged: int = 0


class CopyReport(Struct, frozen=True, tag_field="type", tag="cp"):
    """The result that `cp --json` prints.

    Nodes that have no machine cannot take part in a copy.  `skipped` maps their names to their
    states.
    """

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
