"""Applies an observation to the state of one node.  This changes facts and decides nothing.

`refusal` says whether an observation is ignored:

- A result is ignored unless it answers the pending operation.
- A report of a session is ignored unless it is the active one.  While a start is running or has an
  unknown outcome, reports are kept until its session is known.
- After an attempt has failed, only results of operations are applied, because cleanup needs their
  facts.
"""

from datetime import datetime, timedelta

from msgspec.structs import replace

from cluster_reconciler.decider.account import HOUR
from cluster_reconciler.decider.folding.failures import fail_attempt, fail_progress, progress_is_due
from cluster_reconciler.decider.folding.lives import abandon_outputs, fold_saved
from cluster_reconciler.decider.folding.results import fold_failure, fold_success
from cluster_reconciler.decider.folding.sessions import adds_nothing_new, fold_session, is_mere_news
from cluster_reconciler.decider.retry import deadline_after
from cluster_reconciler.decider.state import (
    DELETING,
    DESTROYED,
    Absence,
    ManagedNode,
    has_ambiguous_start,
    may_stop_unseen,
    owes_outputs,
    owes_result,
)
from cluster_reconciler.messages import (
    BootstrapFacts,
    BootstrapFailed,
    BootstrapObserved,
    BootstrapStage,
    CleanupUnblocked,
    CommandEnded,
    Disposition,
    EffectError,
    Fetched,
    NodeLost,
    NodeMissing,
    NodeObservation,
    OperationFailed,
    OperationId,
    OperationKind,
    OperationSucceeded,
    OutputsAbandoned,
    RateObserved,
    Saved,
    SessionObservation,
    SwactorJoined,
)
from cluster_reconciler.messages.money import DOLLARS_MAX
from cluster_reconciler.messages.retry_policy import RetryPolicy

KEPT_MAX = 16
"""The maximum number of startup reports to buffer for a node until the provider confirms the start
of its command.
"""


def observe(
    node: ManagedNode, observation: NodeObservation, now: datetime, retry: RetryPolicy
) -> ManagedNode:
    """Return the node updated with a report about it, or the same object if the report is
    ignored.
    """
    return node if refusal(node, observation) is not None else fold(node, observation, now, retry)


def fold(
    node: ManagedNode, observation: NodeObservation, now: datetime, retry: RetryPolicy
) -> ManagedNode:
    """Apply an event, such as a provider's result or a status report, and return the updated node.

    Some events, such as stale ones, must be ignored.  Call `refusal` first to filter those out.
    """
    if type(observation) is OperationSucceeded:
        return fold_success(node, observation.outcome, now, retry)
    if type(observation) is OperationFailed:
        return fold_failure(node, observation.error, now, retry)
    if type(observation) is NodeLost:
        node = replace(node, exited=observation.exit_code is not None)
        return fail_attempt(node, f"the node is lost: {observation.reason}", now, retry)
    if type(observation) is OutputsAbandoned:
        assert node.life is not None, "refusal lets it through only if outputs are owed"
        return abandon_outputs(node, node.life, observation.reason)
    if type(observation) is RateObserved:
        return _fold_rate(node, observation, now)
    if type(observation) is Saved:
        assert node.life is not None, "refusal lets it through only for a life"
        return fold_saved(node, node.life, observation, now)
    if type(observation) is CleanupUnblocked:
        return replace(node, retry=replace(node.retry, next_effect_at=None))
    if type(observation) is NodeMissing:
        return replace(node, missing=Absence(observation.reason, now))
    if node.active_bootstrap is None and not node.record.ready:
        return _renewed(node, now, retry) if _is_copying(observation) else _keep(node, observation)
    return fold_session(_with_facts(node, now), observation, now, retry)


def _fold_rate(node: ManagedNode, observation: RateObserved, now: datetime) -> ManagedNode:
    assert node.bill is not None, "refusal lets it through only with a bill"
    bill = node.bill.at_rate(observation.per_hour, now, observation.unseen)
    if observation.has_told:
        bill = replace(bill, doubt=0.0)
    elif may_stop_unseen(node):
        bill = bill.with_unconfirmed(node.bill.price * (observation.unseen / HOUR))
    if observation.so_far is not None:
        bill = replace(bill, before=observation.so_far)
    if observation.fetch_s is not None:
        bill = replace(bill, fetch_s=observation.fetch_s)
    return replace(node, bill=bill)


def refusal(node: ManagedNode, observation: NodeObservation) -> str | None:
    """Return the reason to ignore this report about the node, for example because it answers an
    outdated provider call.  Return None if the report should be applied.
    """
    if type(observation) is OperationSucceeded or type(observation) is OperationFailed:
        return _result_refusal(node, observation.operation)
    if type(observation) is NodeLost:
        return _loss_refusal(node)
    if type(observation) is NodeMissing:
        return _loss_refusal(node) or _missing_refusal(node)
    if type(observation) is OutputsAbandoned:
        is_owed = node.intent is DELETING and (owes_outputs(node) or owes_result(node))
        return None if is_owed else "the node waits for no fetch"
    if type(observation) is CleanupUnblocked:
        waits = node.intent is DELETING and node.retry.next_effect_at is not None
        return None if waits else "its cleanup does not wait"
    if type(observation) is RateObserved:
        is_usable = 0 <= observation.per_hour <= DOLLARS_MAX and observation.unseen >= timedelta(0)
        return None if node.bill and is_usable else "the node has no bill, or that is no rate"
    if type(observation) is Saved:
        return _saved_refusal(node, observation)
    if node.life is not None or type(observation) is CommandEnded:
        return _life_refusal(node, observation)
    return _session_refusal(node, observation)


