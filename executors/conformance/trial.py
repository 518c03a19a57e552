"""The steps that laws are written in.  A trial remembers all that it makes, for the cleanup."""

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
from cluster_reconciler.executors.conformance.calls import Call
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
    """A machine of an attempt, and what is to run on it."""

    identity: AttemptIdentity
    facts: LeaseFacts
    boot: BootSpec = BOOT

    def running(self, command: str, **fields: object) -> "Lease":
        """Return a copy of the lease with another command, for the machine's next life."""
        return replace(self, boot=replace(self.boot, start_swactor_command=command, **fields))


class Trial:
    """One check of one law.  Each step raises LawBroken if it fails."""

    def __init__(self, subject: Subject) -> None:
        self.subject = subject
        # Both are random, so that no machine of a real run is taken for ours.
        self.run = RunId(10**9 + secrets.randbelow(10**9))
        self.word = f"law{secrets.token_hex(4)}"
        self.identities: set[AttemptIdentity] = set()
        self.orders: list[tuple[AttemptIdentity, Call]] = []
        self.destroyed: set[tuple[AttemptIdentity, str]] = set()
        self.nodes: list[Node] = []
        self.lives: dict[AttemptIdentity, tuple[Lease, int]] = {}
        """The latest life that was started on each machine."""
        self.made = subject.make()
        """The first `Provider` or `Machines` object, exactly as the fixture created it."""
        self.provider = _as_provider(self.made)
        """The provider object that currently gets the trial's calls."""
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
        """Skip the law unless the provider lists this in `boot_options`."""
        need(name in self.can.boot_options, f"has no {name} in boot_options")

    def need_lasting_nodes(self) -> None:
        """Skip the law unless nodes outlive their provider."""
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
            Call(self.subject, "close", old.close).answer()

    def take_over(self, lease: Lease) -> None:
        """Simulate a takeover: close the provider, and tell a new one to expect this machine."""
        self.use_new_object(close_old=True)
        if self.can.takeover is not None:
            spec = self.spec(lease.identity, lease.boot)
            self.call("expect", lease.identity, spec, lease.facts.lease_id)

    def reworded(self, text: str) -> str:
        """Translate `Provider` method names in a message if the subject is a `Machines`."""
        if not hasattr(self.made, "create_lease"):
            for ours, theirs in _FOR_MACHINES.items():
                text = re.sub(ours, theirs, text)
        return text

    def begin(self, method: str, *arguments: object) -> Call:
        """Call the provider, without waiting."""
        provider = self.provider
        return Call(self.subject, method, lambda: getattr(provider, method)(*arguments))

    def call(self, method: str, *arguments: object) -> Any:  # noqa: ANN401  as the method answers
        """Call the provider."""
        return self.begin(method, *arguments).answer()

    def until(self, look: Callable[[], T | None], otherwise: str, limit: float | None = None) -> T:
        """Poll `look` and return its first true value, or raise LawBroken with `otherwise`.

        The wait fails only after a poll that began after the time limit.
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
        """Return an attempt identity for this trial.  `run` is an offset from its first run id."""
        name = LogicalNodeId(self.word + node)
        identity = AttemptIdentity(RunId(self.run + run), name, NodeAttemptId(attempt))
        self.identities.add(identity)
        return identity

    def spec(self, identity: AttemptIdentity, boot: BootSpec) -> LogicalNodeSpec:
        """Build the node spec with which the attempt's machine is created."""
        return LogicalNodeSpec(
            identity.run_id,
            identity.node,
            NodeGroupId(identity.node.rpartition("-")[0]),
            RoleId("worker"),
            ProviderKind(self.provider.kind),
            self.subject.shape,
            boot,
        )

    def order(self, identity: AttemptIdentity, boot: BootSpec = BOOT) -> Call:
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
        """Wait until `find_lease` finds a machine for the attempt."""
        missed = f"find_lease does not find the machine {lease.facts.lease_id}"
        created = self.until(lambda: self.call("find_lease", lease.identity), missed + self._hint)
        return cast("LeaseFacts", created.lease)

    def entries(self, identity: AttemptIdentity) -> list[ListedLease]:
        """Return the entries for this attempt in the provider's current listing."""
        listing = self.call("list_leases", identity.run_id)
        return [entry for entry in listing if entry.identity == identity]

    def listed(self, lease: Lease) -> ListedLease:
        """Wait until the attempt is listed."""
        missed = f"list_leases does not show the machine {lease.facts.lease_id} as {lease.identity}"
        return self.until(lambda: self.entries(lease.identity), missed + self._hint)[0]

    def endpoint(self, lease: Lease) -> Endpoint:
        """Wait until the machine can be reached."""

        def look() -> Endpoint | None:
            answer = self.call("lookup_endpoint", lease.identity, lease.facts)
            return getattr(answer, "endpoint", None)

        return self.until(look, f"lookup_endpoint gives no endpoint of {lease.facts.lease_id}")

    def destroy(self, lease: Lease) -> None:
        """Ask until the provider says that the machine is gone."""
        self.until(
            lambda: self.call("destroy_lease", lease.identity, lease.facts.handle),
            f"destroy_lease keeps answering False for {lease.facts.lease_id}",
        )
        self.destroyed.add((lease.identity, lease.facts.lease_id))

    def unlisted(self, lease: Lease, limit: float | None = None) -> None:
        """Wait until a destroyed machine has left the listing."""
        stays = f"destroy_lease answered True, but {lease.facts.lease_id} is still listed"
        self.until(lambda: not self.entries(lease.identity), stays, limit)

    def boot(self, command: str, **fields: object) -> BootSpec:
        """Return a `BootSpec` for the command, or skip the law if the provider runs no commands."""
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
        """Start a session.  `env` has the values of the secrets."""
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
        """Make a machine and start a session on it."""
        return self.start(self.machine(boot=boot))

    def joined(self, node: Node) -> None:
        """Wait until the node has joined."""
        self.until(
            lambda: node.joins() or node.ends(),
            "the node has not joined, neither with its ticket nor by a report of SwactorJoined",
        )
        require(node.joins(), f"the session has ended before the node joined: {node}")

    def hand_over(self, node: Node) -> None:
        """Wait until the node has joined, and tell the provider."""
        self.joined(node)
        self.call("accept_convergence", node.identity, node.session, node.joins()[0].swactor_id)

    def ended(self, node: Node, otherwise: str = "the end of the session is not reported") -> None:
        """Look for the session until its end is reported."""

        def look() -> bool:
            self.call("find_bootstrap", node.identity)
            return bool(node.ends())

        self.until(look, otherwise)

    def exited(self, boot: BootSpec, env: dict[str, str] | None = None) -> tuple[Lease, Node]:
        """Run a command to its end.  Skips the law unless an exit code is reported."""
        with suppress(LawBroken):  # Other laws name that fault, and may be skipped on purpose.
            lease = self.machine(boot=boot)
            self.ended(node := self.start(lease, env))
            if node.exit_codes() - {None}:
                return lease, node
        raise SkipTest("the provider reports no exit_code, which is optional")

    def cancel(self, node: Node) -> None:
        """Cancel the session."""
        self.call("cancel_bootstrap", node.identity, node.session)

    def stop(self, lease: Lease, life: int) -> LifeEnd | None:
        """Stop the machine's lives up to this one."""
        return cast("LifeEnd | None", self.call("stop_command", lease.identity, lease.facts, life))

    def line_of(self, node: Node, start: str) -> str:
        """Wait for a line with this start, and return its rest."""
        missed = f"output has not got the line {start!r} that the command prints"
        return self.until(lambda: node.printed(start), missed)[0].removeprefix(start)

    def child_command(self) -> str:
        """Return a command that starts a child process with a recognisable command line."""
        # The shell removes the quotes, so only the child has the whole word in its command line.
        return f"/bin/sh -c 'echo started && {STAY} && :' {self.word}'-child' & wait"

    def child_runs(self) -> bool:
        """Return whether the child of `child_command` runs."""
        return self.subject.has_process(f"{self.word}-child")

    def need_visible_child(self) -> None:
        """Skip the law unless the running child of `child_command` is visible from here."""
        if not self.child_runs():
            advice = "give Subject a has_process"
            raise SkipTest(f"the node's processes cannot be seen from here; {advice}")

    def machine_for_lives(self, command: str, lifecycle: Lifecycle | None = None) -> Lease:
        """Make a machine for a group with a lifecycle."""
        need(self.can.lives is not None, "is no RunsLives")
        return self.machine(boot=self.boot(command, lifecycle=lifecycle or Lifecycle()))

    def end_of(self, node: Node) -> LifeEnd:
        """Wait for the end of the session's life."""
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
        """Start a life, wait for its end, and stop it, as the reconciler does."""
        end = self.end_of(self.start(lease, env, life=LifeSpec(number)))
        self.stop(lease, number)
        return end

    def require_stopped(self, lease: Lease) -> None:
        """Start life 1 and stop it.  It must count as stopped, however its command exits."""
        self.line_of(self.start(lease, life=LifeSpec(1)), "started")
        end = self.stop(lease, 1) or self.end_of(self.start(lease, life=LifeSpec(1)))
        require(
            (end.cause, end.exit_code) == (EndCause.STOPPED, None),
            f"expected the cause STOPPED without an exit_code, found {end}",
        )


def need(is_there: bool, otherwise: str) -> None:
    """Skip the law unless the provider has the optional feature that it needs."""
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
