"""What a provider must do.  For machines that you can log in to, `machines.py` is less work.

A provider makes machines ("leases") and starts nodes on them ("bootstrap sessions").  The
reconciler decides what is needed and when to try again; a provider only does what one call asks.

Three rules hold for all methods:

- **Threads.** Calls come from several threads at once, but never two at once for the same attempt.
  A call may block: only its own attempt waits for it.  `list_leases` and `describe_node` may run
  beside any other call.
- **Names.** Derive the external name of everything that you make from the `AttemptIdentity` alone.
  If the answer to a creation is lost, the reconciler asks `find_lease` or `find_bootstrap` instead
  of creating again, and you find the machine or session by this name.
- **State.** Another process may continue the run.  `list_leases` and `find_lease` must not depend
  on data that exists only in memory.

To fail, raise `ProviderError`: it says whether anything was made.  After any other exception out of
`create_lease` or `start_bootstrap` the reconciler assumes that something may exist, and looks for
it.  An answer of a wrong type counts as such an exception.

More methods are optional: see `DescribesNodes`, `LimitsStopTime`, `KeepsNodes`, `GivesNotices`,
`KnowsExitCodes`, `RunsLives`, `FetchesOutputs`, `LendsMachines`, `HearsAmendments` and
`HasBootOptions`, and `renting.py` for machines that cost money.  `inside.py` has the method for
`exec`, `cp` and `port-forward`, and `usage.py` the one for the use of CPU, memory and GPUs.
`lock_run(run_id)` keeps a second process from driving the same run: return an object whose
`close()` releases the lock, or raise an exception that names the holder.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import timedelta
from enum import StrEnum, auto
from typing import Protocol, runtime_checkable

from msgspec import Struct

from cluster_reconciler.executors.durations import duration
from cluster_reconciler.executors.picklable import PicklableError
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapSessionId,
    BootstrapSessionSpec,
    DestroyHandle,
    Disposition,
    EffectError,
    EndpointLookup,
    FetchAnswer,
    LeaseAbsent,
    LeaseCreated,
    LeaseFacts,
    Lifecycle,
    LifeEnd,
    LogicalNodeSpec,
    RunId,
    SessionObservation,
    SwactorId,
    WaitKind,
)
from cluster_reconciler.messages.pools import Place, Turn
from cluster_reconciler.messages.uncoded import Advised, split_advice


class ProviderError(PicklableError):
    """The exception that a provider raises for a failed call.  It states whether the call may have
    created anything.

    `disposition` is one of:

    - `DEFINITE`: nothing was made.  The call can be repeated.
    - `AMBIGUOUS`: something may have been made.  The reconciler looks for it first.
    - `ATTEMPT_ENDING`: the name of this attempt is refused for good.  The reconciler cleans up and
      begins a new attempt, which has a new name.

    `retry_after` is the least time until the next call, as a timedelta or in seconds.  `needs_user`
    says that no retry helps until somebody acts, as with a wrong key, no credit or no quota.
    `is_away` says that a fetch or stop has failed because the provider is unreachable.  The machine
    cannot be destroyed then either, so `fetch_timeout` and `cancel_timeout` are extended.  `advice`
    tells the user what to do.  It is appended after a semicolon, and `doctor` shows it separately.
    """

    _advised: Advised | None = None

    def __init__(
        self,
        reason: str,
        disposition: Disposition = Disposition.DEFINITE,
        retry_after: timedelta | float | None = None,
        *,
        needs_user: bool = False,
        is_away: bool = False,
        advice: str = "",
    ) -> None:
        """Create the error.  Raise ValueError if `retry_after` is not a timedelta or a number."""
        if advice:
            self._advised, reason = Advised(reason, advice), f"{reason}; {advice}"
        super().__init__(reason)
        if retry_after is not None:
            retry_after = duration("retry_after", retry_after, least=None)
        self.error = EffectError(
            reason, disposition, retry_after, needs_user=bool(needs_user), is_away=bool(is_away)
        )

    def cause_and_advice(self) -> Advised:
        """Return the error's message as two parts: what went wrong, and what the user can do.  If
        no advice was given separately, the message is split at its last semicolon.
        """
        return self._advised or split_advice(str(self))


class MachineOff(ProviderError):
    """Raised by `stop_command` if the machine is switched off, so that the command's result on its
    disk cannot be read.

    The reconciler repeats the call only if it needs that result.  The provider should then start
    the machine.
    """


class MachineSpoiled(ProviderError):
    """Raised by `destroy_lease` if a task cannot be cleaned off a machine that tasks reuse.

    The reconciler then destroys the whole machine, and repeats the call for the task.
    """


class SwarmTicket(Struct, frozen=True, gc=False):
    """The address and token with which a node joins the swarm, the set of nodes known to be alive.

    The token is valid for one attempt.  Never put it on a command line, in a log or on disk.
    """

    address: str
    """The `host:port` to which a node connects to join the cluster."""
    token: str
    heartbeat: timedelta = timedelta(seconds=1)

    def __repr__(self) -> str:
        """Show the ticket without its token, because logs show reprs."""
        return f"SwarmTicket({self.address!r}, token hidden)"


class Stream(StrEnum):
    """Which output of the node a line came from."""

    STDOUT = auto()
    STDERR = auto()


GAP_NUMBER = -1
"""The special line number of a message in a node's output that says that lines were skipped."""