def _saved_refusal(node: ManagedNode, saved: Saved) -> str | None:
    """Return the reason to ignore `saved`, a report that the node's checkpoints have been copied.

    Return None if the report is valid.  It remains valid if the node's machine was lost just after
    the copy.
    """
    life = node.life
    if life is None or life.number != saved.life or life.is_setup or not life.has_run:
        return f"stale: the node's command is not at life {saved.life}"
    is_over = life.result or type(life.fetch) is Fetched or node.record.stage is DESTROYED
    return "stale: the life is over" if is_over or not saved.folder else None


def _life_refusal(node: ManagedNode, observation: SessionObservation) -> str | None:
    life, facts = node.life, node.record.bootstrap
    if life is None or not life.runs:
        return "no life of the node runs"
    if type(observation) is SwactorJoined and life.is_setup:
        return "a setup never counts as ready"
    if type(observation) is CommandEnded and facts and facts.session_id == observation.session_id:
        return None
    return _session_refusal(node, observation)


def _result_refusal(node: ManagedNode, operation: OperationId) -> str | None:
    if node.pending is None:
        return f"stale: {operation} is not pending, nothing is"
    if node.pending.id != operation:
        return f"stale: {operation} is not pending, {node.pending.id} is"
    return None


def _loss_refusal(node: ManagedNode) -> str | None:
    if node.record.failed_at is not None:
        return f"the attempt has failed already: {node.record.failed_reason}"
    if node.intent is DELETING:
        return "the node is being deleted already"
    return None


def _missing_refusal(node: ManagedNode) -> str | None:
    if node.record.lease is None:
        return "the node has no machine yet"
    return "it says nothing new" if node.missing is not None else None


def _session_refusal(node: ManagedNode, observation: SessionObservation) -> str | None:
    if node.record.failed_at is not None:
        return f"the attempt has failed already: {node.record.failed_reason}"
    if node.active_bootstrap is None:
        starting = node.pending is not None and node.pending.kind is OperationKind.START_BOOTSTRAP
        if not (starting or (has_ambiguous_start(node) and not _is_copying(observation))):
            return f"session {observation.session_id} is not active, no session is"
        return "kept already" if observation in node.kept else None
    if node.active_bootstrap != observation.session_id:
        return f"session {observation.session_id} is not active, {node.active_bootstrap} is"
    if type(observation) is SwactorJoined and node.record.swactor is not None:
        return f"the node has joined already, as {node.record.swactor.swactor_id}"
    if type(observation) is BootstrapObserved:
        facts = node.record.bootstrap
        old_news = facts is not None and adds_nothing_new(facts, observation)
        return "it says nothing new" if old_news else None
    if type(observation) is BootstrapFailed and node.intent is DELETING:
        return "the node is being deleted: this failure needs no backoff"
    return None


def _with_facts(node: ManagedNode, now: datetime) -> ManagedNode:
    """Add an empty record of startup progress to a starting node that has none.

    The record may be missing if a user of the library has constructed the node.
    """
    if node.record.bootstrap is not None or node.active_bootstrap is None:
        return node
    facts = BootstrapFacts(node.active_bootstrap, last_observed_at=now)
    return replace(node, record=replace(node.record, bootstrap=facts))


def _is_copying(seen: SessionObservation) -> bool:
    return type(seen) is BootstrapObserved and seen.stage is BootstrapStage.COPYING


def _renewed(node: ManagedNode, now: datetime, retry: RetryPolicy) -> ManagedNode:
    """Extend the timeout of the provider call that starts the node, because files are still being
    copied to its machine.
    """
    assert node.pending is not None, "refusal lets it through only during a start"
    deadline = max(node.pending.deadline, deadline_after(now, retry.operation_timeout, retry))
    return replace(node, pending=replace(node.pending, deadline=deadline))


def _keep(node: ManagedNode, observation: SessionObservation) -> ManagedNode:
    """Return the node with a startup report saved for later, because it has arrived too early.

    Reports are applied only once the provider confirms that it has started the command.  At most
    `KEPT_MAX` are saved.  To make room, the oldest progress update is dropped, or the oldest report
    of any type if there is no progress update.
    """
    kept = [*node.kept, observation]
    if len(kept) > KEPT_MAX:
        del kept[next((at for at, seen in enumerate(kept) if is_mere_news(seen)), 0)]
    return replace(node, kept=tuple(kept))


def is_overdue(node: ManagedNode, now: datetime) -> bool:
    """Return whether the node's running provider call has timed out, or the node has missed its
    deadline for joining the cluster.
    """
    if node.pending is not None and node.pending.deadline <= now:
        return True
    return node.active_bootstrap is not None and progress_is_due(node, now)


def expire(
    node: ManagedNode, now: datetime, retry: RetryPolicy, *, not_run: bool = False
) -> ManagedNode:
    """Record a failure in the node if one of its deadlines has passed.  Otherwise return `node`
    itself.

    There are two deadlines: for the answer to its current provider call, and for joining the
    cluster.  Missing both counts as one failure.  Pass `not_run` if the overdue call was cancelled
    before it began.
    """
    if node.active_bootstrap is not None and progress_is_due(node, now):
        node = fail_progress(node, now, retry)
    pending = node.pending
    if pending is None or pending.deadline > now:
        return node
    reason = f"{pending.kind} had no answer within operation_timeout"
    if not_run:
        reason = f"{pending.kind} was withdrawn: an earlier call of this attempt is still running"
    error = EffectError(reason, Disposition.AMBIGUOUS, not_run=not_run)
    return fold_failure(node, error, now, retry)
