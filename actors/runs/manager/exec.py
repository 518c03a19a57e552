"""Finds a node's provider and attempt by its name, for `exec`, `cp` and `port-forward`.

A node with a machine is found in the state without a message to the driver, so a thousand sessions
put no load on the driver.  Only the use of a reused machine is reported to it.
"""

import socket
from contextlib import suppress
from functools import partial

from cluster_reconciler.actors.reports.events import short_failure_cause, state_word
from cluster_reconciler.actors.reports.status import NodeStatus
from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.client.reader import unknown_name_error
from cluster_reconciler.actors.runs.control.client.selection import hint
from cluster_reconciler.actors.runs.control.errors import NodeError, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.executors.capabilities import Capabilities, capabilities_by_kind
from cluster_reconciler.executors.inside import OpensNodes, Request, Sync
from cluster_reconciler.executors.node.frames import DEBUG_HINT
from cluster_reconciler.executors.operations.checked_provider import (
    describe_error,
    escape_surrogates,
)
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.support.foreign_code import class_name
from cluster_reconciler.messages import (
    AttemptIdentity,
    LogicalNodeId,
    NodeStage,
    OrderNodes,
    ShapeRefused,
    WaitKind,
)
from cluster_reconciler.messages.pools import is_pool_machine_holder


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
        self._mark_machine_in_use(
            request.node if isinstance(request, protocol.Open) else request.name
        )
        if isinstance(request, protocol.Open):
            return self._open_session(request.node, request.request)
        if self._find_provider_and_attempt(request.name):
            return protocol.Members((request.name,))
        return self._group_members(request.name)

    def _mark_machine_in_use(self, name: str) -> None:
        """Keep a pool's machine from counting as idle while the user is connected to it.

        Clients send `Resolve` requests throughout a session, and each request renews this mark.
        """
        node = self._cluster.internals.node(name)
        if node is not None and is_pool_machine_holder(node.record.desired):
            # Tell the driver that the machine is in use.  An ending run refuses this, which is
            # harmless because it removes the machine anyway.
            with suppress(ShapeRefused):
                self._cluster.internals.ask(OrderNodes("use", (name,)))

    def _find_provider_and_attempt(self, name: str) -> tuple[OpensNodes, AttemptIdentity] | None:
        """Return the provider and current attempt of the node `name`, or None if there is no such
        node or it has no machine.
        """
        node = self._cluster.internals.node(name)
        if node is None or (record := node.record).stage is NodeStage.DESTROYED:
            return None
        kind = record.desired.provider
        provider = capabilities_by_kind(
            self._cluster.internals.providers, lambda can: can.exec
        ).get(kind)
        if provider is None:
            raise RequestRefused(
                f"cannot connect to {name}, because provider {kind} has no `open_node` method; "
                f"{self._suggested_command('status', name)} shows where it runs"
            )
        if record.lease is None:
            return None
        return provider, AttemptIdentity(record.run_id, LogicalNodeId(name), node.attempt)

    def _group_members(self, name: str) -> protocol.Members:
        """Return the group's nodes that `exec` can reach, and the state of each other node.

        Raises RequestRefused if no node of the group has a machine.
        """
        nodes = self._cluster.status(details=False).nodes
        if not (members := [node for node in nodes if node.group == name]):
            raise self._no_machine_error(name)
        idle = {
            str(n.node): state_word(n)
            for n in members
            if not self._find_provider_and_attempt(n.node)
        }
        if len(idle) == len(members):
            raise RequestRefused(
                f"no node of {name} has a machine: {self._why_no_machine(members[0])}"
            )
        return protocol.Members(tuple(n.node for n in members if n.node not in idle), idle)

    def _open_session(self, name: str, request: Request | Sync) -> socket.socket:
        """Connect to the node to run a command or synchronise files, and return the socket."""
        if (target := self._find_provider_and_attempt(name)) is None:
            raise self._no_machine_error(name)
        provider, identity = target
        if not isinstance(request, Sync):
            begin = partial(provider.open_node, identity, request)
        elif syncs := Capabilities.of(provider).syncs:
            begin = partial(syncs.sync_node, identity, request)
        else:
            raise RequestRefused(
                f"the provider of {name} does not support file synchronisation, "
                "and accepts files only as a tar stream"
            )
        try:
            session: object = begin()
        except ProviderError as error:
            nodes = self._cluster.status(details=False).nodes
            waits = (n for n in nodes if n.node == name and n.wait_kind is WaitKind.CONNECTION)
            why = next((f"it waits for {node.waits_for}" for node in waits), str(error))
            raise NodeError(f"{name}: {escape_surrogates(why)}") from None
        except Exception as error:  # noqa: BLE001 - foreign code
            raise NodeError(
                f"{name}: cannot connect, because its provider has failed: {describe_error(error)}"
            ) from None
        if not isinstance(session, socket.socket):
            raise NodeError(
                f"{name}: cannot connect, because its provider returned {class_name(session)}, "
                "not a socket"
            )
        return session

    def _no_machine_error(self, name: str) -> RequestRefused:
        """Build the error for an `exec` on `name`, which is not a node that has a machine."""
        nodes = self._cluster.status(details=False).nodes
        if node := next((node for node in nodes if node.node == name), None):
            return RequestRefused(self._why_no_machine(node))
        if first := next((node.node for node in nodes if node.group == name), None):
            return RequestRefused(f"{name} is a group; name one of its nodes, such as {first}")
        groups = [group.group_id for group in self._cluster.shape.groups]
        if name in groups:
            more = self._suggested_command("scale", f"{name}=1")
            return RequestRefused(f"group {name} has no nodes; {more} adds one")
        return unknown_name_error(name, groups)

    def _why_no_machine(self, node: NodeStatus) -> str:
        """Explain to the user of `exec` why the node has no machine, and what to do."""
        name = node.node
        word = state_word(node)
        if word in {"stopped", "cancelled"}:
            return f"{name} is {word}; {self._suggested_command('start', name)} starts it"
        if word == "skipped":
            return f"{name} was skipped; {self._suggested_command('status', name)} shows why"
        hold = f"; {DEBUG_HINT}" if node.exit_code and word in {"failed", "restarting"} else ""
        if node.result:
            outputs = f", and its outputs are in {node.outputs}" if node.outputs else ""
            has_pool = any(g.pools for g in self._cluster.shape.groups if g.group_id == node.group)
            return (
                f"{name} has {word}, and its {'turn is over' if has_pool else 'machine is gone'}; "
                f"{self._suggested_command('logs', name)} shows what it printed{outputs}{hold}"
            )
        waits = f": it waits for {node.waits_for}" if node.waits_for else ""
        error = f" (last error: {short_failure_cause(node.last_error)})" if node.last_error else ""
        return (
            f"{name} is {word} and has no machine{waits}{error}; "
            f"try again when {self._suggested_command('status', name)} shows it running{hold}"
        )

    def _suggested_command(self, verb: str, word: str) -> str:
        """Return a command line to suggest for this run: subcommand `verb` with one argument."""
        return hint(self._folder, verb, word, anywhere=True)