class BootstrapContext(Struct, frozen=True):
    """The secrets and callbacks that a provider's `start_bootstrap` gets for starting a node.

    The callbacks `report`, `lost` and `output` may be called from any thread.  They never block and
    never raise.

    A node counts as alive once it has joined the cluster.  Either the node connects by itself with
    the address and token in `ticket`, or the provider calls `report(SwactorJoined(session_id,
    swactor_id))` for it.
    """

    identity: AttemptIdentity
    session_id: BootstrapSessionId
    """The id of this start of the node's command, unique within the run."""
    env: Mapping[str, str]
    """The node's environment variables, with secrets resolved and `.env` files merged in.  Never
    log or store them.
    """
    ticket: SwarmTicket
    report: Callable[[SessionObservation], None]
    """The callback through which the provider reports the progress, success or failure of the
    node's startup.
    """
    lost: Callable[[str], None]
    """The callback through which the provider reports that the node has died.  Its argument
    describes the cause and the last lines of output.

    To give the exit code as a number, first report a `BootstrapFailed` that has it.
    """
    output: Callable[[Stream, int, str], None]
    """The callback for each line that the node prints.  Each stream's lines are numbered from 1."""


class LeaseState(StrEnum):
    """The state of a listed machine: LIVE if something may be running on it, or else DEAD."""

    LIVE = auto()
    DEAD = auto()
    """Nothing runs on the machine.  The run's next reconciler removes it without asking."""


class ListedLease(Struct, frozen=True, gc=False):
    """One machine in a provider's list of a run's machines, with the node that it belongs to."""

    identity: AttemptIdentity
    lease: LeaseFacts
    state: LeaseState = LeaseState.LIVE
    detail: str = ""
    """A description for the user of where the machine is, and since when."""
    digest: str = ""
    """The digest of the spec that the machine was created for, if the machine stores it."""
    out_of_reach: bool = False
    """Whether this reconciler can neither take over nor destroy the machine.  It is then only
    reported to the user.
    """
    turn: Turn | None = None
    """The task that currently occupies this machine, if tasks reuse it; see `LendsMachines`."""


