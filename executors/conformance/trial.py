"""The building blocks of conformance tests.  A `Trial` tracks what it creates, for cleanup."""

import re
import secrets
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any, cast
from unittest import SkipTest

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.conformance.calls import TimedCall
from cluster_reconciler.executors.conformance.node import NodeRecorder
from cluster_reconciler.executors.conformance.subject import LawBroken, Subject, require
from cluster_reconciler.executors.machines import Machines
from cluster_reconciler.executors.operations.checked_provider import WrongType, check_type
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

SLEEP_COMMAND = "sleep 900"
"""A command that keeps a node running.  It ends by itself, in case a provider leaks it."""
BOOT = BootSpec(start_swactor_command=SLEEP_COMMAND, stop_time=timedelta(milliseconds=500))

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

    def with_command(self, command: str, **fields: object) -> Lease:
        """Return a copy of this machine's description that runs `command` at its next start."""
        return replace(self, boot=replace(self.boot, start_swactor_command=command, **fields))


class Trial:
    """The state and helper methods for one conformance check of a provider.

    It remembers what must be cleaned up afterwards.  A helper that fails raises LawBroken.
    """

    def __init__(self, subject: Subject) -> None:
        self.subject = subject
        # Use a random run id and name prefix, so that no real run's machine is mistaken for a
        # test's.
        self.run = RunId(10**9 + secrets.randbelow(10**9))
        self.word = f"law{secrets.token_hex(4)}"
        self.identities: set[AttemptIdentity] = set()
        self.orders: list[tuple[AttemptIdentity, TimedCall]] = []
        self.destroyed: set[tuple[AttemptIdentity, str]] = set()
        self.nodes: list[NodeRecorder] = []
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
    def capabilities(self) -> Capabilities:
        """Return the optional features that the provider supports."""
        return Capabilities.of(self.provider)

    def skip_without_option(self, name: str) -> None:
        """Skip the conformance check unless the provider lists `name` in its `boot_options`."""
        skip_unless(name in self.capabilities.boot_options, f"has no {name} in boot_options")

    def skip_unless_nodes_survive_close(self) -> None:
        """Skip the conformance check unless nodes keep running after their provider is closed."""
        if self.capabilities.takeover is None or not self.capabilities.takeover.unattended:
            advice = "create the provider with an `unattended` of a minute"
            raise SkipTest(
                f"this check needs nodes that keep running after the provider is closed; {advice}"
            )

    def use_new_provider(self, *, close_old: bool = False) -> None:
        """Switch to a new provider object, to simulate another reconciler process."""
        made = self.subject.make()
        if made is self.made:
            raise SkipTest(
                "check skipped: requires a second provider object; make the fixture return a "
                "factory function"
            )
        old, self.provider = self.provider, _as_provider(made)
        self.open.append(self.provider)
        if close_old:
            self.closed.append(self.open.pop(-2))
            TimedCall(self.subject, "close", old.close).wait_for_result()

    def take_over(self, lease: Lease) -> None:
        """Simulate a reconciler restart: close the provider, create a new one, and register this
        existing machine with it.
        """
        self.use_new_provider(close_old=True)
        if self.capabilities.takeover is not None:
            spec = self.node_spec(lease.identity, lease.boot)
            self.call("expect", lease.identity, spec, lease.facts.lease_id)

    def translate_method_names(self, text: str) -> str:
        """Translate the method names in a failure message into those that the plug-in's author
        knows.

        Messages are written for the `Provider` interface.  If the plug-in implements the simpler
        `Machines` interface instead, `create_lease` becomes `create`, and so on.
        """
        if not hasattr(self.made, "create_lease"):
            for ours, theirs in _FOR_MACHINES.items():
                text = re.sub(ours, theirs, text)
        return text

    def start_call(self, method: str, *arguments: object) -> TimedCall:
        """Start a call of the provider's `method` on another thread, and return its handle."""
        provider = self.provider
        return TimedCall(self.subject, method, lambda: getattr(provider, method)(*arguments))

    def call(self, method: str, *arguments: object) -> Any:  # noqa: ANN401  as the method answers
        """Call the provider's `method`, and return its result.  Raise LawBroken if it fails."""
        return self.start_call(method, *arguments).wait_for_result()

    def poll_until[T](
        self, probe: Callable[[], T | None], otherwise: str, limit: float | None = None
    ) -> T:
        """Call `probe` until it returns a true value, and return that value.

        After `limit` seconds, try once more and then raise LawBroken with the message `otherwise`.
        """
        limit = self.settle + self.subject.time_limit if limit is None else limit
        began = self.subject.now()
        while True:
            waited = self.subject.now() - began
            if answer := probe():
                return answer
            if waited >= limit:
                heard = f"; {self.nodes[-1]}" if self.nodes else ""
                raise LawBroken(f"{otherwise} (waited {waited:.1f} s{heard})")
            # Poll less and less often, because cloud APIs limit the rate of calls.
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

    def node_spec(self, identity: AttemptIdentity, boot: BootSpec) -> LogicalNodeSpec:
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

    def start_create(self, identity: AttemptIdentity, boot: BootSpec = BOOT) -> TimedCall:
        """Start a `create_lease` call without waiting, and remember it for the cleanup."""
        call = self.start_call("create_lease", identity, self.node_spec(identity, boot))
        self.orders.append((identity, call))
        return call

    def create(self, identity: AttemptIdentity | None = None, boot: BootSpec = BOOT) -> Lease:
        """Create a machine, without waiting for it to appear in listings."""
        identity = identity or self.identity()
        facts = self.start_create(identity, boot).wait_for_result().lease
        # Remove this id from `destroyed`.  The provider may reuse the ids of destroyed machines,
        # and the cleanup would then skip the new machine.
        self.destroyed.discard((identity, facts.lease_id))
        return Lease(identity, facts, boot)

    def create_and_find(
        self, identity: AttemptIdentity | None = None, boot: BootSpec = BOOT
    ) -> Lease:
        """Create a machine, and wait until `find_lease` finds it."""
        lease = self.create(identity, boot)
        self.wait_until_found(lease)
        return lease

    def wait_until_found(self, lease: Lease) -> LeaseFacts:
        """Poll the provider's `find_lease` until it finds the machine `lease`, and return its
        details.
        """
        missed = f"find_lease does not find the machine {lease.facts.lease_id}"
        created = self.poll_until(
            lambda: self.call("find_lease", lease.identity), missed + self._hint
        )
        return cast("LeaseFacts", created.lease)

    def listed_leases(self, identity: AttemptIdentity) -> list[ListedLease]:
        """List the provider's machines, and return those that belong to `identity`."""
        listing = self.call("list_leases", identity.run_id)
        return [entry for entry in listing if entry.identity == identity]

    def wait_until_listed(self, lease: Lease) -> ListedLease:
        """Wait until the provider lists this machine, and return its entry."""
        missed = f"list_leases does not show the machine {lease.facts.lease_id} as {lease.identity}"
        return self.poll_until(lambda: self.listed_leases(lease.identity), missed + self._hint)[0]

    def wait_for_endpoint(self, lease: Lease) -> Endpoint:
        """Wait until the machine can be reached."""

        def poll_endpoint() -> Endpoint | None:
            answer = self.call("lookup_endpoint", lease.identity, lease.facts)
            return getattr(answer, "endpoint", None)

        return self.poll_until(
            poll_endpoint, f"lookup_endpoint gives no endpoint of {lease.facts.lease_id}"
        )

    def destroy(self, lease: Lease) -> None:
        """Request the machine's destruction until the provider confirms that it is gone."""
        self.poll_until(
            lambda: self.call("destroy_lease", lease.identity, lease.facts.handle),
            f"destroy_lease keeps answering False for {lease.facts.lease_id}",
        )
        self.destroyed.add((lease.identity, lease.facts.lease_id))

    def wait_until_unlisted(self, lease: Lease, limit: float | None = None) -> None:
        """Wait until the provider no longer lists a destroyed machine."""
        stays = f"destroy_lease answered True, but {lease.facts.lease_id} is still listed"
        self.poll_until(lambda: not self.listed_leases(lease.identity), stays, limit)

    def boot_spec_or_skip(self, command: str, **fields: object) -> BootSpec:
        """Return the start settings for running `command`.  Skip the conformance check if the
        provider cannot run commands.
        """
        if not self.subject.runs_commands:
            raise SkipTest("check skipped: the provider does not support running commands")
        return replace(BOOT, start_swactor_command=command, **fields)

    def start(
        self,
        lease: Lease,
        env: dict[str, str] | None = None,
        endpoint: Endpoint | None = None,
        life: LifeSpec | None = None,
    ) -> NodeRecorder:
        """Ask the provider to start the configured command on the machine `lease`.

        Return an object that collects the command's output and status reports.  `env` has
        additional environment variables, such as secrets.
        """
        identity, endpoint = lease.identity, endpoint or self.wait_for_endpoint(lease)
        session = BootstrapSessionId(7 + len(self.nodes))
        node = NodeRecorder(
            identity, session, {**lease.boot.env, **(env or {})}, self.subject.swarm_host
        )
        self.nodes.append(node)
        join = SwarmJoinSpec(node.context.ticket.address, "", identity.node)
        where = identity.run_id, identity.node, lease.facts.lease_id, endpoint
        spec = BootstrapSessionSpec(*where, lease.boot, join, life=life)
        if life is not None:
            self.lives[identity] = lease, life.number
        self.call("start_bootstrap", spec, node.context)
        return node

    def start_new_node(self, boot: BootSpec = BOOT) -> NodeRecorder:
        """Create a machine, start the command of `boot` on it, and return the recorder of its
        reports and output.
        """
        return self.start(self.create_and_find(boot=boot))

    def wait_until_joined(self, node: NodeRecorder) -> None:
        """Wait until the node has joined the cluster.  Raise LawBroken if it ends before that."""
        self.poll_until(
            lambda: node.join_reports() or node.end_reports(),
            "the node has not joined, neither with its ticket nor by a report of SwactorJoined",
        )
        require(node.join_reports(), f"the session has ended before the node joined: {node}")

    def hand_over(self, node: NodeRecorder) -> None:
        """Wait until the node has joined the cluster, and then notify the provider of that."""
        self.wait_until_joined(node)
        self.call(
            "accept_convergence", node.identity, node.session, node.join_reports()[0].swactor_id
        )

    def wait_until_ended(
        self, node: NodeRecorder, otherwise: str = "the end of the session is not reported"
    ) -> None:
        """Poll the provider until it reports that the node has ended.  On a timeout, fail the check
        with the message `otherwise`.
        """

        def has_ended() -> bool:
            self.call("find_bootstrap", node.identity)
            return bool(node.end_reports())

        self.poll_until(has_ended, otherwise)

    def run_until_exit(
        self, boot: BootSpec, env: dict[str, str] | None = None
    ) -> tuple[Lease, NodeRecorder]:
        """Run a command on a new machine until it exits.  Skip the conformance check if the
        provider reports no exit code.
        """
        # If the command cannot be run at all, skip this check instead of failing it.  Other checks
        # cover that failure, and the user may have disabled them on purpose.
        with suppress(LawBroken):
            lease = self.create_and_find(boot=boot)
            self.wait_until_ended(node := self.start(lease, env))
            if node.exit_codes() - {None}:
                return lease, node
        raise SkipTest("optional check skipped: the provider reports no exit_code")

    def cancel(self, node: NodeRecorder) -> None:
        """Ask the provider to cancel the node's startup, which ends its processes."""
        self.call("cancel_bootstrap", node.identity, node.session)

    def stop(self, lease: Lease, life: int) -> LifeEnd | None:
        """Ask the provider to stop the command on the machine `lease`, and return how it ended, if
        known.

        The starts of a command on one machine are numbered.  The request applies to start number
        `life` and all earlier ones.
        """
        return cast("LifeEnd | None", self.call("stop_command", lease.identity, lease.facts, life))

    def wait_for_line(self, node: NodeRecorder, start: str) -> str:
        """Wait until the node prints a line that begins with `start`, and return the rest of it."""
        missed = f"output has not got the line {start!r} that the command prints"
        return self.poll_until(lambda: node.printed_lines(start), missed)[0].removeprefix(start)

    def child_command(self) -> str:
        """Return a command that starts a child process with a recognisable command line."""
        # `is_child_running` searches command lines for WORD-child.  The quotes split that text in
        # the parent's command line, so only the child matches.
        return f"/bin/sh -c 'echo started && {SLEEP_COMMAND} && :' {self.word}'-child' & wait"

    def is_child_running(self) -> bool:
        """Return whether the child process started by `child_command()` is still running."""
        return self.subject.has_process(f"{self.word}-child")

    def skip_unless_child_visible(self) -> None:
        """Skip the conformance check unless it can see the child process that `child_command()` has
        started on the node's machine.
        """
        if not self.is_child_running():
            raise SkipTest(
                "check skipped: cannot see the node's processes; pass `Subject` a `has_process` "
                "function that searches the node's machine"
            )

    def create_reusable_machine(self, command: str, lifecycle: Lifecycle | None = None) -> Lease:
        """Create a machine on which commands can be started repeatedly.  Skip the conformance check
        if the provider does not support that.
        """
        skip_unless(self.capabilities.lives is not None, "does not implement RunsLives")
        return self.create_and_find(
            boot=self.boot_spec_or_skip(command, lifecycle=lifecycle or Lifecycle())
        )

    def wait_for_life_end(self, node: NodeRecorder) -> LifeEnd:
        """Wait until the provider reports that the node's command has ended, and return how."""
        self.poll_until(node.end_reports, "the end of the life is not reported")
        try:
            [ended, *_] = [
                cast("CommandEnded", check_type(report, CommandEnded))
                for report in node.end_reports()
            ]
        except WrongType as wrong:
            raise LawBroken(
                f"the provider sent an invalid `CommandEnded` report: {wrong}"
            ) from None
        require(ended.session_id == node.session, f"{ended} does not name session {node.session}")
        return ended.end

    def run_command_to_end(
        self, lease: Lease, number: int, env: dict[str, str] | None = None
    ) -> LifeEnd:
        """Start the command on the machine `lease`, wait for it to end, and return how it ended.

        `number` tells this start from other starts on the same machine.  Like the reconciler, this
        method also sends a stop request once the command has ended.
        """
        end = self.wait_for_life_end(self.start(lease, env, life=LifeSpec(number)))
        self.stop(lease, number)
        return end

    def check_stop_is_reported(self, lease: Lease) -> None:
        """Start the machine's command and stop it.  Fail the check unless the provider reports it
        as stopped, without an exit code.
        """
        self.wait_for_line(self.start(lease, life=LifeSpec(1)), "started")
        end = self.stop(lease, 1) or self.wait_for_life_end(self.start(lease, life=LifeSpec(1)))
        require(
            (end.cause, end.exit_code) == (EndCause.STOPPED, None),
            f"expected the cause STOPPED without an exit_code, found {end}",
        )


def skip_unless(is_there: bool, otherwise: str) -> None:
    """Skip the conformance check unless `is_there`.  `otherwise` says which optional feature the
    provider lacks.
    """
    if not is_there:
        raise SkipTest(f"optional check skipped: the provider {otherwise}")


def _as_provider(made: object) -> Provider:
    """Return the plug-in as a `Provider`, wrapping it if it implements only `Machines`."""
    if hasattr(made, "create_lease"):
        return cast("Provider", made)
    if hasattr(made, "create"):
        return MachinesProvider(cast("Machines", made), unattended=timedelta(minutes=5))
    raise TypeError(
        "the fixture must supply a `Provider`, or an object with the methods create, list, "
        f"address and destroy; found {type(made).__name__}"
    )
