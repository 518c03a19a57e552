"""What only nodes with lives do in the search, and their laws."""

from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.decider.state import is_live, lifecycle_of
from tests.proofs.search import records
from tests.proofs.search.place import Forgot


def exits(setting, thing):
    """Each way in which its running life can end: exit code, what is there then, and whether that
    happens in a world without faults."""
    if not records.runs(thing):
        return
    is_meant_to_end = thing.record.is_setup or setting.lifecycle.is_job
    for code in (0, 1) if is_meant_to_end else (1,):
        yield code, records.ended(thing, msg.EndCause.EXIT, code), code == 0


def news(node, thing):
    """What its session can say, and whether that is awaited."""
    session, facts = thing.session, node.record.bootstrap
    if (end := records.end_to_report(thing)) is not None:
        is_known = facts is not None and facts.session_id == session
        yield msg.CommandEnded(session, end), is_known and node.life.runs
    if not thing.outdated:
        waits = node.active_bootstrap == session and thing.alive and is_live(node)
        yield msg.SwactorJoined(session, "swactor"), waits


def judged(setting, place, to):
    """`to`, with what is known of a success there. Raises AssertionError."""
    before, after = dict(place.things), dict(to.things)
    wanted = next(iter(setting.shapes[to.wanted].nodes.values()), None)
    succeeded, forgot = place.succeeded and to.wanted == place.wanted, to.forgot
    if forgot is Forgot.THE_FILE and to.faults_left < place.faults_left:
        forgot = Forgot.AND_A_FAULT
    for identity, thing in before.items():
        if thing.machines and not (identity in after and after[identity].machines):
            succeeded = succeeded and not takes_it_along(place, to, identity, thing)
    if place.forgot is Forgot.NOTHING and forgot is not Forgot.NOTHING:
        succeeded = succeeded and any(has_succeeded(setting, t) for t in after.values())
    for identity, thing in after.items():
        record, earlier = thing.record, before[identity].record if identity in before else None
        if record is None or record.is_setup or record == earlier:
            continue
        is_new = earlier is None or earlier.number != record.number
        repeats = is_new and succeeded and forgot is not Forgot.AND_A_FAULT
        assert not repeats, f"{identity.node} repeats a success"
        is_wanted = wanted is not None and wanted.boot.start_swactor_command == record.command
        succeeded = succeeded or (is_wanted and has_succeeded(setting, thing))
    for _, node in to.nodes:
        check_node(setting, node, after)
    return replace(to, succeeded=succeeded, forgot=forgot)


def has_succeeded(setting, thing):
    record = thing.record
    is_over = record is not None and not record.is_setup and record.end is not None
    return is_over and record.end.is_success and setting.lifecycle.is_job


def takes_it_along(place, to, identity, thing):
    """Whether the machine goes with a success that nobody could read: it was removed, or its stop
    has failed for too long."""
    node = dict(place.nodes)[identity.node]
    if not thing.record or (node.life is not None and node.life.has_succeeded):
        return False
    destroys = any(side.running and side.running.call == "destroy_lease" for side in place.sides)
    return not destroys or node.cancel_failures > 0 or to.faults_left < place.faults_left


def check_node(setting, node, things):
    record, life = node.record, node.life
    thing = things.get(msg.AttemptIdentity(record.run_id, record.logical_node_id, node.attempt))
    if life is None or thing is None or not thing.machines:
        return  # Without a life it is a machine whose spec was lost with the file.
    is_real = has_succeeded(setting, thing) or not life.has_succeeded
    assert is_real, f"{record.logical_node_id} is said to have succeeded, and has not"
    if is_destroying(node) and thing.owes and lifecycle_of(node).outputs:
        assert is_missed(node), f"{record.logical_node_id} goes with outputs that nobody has missed"


def is_destroying(node):
    return node.pending is not None and node.pending.kind is msg.OperationKind.DESTROY_LEASE


def is_missed(node):
    """Whether its outputs are named as lost. Or a start that was given up may still come, because no
    stop has got through to forbid it."""
    return (node.life and type(node.life.fetch) is msg.NotFetched) or node.cancel_failures > 0


def is_at_rest(setting, place):
    """Whether a job has its result, or a service really runs."""
    if setting.lifecycle.is_job:
        return not place.things
    return all(records.runs(thing) for _, thing in place.things)
