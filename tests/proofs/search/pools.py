"""The laws of tasks that take turns.  A task's place is a `Thing` that is `on` a machine."""

from collections import Counter

from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.messages.pools import is_pool_machine_holder
from tests.proofs.search import lives, records
from tests.proofs.search.place import Forgot


def judged(setting, place, to):
    """`to`, without the places on machines that have gone, and with what is known of the successes
    there. Raises AssertionError."""
    machines = {identity for identity, thing in to.things if thing.machines}
    to = replace(to, things=tuple(p for p in to.things if p[1].on is None or p[1].on in machines))
    before, after, nodes = dict(place.things), dict(to.things), dict(to.nodes)
    places = {identity: thing for identity, thing in after.items() if thing.on}
    for count in Counter(thing.on for thing in places.values()).values():
        assert count == 1, f"two tasks share a folder: {sorted(one.node for one in places)}"
    for name, count in Counter(identity.node for identity in places).items():
        assert count == 1, f"{name} gets a place beside its old one"
    for identity, thing in places.items():
        assert not records.runs(after[thing.on]), f"a setup runs in the folder of {identity.node}"
        if thing.owes and lives.is_destroying(nodes[thing.on.node]):
            task = nodes.get(identity.node)
            is_named = task and task.attempt == identity.attempt and lives.is_missed(task)
            is_named = is_named or lives.is_missed(nodes[thing.on.node])
            assert is_named, f"{thing.on.node} goes while {identity.node} owes outputs"
    for node in nodes.values():
        lives.check_node(setting, node, after)
    return replace(to, succeeded=_successes(setting, place, to, before, places))


def _successes(setting, place, to, before, places):
    """The provider's notes of the turns are lost with the file, so all tasks run again."""
    if to.wanted != place.wanted or to.forgot is not place.forgot:
        return frozenset()
    succeeded, wanted = set(place.succeeded or ()), setting.shapes[to.wanted].nodes
    known = {node.attempt for _, node in place.nodes}
    for identity in before.keys() - places.keys():
        if identity.attempt in known and lives.takes_it_along(
            place, to, identity, before[identity]
        ):
            succeeded.discard(identity.node)
    for identity, thing in places.items():
        record, earlier = thing.record, before[identity].record if identity in before else None
        if record == earlier or (to.forgot is not Forgot.NOTHING and identity.attempt not in known):
            continue
        is_new = earlier is None or earlier.number != record.number
        assert not (is_new and identity.node in succeeded), f"{identity.node} repeats a success"
        spec = wanted.get(identity.node)
        is_wanted = spec is not None and spec.boot.start_swactor_command == record.command
        if is_wanted and lives.has_succeeded(setting, thing):
            succeeded.add(identity.node)
    return frozenset(succeeded)


def is_home(setting, place):
    """Whether nothing is left, and each task has its result or no machine can be set up."""
    specs = setting.shapes[place.wanted].nodes
    ended = {name for name, node in place.nodes if node.life and node.life.result}
    pool = {name for name, spec in specs.items() if is_pool_machine_holder(spec)}
    is_gone = all(node.record.stage is msg.NodeStage.DESTROYED for _, node in place.nodes)
    is_done = specs.keys() - pool <= ended and is_gone
    return not place.things and (is_done or bool(pool and pool <= ended))
