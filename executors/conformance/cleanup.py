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
    # A check may have created several provider objects.  Clean up with the oldest one that is still
    # open, because it holds the connections to the nodes.
    trial.provider = trial.open[0]
    for lease, life in trial.lives.values():
        with suppress(LawBroken):
            trial.stop(lease, life)
    for node in trial.nodes:
        # The loop above has stopped the nodes in `trial.lives`.  A provider does not expect those
        # nodes to be cancelled as well.
        if node.identity not in trial.lives:
            with suppress(LawBroken):
                trial.cancel(node)
        node.close()
    trial.nodes.clear()
    faults = _destroy_all_machines(trial)
    if trial.closed and (faults or not has_passed):
        _destroy_via_closed_providers(trial)
        faults = _destroy_all_machines(trial)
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


def _destroy_all_machines(trial: Trial) -> list[str]:
    """Destroy every machine that the conformance check has requested, and return any errors."""
    steps = [partial(_undo_create, trial, *order) for order in trial.orders]
    faults = []
    for step in (
        *steps,
        partial(_retry_until_success, trial, partial(_require_no_leftovers, trial)),
    ):
        try:
            step()
        except LawBroken as fault:
            faults.append(str(fault))
    return faults


def _destroy_via_closed_providers(trial: Trial) -> None:
    """Try to destroy leftover machines by using the provider instances that a conformance check has
    closed.

    A provider may keep its state only in memory.  A newer instance then does not know the machines
    that a closed one created.  Failures are ignored.
    """
    for provider in trial.closed:
        trial.provider = provider
        for identity, order in trial.orders:
            with suppress(LawBroken):
                trial.destroy(Lease(identity, order.wait_for_result().lease))
    trial.provider = trial.open[0]


def _undo_create(trial: Trial, identity: AttemptIdentity, order: TimedCall) -> None:
    """Wait for the `create_lease` call `order` to end, and destroy the machine that it created.

    A call that failed or timed out may still have created a machine, so the provider is also asked
    to search for it.
    """
    trial.poll_until(lambda: order.ended_at is not None, f"create_lease still runs for {identity}")
    created = None
    with suppress(LawBroken):
        created = order.result_without_timeout()
    if created is not None and (identity, created.lease.lease_id) in trial.destroyed:
        return
    with suppress(LawBroken):
        unsettled = (order.ended_at or 0) + trial.settle - trial.subject.now()
        found = trial.poll_until(lambda: trial.call("find_lease", identity), "", unsettled)
        created = created or found
    if created is not None:
        _retry_until_success(trial, partial(trial.destroy, Lease(identity, created.lease)))


def _require_no_leftovers(trial: Trial) -> None:
    """Verify that a conformance check has left no machine behind.

    If the provider still lists any of the check's machines, try to destroy them, and then raise
    LawBroken.
    """
    left = [
        entry
        for run in {identity.run_id for identity in trial.identities}
        for entry in trial.call("list_leases", run)
        # Touch only this check's machines, since a broken listing may include others.
        if entry.identity in trial.identities
    ]
    for entry in left:
        with suppress(LawBroken):
            trial.call("destroy_lease", entry.identity, entry.lease.handle)
    if left:
        raise LawBroken(
            "the conformance check tried to destroy its machines, but these are still listed: "
            f"{', '.join(entry.lease.lease_id for entry in left)}"
        )


def _retry_until_success(trial: Trial, step: Callable[[], None]) -> None:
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
        trial.poll_until(succeeds, "")
    except LawBroken:
        raise faults[-1] from None
