"""Charges, refunds, resets and carries a node's tries.  No other module sets `Life.tries`.

| when | the count of failed tries |
|---|---|
| a command or a setup fails, or a wall time loses the job's work | goes up by one |
| the job exits with one of its `final_exit_codes`, or gets no usable machine | reaches the limit |
| the machine corrects a recorded failure, or a rental is lost before the command | goes back |
| a host is blamed | goes down by the tries used there |
| the task fails over to other providers | is zero |
| it has waited for those in vain | leaves one try |
| the job has saved and was then preempted | goes down by one at the next start |
| the node gets another machine | stays |
| a pool's machine gets a task, or the node starts over with a new `Life` | is zero |

The callers decide that such a thing has happened, and this module what it costs.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from cluster_reconciler.decider.life import Ending, JobResult, Life
from cluster_reconciler.decider.state import ManagedNode, lifecycle_of

# -- what is left ---------------------------------------------------------------------------------


def is_excused(node: ManagedNode, life: Life) -> bool:
    """Return whether the job's latest failure does not count against `retries`, because the job
    saved checkpoints and was then preempted.
    """
    return life.has_progress and life.may_be_excused and lifecycle_of(node).restart != "never"


def is_exhausted(node: ManagedNode, life: Life) -> bool:
    """Return whether a job has no try left."""
    lifecycle = lifecycle_of(node)
    used = life.tries - is_excused(node, life)
    return lifecycle.is_job and used >= lifecycle.tries and not life.has_succeeded


# -- charges --------------------------------------------------------------------------------------


def charged(life: Life, end: Ending) -> Life:
    """Record the `end` of a life, which uses up a try if it is a failure."""
    return replace(life, end=end, tries=life.tries + (end.result is JobResult.FAILED))


def on_last_try(node: ManagedNode, life: Life) -> Life:
    """Make the present try the job's last one, so that its failure is final.

    The setbacks are forgotten, so that no host can be blamed for a refund.
    """
    return replace(with_one_left(node, life), setbacks=())


def with_one_left(node: ManagedNode, life: Life) -> Life:
    """Leave the job a single try."""
    return replace(life, tries=max(life.tries, lifecycle_of(node).tries - 1))


def used_up(node: ManagedNode, life: Life, end: Ending) -> Life:
    """Record an `end` that uses up all of the job's tries."""
    lifecycle = lifecycle_of(node)
    # With checkpoints, one try may be refunded later, so use up one more.
    return replace(life, end=end, tries=lifecycle.tries + bool(lifecycle.checkpoints))


# -- refunds and resets ---------------------------------------------------------------------------


def uncharged(life: Life, end: Ending) -> Life:
    """Take back what `charged` has taken for an `end` that has turned out to be wrong."""
    return replace(life, tries=life.tries - (end.result is JobResult.FAILED))


def restored(life: Life, earlier: Life, end: Ending | None) -> Life:
    """Undo a charge or a refund made since `earlier`, and record the `end` that explains it."""
    return replace(life, end=end, tries=earlier.tries)


def refunded(life: Life, count: int) -> Life:
    """Give back `count` tries that the job has used on hosts that may be at fault."""
    return replace(life, tries=life.tries - count, returned=life.returned + count)


def renewed(life: Life) -> Life:
    """Give a task all its tries again, to use on another provider."""
    # Missing outputs have used no try, but `returned` must show that the task runs again.
    return replace(life, tries=0, returned=life.returned + max(1, life.tries))


def reset(life: Life) -> Life:
    """Forget the failed setups of a pool's machine, which has now got a task."""
    return replace(life, tries=0)


# -- from one life to the next --------------------------------------------------------------------


def count_at_start(node: ManagedNode, life: Life, *, is_setup: bool) -> int:
    """Return the count of failed tries with which the node's next life begins.

    A preemption is excused when the command starts, and not at the setup before it, so only once.
    """
    is_free = not is_setup and is_excused(node, life)
    return max(0, life.tries - is_free)


def count_at_gang_start(lives: Iterable[Life], *, is_free: bool, has_lost_work: bool) -> int:
    """Return the count of failed tries with which all members of a gang start their commands.

    `is_free` says that the gang's latest failure is excused.
    """
    most = max(life.tries for life in lives)
    return max(0, most - is_free + has_lost_work)


def carried(old: Life, new: Life) -> Life:
    """Return `new` with the tries of `old`, and with all that may yet charge or refund one."""
    return replace(
        new,
        tries=old.tries,
        returned=old.returned,
        setbacks=old.setbacks,
        provider_setbacks=old.provider_setbacks,
        goes_to=old.goes_to,
        waited_in_vain=old.waited_in_vain,
        preemptions=old.preemptions,
        was_preempted=old.was_preempted,
        has_progress=old.has_progress,
        lost_work=old.lost_work,
    )


def carried_to_start(old: Life, new: Life, count: int) -> Life:
    """Return the life `new`, which starts after `old`, with `count` failed tries.

    At a command's start, `count` has settled a preemption or lost work, so their notes are dropped.
    """
    if new.is_setup:
        return replace(carried(old, new), tries=count)
    return replace(
        new,
        tries=count,
        returned=old.returned,
        setbacks=old.setbacks,
        provider_setbacks=old.provider_setbacks,
        goes_to=old.goes_to,
        waited_in_vain=old.waited_in_vain,
        preemptions=old.preemptions + old.was_preempted,
    )
