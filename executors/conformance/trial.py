"""The building blocks of conformance tests.  A `Trial` tracks what it creates, for cleanup."""

import re
import secrets
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any, TypeVar, cast
from unittest import SkipTest

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.conformance.calls import TimedCall
from cluster_reconciler.executors.conformance.node import Node
from cluster_reconciler.executors.conformance.subject import LawBroken, Subject, require
from cluster_reconciler.executors.machines import Machines
from cluster_reconciler.executors.operations.checked_provider import WrongType, checked
from cluster_reconciler.executors.provider import ListedLease, Provider
from cluster_reconciler.executors.providers.remote.provider import MachinesProvider
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootSpec,
    BootstrapSessionId,
    BootstrapSessionSpec,
    CommandEnded,
    EndCause,
    Endpoint,
    LeaseFacts,
    Lifecycle,
    LifeEnd,
    LifeSpec,
    LogicalNodeId,
    LogicalNodeSpec,
    NodeAttemptId,
    NodeGroupId,
    ProviderKind,
    RoleId,
    RunId,
    SwarmJoinSpec,
)

T = TypeVar("T")

STAY = "sleep 900"
"""A command that keeps a node running.  It ends by itself, in case a provider leaks it."""
BOOT = BootSpec(start_swactor_command=STAY, stop_time=timedelta(milliseconds=500))

_FOR_MACHINES = {
    r"\w+ raised ProviderError: (?=\w+\.\w+ (raised|must|has) )": "",
    r"lookup_endpoint does not answer LeaseAbsent\(\)": "address or list still knows the machine",
    "lookup_endpoint gives no endpoint of": "address gives nothing that allows a login to",
    "Without LeaseAbsent": "Otherwise",
    "create_lease": "create",
    "find_lease|list_leases": "list",
    "lookup_endpoint": "address",
    "destroy_lease": "destroy",
    "start_bootstrap": "the start of the node",
    "cancel_bootstrap": "the stop of the node",
}


class Lease(Struct, frozen=True):
    """A machine that a conformance check has created, with the command to run on it."""

    identity: AttemptIdentity
    facts: LeaseFacts
    boot: BootSpec = BOOT

    def running(self, command: str, **fields: object) -> "Lease":
        """Return a copy of this machine's description that runs `command` at its next start."""
        return replace(self, boot=replace(self.boot, start_swactor_command=command, **fields))


