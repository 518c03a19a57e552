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
- **State.** Another process may continue the run.  Keep nothing in memory only that `list_leases`
  and `find_lease` need.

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
    """A failure of a provider call whose consequences the provider knows.

    The disposition says it:

    - `DEFINITE`: nothing was made.  The call can be repeated.
    - `AMBIGUOUS`: something may have been made.  The reconciler looks for it first.
    - `ATTEMPT_ENDING`: the name of this attempt is refused for good.  The reconciler cleans up and
      begins a new attempt, which has a new name.

    `retry_after` is the least time until the next call, as a timedelta or in seconds.  `needs_user`
    says that no retry helps until somebody acts, as with a wrong key, no credit or no quota.
    `is_away` says of a fetch or a stop that the machine cannot be destroyed now either, so that
    `fetch_timeout` and `cancel_timeout` do not run out.  `advice` says what to do.  It follows the
    reason after a semicolon, and `doctor` shows it apart.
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
        """Return the cause and the advice.  Without `advice`, split at the last semicolon."""
        return self._advised or split_advice(str(self))


class MachineOff(ProviderError):
    """Raised by `stop_command` if the machine is stopped, with the command's result on its disk.

    The call is repeated only if that end matters.  Start the machine then.
    """


class MachineSpoiled(ProviderError):
    """Raised by `destroy_lease` for a pooled task if its machine cannot be cleaned or reused.

    The machine is destroyed then, and after that the call is repeated.
    """


class SwarmTicket(Struct, frozen=True, gc=False):
    """What a node needs to join the swarm.

    The token is valid for one attempt.  Never put it on a command line, in a log or on disk.
    """

    address: str
    """`host:port` of the swarm listener."""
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
"""The line number that marks an output line as a note that the provider has skipped lines."""


class BootstrapContext(Struct, frozen=True):
    """The secrets and callbacks that `start_bootstrap` gets together with the session's spec.

    `report`, `lost` and `output` may be called from any thread.  They never block and never raise.

    There are two ways for a node to join: it connects to the swarm with `ticket`, or you call
    `report(SwactorJoined(session_id, swactor_id))` for it.
    """

    identity: AttemptIdentity
    session_id: BootstrapSessionId
    """The id of this session.  Each start of a run has its own."""
    env: Mapping[str, str]
    """`BootSpec.env` with its secrets, and the variables of `env_file`.  Never log or store it."""
    ticket: SwarmTicket
    report: Callable[[SessionObservation], None]
    """The callback to call when the session reaches a stage, joins, fails or closes."""
    lost: Callable[[str], None]
    """The callback to call when the node has ended, with how it ended and its last lines.

    To give the exit code as a number, first report a `BootstrapFailed` that has it.
    """
    output: Callable[[Stream, int, str], None]
    """The callback for each line that the node prints.  Each stream's lines are numbered from 1."""


class LeaseState(StrEnum):
    """Whether anything may run on a listed lease."""

    LIVE = auto()
    DEAD = auto()
    """Nothing runs on the machine.  The run's next reconciler removes it without asking."""


class ListedLease(Struct, frozen=True, gc=False):
    """One lease in the answer of `list_leases`."""

    identity: AttemptIdentity
    lease: LeaseFacts
    state: LeaseState = LeaseState.LIVE
    detail: str = ""
    """A description for the user of where the machine is, and since when."""
    digest: str = ""
    """The digest of the spec that the machine was created for, if the machine stores it."""
    out_of_reach: bool = False
    """Whether this process can neither adopt nor end the machine.  It is then only reported."""
    turn: Turn | None = None
    """The task that occupies this machine, if it belongs to a pool; see `LendsMachines`."""


