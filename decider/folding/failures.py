"""Counts a node's failures, schedules its retries, and fails waits that take too long.

An attempt fails once: later reports change neither its reason nor its restart deadline ‡.  A
failure of the session or machine of a node that is being deleted is not counted.
"""

from datetime import datetime, timedelta

from msgspec.structs import replace

from cluster_reconciler.decider import tries
from cluster_reconciler.decider.allowances import extra_startup_timeout
from cluster_reconciler.decider.life import Ending, JobResult
from cluster_reconciler.decider.retry import backoff, deadline_after, jitter_for_wait, later
from cluster_reconciler.decider.state import (
    FAILED,
    ManagedNode,
    ProgressDeadline,
    ProgressWait,
    is_early_failure,
    is_live,
    lifecycle_of,
    without_session,
)
from cluster_reconciler.messages import EffectError, EndCause, RetryPolicy
from cluster_reconciler.messages.money import RENTALS_MAX
from cluster_reconciler.messages.phrases import STAGES

RENTAL_PAUSE = timedelta(hours=1)
"""The time that a service waits between rentals after `RENTALS_MAX` unusable machines in a row."""


def fail_attempt(
    node: ManagedNode,
    reason: str,
    now: datetime,
    retry: RetryPolicy,
    retry_after: timedelta | None = None,
    *,
    is_unfit: bool = False,
    lacks_capacity: bool = False,
) -> ManagedNode:
    """Mark the node as failed on its current machine, and set the earliest time at which it may
    restart on a new one.

    A machine for which the cloud `lacks_capacity` has cost nothing.  Like a refused order, it does
    not count as unusable, and does not lengthen the backoff.
    """
    if not is_live(node):
        return node
    failures = max(1, failures_in_a_row(node, now, retry) + (not lacks_capacity))
    if (life := node.life) is not None and life.runs:
        end = Ending(EndCause.LOST, now, reason, result=JobResult.FAILED)
        node = replace(without_session(node), life=tries.record_end_and_count_try(life, end))
    if life is not None and life.has_run and (life.runs or lifecycle_of(node).together):
        node = mark_preempted(node)
    if is_unfit or (_is_rental_never_online(node) and not lacks_capacity):
        node, reason, pause = record_unusable_machine(node, reason, now)
        retry_after = pause or retry_after
    node = with_failure_count(node, failures, reason)
    return replace(
        node,
        record=replace(node.record, stage=FAILED, ready=False, failed_reason=reason, failed_at=now),
        retry=replace(node.retry, restart_at=retry_at(node, failures, now, retry, retry_after)),
        progress=None,
        kept=(),
        attach_until=None,
    )


def mark_preempted(node: ManagedNode) -> ManagedNode:
    """Return the node with a note that its machine was taken away while its command was running.

    The note can earn a free retry for a job with `checkpoints`.  Other nodes are returned
    unchanged.

    This also applies to a node that is already stopping, since its peers may have noticed the loss
    first.
    """
    if node.life is None or not lifecycle_of(node).checkpoints:
        return node
    return replace(node, life=replace(node.life, was_preempted=True))


def is_rental(node: ManagedNode) -> bool:
    """Return whether the node has a machine that may cost money."""
    return node.record.lease is not None and node.record.lease.metadata.is_rented


def _is_rental_never_online(node: ManagedNode) -> bool:
    """Return whether the node has a rented machine that has never come online.

    "Never" includes the time before the reconciler was last restarted.
    """
    was_used = node.attach_until is not None or (node.life is not None and node.life.has_run)
    return is_rental(node) and node.record.connection is None and not was_used


def record_unusable_machine(
    node: ManagedNode, reason: str, now: datetime
) -> tuple[ManagedNode, str, timedelta | None]:
    """Record that this node's machine was unusable, for the given `reason`.

    Return `(updated node, message for the user, pause before renting again)`.  The pause is None
    until `RENTALS_MAX` machines in a row have been unusable.  At that point a job also fails for
    good.
    """
    node = replace(node, failed_rentals=node.failed_rentals + 1)
    if node.failed_rentals < RENTALS_MAX:
        return node, reason, None
    machines = "rented machines" if is_rental(node) else "machines"
    reason = f"{node.failed_rentals} {machines} in a row were unusable: {reason}"
    return _fail_permanently(node, reason, now), reason, RENTAL_PAUSE


def _fail_permanently(node: ManagedNode, reason: str, now: datetime) -> ManagedNode:
    """Mark a job as failed with no retries left.  A node that is not a job is returned unchanged.

    The jobs that must run together with this job then end too, and stop costing money.
    """
    if node.life is None or not lifecycle_of(node).is_job:
        return node
    # Copy `is_last` (the machine is going away) into the new ending.  Otherwise
    # `_overrides_known_end` would let a later report from the machine overwrite this failure.
    is_last = node.life.is_last_on_machine
    end = Ending(EndCause.LOST, now, reason, result=JobResult.FAILED, is_last=is_last)
    return replace(node, life=tries.use_up_tries(node, node.life, end))