class Provider(Protocol):
    """The interface for creating and destroying machines, and starting nodes on them.  The module's
    docstring gives the rules that apply to all methods.
    """

    @property
    def kind(self) -> str:
        """Return the name by which groups select this provider.  It must never change."""

    @property
    def settle_time(self) -> timedelta:
        """Return how long a newly created machine or session may take to show up in this provider's
        searches.

        Until this time has passed since the end of a creation, the reconciler does not believe a
        `find_lease`, `find_bootstrap` or `lookup_endpoint` that finds nothing.  It is read once,
        when the run begins.
        """

    def create_lease(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> LeaseCreated:
        """Create one machine, with a name derived only from `identity`.

        Return its `LeaseFacts`, and its endpoint if that is already known.
        """

    def find_lease(self, identity: AttemptIdentity) -> LeaseCreated | None:
        """Return the machine that was created for `identity`, or None if none is visible now.

        This must not create anything, and must not repeat the creation request, even where the
        service would answer it with the existing machine.
        """

    def lookup_endpoint(
        self, identity: AttemptIdentity, lease: LeaseFacts
    ) -> EndpointLookup | LeaseAbsent:
        """Return the machine's address as `EndpointLookup(endpoint)`.

        If the machine is not reachable yet, return `EndpointLookup()`, and the call is repeated
        later.  If the machine does not exist, return `LeaseAbsent()`.
        """

    def start_bootstrap(self, session: BootstrapSessionSpec, context: BootstrapContext) -> None:
        """Start the node on its machine and return; do not wait until it has joined.

        `session.boot` says what to run.  From now on report through `context`.  Raise only if the
        node was not started; later failures are reports.
        """

    def find_bootstrap(self, identity: AttemptIdentity) -> BootstrapSessionId | None:
        """Return the session id of the latest `start_bootstrap` call for `identity`, even if that
        session has ended.  Return None if there was none.

        If the session has ended, report its end again: the first report may have been lost.  You
        need not repeat that the node joined.
        """

    def accept_convergence(
        self, identity: AttemptIdentity, session_id: BootstrapSessionId, swactor_id: SwactorId
    ) -> None:
        """Complete the node's startup, now that it has joined the cluster.  The provider may close
        the startup session, but the node must keep running.

        Succeed also if the session has ended.
        """

    def cancel_bootstrap(self, identity: AttemptIdentity, session_id: BootstrapSessionId) -> None:
        """Cancel the node's startup session, and end every process that it has started.

        Return once they have ended.  Succeed also if there is no such session.
        """

    def destroy_lease(self, identity: AttemptIdentity, handle: DestroyHandle) -> bool:
        """Destroy or release the machine.

        Return True if it is gone or never existed.  Return False if it still exists, and this
        method is called again.
        """

    def list_leases(self, run_id: RunId) -> Sequence[ListedLease]:
        """List every lease of this run, also those that another process made.

        It is called when a run begins, to find what an earlier process left, and from time to time
        to notice machines that have disappeared.  Raise if you cannot tell: an empty list means
        that there are none.
        """

    def close(self) -> None:
        """Release the provider's threads and open files, without destroying any machine."""


@runtime_checkable
class DescribesNodes(Protocol):
    """Optional: a provider that can say where a person finds a node's logs and processes."""

    def describe_node(self, identity: AttemptIdentity) -> dict[str, str]:
        """Return details for the status, such as log paths.

        Do not block, and include no secret.
        """


@runtime_checkable
class KnowsExitCodes(Protocol):
    """Optional: a provider that can be asked for a node's exit code.

    This is needed when the reconciler sees a node disconnect before the provider reports its exit.
    """

    def exit_code_of(self, identity: AttemptIdentity) -> int | None:
        """Return the exit code of the node's command if it has exited by itself, or else None.

        Answer at once: this may run beside any other call.
        """


@runtime_checkable
class LimitsStopTime(Protocol):
    """Optional: a provider that can shorten the default grace period between SIGTERM and SIGKILL,
    so that stopping a node fits within a timeout.
    """

    def limit_stop_time(self, limit: timedelta, setting: str) -> None:
        """Give stopping commands at most `limit` between SIGTERM and SIGKILL.

        This changes only the default: never shorten a custom `stop_time`.  For nodes that are
        already stopping, count from now.

        `setting` names the timeout that the limit comes from, for use in warnings.  Remember the
        latest limit for each setting, and apply the shortest.

        Do not block: this may run concurrently with any other call.
        """


@runtime_checkable
class FinishesJobs(Protocol):
    """Optional: a provider that can let jobs run to their end without a reconciler.  It must also
    implement `KeepsNodes`.
    """

    @property
    def finishes_jobs(self) -> bool:
        """Return whether jobs run to their end without a reconciler.

        Their results and outputs then wait for the next reconciler.
        """

    def finish_jobs(self, finishes: bool) -> None:
        """Set whether jobs, including running ones, finish without a reconciler.  Do not block."""


@runtime_checkable
class KeepsNodes(Protocol):
    """Optional: a provider whose running nodes a new reconciler process can take over.

    `list_leases` must return the digest of the spec that each machine was created for.

    `start_bootstrap` must attach to a command that is already running, and report the node's
    progress and readiness again.  If that command was started with other `boot` settings, report
    the node as lost instead.
    """

    @property
    def unattended(self) -> timedelta:
        """Return how long the provider's nodes keep running without a reconciler."""

    def expect(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec | None, lease_id: str | None
    ) -> None:
        """Register a node that an earlier reconciler has created.  This is called before any other
        method for that node, and must not block.

        The node may still be running, so do not report its machine as absent just because it is
        unreachable.  If `lease_id` is None, the node's command was never started.
        """


@runtime_checkable
class RunsLives(Protocol):
    """Optional: a provider that can run several commands in sequence on the same machine.  Each
    numbered start is called a life.  Groups with a `Lifecycle`, such as jobs, need this.

    Keep a record of the latest life on the machine: its number, its `life_digest` (a hash of its
    settings) and how it ended.  The record must outlast the reconciler.  Write it before you start
    the command, and again before you report the command's end.

    No life may run twice, so `start_bootstrap` must compare the requested life with the record:

    - If the requested number is higher, end what is left of earlier lives, and start the command
      in the same folder.
    - Otherwise, if the digests match, attach to the command or report its recorded end.  If the
      command began but has vanished without a result, report an end with the cause LOST.
    - Otherwise, report an end with the cause OUTDATED.

    Report every end as `CommandEnded`.  Reporting a failed bootstrap or a lost node would make the
    reconciler give up the machine.  When the command is ready, report `SwactorJoined` instead of
    using the ticket.  List a machine that has a record as live, and remove it only in
    `destroy_lease`.
    """

    def stop_command(
        self, identity: AttemptIdentity, lease: LeaseFacts, life: int
    ) -> LifeEnd | None:
        """End every process of the node, wait until they are gone, and keep the node's files.  This
        must also work for a command that another reconciler has started.

        Return how the latest command ended, or None if there was none or that is unknown.

        Starts on a machine are numbered, and `life` is the number of the one to stop.  If a request
        to start that number or a lower one arrives later, it must not run.
        """


@runtime_checkable
class LendsMachines(Protocol):
    """Optional: a provider that can run one task after another on the same machine.  The `reuse`
    setting needs this.  The provider must also implement `RunsLives`.

    A placeholder node, the pool node, owns the machine and runs `setup` on it.  Tasks then borrow
    the machine in turn.  During a task, the provider gets no calls for the pool node, unless the
    machine must be destroyed.

    Treat the task as if it owned the machine.  List the task's lease for as long as the machine's
    lease is listed.  Run its commands in the folder where `setup` ran, but record their starts and
    results separately.

    For a task, `destroy_lease` only gives the machine back.  Restore the folder to its state after
    `setup`, or raise `MachineSpoiled`.  Also return True if the machine is gone.  Until that call
    succeeds, name the task in the machine's `ListedLease.turn`, even after a takeover.
    """

    def lend(self, identity: AttemptIdentity, place: Place, spec: LogicalNodeSpec) -> None:
        """Assign the existing machine that `place` names to the task `identity`.  Do not block.

        A new reconciler that takes over the run registers the task by calling this again.  It does
        not call `KeepsNodes.expect` for the task.
        """


@runtime_checkable
class HearsAmendments(Protocol):
    """Optional: a provider that is notified when settings that need no restart, such as `outputs`
    or `fetch_timeout`, change for a running node.
    """

    def amend_lifecycle(self, identity: AttemptIdentity, lifecycle: Lifecycle) -> None:
        """Apply changed settings, such as `outputs`, to a node without restarting its command,
        which may be running or starting.

        Return at once: this may run beside any other call.
        """


@runtime_checkable
class FetchesOutputs(Protocol):
    """Optional: a provider that can download a node's files.  The `outputs` setting needs this."""

    def fetch_outputs(
        self, identity: AttemptIdentity, lease: LeaseFacts, paths: Sequence[str], folder: str
    ) -> FetchAnswer:
        """Copy what `paths` match in the node's working folder into `folder` on this machine.

        Return within a few seconds.  Answer `Fetching` while the work goes on in the background,
        and you are asked again.  Answer `Fetched` only when the files are synced to the disk.
        Raise for a fault that may pass, such as a full disk; the next call begins again.

        If `destroy_lease` comes without a complete fetch, keep the working folder where that costs
        nothing, and say where it is.
        """


@runtime_checkable
class HasBootOptions(Protocol):
    """Optional: a provider that declares which optional `BootSpec` settings it implements.

    A group that uses any other is refused, so that no setting is silently ignored.
    """

    @property
    def boot_options(self) -> Collection[str]:
        """Return which of "ready.http", "stop_signal", "before_stop" and "inputs" are supported."""


class RunLock(Protocol):
    """An acquired lock that keeps other processes from managing the same run."""

    def close(self) -> None:
        """Release the lock.  This may be called more than once."""


@runtime_checkable
class LocksRuns(Protocol):
    """Optional: a provider that lets only one process use a run."""

    def lock_run(self, run_id: RunId) -> RunLock:
        """Lock the run.  Raises an exception that names the process that has the lock."""


@runtime_checkable
class ListsRuns(Protocol):
    """Optional: a provider at which `gc` finds the machines of forgotten runs."""

    def list_runs(self) -> Sequence[RunId]:
        """Return the ids of the runs that have machines owned by this user.  Raise an exception if
        that cannot be determined.
        """


class Wait(Struct, frozen=True, gc=False):
    """A provider's explanation of what a node is waiting for, to be shown in the status."""

    what: str
    """The text that follows "waits for" in the node's status."""
    seconds: float | None = None
    """The maximum number of seconds that the node will go on waiting.  None means that the
    reconciler's own timeout applies, and infinity that there is no limit.
    """
    unreachable: bool = False
    """Whether the node's machine does not answer, so that it is unknown if the node still runs."""
    in_line: bool = False
    """Whether the node waits for capacity that others use.  Its timeline shows that as queued."""
    kind: WaitKind | None = None
    """The machine-readable category of what the node waits for.  If None, it is derived from the
    text in `what`.
    """
    starts_alone: bool = False
    """Whether the command starts when this wait ends, even if no reconciler is running."""
    obstacle: str = ""
    """The reason why the machine cannot start, which the user sees in a BLOCKED event.

    It is used only if `kind` is NEVER_STARTS.  Leave it empty if you raise a `ProviderError` with
    the same reason.
    """


def scheduler_wait(what: str, kind: WaitKind | None, *, unreachable: bool = False) -> Wait:
    """Return the status of a node that waits for a scheduler, with `what` as the reason.  `kind` is
    normally QUEUE or SCHEDULER.
    """
    return Wait(f"the scheduler: {what}", unreachable=unreachable, kind=kind)


class Notices(Protocol):
    """The channel through which a provider shows warnings and progress to the user.  It is
    thread-safe and never blocks.  The provider must mask secrets itself.
    """

    def warn(self, topic: str, text: str | None) -> None:
        """Show `text` as the current warning about `topic`, replacing any earlier one.  None clears
        the warning.
        """

    def progress(self, text: str) -> None:
        """Show the user one line about the progress of slow work, or about a resolved problem."""

    def waits(self, identity: AttemptIdentity, wait: Wait | None) -> None:
        """Show what the node waits for in its status, until another wait or None replaces it."""


@runtime_checkable
class HearsLosses(Protocol):
    """Optional: lets a provider report that a machine was lost before its node started.  The
    `Notices` object that the provider is given may have this extra method.
    """

    def lost(self, identity: AttemptIdentity, reason: str) -> None:
        """Report the loss of a machine on which nothing has been started yet."""


class NoNotices:
    """A `Notices` that discards everything, for a provider that no cluster uses yet."""

    def warn(self, topic: str, text: str | None) -> None:
        """Discard the warning."""

    def progress(self, text: str) -> None:
        """Discard the progress line."""

    def waits(self, identity: AttemptIdentity, wait: Wait | None) -> None:
        """Discard the report of what a node is waiting for."""


@runtime_checkable
class GivesNotices(Protocol):
    """Optional: a provider that can at any time show the user warnings, progress, and what nodes
    are waiting for.
    """

    def send_notices_to(self, notices: Notices) -> None:
        """Send all future warnings and progress messages to `notices`, and resend the current
        warnings.

        This is called once, after the run's machines were first listed.
        """


class Mailbox(Protocol):
    """Accepts messages for an actor."""

    def tell(self, message: object) -> None:
        """Put the message into the mailbox and return.  Never blocks, never raises."""


class Behaviour(Protocol):
    """The message handler of an actor.

    The actor system calls it, on a thread or step by step in a test.  That system also catches
    exceptions, and reports when the actor dies.
    """

    def handle(self, message: object) -> None:
        """Handle one message."""


class Spawner(Protocol):
    """Starts actors.  One implementation gives them threads; another, for tests, runs them step by
    step without threads.
    """

    def spawn(self, name: str, behaviour: Behaviour, died: Callable[[str], None]) -> "ActorHandle":
        """Start an actor.  `died(reason)` is called if it ends other than by `stop`."""


class ActorHandle(Mailbox, Protocol):
    """A handle for sending messages to a running actor, and for stopping it."""

    def stop(self) -> None:
        """End the actor after the messages that it already has.  Returns at once."""