class Provider(Protocol):
    """The methods of a provider.  The rules for all of them stand at the top of this module."""

    @property
    def kind(self) -> str:
        """Return the name by which shapes choose this provider.  It never changes."""

    @property
    def settle_time(self) -> timedelta:
        """Return how long a new machine or session may be missing from your answers.

        Until this time has passed since the end of a creation, the reconciler does not believe a
        `find_lease`, `find_bootstrap` or `lookup_endpoint` that finds nothing.  It is read once,
        when the run begins.
        """

    def create_lease(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> LeaseCreated:
        """Rent one machine under the name that follows from `identity`.

        Answer its `LeaseFacts`, and its endpoint if you know it already.
        """

    def find_lease(self, identity: AttemptIdentity) -> LeaseCreated | None:
        """Find the machine of this attempt; None if you see none now.

        This must not create anything, and must not repeat the creation request, even where the
        service would answer it with the existing machine.
        """

    def lookup_endpoint(
        self, identity: AttemptIdentity, lease: LeaseFacts
    ) -> EndpointLookup | LeaseAbsent:
        """Say how to reach the machine.

        Answer `EndpointLookup(endpoint)`; `EndpointLookup()` while it cannot be reached yet, and
        you are asked again; `LeaseAbsent()` if the machine does not exist.
        """

    def start_bootstrap(self, session: BootstrapSessionSpec, context: BootstrapContext) -> None:
        """Start the node on its machine and return; do not wait until it has joined.

        `session.boot` says what to run.  From now on report through `context`.  Raise only if the
        node was not started; later failures are reports.
        """

    def find_bootstrap(self, identity: AttemptIdentity) -> BootstrapSessionId | None:
        """Find the latest session of this attempt, running or ended; None if none was started.

        If the session has ended, report its end again: the first report may have been lost.  You
        need not repeat that the node joined.
        """

    def accept_convergence(
        self, identity: AttemptIdentity, session_id: BootstrapSessionId, swactor_id: SwactorId
    ) -> None:
        """Acknowledge that the node has joined.  You may close the session, but not stop the node.

        Succeed also if the session has ended.
        """

    def cancel_bootstrap(self, identity: AttemptIdentity, session_id: BootstrapSessionId) -> None:
        """End the session and every process that it started.

        Return once they have ended.  Succeed also if there is no such session.
        """

    def destroy_lease(self, identity: AttemptIdentity, handle: DestroyHandle) -> bool:
        """Give the machine back.

        Answer True if it is gone, also if it never existed.  Answer False if it still exists; you
        are then asked again.
        """

    def list_leases(self, run_id: RunId) -> Sequence[ListedLease]:
        """List every lease of this run, also those that another process made.

        It is called when a run begins, to find what an earlier process left, and from time to time
        to notice machines that have disappeared.  Raise if you cannot tell: an empty list means
        that there are none.
        """

    def close(self) -> None:
        """Release threads and files.  The machines stay."""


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

    If a node joins with its ticket, the swarm may notice its end before the provider reports it.
    """

    def exit_code_of(self, identity: AttemptIdentity) -> int | None:
        """Return the exit code of the node's command if it has exited by itself, or else None.

        Answer at once: this may run beside any other call.
        """


@runtime_checkable
class LimitsStopTime(Protocol):
    """Optional: a provider that shortens the default `stop_time` to fit into a timeout."""

    def limit_stop_time(self, limit: timedelta, setting: str) -> None:
        """Kill nodes with the default `stop_time` at most `limit` after TERM, or from now if they
        are stopping already.  Never shorten another `stop_time`.

        `setting` names the timeout, for a warning.  Keep the latest limit of each; the shortest
        counts.  Return at once: this may run beside any other call.
        """


@runtime_checkable
class FinishesJobs(Protocol):
    """Optional: a `KeepsNodes` that can let jobs run to their end without a reconciler."""

    @property
    def finishes_jobs(self) -> bool:
        """Return whether jobs run to their end without a reconciler.

        Their results and outputs then wait for the next reconciler.
        """

    def finish_jobs(self, finishes: bool) -> None:
        """Set whether jobs, including running ones, finish without a reconciler.  Do not block."""


@runtime_checkable
class KeepsNodes(Protocol):
    """Optional: a provider whose nodes the next process of a run can take over.

    Its listings have digests.  Its `start_bootstrap` attaches to a command that runs already, and
    reports its stage and its join again; one that was started with another `boot` is reported lost.
    """

    @property
    def unattended(self) -> timedelta:
        """Return how long the provider's nodes keep running without a reconciler."""

    def expect(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec | None, lease_id: str | None
    ) -> None:
        """Register an attempt of an earlier reconciler.  This precedes every other call for it.

        Its node may be running, so a machine that does not answer must not count as absent.
        Without a `lease_id` no command was started.  Return at once.
        """


@runtime_checkable
class RunsLives(Protocol):
    """Optional: a provider that runs one command after another on the same machine.  Groups with a
    `Lifecycle` need it, and their sessions have a `life`.

    The machine keeps a record of its latest life: number, `life_digest` and end.  The record must
    outlast the reconciler, and is written before the command starts and before its end is reported.
    `start_bootstrap` compares the session with it:

    - A higher number: end what is left of earlier lives, and start the command in the same folder.
    - Otherwise, with the same digest: attach, or report the recorded end.  If the life has begun,
      does not run and left no result, its cause is LOST.  No life ever runs twice.
    - Otherwise: report an end with the cause OUTDATED.

    Report every end of a life as `CommandEnded`, and never as a failed bootstrap or a lost node:
    those give up the machine.  A ready life joins by a report, not with the ticket.  A lease with a
    record is listed as live, and nothing but `destroy_lease` removes it.
    """

    def stop_command(
        self, identity: AttemptIdentity, lease: LeaseFacts, life: int
    ) -> LifeEnd | None:
        """End every process of the node, keep its files, and return once they have ended.

        No life up to this number may start afterwards.  This process may never have had a session
        there.  Answer how the latest life has ended; None if there was none, or nobody can tell.
        """


@runtime_checkable
class LendsMachines(Protocol):
    """Optional: a `RunsLives` whose machines take one task after another.  `reuse` needs it.

    The machine belongs to a node of the group's pool, which has run the `setup` there.  While a
    task is assigned to the machine, no call comes for that node, unless the machine is spoiled.

    All other methods work for the task as if the machine were its own, and its lease is listed
    while the machine is.  Its lives have their own record, and run in the folder of the setup.
    `destroy_lease` leaves that folder as the setup has left it, or raises `MachineSpoiled`.  It
    answers True once the machine is gone.  Until then the machine is listed with the `turn`, also
    by a later process.
    """

    def lend(self, identity: AttemptIdentity, place: Place, spec: LogicalNodeSpec) -> None:
        """Assign a pool machine to a task, without blocking.

        This is called again after a takeover, in place of `expect`.
        """


@runtime_checkable
class HearsAmendments(Protocol):
    """Optional: a provider that must learn of changed `outputs` or `fetch_timeout` of a node."""

    def amend_lifecycle(self, identity: AttemptIdentity, lifecycle: Lifecycle) -> None:
        """Apply a changed lifecycle to the attempt, even if its command is running or starting.

        Return at once: this may run beside any other call.
        """


@runtime_checkable
class FetchesOutputs(Protocol):
    """Optional: a provider that copies a node's files to the reconciler.  `outputs` needs it."""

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
    """A held lock."""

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
        """Return the runs that have machines with this user's mark.  Raise if you cannot tell."""


class Wait(Struct, frozen=True, gc=False):
    """What a node waits for, as only its provider knows it."""

    what: str
    """The text that follows "waits for" in the node's status."""
    seconds: float | None = None
    """The longest remaining wait.  None means the reconciler's own limit, and infinity no limit."""
    unreachable: bool = False
    """Whether the node's machine does not answer, so that it is unknown if the node still runs."""
    in_line: bool = False
    """Whether the node waits for capacity that others use.  Its timeline shows that as queued."""
    kind: WaitKind | None = None
    """The code of the wait.  With None it is derived from the text in `what`, or else is OTHER."""
    starts_alone: bool = False
    """Whether the command starts when this wait ends, even if no reconciler is running."""
    obstacle: str = ""
    """Why the machine cannot start, for a NEVER_STARTS wait that no failing call can explain."""


def scheduler_wait(what: str, kind: WaitKind | None, *, unreachable: bool = False) -> Wait:
    """Build a `Wait` for a scheduler.  `kind` is QUEUE or SCHEDULER, or `Machine.wait_kind`."""
    return Wait(f"the scheduler: {what}", unreachable=unreachable, kind=kind)


class Notices(Protocol):
    """Shows a provider's texts to people.  For any thread; never blocks.  It masks no secret."""

    def warn(self, topic: str, text: str | None) -> None:
        """Show a warning until the topic gets another text, or None."""

    def progress(self, text: str) -> None:
        """Print one line about slow work, or about the end of a fault."""

    def waits(self, identity: AttemptIdentity, wait: Wait | None) -> None:
        """Show what the node waits for in its status, until another wait or None replaces it."""


@runtime_checkable
class HearsLosses(Protocol):
    """Optional: a `Notices` that accepts reports of machines lost before their node started."""

    def lost(self, identity: AttemptIdentity, reason: str) -> None:
        """Report the loss of a machine on which nothing has been started yet."""


class NoNotices:
    """A `Notices` that discards everything, for a provider that no cluster uses yet."""

    def warn(self, topic: str, text: str | None) -> None:
        """Discard the warning."""

    def progress(self, text: str) -> None:
        """Discard the progress line."""

    def waits(self, identity: AttemptIdentity, wait: Wait | None) -> None:
        """Discard the wait."""


@runtime_checkable
class GivesNotices(Protocol):
    """Optional: a provider that reports warnings, progress and waits between calls."""

    def send_notices_to(self, notices: Notices) -> None:
        """Send all future notices to this object, and repeat the current warnings.

        This is called once, after the first listing.
        """


class Mailbox(Protocol):
    """Accepts messages for an actor."""

    def tell(self, message: object) -> None:
        """Put the message into the mailbox and return.  Never blocks, never raises."""


class Behaviour(Protocol):
    """What an actor does with a message.

    `actors/` calls it, on a thread or in a stepped test.  It catches exceptions, and reports when
    the actor dies.
    """

    def handle(self, message: object) -> None:
        """Handle one message."""


class Spawner(Protocol):
    """Starts actors.  `actors/` has one with threads, and a stepped one without."""

    def spawn(self, name: str, behaviour: Behaviour, died: Callable[[str], None]) -> "ActorHandle":
        """Start an actor.  `died(reason)` is called if it ends other than by `stop`."""


class ActorHandle(Mailbox, Protocol):
    """A started actor."""

    def stop(self) -> None:
        """End the actor after the messages that it already has.  Returns at once."""
