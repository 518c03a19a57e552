"""For each law about machines, a provider that breaks it and no other."""

import threading
from types import SimpleNamespace

from msgspec.structs import replace

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import (
    EndpointLookup,
    LeaseAbsent,
    LeaseCreated,
)
from tests.kits.conformance.cloud import breaks
from tests.kits.waiting import DEADLINE_S


def is_own(p, identity):
    return any(one.identity == identity and one.maker is p for one in p.every())


@breaks("kind_and_settle_time_are_valid", "__init__")
def has_a_kind_per_object(p, real, cloud):
    real(cloud)
    p.kind = f"simulated-{len(cloud.objects)}"


@breaks("a_lease_names_its_provider", "make")
def names_another_provider(p, real, identity):
    machine = real(identity)
    machine.lease = replace(machine.lease, provider="other")
    return machine


@breaks("looking_makes_no_machine", "find_lease")
def finds_by_creating(p, real, identity):
    if not p.cloud.ever:
        p.make(identity)
    return real(identity)


@breaks("a_lost_reply_is_adopted", "find_lease")
def finds_another_handle(p, real, identity):
    found = real(identity)
    return found and LeaseCreated(replace(found.lease, provider_contract_id="other"))


@breaks("a_second_create_gives_the_same_machine", "create_lease")
def creates_again(p, real, identity, spec):
    return LeaseCreated(p.make(identity).lease) if p.machine(identity) else real(identity, spec)


@breaks("two_attempts_never_share_a_machine", "name")
def names_without_the_attempt(p, real, identity):
    return identity.run_id, identity.node


@breaks("two_nodes_never_share_a_machine", "name")
def cuts_long_names(p, real, identity):
    return identity.run_id, identity.node[:40], identity.attempt


@breaks("two_runs_never_share_a_machine", "name")
def names_without_the_run(p, real, identity):
    return identity.node, identity.attempt


@breaks("creates_may_run_at_once", "create_lease")
def shares_a_field_between_threads(p, real, identity, spec):
    p.answer = real(identity, spec)
    if "parallel" in identity.node:  # Makes the race certain, and costs the other laws no time.
        vars(p).setdefault("barrier", threading.Barrier(3)).wait(DEADLINE_S)
    return p.answer


@breaks("a_machine_shows_within_the_settle_time", "list_leases")
def lists_later_than_it_says(p, real, run):
    return [one for one in real(run) if p.machine(one.identity).shows_at + 0.1 < p.cloud.time]


@breaks("not_found_within_the_settle_time_proves_nothing", "destroy_lease")
def takes_unseen_for_gone(p, real, identity, handle):
    return not p.machine(identity) or real(identity, handle)


@breaks("a_listing_has_every_machine", "list_leases")
def lists_the_first_page(p, real, run):
    return real(run)[:2]


@breaks("a_listing_has_no_other_run", "list_leases")
def lists_by_prefix(p, real, run):
    runs = {one.identity.run_id for one in p.every()}
    return [one for other in runs if str(other).startswith(str(run)) for one in real(other)]


@breaks("a_listing_gives_the_handle", "list_leases")
def lists_another_handle(p, real, run):
    return [replace(e, lease=replace(e.lease, provider_contract_id="other")) for e in real(run)]


@breaks("a_new_object_finds_the_old_machines", "find_lease")
def finds_from_memory(p, real, identity):
    return real(identity) if is_own(p, identity) else None


@breaks("a_new_object_lists_the_old_machines", "list_leases")
def lists_from_memory(p, real, run):
    return [one for one in real(run) if is_own(p, one.identity)]


@breaks("a_new_object_reaches_the_old_machines", "lookup_endpoint")
def reaches_from_memory(p, real, identity, lease):
    is_known = is_own(p, identity) or identity in p.expected
    return real(identity, lease) if is_known else LeaseAbsent()


@breaks("a_new_object_destroys_the_old_machines", "destroy_lease")
def destroys_from_memory(p, real, identity, handle):
    return not is_own(p, identity) or real(identity, handle)


@breaks("close_keeps_the_machines", "close")
def destroys_at_close(p, real):
    p.cloud.machines.clear()
    real()


@breaks("a_destroyed_machine_is_gone", "destroy_lease")
def answers_true_too_early(p, real, identity, handle):
    for session in p.sessions(identity):
        p.stop(session)
    p.cloud.later(0.2, lambda: real(identity, handle))
    return True


@breaks("a_destroyed_machine_is_absent", "lookup_endpoint")
def never_answers_absent(p, real, identity, lease):
    return real(identity, lease) if p.machine(identity) else EndpointLookup()


@breaks("destroy_can_be_repeated", "destroy_lease")
def refuses_a_second_destroy(p, real, identity, handle):
    if handle.lease_id in p.cloud.ever.keys() - p.cloud.machines.keys():
        raise ProviderError("it is terminated already")
    return real(identity, handle)


@breaks("destroying_an_unknown_machine_succeeds", "destroy_lease")
def refuses_an_unknown_id(p, real, identity, handle):
    return real(p.cloud.ever[handle.lease_id].identity, handle)


@breaks("destroy_spares_other_machines", "destroy_lease")
def destroys_by_prefix(p, real, identity, handle):
    return all(
        real(m.identity, m.lease.handle)
        for m in p.every()
        if m.identity.node.startswith(identity.node)
    )


@breaks("a_name_can_be_used_again", "make")
def answers_the_ended_machine(p, real, identity):
    old = [one for one in list(p.cloud.ever.values()) if one.identity == identity]
    return old[0] if old else real(identity)


@breaks("a_run_has_one_lock", "lock_run")
def locks_nothing(p, real, run):
    p.cloud.locks.clear()
    return real(run)


@breaks("a_closed_lock_is_free", "lock_run")
def never_unlocks(p, real, run):
    real(run)
    return SimpleNamespace(close=lambda: None)
