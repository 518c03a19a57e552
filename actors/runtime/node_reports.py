"""Passes on what providers and the swarm report about nodes, with their secrets masked."""

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import cast

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.system.text import one_line
from cluster_reconciler.executors import Executors
from cluster_reconciler.executors.capabilities import capabilities_by_kind
from cluster_reconciler.executors.node.keeper.recent_output import REDRAWN
from cluster_reconciler.executors.operations.checked_provider import check_type, describe_error
from cluster_reconciler.executors.provider import (
    GAP_NUMBER,
    Provider,
    Stream,
)
from cluster_reconciler.executors.support.background import BackgroundRunner
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapSessionId,
    NodeLost,
    NodeMissing,
    NodeObservation,
    NodeObserved,
    Step,
    SwactorId,
    SwactorJoined,
)


class NodeReports:
    """Turns reports into messages for the driver.  It is thread-safe."""

    def __init__(
        self,
        providers: Sequence[Provider],
        view: DriverView,
        executors: Executors,
        tell: Callable[[NodeObserved], None],
        background: BackgroundRunner,
    ) -> None:
        self._know_exit_codes = capabilities_by_kind(providers, lambda can: can.exit_codes)
        self._view, self._executors, self._tell = view, executors, tell
        self._background = background

    def send(self, identity: AttemptIdentity, observation: NodeObservation) -> None:
        """Send the driver a report about a node, such as that it has joined or is lost."""
        self._tell(NodeObserved(identity.node, identity.attempt, observation))

    def joined(
        self, identity: AttemptIdentity, session: BootstrapSessionId, swactor: SwactorId
    ) -> None:
        """Tell the driver that a starting node has joined the swarm, and so is alive."""
        named = SwactorId(self._executors.mask_secrets(identity.attempt, str(swactor)))
        self.send(identity, SwactorJoined(session, named))

    def lost(self, identity: AttemptIdentity, reason: object, *, is_unfit: bool = False) -> None:
        """Tell the driver that a node's command or machine is gone, with the exit code if known.

        `reason` comes from a provider and may be of any type.
        """
        text = reason if isinstance(reason, str) else repr(reason)
        text = self._executors.mask_secrets(identity.attempt, text)
        self.send(identity, NodeLost(text, self._query_lost_node_exit_code(identity), is_unfit))

    def _query_lost_node_exit_code(self, identity: AttemptIdentity) -> int | None:
        """Ask the provider for the exit code of a lost node's command.  Return None if unknown."""
        node = self._view.node(identity.node)
        if node is None:
            return None
        kind = node.record.desired.provider
        if kind not in self._know_exit_codes:
            return None
        topic = f"exit codes of {kind}"
        try:
            with self._background.timed(f"the request to provider {kind} for an exit code"):
                code = self._know_exit_codes[kind].exit_code_of(identity)
            exit_code = None if code is None else cast("int", check_type(code, int))
        except BaseException as error:  # noqa: BLE001 - the node is lost all the same
            why = one_line(self._executors.mask_secrets(identity.attempt, describe_error(error)))
            cause = f"a lost node's exit code is unknown, because `exit_code_of` failed: {why}"
            self._background.warn(topic, f"provider {kind}: {cause}")
            return None
        self._background.warn(topic, None)
        return exit_code

    def missing(self, identity: AttemptIdentity, reason: str) -> None:
        """Tell the driver that a node is suspected to be gone, which is not yet confirmed."""
        self.send(identity, NodeMissing(reason))


def output_event(
    at: datetime,
    provider: str | None,
    identity: AttemptIdentity,
    *,
    stream: Stream,
    sequence: int,
    line: str,
) -> ClusterEvent:
    """Return the OUTPUT event for one line that a node has printed."""
    name, step = str(stream), Step.OTHER
    if sequence == GAP_NUMBER:
        sequence, step = 0, Step.GAP
    elif line.endswith(REDRAWN):
        line, step = line.removesuffix(REDRAWN), Step.REDRAWN
    return ClusterEvent(
        at,
        EventKind.OUTPUT,
        identity.node,
        identity.attempt,
        f"{name}[{sequence}] {line}",
        stream=name,
        line_number=sequence,
        line=line,
        step=step,
        provider=provider,
    )