def count_failure_and_back_off(
    node: ManagedNode, error: EffectError, now: datetime, retry: RetryPolicy
) -> ManagedNode:
    """Count a failed provider call for the node, and delay its next call by a backoff.  The node
    itself is not marked as failed.
    """
    failures = node.retry.consecutive_failures + 1
    node = with_failure_count(node, failures, error.reason)
    at = retry_at(node, failures, now, retry, error.retry_after)
    return replace(node, retry=replace(node.retry, next_effect_at=at))


def with_failure_count(node: ManagedNode, failures: int, reason: str) -> ManagedNode:
    """Return the node with its count of consecutive failures and its last error updated.

    The node also stops counting against the limit on concurrent repairs, so that it cannot block
    the repair of other nodes.
    """
    retry = replace(node.retry, last_error=reason, last_error_attempt=node.attempt)
    return replace(node, retry=replace(retry, consecutive_failures=failures), under_repair=False)


def retry_at(
    node: ManagedNode,
    failures: int,
    now: datetime,
    retry: RetryPolicy,
    retry_after: timedelta | None,
) -> datetime:
    """Return the time of the node's next retry: after its backoff, and not before the provider's
    `retry_after` has passed.

    Jitter is added to `retry_after`, so that nodes with the same value do not retry together.
    """
    record = node.record
    key = (record.run_id, record.logical_node_id, node.attempt, failures)
    wait = backoff(retry, *key)
    if retry_after is None or retry_after <= wait:
        return later(now, wait)
    return later(
        later(now, retry_after), jitter_for_wait(retry, *key, min(retry_after, retry.max_delay))
    )


def failures_in_a_row(node: ManagedNode, now: datetime, retry: RetryPolicy) -> int:
    """Return how many times in a row the node has failed, which sets the length of its next
    backoff.

    Becoming ready does not reset this count at once: the node must stay ready for
    `retry.stable_after`.  Otherwise a command that always crashes soon after starting would never
    back off.
    """
    if node.ready_at and is_early_failure(node, now, retry.stable_after):
        return node.failures_before_ready
    return node.retry.consecutive_failures


def delay_next_provider_call(
    node: ManagedNode, now: datetime, retry: RetryPolicy, least: timedelta = timedelta(0)
) -> ManagedNode:
    """Delay the node's next provider call by the policy's polling interval, or by `least` if that
    is longer.  No failure is counted.
    """
    at = deadline_after(now, max(retry.endpoint_probe_interval, least), retry)
    return replace(node, retry=replace(node.retry, next_effect_at=at))


def schedule_missing_machine_check(
    node: ManagedNode, now: datetime, retry: RetryPolicy, retry_after: timedelta | None = None
) -> ManagedNode:
    """Schedule another look-up of a missing machine, without counting a failure.

    The wait grows with the time for which the machine has been missing, because a provider may be
    down for hours.
    """
    assert node.missing is not None, f"{node.record.logical_node_id}: nothing is missing"
    grown = min(now - node.missing.since, retry.max_delay)
    return delay_next_provider_call(node, now, retry, max(grown, retry_after or grown))


def is_startup_overdue(node: ManagedNode, now: datetime) -> bool:
    """Return whether a starting node has missed its deadline for getting an address or joining the
    cluster.
    """
    return is_live(node) and node.progress is not None and node.progress.deadline <= now


def fail_overdue_startup(node: ManagedNode, now: datetime, retry: RetryPolicy) -> ManagedNode:
    """Mark a node as failed because it did not get an address or join the cluster in time."""
    assert node.progress is not None, f"{node.record.logical_node_id}: no wait to end"
    if node.progress.wait is ProgressWait.ENDPOINT:
        span = retry.endpoint_timeout.total_seconds()
        reason = f"its machine had no address within endpoint_timeout ({span:g} s)"
    else:
        span = retry.join_timeout.total_seconds()
        reason = f"it did not connect within join_timeout ({span:g} s)"
        if more := extra_startup_timeout(node).total_seconds():
            reason += f" after the {more:g} s for its checks"
        if (facts := node.record.bootstrap) is not None:
            reason += f", last step: {STAGES[facts.last_stage]}"
    if node.retry.last_error is not None and node.retry.last_error_attempt == node.attempt:
        reason = f"{reason}; last error: {node.retry.last_error}"
    return fail_attempt(node, reason, now, retry)


def endpoint_deadline(node: ManagedNode, now: datetime, retry: RetryPolicy) -> ProgressDeadline:
    """Return the deadline, counted from `now`, for the node's machine to get a network address."""
    at = deadline_after(now, retry.endpoint_timeout, retry)
    return ProgressDeadline(ProgressWait.ENDPOINT, max(at, node.attach_until or at))
