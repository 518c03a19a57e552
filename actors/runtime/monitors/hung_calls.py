"""Shows a warning while provider calls do not return, or get no thread.

A call counts as hung when two clocks agree.  The driver must have timed it out, which does not
happen while its files are being copied.  And it must have missed a deadline of the watchdog, which
does not count the time in which the process is suspended.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from msgspec import Struct

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.system.text import one_line
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.decider.allowances import extra_stop_timeout
from cluster_reconciler.decider.standstill import SUSPENSION_THRESHOLD
from cluster_reconciler.decider.state import (
    DESTROYED,
    disk_survives_power_off,
    has_unfetched_outputs,
    has_unread_result,
    lifecycle_of,
)
from cluster_reconciler.decider.stop_order import STOPS
from cluster_reconciler.executors import Executors
from cluster_reconciler.executors.operations.provisioner import Provisioner
from cluster_reconciler.executors.support.background import (
    RESTART,
    BackgroundRunner,
    Deadline,
    no_thread_text,
)
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.executors.support.watchdog import TICK_S
from cluster_reconciler.messages import (
    AttemptIdentity,
    DestroyLease,
    FetchOutputs,
    NodeManagerCommand,
    OperationId,
    kind_of,
)
from cluster_reconciler.messages.money import dollars
from cluster_reconciler.messages.phrases import OPERATIONS

NAMED_MAX = 3
"""How many of a provider's hung calls its warning names."""


class _Call(Struct, eq=False):
    """A provider call that is running."""

    provisioner: Provisioner
    command: NodeManagerCommand
    operation: OperationId | None
    """The operation for which the driver was waiting when the call began."""
    is_announced: bool = False
    """Whether an event has said that a destroy overtakes the call."""


class HungCallMonitor:
    """Times the provider calls of all nodes, and keeps one warning for each provider.

    It is thread-safe, and has a thread only while a call is late.
    """

    def __init__(
        self, view: DriverView, executors: Executors, background: BackgroundRunner
    ) -> None:
        self._view, self._executors, self._warn = view, executors, background.warn
        self._calls: dict[Deadline, _Call] = {}
        self._warned: set[str] = set()
        self._loop = background.repeat(
            "the check for hung provider calls",
            self._update_warnings,
            thread="hung-calls",
            after=None,
        )
        self._deadlines = background.separate(lambda _topic, _text: self._loop.wake())
        executors.is_timeout_punctual = self._is_timeout_punctual
        executors.report_spawn = self._report_spawn
        self._lacks_thread = False

    def close(self) -> None:
        """Stop timing calls."""
        self._deadlines.close()
        self._loop.stop()

    @contextmanager
    def watch(self, provisioner: Provisioner, command: NodeManagerCommand) -> Iterator[None]:
        """Time the block, in which the executor's thread runs `command`."""
        node, limit = self._node_of(provisioner.identity), self._view.retry.operation_timeout
        limit_s = max(limit.total_seconds(), TICK_S)
        if node and type(command) in STOPS:
            limit_s += extra_stop_timeout(node).total_seconds()
        elif node and type(command) is FetchOutputs:
            limit_s = max(limit_s, lifecycle_of(node).fetch_timeout.total_seconds())
        if node and type(command) is DestroyLease:
            self._announce_overtaking(provisioner, node)
        operation = node.pending.id if node and node.pending else None
        call = _Call(provisioner, command, operation)
        # Give each call its own name, so that each missed deadline wakes the loop.
        deadline = self._deadlines.timed(str(id(call)), limit_s)
        self._calls[deadline] = call
        try:
            with deadline:
                yield
        finally:
            del self._calls[deadline]

    def _report_spawn(self, error: Exception | None) -> None:
        """Warn that a call got no thread, or end that warning if `error` is None."""
        if error or self._lacks_thread:
            self._lacks_thread = error is not None
            self._warn("thread of a call", no_thread_text("a provider call") if error else None)

    def _announce_overtaking(self, provisioner: Provisioner, node: ManagedNode) -> None:
        """Publish a warning if the destroy that begins now overtakes a call.

        The machine may be gone before the lasting warning about that call would appear.
        """
        calls = self._calls.copy().values()
        hung = [call for call in calls if call.provisioner is provisioner]
        if hung and not hung[-1].is_announced:
            hung[-1].is_announced = True
            topic = f"overtaken call of {provisioner.identity}"
            cause = _describe_calls(provisioner.provider.kind, [(hung[-1], node)])
            self._warn(topic, f"{cause}; the provider is now asked to destroy the machine anyway")
            self._warn(topic, None)

    def _node_of(self, identity: AttemptIdentity) -> ManagedNode | None:
        """Return the attempt's node, or None if the attempt is over."""
        node = self._view.node(identity.node)
        if node is None or node.attempt != identity.attempt or node.record.stage is DESTROYED:
            return None
        return node

    def _is_timeout_punctual(self, identity: AttemptIdentity) -> bool:
        """Return False if the driver finds the node's call long overdue, as after a suspension."""
        node = self._node_of(identity)
        pending = node.pending if node else None
        return pending is None or self._view.now - pending.deadline <= SUSPENSION_THRESHOLD

    def _update_warnings(self) -> float | None:
        """Set or clear each provider's warning, and return the pause if a call is still late."""
        hung: dict[str, list[tuple[_Call, ManagedNode]]] = defaultdict(list)
        kinds, is_any_late = set[str](), False
        for deadline, call in self._calls.copy().items():
            kind = call.provisioner.provider.kind
            kinds.add(kind)
            if deadline.is_missed and (node := self._node_of(call.provisioner.identity)):
                is_any_late = True
                if node.pending is None or node.pending.id != call.operation:
                    hung[kind].append((call, node))
        texts = {name: text for name in kinds if (text := self._executors.why_no_machines(name))}
        texts |= {name: _warning_text(name, calls) for name, calls in hung.items()}
        for name in self._warned | texts.keys():
            self._warn(f"hung calls of {name}", texts.get(name))
        self._warned = set(texts)
        return TICK_S if is_any_late or texts else None


