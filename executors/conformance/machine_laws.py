"""Conformance tests (laws) for creating, finding and destroying machines.  A failure shows the
law's docstring.
"""

from contextlib import closing
from datetime import timedelta
from typing import cast
from unittest import SkipTest

from cluster_reconciler.executors.conformance.calls import CallRaised, TimedCall
from cluster_reconciler.executors.conformance.subject import LawBroken, require
from cluster_reconciler.executors.conformance.trial import Lease, Trial, skip_unless
from cluster_reconciler.executors.machines import Machines
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.ownership import NODE, RUN
from cluster_reconciler.messages import Disposition, LeaseAbsent, LeaseFacts


def law_kind_and_settle_time_are_valid(trial: Trial) -> None:
    """A provider's kind must be a name that never changes, and its settle_time at least zero."""
    kind, settle = trial.provider.kind, getattr(trial.provider, "settle_time", None)
    require(isinstance(kind, str) and kind, f"kind must be a name, found {kind!r}")
    require(
        isinstance(settle, timedelta) and settle >= timedelta(0),
        f"settle_time must be a timedelta of zero or more, found {settle!r}",
    )
    trial.use_new_provider()
    require(trial.provider.kind == kind, f"kind was {kind!r}, then {trial.provider.kind!r}")


def law_a_lease_names_its_provider(trial: Trial) -> None:
    """A machine's record must name its provider's kind, so the reconciler knows who destroys it."""
    facts, kind = trial.create().facts, trial.provider.kind
    require(facts.provider == facts.handle.provider == kind, f"{kind!r} has answered {facts}")


def law_looking_makes_no_machine(trial: Trial) -> None:
    """find_lease must never create a machine, because it is also called during cleanup."""
    identity = trial.identity()
    answer = trial.call("find_lease", identity)
    trial.subject.sleep(trial.settle)
    require(answer is None, f"nothing was created, but find_lease answered {answer}")
    require(not trial.listed_leases(identity), "find_lease has made a machine")


def law_a_lost_reply_is_adopted(trial: Trial) -> None:
    """find_lease must return the same machine as create_lease, whose reply may get lost."""
    lease = trial.create()
    _require_same_lease(lease, trial.wait_until_found(lease), "find_lease")


def law_a_second_create_gives_the_same_machine(trial: Trial) -> None:
    """A repeated create must return the same machine, because a duplicate would run unnoticed."""
    lease = trial.create_and_find()
    trial.wait_until_listed(lease)
    _require_same_lease(lease, trial.create().facts, "the second create_lease")
    count = len(trial.listed_leases(lease.identity))
    require(count <= 1, f"{count} machines are listed for one attempt")


def law_two_attempts_never_share_a_machine(trial: Trial) -> None:
    """A node's replacement needs its own machine, or cleaning up the old node destroys the new."""
    _require_distinct_machines(
        [trial.create_and_find(trial.identity(attempt=n)).facts for n in (11, 1)]
    )


def law_two_nodes_never_share_a_machine(trial: Trial) -> None:
    """Nodes with similar names must get different machines.  Add a hash to shortened names."""
    names = [f"{'w' * 45}{end}-0" for end in ("-a", "_a", "-A")]
    _require_distinct_machines(
        [trial.create_and_find(trial.identity(name)).facts for name in names]
    )


def law_two_runs_never_share_a_machine(trial: Trial) -> None:
    """Nodes of different runs must get different machines.  Put the run id in machine names."""
    _require_distinct_machines([trial.create_and_find(trial.identity(run=n)).facts for n in (0, 1)])


def law_creates_may_run_at_once(trial: Trial) -> None:
    """A provider must be thread-safe, because creates and listings run concurrently."""
    orders = [trial.start_create(trial.identity(f"parallel-{n}", n + 1)) for n in range(3)]
    trial.call("list_leases", trial.run)
    _require_distinct_machines([order.wait_for_result().lease for order in orders])


