"""The reconciler is killed at a place, and started again."""

from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.store import first_state
from cluster_reconciler.actors.store.tracker import StoredStateTracker
from cluster_reconciler.executors.provider import ListedLease
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.messages import CreateLease, OperationId, PlannedEffect
from tests.proofs.search.place import NOTHING, Forgot, Place
from tests.proofs.search.provider import created


def restarts(rig, place):
    """Each way in which the next process can begin: its name, and the place."""
    shape = rig.setting.shapes[place.wanted].shape
    rig.stand(place)
    stored = StoredStateTracker(
        DriverView(rig.driver), first_state.build_takeover_state(None, {}, shape)
    ).file_content()
    things, nodes = _left_behind(place), dict(place.nodes)
    listed = tuple(
        ListedLease(
            who, created(who, False).lease, digest=digest_of(nodes[who.node].record.desired)
        )
        for who, thing in things
        if thing.machines and thing.on is None
    )
    ways = [("with its file", stored, listed), ("with its file and an empty listing", stored, ())]
    if not any(thing.late for _, thing in things):
        ways.append(("without its file", None, listed))
    for name, file, leases in ways:
        listings = {"memory": first_state.ProviderListing(leases, timedelta(0))}
        first = first_state.build_takeover_state(file, listings, shape)
        empty = Place((), first.first_attempt, place.wanted, place.now, things=things)
        if file is None and rig.setting.lifecycle is not None:
            empty = replace(empty, forgot=Forgot.THE_FILE)
        rig.stand(replace(empty, faults_left=place.faults_left, kills_left=place.kills_left - 1))
        rig.driver.inherit(first.inherited, place.now)
        rig.executors.inherited = first.leases
        for one in first.inherited.nodes:  # A place keeps what the executors know only by attempt.
            if one.is_gone:
                continue
            operation, command = OperationId(one.attempt, 1), CreateLease(one.spec)
            rig.executors._get_or_create_attempt(
                PlannedEffect(one.spec.logical_node_id, operation, command)
            )
        yield f"the reconciler is killed, and starts again {name}", rig.leave()


def _left_behind(place):
    """The machines without their sessions. A create that is under way may still happen."""
    things = {
        who: replace(
            one,
            session=None,
            alive=False,
            outdated=False,
            late="create" * (one.late == "create"),
            late_session=None,
            late_spec=None,
        )
        for who, one in place.things
    }
    for side in place.sides:
        if side.running and side.running.call == "create_lease" and not side.running.acted:
            things[side.identity] = replace(things.get(side.identity, NOTHING), late="create")
    return tuple(sorted(pair for pair in things.items() if pair[1] != NOTHING))
