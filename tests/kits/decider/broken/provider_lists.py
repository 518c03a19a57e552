"""Plans and moves that break the invariants of a job that lists providers."""

from msgspec.structs import replace

from cluster_reconciler.decider import Insert, ReconcilePlan, Restart
from cluster_reconciler.decider.invariants.pools import check_assignments
from cluster_reconciler.decider.invariants.provider_lists import (
    check_placements,
    check_provider_switch,
)
from cluster_reconciler.decider.state import Availability, EntryState
from cluster_reconciler.decider.steps import dispatch
from cluster_reconciler.messages import CreateLease
from cluster_reconciler.messages.pools import Place
from tests.kits.decider.listed_pools import Pools, reusing
from tests.kits.decider.several_providers import Several, entry, sweep


def busy():
    """g-0 waits at the desk, and g-1 runs in the lab."""
    world = Several(sweep(3, "desk", entry("lab", 1), entry("spot", 1, wait=60)), lab=1)
    world.run(1)
    return world


def start(provider, task="g-2", **claimed):
    world = busy()
    entries = {name: EntryState(Availability(word)) for name, word in claimed.items()}
    backlog = replace(world.backlog, entries=world.backlog.entries | entries)
    state = replace(world.cluster.state, backlogs={"g": backlog})
    action = Insert(9, replace(world.wanted.nodes[task], provider=provider))
    check_placements(state, world.wanted, world.now, ReconcilePlan((action,), 1, None))


def fail_over_to(provider):
    world = Several(sweep(1, "desk", entry("lab", 1, wait=60, failover=True), retries=1), desk=1)
    world.work(broken={"desk"}, rounds=3)
    spec = world.wanted.spec_on_provider(world.wanted.nodes["g-0"], provider)
    plan = ReconcilePlan((Restart("g-0", 1, 2, spec),), 1, None)
    check_placements(world.cluster.state, world.wanted, world.now, plan)


def move(may_run=False, **changes):
    task = busy().node("g-0")
    old = replace(task, life=replace(task.life, may_run=may_run))
    check_provider_switch("g-0", old, replace(old, life=replace(old.life, leaves=True, **changes)))


def with_pools(action):
    """Checks one action in a world where g-1 waits for the setup of lab's only machine."""
    world = Pools(reusing(2, entry("desk", 1), entry("lab", 1), entry("spot", 1)))
    world.run(1)
    return world, ReconcilePlan((action(world),), 1)


def rent_for_no_task():
    world, plan = with_pools(lambda w: Insert(9, w.wanted.nodes["g.pool@spot-0"]))
    check_placements(world.cluster.state, world.wanted, world.now, plan)


def place_at_another_provider():
    def action(world):
        task = world.node("g-1")
        place = Place("g-0", world.node("g-0").attempt, "lease")
        return dispatch(task, CreateLease(task.record.desired, place=place)).action

    world, plan = with_pools(action)
    check_assignments(world.cluster.state, plan)


BROKEN_LISTS = [
    ("and 0 tasks wait there", rent_for_no_task),
    ("is elsewhere", place_at_another_provider),
    ("is at two providers", lambda: start("desk", "g-1")),
    ("lacks the listed settings", lambda: start("grid")),
    ("asks lab before", lambda: start("lab", desk="open")),
    ("before its wait", lambda: start("spot", spot="open")),
    ("although it is resting", lambda: start("desk", desk="resting")),
    ("although it is failing", lambda: start("desk", desk="failing")),
    ("is bound for", lambda: fail_over_to("desk")),
    ("exceeds its entry's parallel", lambda: start("lab", lab="open")),
    ("several machines at once", lambda: start("desk")),
    ("its command may run", lambda: move(may_run=True)),
    ("its move changes", lambda: move(tries=1)),
]