def law_a_machine_shows_within_the_settle_time(trial: Trial) -> None:
    """A new machine must be found within settle_time, or the reconciler creates a second one."""
    lease = trial.create()
    end = trial.subject.now() + trial.settle
    for method, probe in (
        ("find_lease", lambda: trial.call("find_lease", lease.identity)),
        ("list_leases", lambda: trial.listed_leases(lease.identity)),
        ("lookup_endpoint", lambda: not _is_machine_reported_absent(trial, lease)),
    ):
        missed = f"{method} misses a new machine after the settle_time of {trial.settle:g} s"
        trial.poll_until(probe, missed, end - trial.subject.now())


def law_not_found_within_the_settle_time_proves_nothing(trial: Trial) -> None:
    """A machine that is too new to be listed must still be destroyed, not assumed to be gone."""
    lease = trial.create()
    trial.destroy(lease)
    trial.subject.sleep(trial.settle)
    trial.wait_until_unlisted(lease)


def law_a_listing_has_every_machine(trial: Trial) -> None:
    """list_leases must return all of the run's machines, or a new reconciler misses some."""
    for lease in [trial.create(trial.identity(f"My_group-{n}", n + 1)) for n in range(3)]:
        trial.wait_until_listed(lease)


def law_a_listing_has_no_other_run(trial: Trial) -> None:
    """A listing must omit other runs, as the reconciler destroys unneeded listed machines."""
    trial.wait_until_listed(trial.create())
    # Ask for two other runs: if this run is 123, for 124 and 12.  Run 12 exposes a provider that
    # compares only the start of the id.
    for run in (trial.run + 1, trial.run // 10):
        listing = trial.call("list_leases", run)
        require(not listing, f"run {run} has no machines, but list_leases answered {listing}")


def law_list_compares_every_tag(trial: Trial) -> None:
    """Machines.list must match all given tags, or unrelated machines may be destroyed."""
    if trial.made is trial.provider:
        raise SkipTest(
            "this check applies only to providers that implement the `Machines` interface"
        )
    trial.wait_until_listed(trial.create())
    machines, tags = cast("Machines", trial.made), {RUN: str(trial.run), NODE: "none-0"}
    ids = TimedCall(
        trial.subject, "list", lambda: [machine.id for machine in machines.list(tags)]
    ).wait_for_result()
    require(not ids, f"no machine has all of {tags}, but list answered {ids}")


def law_a_listing_gives_the_handle(trial: Trial) -> None:
    """list_leases must give the same handle as create_lease, so the machine can be destroyed."""
    lease = trial.create()
    _require_same_lease(lease, trial.wait_until_listed(lease).lease, "list_leases")


def law_a_new_object_finds_the_old_machines(trial: Trial) -> None:
    """A new provider object must find existing machines, as a new process may resume the run."""
    lease = trial.create_and_find()
    trial.use_new_provider()
    lease_id = trial.wait_until_found(lease).lease_id
    require(
        lease_id == lease.facts.lease_id,
        f"a new provider object finds {lease_id}, not {lease.facts.lease_id}",
    )


def law_a_new_object_lists_the_old_machines(trial: Trial) -> None:
    """A new provider object must list existing machines, or they are forgotten after a crash."""
    lease = trial.create_and_find()
    trial.use_new_provider()
    trial.wait_until_listed(lease)


def law_a_new_object_reaches_the_old_machines(trial: Trial) -> None:
    """After a restart lookup_endpoint must know the existing machines, or they count as gone."""
    lease = trial.create_and_find()
    trial.use_new_provider()
    trial.wait_for_endpoint(lease)


def law_a_new_object_destroys_the_old_machines(trial: Trial) -> None:
    """A new reconciler process must be able to destroy the machines of the previous one."""
    lease = trial.create_and_find()
    trial.wait_until_listed(lease)
    trial.use_new_provider(close_old=True)
    if not trial.listed_leases(lease.identity):
        raise SkipTest(
            "check skipped: a new provider object does not list the machine created by the "
            "previous one; fix machine listing first"
        )
    trial.destroy(lease)
    trial.wait_until_unlisted(lease)


def law_close_keeps_the_machines(trial: Trial) -> None:
    """Closing a provider must not destroy its machines, although it may stop their commands."""
    lease = trial.create_and_find()
    trial.use_new_provider(close_old=True)
    trial.poll_until(
        lambda: trial.listed_leases(lease.identity) or trial.call("find_lease", lease.identity),
        f"after close() a new object neither lists nor finds {lease.facts.lease_id}",
    )


def law_a_destroyed_machine_is_gone(trial: Trial) -> None:
    """destroy_lease may return True only once the machine is gone, as it is not called again."""
    lease = trial.create_and_find()
    trial.wait_until_listed(lease)
    trial.destroy(lease)
    trial.wait_until_unlisted(lease, trial.settle)
    message = "destroy_lease answered True, but find_lease still finds the machine"
    trial.poll_until(lambda: not trial.call("find_lease", lease.identity), message, trial.settle)


def law_a_destroyed_machine_is_absent(trial: Trial) -> None:
    """Report a destroyed machine as absent.  Without LeaseAbsent the reconciler waits for it."""
    lease = trial.create_and_find()
    trial.wait_for_endpoint(lease)
    trial.destroy(lease)
    trial.poll_until(
        lambda: _is_machine_reported_absent(trial, lease),
        "lookup_endpoint does not answer LeaseAbsent()",
    )


def law_destroy_can_be_repeated(trial: Trial) -> None:
    """A second destroy must succeed too, because the answer to the first may be lost."""
    lease = trial.create_and_find()
    trial.destroy(lease)
    trial.destroy(lease)


def law_destroying_an_unknown_machine_succeeds(trial: Trial) -> None:
    """Destroying an unknown machine must succeed, because clouds forget ended machines."""
    trial.destroy(Lease(trial.identity(), LeaseFacts(trial.provider.kind, trial.word)))


def law_destroy_spares_other_machines(trial: Trial) -> None:
    """A destroy must match the whole name, because one name may be a prefix of another."""
    first, second = (trial.create_and_find(trial.identity(f"w-{n}", n)) for n in (1, 10))
    trial.destroy(first)
    trial.wait_until_unlisted(first)
    trial.wait_until_listed(second)


def law_a_name_can_be_used_again(trial: Trial) -> None:
    """Reusing a destroyed machine's name must work, or fail as not retryable (ATTEMPT_ENDING)."""
    old = trial.create_and_find()
    trial.destroy(old)
    trial.wait_until_unlisted(old)
    try:
        new = trial.create()
    except CallRaised as raised:
        why = raised.__cause__
        if isinstance(why, ProviderError) and why.error.disposition is Disposition.ATTEMPT_ENDING:
            return
        raise
    trial.wait_for_endpoint(new)


def law_a_run_has_one_lock(trial: Trial) -> None:
    """A run's lock must be exclusive, or two reconcilers would destroy each other's machines."""
    skip_unless(trial.capabilities.locks is not None, "has no lock_run")
    with closing(trial.call("lock_run", trial.run)):
        trial.use_new_provider()
        trial.call("lock_run", trial.run + 1).close()
        try:
            trial.call("lock_run", trial.run).close()
        except CallRaised:
            return
    raise LawBroken("lock_run let two provider objects lock the same run at once")


def law_a_closed_lock_is_free(trial: Trial) -> None:
    """Closing a run's lock must release it, or the run can never be started again."""
    skip_unless(trial.capabilities.locks is not None, "has no lock_run")
    for _ in range(2):
        trial.call("lock_run", trial.run).close()


def _is_machine_reported_absent(trial: Trial, lease: Lease) -> bool:
    return isinstance(trial.call("lookup_endpoint", lease.identity, lease.facts), LeaseAbsent)


def _require_same_lease(lease: Lease, answer: LeaseFacts, method: str) -> None:
    """Fail the conformance check unless `answer`, from `method`, names the machine `lease`."""
    require(
        (answer.lease_id, answer.handle) == (lease.facts.lease_id, lease.facts.handle),
        f"create_lease answered {lease.facts}, but {method} answered {answer}",
    )


def _require_distinct_machines(leases: list[LeaseFacts]) -> None:
    ids = [lease.lease_id for lease in leases]
    require(len(set(ids)) == len(ids), f"create_lease has given out one machine twice: {ids}")
