"""The words in which failures, events and logs name the stages of a node and its provider calls."""

from collections.abc import Mapping

from cluster_reconciler.messages.commands import OperationKind
from cluster_reconciler.messages.facts import BootstrapStage, NodeStage

STAGES: Mapping[NodeStage | BootstrapStage, str] = {
    NodeStage.NEW: "starting",
    NodeStage.LEASE_REQUESTED: "its machine is requested",
    NodeStage.LEASE_CREATED: "its machine has no address yet",
    NodeStage.ENDPOINT_KNOWN: "its machine can be reached",
    NodeStage.BOOTSTRAP_RUNNING: "its start begins",
    NodeStage.SWACTOR_JOINED: "it has connected",
    NodeStage.HANDED_OFF: "running",
    NodeStage.DORMANT: "running",
    NodeStage.FAILED: "failed",
    NodeStage.DESTROYED: "stopped",
    BootstrapStage.CREATED: "its start begins",
    BootstrapStage.SSH_CONNECTING: "its machine is being connected to",
    BootstrapStage.SSH_READY: "its machine has answered",
    BootstrapStage.STDOUT_STREAMING: "its output can be read",
    BootstrapStage.BOOT_CHECKING: "its checks run",
    BootstrapStage.SWACTOR_STARTING: "its command starts",
    BootstrapStage.WAITING_FOR_SWACTOR_JOIN: "its command runs",
    BootstrapStage.CONVERGED: "its start is complete",
    BootstrapStage.CLOSED: "its start has ended",
    BootstrapStage.SSH_CONNECT_FAILED: "its machine cannot be connected to",
    BootstrapStage.BOOT_CHECK_FAILED: "a check failed",
    BootstrapStage.START_FAILED: "its command did not start",
    BootstrapStage.SWACTOR_JOIN_FAILED: "it could not connect",
    BootstrapStage.STREAM_ERROR: "its output cannot be read",
    BootstrapStage.CANCELLED: "its command is stopped",
    BootstrapStage.COPYING: "its files arrive",
}
"""The phrase that the user sees for each stage of a node."""

OPERATIONS: Mapping[OperationKind, str] = {
    OperationKind.CREATE_LEASE: "make its machine",
    OperationKind.LOOKUP_ENDPOINT: "tell the address of its machine",
    OperationKind.START_BOOTSTRAP: "start its command",
    OperationKind.BOOTSTRAP_CONVERGENCE_OBSERVED: "complete its start",
    OperationKind.CANCEL_BOOTSTRAP: "stop its command",
    OperationKind.DESTROY_LEASE: "end its machine",
    OperationKind.STOP_COMMAND: "stop its command",
    OperationKind.FETCH_OUTPUTS: "fetch its outputs",
}
"""The phrase that the user sees for each provider operation."""
