"""Finds a node's provider and attempt by its name, for `exec`, `cp` and `port-forward`.

A node with a machine is found in the state without a message to the driver, so a thousand sessions
put no load on the driver.  Only the use of a reused machine is reported to it.
"""

import socket
from contextlib import suppress
from functools import partial

from cluster_reconciler.actors.control.api import protocol
from cluster_reconciler.actors.control.client.reader import unknown_name
from cluster_reconciler.actors.control.client.selection import hint
from cluster_reconciler.actors.control.errors import NodeError, RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.reports.events import cause_of, state_word, waits_for
from cluster_reconciler.actors.reports.status import NodeStatus
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.executors.capabilities import Capabilities, by_kind
from cluster_reconciler.executors.foreign_code import kind_of
from cluster_reconciler.executors.inside import OpensNodes, Request, Sync
from cluster_reconciler.executors.node.frames import HOLD
from cluster_reconciler.executors.operations.checked_provider import describe_error, writable
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import (
    AttemptIdentity,
    LogicalNodeId,
    NodeStage,
    OrderNodes,
    ShapeRefused,
)
from cluster_reconciler.messages.pools import is_pool


class ExecRouter:
    """Serves the `exec` subcommand, by finding the requested node and opening a session on it
    through its provider.

    Its methods may raise ControlError or ClusterError.
    """

    def __init__(self, cluster: RunningCluster, folder: RunFolder) -> None:
        self._cluster, self._folder = cluster, folder

    def answer(self, request: protocol.Resolve | protocol.Open) -> protocol.Members | socket.socket:
        """Answer a request of the `exec` subcommand.  Any thread may call this.

        `Resolve` returns the nodes that a node or group name refers to.  `Open` returns a socket
        for a new session on a node.
        """
        self._note_use(request.node if isinstance(request, protocol.Open) else request.name)
        if isinstance(request, protocol.Open):
            return self._open(request.node, request.request)
        if self._find(request.name):
            return protocol.Members((request.name,))
        return self._group(request.name)

    def _note_use(self, name: str) -> None:
        """Keep a reused machine from counting as idle.  Clients repeat `Resolve` in a session."""
        node = self._cluster.internals.node(name)
        if node is not None and is_pool(node.record.desired):
            with suppress(ShapeRefused):  # The run is ending.
                self._cluster.internals.ask(OrderNodes("use", (name,)))

    def _find(self, name: str) -> tuple[OpensNodes, AttemptIdentity] | None:
        """Return the provider and current attempt of the node `name`, or None if there is no such
        node or it has no machine.
        """
        node = self._cluster.internals.node(name)
        if node is None or (record := node.record).stage is NodeStage.DESTROYED:
            return None
        kind = record.desired.provider
        provider = by_kind(self._cluster.internals.providers, lambda can: can.exec).get(kind)
        if provider is None:
            raise RequestRefused(
                f"{name} cannot be entered, because provider {kind} has no `open_node`; "
                f"{self._hint('status', name)} shows where it runs"
            )
        if record.lease is None:
            return None
        return provider, AttemptIdentity(record.run_id, LogicalNodeId(name), node.attempt)

    def _group(self, name: str) -> protocol.Members:
        nodes = self._cluster.status(details=False).nodes
        if not (members := [node for node in nodes if node.group == name]):
            raise self._refusal(name)
        idle = {str(n.node): state_word(n) for n in members if not self._find(n.node)}
        if len(idle) == len(members):
            raise RequestRefused(f"no node of {name} has a machine: {self._why_not(members[0])}")
        return protocol.Members(tuple(n.node for n in members if n.node not in idle), idle)

    def _open(self, name: str, request: Request | Sync) -> socket.socket:
        if (target := self._find(name)) is None:
            raise self._refusal(name)
        provider, identity = target
        if not isinstance(request, Sync):
            begin = partial(provider.open_node, identity, request)
        elif syncs := Capabilities.of(provider).syncs:
            begin = partial(syncs.sync_node, identity, request)
        else:
            raise RequestRefused(f"{name} takes files only as a tar stream")
        try:
            session: object = begin()
        except ProviderError as error:
            raise NodeError(f"{name}: {writable(str(error))}") from None
        except Exception as error:  # noqa: BLE001 - foreign code
            raise NodeError(f"{name}: its provider has failed: {describe_error(error)}") from None
        if not isinstance(session, socket.socket):
            raise NodeError(f"{name}: its provider has answered {kind_of(session)}, not a socket")
        return session

    def _refusal(self, name: str) -> RequestRefused:
        nodes = self._cluster.status(details=False).nodes
        if node := next((node for node in nodes if node.node == name), None):
            return RequestRefused(self._why_not(node))
        if first := next((node.node for node in nodes if node.group == name), None):
            return RequestRefused(f"{name} is a group; name one of its nodes, such as {first}")
        groups = [group.group_id for group in self._cluster.shape.groups]
        if name in groups:
            more = self._hint("scale", f"{name}=1")
            return RequestRefused(f"group {name} has no nodes; {more} adds one")
        return unknown_name(name, groups)

    def _why_not(self, node: NodeStatus) -> str:
        name = node.node
        word = state_word(node)
        if word in {"stopped", "cancelled"}:
            return f"{name} is {word}; {self._hint('start', name)} starts it"
        if word == "skipped":
            return f"{name} was skipped; {self._hint('status', name)} tells why"
        hold = f"; {HOLD}" if node.exit_code and word in {"failed", "restarting"} else ""
        if node.result:
            outputs = f", and its outputs are in {node.outputs}" if node.outputs else ""
            has_pool = any(g.pools for g in self._cluster.shape.groups if g.group_id == node.group)
            return (
                f"{name} has {word}, and its {'turn is over' if has_pool else 'machine is gone'}; "
                f"{self._hint('logs', name)} shows what it printed{outputs}{hold}"
            )
        reason = waits_for(node)
        waits = f": it waits for {reason}" if reason else ""
        error = f" (last error: {cause_of(node.last_error)})" if node.last_error else ""
        return (
            f"{name} is {word} and has no machine{waits}{error}; "
            f"try again when {self._hint('status', name)} shows it running{hold}"
        )

    def _hint(self, verb: str, word: str) -> str:
        return hint(self._folder, verb, word, anywhere=True)