class Trial:
    """The context of one conformance check: helpers that call the provider, and a record of what
    must be cleaned up.  A helper that fails raises LawBroken.
    """

    def __init__(self, subject: Subject) -> None:
        self.subject = subject
        # Both are random, so that no machine of a real run is taken for ours.
        self.run = RunId(10**9 + secrets.randbelow(10**9))
        self.word = f"law{secrets.token_hex(4)}"
        self.identities: set[AttemptIdentity] = set()
        self.orders: list[tuple[AttemptIdentity, TimedCall]] = []
        self.destroyed: set[tuple[AttemptIdentity, str]] = set()
        self.nodes: list[Node] = []
        self.lives: dict[AttemptIdentity, tuple[Lease, int]] = {}
        """For each machine, its lease and the sequence number of the last command started on it."""
        self.made = subject.make()
        """The plug-in under test, as the test fixture first returned it: a `Provider` or a
        `Machines` object.
        """
        self.provider = _as_provider(self.made)
        """The provider under test.  A conformance check may replace it with a new instance, to
        simulate a restart of the reconciler.
        """
        hint = "; list must answer each machine with all the tags that create got, in any object"
        self._hint = "" if self.made is self.provider else hint
        self.open = [self.provider]
        self.closed: list[Provider] = []
        settle_time = getattr(self.provider, "settle_time", None)
        self.settle = settle_time.total_seconds() if isinstance(settle_time, timedelta) else 0

    @property
    def can(self) -> Capabilities:
        """Return the optional features that the provider supports."""
        return Capabilities.of(self.provider)

    def need_option(self, name: str) -> None:
        """Skip the conformance check unless the provider lists `name` in its `boot_options`."""
        need(name in self.can.boot_options, f"has no {name} in boot_options")

    def need_lasting_nodes(self) -> None:
        """Skip the conformance check unless nodes keep running after their provider is closed."""
        if self.can.takeover is None or not self.can.takeover.unattended:
            advice = "make it with an `unattended` of a minute"
            raise SkipTest(f"its nodes end with the provider; {advice}")

    def use_new_object(self, *, close_old: bool = False) -> None:
        """Switch to a new provider object, to simulate another reconciler process."""
        made = self.subject.make()
        if made is self.made:
            raise SkipTest("the fixture gives one object; give a function that makes new ones")
        old, self.provider = self.provider, _as_provider(made)
        self.open.append(self.provider)
        if close_old:
            self.closed.append(self.open.pop(-2))
            TimedCall(self.subject, "close", old.close).answer()

    def take_over(self, lease: Lease) -> None:
        """Simulate a reconciler restart: close the provider, create a new one, and register this
        existing machine with it.
        """
        self.use_new_object(close_old=True)
        if self.can.takeover is not None:
            spec = self.spec(lease.identity, lease.boot)
            self.call("expect", lease.identity, spec, lease.facts.lease_id)

    def reworded(self, text: str) -> str:
        """Translate the method names in a failure message into those that the plug-in's author
        knows.

        Messages are written for the `Provider` interface.  If the plug-in implements the simpler
        `Machines` interface instead, `create_lease` becomes `create`, and so on.
        """
        if not hasattr(self.made, "create_lease"):
            for ours, theirs in _FOR_MACHINES.items():
                text = re.sub(ours, theirs, text)
        return text

    def begin(self, method: str, *arguments: object) -> TimedCall:
        """Start a call of the provider's `method` on another thread, and return its handle."""
        provider = self.provider
        return TimedCall(self.subject, method, lambda: getattr(provider, method)(*arguments))

    def call(self, method: str, *arguments: object) -> Any:  # noqa: ANN401  as the method answers
        """Call the provider's `method`, and return its result.  Raise LawBroken if it fails."""
        return self.begin(method, *arguments).answer()

    def until(self, look: Callable[[], T | None], otherwise: str, limit: float | None = None) -> T:
        """Call `look` until it returns a true value, and return that value.

        After `limit` seconds, try once more and then raise LawBroken with the message `otherwise`.
        """
        limit = self.settle + self.subject.time_limit if limit is None else limit
        began = self.subject.now()
        while True:
            waited = self.subject.now() - began
            if answer := look():
                return answer
            if waited >= limit:
                heard = f"; {self.nodes[-1]}" if self.nodes else ""
                raise LawBroken(f"{otherwise} (waited {waited:.1f} s{heard})")
            # Ever slower, because services limit the rate of calls.
            self.subject.sleep(max(0.02, min(waited / 2, 5, limit - waited)))

    def identity(self, node: str = "w-0", attempt: int = 1, run: int = 0) -> AttemptIdentity:
        """Build the identity (run id, node name, attempt number) for a node in this conformance
        check.

        The name `node` gets a prefix that no other check uses.  `run` is an offset to the check's
        run id, so `run=1` gives a node of a different run.
        """
        name = LogicalNodeId(self.word + node)
        identity = AttemptIdentity(RunId(self.run + run), name, NodeAttemptId(attempt))
        self.identities.add(identity)
        return identity

    def spec(self, identity: AttemptIdentity, boot: BootSpec) -> LogicalNodeSpec:
        """Build the node configuration that the provider needs to create a test machine."""
        return LogicalNodeSpec(
            identity.run_id,
            identity.node,
            NodeGroupId(identity.node.rpartition("-")[0]),
            RoleId("worker"),
            ProviderKind(self.provider.kind),
            self.subject.shape,
            boot,
        )

    def order(self, identity: AttemptIdentity, boot: BootSpec = BOOT) -> TimedCall:
        """Start a `create_lease` call without waiting, and remember it for the cleanup."""
        call = self.begin("create_lease", identity, self.spec(identity, boot))
        self.orders.append((identity, call))
        return call

    def create(self, identity: AttemptIdentity | None = None, boot: BootSpec = BOOT) -> Lease:
        """Create a machine, without waiting for it to appear in listings."""
        identity = identity or self.identity()
        facts = self.order(identity, boot).answer().lease
        self.destroyed.discard((identity, facts.lease_id))  # An id may be used again.
        return Lease(identity, facts, boot)

    def machine(self, identity: AttemptIdentity | None = None, boot: BootSpec = BOOT) -> Lease:
        """Create a machine, and wait until `find_lease` finds it."""
        lease = self.create(identity, boot)
        self.found(lease)
        return lease

    def found(self, lease: Lease) -> LeaseFacts:
        """Poll the provider's `find_lease` until it finds the machine `lease`, and return its
        details.
        """
        missed = f"find_lease does not find the machine {lease.facts.lease_id}"
        created = self.until(lambda: self.call("find_lease", lease.identity), missed + self._hint)
        return cast("LeaseFacts", created.lease)

    def entries(self, identity: AttemptIdentity) -> list[ListedLease]:
        """List the provider's machines, and return those that belong to `identity`."""
        listing = self.call("list_leases", identity.run_id)
        return [entry for entry in listing if entry.identity == identity]

    def listed(self, lease: Lease) -> ListedLease:
        """Wait until the provider lists this machine, and return its entry."""
        missed = f"list_leases does not show the machine {lease.facts.lease_id} as {lease.identity}"
        return self.until(lambda: self.entries(lease.identity), missed + self._hint)[0]

    def endpoint(self, lease: Lease) -> Endpoint:
        """Wait until the machine can be reached."""

        def look() -> Endpoint | None:
            answer = self.call("lookup_endpoint", lease.identity, lease.facts)
            return getattr(answer, "endpoint", None)

        return self.until(look, f"lookup_endpoint gives no endpoint of {lease.facts.lease_id}")

    def destroy(self, lease: Lease) -> None:
        """Request the machine's destruction until the provider confirms that it is gone."""
        self.until(
            lambda: self.call("destroy_lease", lease.identity, lease.facts.handle),
            f"destroy_lease keeps answering False for {lease.facts.lease_id}",
        )
        self.destroyed.add((lease.identity, lease.facts.lease_id))

    def unlisted(self, lease: Lease, limit: float | None = None) -> None:
        """Wait until the provider no longer lists a destroyed machine."""
        stays = f"destroy_lease answered True, but {lease.facts.lease_id} is still listed"
        self.until(lambda: not self.entries(lease.identity), stays, limit)

    def boot(self, command: str, **fields: object) -> BootSpec:
        """Return the start settings for running `command`.  Skip the conformance check if the
        provider cannot run commands.
        """
        if not self.subject.runs_commands:
            raise SkipTest("the provider runs no commands")
        return replace(BOOT, start_swactor_command=command, **fields)

    def start(
        self,
        lease: Lease,
        env: dict[str, str] | None = None,
        endpoint: Endpoint | None = None,
        life: LifeSpec | None = None,
    ) -> Node:
        """Ask the provider to start the configured command on the machine `lease`.

        Return an object that collects the command's output and status reports.  `env` has
        additional environment variables, such as secrets.
        """
        identity, endpoint = lease.identity, endpoint or self.endpoint(lease)
        session = BootstrapSessionId(7 + len(self.nodes))
        node = Node(identity, session, {**lease.boot.env, **(env or {})}, self.subject.swarm_host)
        self.nodes.append(node)
        join = SwarmJoinSpec(node.context.ticket.address, "", identity.node)
        where = identity.run_id, identity.node, lease.facts.lease_id, endpoint
        spec = BootstrapSessionSpec(*where, lease.boot, join, life=life)
        if life is not None:
            self.lives[identity] = lease, life.number
        self.call("start_bootstrap", spec, node.context)
        return node

    def node(self, boot: BootSpec = BOOT) -> Node:
        """Create a machine, start the command of `boot` on it, and return the recorder of its
        reports and output.
        """
        return self.start(self.machine(boot=boot))

    def joined(self, node: Node) -> None:
        """Wait until the node has joined the cluster.  Raise LawBroken if it ends before that."""
        self.until(
            lambda: node.joins() or node.ends(),
            "the node has not joined, neither with its ticket nor by a report of SwactorJoined",
        )
        require(node.joins(), f"the session has ended before the node joined: {node}")

    def hand_over(self, node: Node) -> None:
        """Wait until the node has joined the cluster, and then notify the provider of that."""
        self.joined(node)
        self.call("accept_convergence", node.identity, node.session, node.joins()[0].swactor_id)

    def ended(self, node: Node, otherwise: str = "the end of the session is not reported") -> None:
        """Poll the provider until it reports that the node has ended.  On a timeout, fail the check
        with the message `otherwise`.
        """

        def look() -> bool:
            self.call("find_bootstrap", node.identity)
            return bool(node.ends())

        self.until(look, otherwise)

    def exited(self, boot: BootSpec, env: dict[str, str] | None = None) -> tuple[Lease, Node]:
        """Run a command on a new machine until it exits.  Skip the conformance check if the
        provider reports no exit code.
        """
        with suppress(LawBroken):  # Other laws name that fault, and may be skipped on purpose.
            lease = self.machine(boot=boot)
            self.ended(node := self.start(lease, env))
            if node.exit_codes() - {None}:
                return lease, node
        raise SkipTest("the provider reports no exit_code, which is optional")

    def cancel(self, node: Node) -> None:
        """Ask the provider to cancel the node's startup, which ends its processes."""
        self.call("cancel_bootstrap", node.identity, node.session)

    def stop(self, lease: Lease, life: int) -> LifeEnd | None:
        """Ask the provider to stop the command on the machine `lease`, and return how it ended, if
        known.

        The starts of a command on one machine are numbered.  The request applies to start number
        `life` and all earlier ones.
        """
        return cast("LifeEnd | None", self.call("stop_command", lease.identity, lease.facts, life))

    def line_of(self, node: Node, start: str) -> str:
        """Wait until the node prints a line that begins with `start`, and return the rest of it."""
        missed = f"output has not got the line {start!r} that the command prints"
        return self.until(lambda: node.printed(start), missed)[0].removeprefix(start)

    def child_command(self) -> str:
        """Return a command that starts a child process with a recognisable command line."""
        # The shell removes the quotes, so only the child has the whole word in its command line.
        return f"/bin/sh -c 'echo started && {STAY} && :' {self.word}'-child' & wait"

    def child_runs(self) -> bool:
        """Return whether the child process started by `child_command()` is still running."""
        return self.subject.has_process(f"{self.word}-child")

    def need_visible_child(self) -> None:
        """Skip the conformance check unless it can see the child process that `child_command()` has
        started on the node's machine.
        """
        if not self.child_runs():
            advice = "give Subject a has_process"
            raise SkipTest(f"the node's processes cannot be seen from here; {advice}")

    def machine_for_lives(self, command: str, lifecycle: Lifecycle | None = None) -> Lease:
        """Create a machine on which commands can be started repeatedly.  Skip the conformance check
        if the provider does not support that.
        """
        need(self.can.lives is not None, "is no RunsLives")
        return self.machine(boot=self.boot(command, lifecycle=lifecycle or Lifecycle()))

    def end_of(self, node: Node) -> LifeEnd:
        """Wait until the provider reports that the node's command has ended, and return how."""
        self.until(node.ends, "the end of the life is not reported")
        try:
            [ended, *_] = [
                cast("CommandEnded", checked(report, CommandEnded)) for report in node.ends()
            ]
        except WrongType as wrong:
            raise LawBroken(f"the end of a life is reported wrongly, expected {wrong}") from None
        require(ended.session_id == node.session, f"{ended} does not name session {node.session}")
        return ended.end

    def run_life(self, lease: Lease, number: int, env: dict[str, str] | None = None) -> LifeEnd:
        """Start the command on the machine `lease`, wait for it to end, and return how it ended.

        `number` tells this start from other starts on the same machine.  Like the reconciler, this
        method also sends a stop request once the command has ended.
        """
        end = self.end_of(self.start(lease, env, life=LifeSpec(number)))
        self.stop(lease, number)
        return end

    def require_stopped(self, lease: Lease) -> None:
        """Start the machine's command and stop it.  Fail the check unless the provider reports it
        as stopped, without an exit code.
        """
        self.line_of(self.start(lease, life=LifeSpec(1)), "started")
        end = self.stop(lease, 1) or self.end_of(self.start(lease, life=LifeSpec(1)))
        require(
            (end.cause, end.exit_code) == (EndCause.STOPPED, None),
            f"expected the cause STOPPED without an exit_code, found {end}",
        )


def need(is_there: bool, otherwise: str) -> None:
    """Skip the conformance check unless `is_there`.  `otherwise` says which optional feature the
    provider lacks.
    """
    if not is_there:
        raise SkipTest(f"the provider {otherwise}, which is optional")


def _as_provider(made: object) -> Provider:
    if hasattr(made, "create_lease"):
        return cast("Provider", made)
    if hasattr(made, "create"):
        return MachinesProvider(cast("Machines", made), unattended=timedelta(minutes=5))
    raise TypeError(
        f"the fixture has made a {type(made).__name__}; make a Provider, or a Machines with "
        "create, list, address and destroy"
    )
