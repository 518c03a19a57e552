"""Destroys everything that a conformance test has created.  The provider may be broken, so the
cleanup continues after errors.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from cluster_reconciler.executors.conformance.calls import TimedCall
from cluster_reconciler.executors.conformance.subject import LawBroken
from cluster_reconciler.executors.conformance.trial import Lease, Trial
from cluster_reconciler.messages import AttemptIdentity


def clean_up(trial: Trial, *, has_passed: bool) -> str:
    """Destroy the nodes and machines that a conformance check has created.  Return a description of
    any failures, or "".
    """
    trial.provider = trial.open[0]  # The oldest object has the sessions.
    for lease, life in trial.lives.values():
        with suppress(LawBroken):
            trial.stop(lease, life)
    for node in trial.nodes:
        if node.identity not in trial.lives:  # The session of a life is never cancelled.
            with suppress(LawBroken):
                trial.cancel(node)
        node.close()
    trial.nodes.clear()
    faults = _destroy_all(trial)
    if trial.closed and (faults or not has_passed):
        _ask_closed_objects(trial)
        faults = _destroy_all(trial)
    if faults:
        runs = " and ".join(sorted({str(identity.run_id) for identity in trial.identities}))
        faults.append(f"machines of run {runs} may be left: remove them by hand")
    for provider in trial.open:
        try:
            trial.provider = provider
            trial.call("close")
        except LawBroken as fault:
            faults.append(str(fault))
    return f"The cleanup has failed: {'; '.join(faults)}" if faults else ""


def _destroy_all(trial: Trial) -> list[str]:
    steps = [partial(_undo, trial, *order) for order in trial.orders]
    faults = []
    for step in (*steps, partial(_repeat, trial, partial(_sweep, trial))):
        try:
            step()
        except LawBroken as fault:
            faults.append(str(fault))
    return faults


def _ask_closed_objects(trial: Trial) -> None:
    """Try to destroy leftover machines by using the provider instances that a conformance check has
    closed.

    A provider may keep its state only in memory.  A newer instance then does not know the machines
    that a closed one created.  Failures are ignored.
    """
    for provider in trial.closed:
        trial.provider = provider
        for identity, order in trial.orders:
            with suppress(LawBroken):
                trial.destroy(Lease(identity, order.answer().lease))
    trial.provider = trial.open[0]


def _undo(trial: Trial, identity: AttemptIdentity, order: TimedCall) -> None:
    """Wait for the `create_lease` call `order` to end, and destroy the machine that it created.

    A call that failed or timed out may still have created a machine, so the provider is also asked
    to search for it.
    """
    trial.until(lambda: order.ended_at is not None, f"create_lease still runs for {identity}")
    created = None
    with suppress(LawBroken):
        created = order.late_answer()
    if created is not None and (identity, created.lease.lease_id) in trial.destroyed:
        return
    with suppress(LawBroken):
        unsettled = (order.ended_at or 0) + trial.settle - trial.subject.now()
        found = trial.until(lambda: trial.call("find_lease", identity), "", unsettled)
        created = created or found
    if created is not None:
        _repeat(trial, partial(trial.destroy, Lease(identity, created.lease)))


def _sweep(trial: Trial) -> None:
    """Verify that a conformance check has left no machine behind.

    If the provider still lists any of the check's machines, try to destroy them, and then raise
    LawBroken.
    """
    left = [
        entry
        for run in {identity.run_id for identity in trial.identities}
        for entry in trial.call("list_leases", run)
        if entry.identity in trial.identities  # A broken listing may show the machines of others.
    ]
    for entry in left:
        with suppress(LawBroken):
            trial.call("destroy_lease", entry.identity, entry.lease.handle)
    if left:
        raise LawBroken(f"still listed: {', '.join(entry.lease.lease_id for entry in left)}")


def _repeat(trial: Trial, step: Callable[[], None]) -> None:
    """Repeat a step until it succeeds.  After the time limit, raise its last failure."""
    faults: list[LawBroken] = []

    def succeeds() -> bool:
        try:
            step()
        except LawBroken as fault:
            faults.append(fault)
            return False
        return True

    try:
        trial.until(succeeds, "")
    except LawBroken:
        raise faults[-1] from None