def _warning_text(kind: str, hung: Sequence[tuple[_Call, ManagedNode]]) -> str:
    """Name the first of a provider's hung calls, and say what becomes of the machines."""
    # An attempt has several hung calls if its destroys hang too.  Name only the latest.
    calls = [*{node.attempt: (call, node) for call, node in hung}.values()]
    cause = _describe_calls(kind, calls)
    held = [node for call, node in calls if not _is_destroyed_anyway(call, node)]
    if not held:
        effect = "the machine of a node that fails or is removed is destroyed anyway"
        if any(type(call.command) is FetchOutputs for call, _ in calls):
            effect += ", with the outputs that have not arrived"
        return f"{cause}; {effect}"
    effect = "a machine may stay until its call returns"
    if not any(node.record.lease for node in held):
        effect = "a machine may have been made, and would stay until its call returns"
    if rate := sum(node.bill.rate for node in held if node.bill):
        effect += f", which costs {dollars(rate)} an hour{' in total' if len(held) > 1 else ''}"
    return f"{cause}; {effect}; {RESTART}, or destroy the machine at the provider yourself"


def _describe_calls(kind: str, calls: Sequence[tuple[_Call, ManagedNode]]) -> str:
    """Say that the provider has not answered these calls, and name the first few."""
    names = []
    for call, node in calls:
        lease = node.record.lease
        machine = f" on machine {one_line(lease.lease_id)}" if lease else ""
        phrase = OPERATIONS[kind_of(call.command)]
        names.append(f"{node.record.logical_node_id}{machine} ({phrase})")
    what = "a call" if len(calls) == 1 else f"{len(calls)} calls"
    return f"provider {kind} has not answered {what} in time: {join_first_few(names, NAMED_MAX)}"


def _is_destroyed_anyway(call: _Call, node: ManagedNode) -> bool:
    """Return whether the node's machine can be expected to go although the call hangs."""
    holds_work = node.life is not None and (has_unread_result(node) or has_unfetched_outputs(node))
    if type(call.command) is DestroyLease or (holds_work and disk_survives_power_off(node)):
        return False
    return call.provisioner.may_overtake(call.command)
