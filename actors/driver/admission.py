"""Decides which shapes, results and observations the driver accepts.  It changes nothing."""

from collections.abc import Collection

import msgspec
from msgspec.structs import replace

from cluster_reconciler.decider import ExpandedShape, ManagedNode, expand_shape
from cluster_reconciler.decider.folding.observe import refusal
from cluster_reconciler.messages import (
    NEXT_GENERATION,
    ClusterShape,
    ContentChanged,
    Disposition,
    EffectError,
    ExecutorResult,
    GenerationRegressed,
    LogicalNodeId,
    NodeAttemptId,
    NodeObservation,
    NodeObserved,
    OperationFailed,
    OperationSucceeded,
    RunMismatch,
    ShapeError,
)
from cluster_reconciler.messages.outcomes import id_in

_WRITER = msgspec.msgpack.Encoder()
_RESULTS = msgspec.msgpack.Decoder(ExecutorResult)
_OBSERVATIONS = msgspec.msgpack.Decoder(NodeObserved)


def refuse_unknown_providers(shape: ClusterShape, known: Collection[str]) -> None:
    """Raises ShapeError if a group asks for a provider that is not in `known`."""
    for group in shape.groups:
        if group.provider not in known:
            raise ShapeError(
                f"group {group.group_id!r} asks for provider {group.provider!r}, "
                f"this cluster has {', '.join(sorted(known)) or 'none'}"
            )


def accepted_offer(
    shape: ClusterShape, desired: ExpandedShape, providers: Collection[str] | None
) -> ExpandedShape | None:
    """The offered shape, expanded; None: it is the accepted one.  Raises ShapeRefused, for the
    first reason below.  `providers`: the available ones; None: any."""
    accepted = desired.shape
    if not isinstance(shape, ClusterShape):
        raise ShapeError(f"expected a ClusterShape, found {type(shape).__name__}")
    if shape.run_id != accepted.run_id:
        raise RunMismatch(f"the shape is of run {shape.run_id}, this is run {accepted.run_id}")
    if not isinstance(shape.generation, int):
        raise ShapeError(f"generation must be a whole number, found {shape.generation!r}")
    shape = shape.with_orders_of(accepted)
    if shape.generation == NEXT_GENERATION:
        shape = _counted_up(shape, accepted)
    if shape.generation < accepted.generation:
        raise GenerationRegressed(
            f"the shape has generation {shape.generation}, "
            f"generation {accepted.generation} is accepted already; count it up"
        )
    offered = expand_shape(shape, desired)
    if providers is not None:
        refuse_unknown_providers(offered.shape, providers)
    if offered.shape == accepted:
        return None
    if offered.shape.generation == accepted.generation:
        raise ContentChanged(
            f"the shape differs from the accepted one of the same generation "
            f"{accepted.generation}; count the generation up with every change"
        )
    return offered


def _counted_up(shape: ClusterShape, accepted: ClusterShape) -> ClusterShape:
    """The shape with the accepted generation if it is the accepted shape, or else with the next."""
    same = replace(shape, generation=accepted.generation).canonical()
    return same if same == accepted else replace(same, generation=accepted.generation + 1)


def news_of(
    message: ExecutorResult | NodeObserved,
) -> tuple[LogicalNodeId, NodeAttemptId, NodeObservation]:
    """The node, attempt and observation of a message.  Raises ValueError if it is malformed."""
    try:
        # The state must be writable, so a value that cannot be encoded must not get into it.
        written = _WRITER.encode(message)
        reader = _RESULTS if type(message) is ExecutorResult else _OBSERVATIONS
        checked = reader.decode(written)
    except (msgspec.MsgspecError, TypeError, ValueError, OverflowError) as error:
        raise ValueError(f"{error}") from error
    if type(checked) is NodeObserved:
        return checked.node, checked.attempt, checked.observation
    return checked.node, checked.operation.attempt, observation_of(checked)


def why_refused(
    node: ManagedNode | None,
    node_id: LogicalNodeId,
    attempt: NodeAttemptId,
    observation: NodeObservation,
) -> str | None:
    """Why the observation does not count for the node, with the id in it; None: it does."""
    if node is None:
        reason: str | None = f"stale: there is no node {node_id}"
    elif node.attempt != attempt:
        reason = f"stale: it is of attempt {attempt}, the node is at attempt {node.attempt}"
    else:
        reason = refusal(node, observation)
    if reason and type(observation) is OperationSucceeded and (found := id_in(observation.outcome)):
        return f"{reason}; it has {found}"
    return reason


def observation_of(result: ExecutorResult) -> NodeObservation:
    """The result as an observation.  If it has both outcome and error, or neither, nobody knows
    whether the operation worked."""
    if result.error is not None and result.outcome is None:
        return OperationFailed(result.operation, result.error)
    if result.outcome is not None and result.error is None:
        return OperationSucceeded(result.operation, result.outcome)
    reason = "the executor answered with neither or both of outcome and error"
    return OperationFailed(result.operation, EffectError(reason, Disposition.AMBIGUOUS))
