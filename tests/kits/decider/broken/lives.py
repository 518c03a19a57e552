"""States and plans that break the invariants of lives."""

from functools import cache

from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import T0, group, op, shape
from cluster_reconciler.decider import (
    BeginDelete,
    Conclude,
    Dispatch,
    Ending,
    EndLife,
    Insert,
    JobResult,
    NextLife,
    ReconcilePlan,
)
from cluster_reconciler.decider.invariants.lives import (
    _check_command_restart,
    check_life,
    check_life_change,
    check_lives,
    check_resume_source,
)
from cluster_reconciler.decider.invariants.plan import check_actions
from cluster_reconciler.decider.invariants.pools import check_assignments
from cluster_reconciler.decider.steps import destroy, dispatch, start_command
from cluster_reconciler.messages import (
    CreateLease,
    EndCause,
    Fetched,
    NodeIntent,
    NotFetched,
    PlannedEffect,
)
from cluster_reconciler.messages.pools import Place
from tests.kits.decider.lives_kit import World, gang, job, service

JOB = job(outputs=("a",))
SUCCESS = Ending(EndCause.EXIT, T0, exit_code=0, result=JobResult.SUCCEEDED)
GONE = NotFetched("it was evicted", is_machine_gone=True)
STOPPED = {"may_run": False, "end": Ending(EndCause.STOPPED, T0)}


@cache
def _running():
    return World(JOB).node("g-0")


def node(**life):
    return replace(_running(), life=replace(_running().life, **life))


def respecified(other):
    return replace(node(), record=replace(node().record, desired=shape(other).expand()["g-0"]))


def idle(**life):
    return replace(node(**life), record=replace(node().record, ready=False))


def one(make):
    return lambda: check_life("g-0", make())


def step(old, new):
    return lambda: check_life_change("g-0", old(), new())


def plan(actions, *groups, nodes=None, check=check_lives):
    def run():
        world = World(*groups or [JOB])
        state = replace(world.cluster.state, nodes=world.cluster.state.nodes | (nodes or dict)())
        check(state, world.wanted, T0, ReconcilePlan(tuple(actions(world)), 1))

    return run


def starts(life):
    effect = start_command(node(), None, T0).action.effect
    session = replace(effect.command.session, life=life(effect.command.session.life))
    return [Dispatch(PlannedEffect("g-0", op(1, 9), replace(effect.command, session=session)))]


def destroys(_world):
    return [destroy(node(), None, T0).action]


def quiet_gang():
    return {
        n: replace(m, life=replace(m.life, **STOPPED))
        for n, m in World(gang()).cluster.state.nodes.items()
    }


def next_lives(*numbers):
    return lambda _: [NextLife(f"g-{n}", n + 1, 1, number) for n, number in enumerate(numbers)]


def saving(together=False, **life):
    lifecycle = replace(
        JOB.boot.lifecycle, checkpoints=("c",), together=together, restart_on="new-machine"
    )
    spec = node().record.desired
    spec = replace(spec, boot=replace(spec.boot, lifecycle=lifecycle))
    return replace(node(**life), record=replace(node().record, desired=spec))


def begins(**life):
    def run():
        member = saving(together=True, **life)
        _check_command_restart(member, member.life, NextLife("g-0", 1, 1, 2), [member])

    return run


def in_a_pool(action):
    """`g-0` has its turn on `g.pool-0`, and `g-1` waits for `g.pool-1`."""

    def run():
        world = World(job(count=2, reuse=True))
        world.exit("g.pool-0")
        check_assignments(world.cluster.state, ReconcilePlan((action(world),), 1))

    return run


def asks_for(machine):
    def action(world):
        place = machine and Place(machine, world.node(machine).attempt, "lease")
        task = world.node("g-1")
        return dispatch(task, CreateLease(task.record.desired, place=place)).action

    return action


BROKEN_LIVES = [
    ("asks for the place None", in_a_pool(asks_for(None))),
    ("g.pool-1 is not prepared", in_a_pool(asks_for("g.pool-1"))),
    ("2 tasks share its folder", in_a_pool(asks_for("g.pool-0"))),
    ("does not wait for g-0", in_a_pool(lambda _: BeginDelete("g.pool-0", 3))),
    ("runs the command of its tasks", in_a_pool(lambda _: NextLife("g.pool-1", 4, 1, 2))),
    ("would replace newer files", step(node, lambda: node(resumes="copy"))),
    ("forgot its copy", step(lambda: saving(saved_to="copy"), saving)),
    ("progress of an earlier try", step(
        lambda: node(**STOPPED), lambda: node(number=2, has_progress=True)
    )),
    ("not copy", lambda: check_resume_source("g-0", node(saved_to="copy").life, node().life)),
    ("gets torn checkpoints", lambda: check_resume_source(
        "g-0", node(is_torn=True, fetched_to="cut").life, node(resumes="cut").life
    )),
    ("with the old outputs of earlier jobs", begins(is_overtaken=True)),
    ("a try back for nothing", begins(tries=1)),
    ("beside its own old checkpoints", begins(has_run=True)),
    ("its own are not shared", begins(has_run=False, resumes="copy")),
    ("life None", one(lambda: replace(node(), life=None))),
    ("no life runs", one(lambda: node(**STOPPED))),
    ("ready during its setup", one(lambda: node(is_setup=True))),
    ("its life goes on", one(lambda: replace(idle(), intent=NodeIntent.DELETING))),
    ("without a slot of parallel", one(lambda: node(is_stranded=True))),
    ("may still run", one(lambda: node(result=JobResult.FAILED))),
    ("got lives", step(lambda: replace(node(), life=None), node)),
    ("lost its lives", step(node, lambda: replace(node(), life=None))),
    ("is followed by 0", step(node, lambda: node(number=0))),
    ("its result changed", step(lambda: node(result=JobResult.FAILED), node)),
    ("although it must not run again", step(node, lambda: node(returned=1))),
    ("back without end", step(lambda: node(**STOPPED), lambda: node(**STOPPED, returned=9))),
    ("without a try for that", step(lambda: node(end=SUCCESS), lambda: node(fetch=GONE))),
    ("forgot that its command has run", step(node, lambda: node(has_run=False))),
    ("deleting was undone", step(lambda: replace(node(), intent=NodeIntent.DELETING), node)),
    ("its spec changed", step(node, lambda: respecified(job(command="new")))),
    ("while life 1 may run", step(lambda: node(end=SUCCESS), lambda: node(number=2))),
    ("runs a second time", step(lambda: node(**STOPPED), node)),
    ("stopped by None", step(node, lambda: node(**STOPPED))),
    ("forgot that its outputs", step(lambda: node(fetch=Fetched()), node)),
    ("succeeds, but", plan(lambda _: [Conclude("g-0", 1, 1, JobResult.SUCCEEDED)])),
    ("repeats a success", plan(next_lives(2), nodes=lambda: {"g-0": node(end=SUCCESS)})),
    (
        "repeats a success",
        plan(
            next_lives(2), gang(count=1),
            nodes=lambda: {"g-0": replace(respecified(gang(count=1)), life=node(end=SUCCESS).life)},
        ),
    ),
    ("has ended", plan(lambda _: starts(lambda life: life), nodes=lambda: {"g-0": node(**STOPPED)})),
    ("without its life", plan(lambda _: starts(lambda _: None))),
    ("starts life 7", plan(lambda _: starts(lambda life: replace(life, number=7)))),
    ("before its fetch", plan(destroys)),
    ("before its stop", plan(destroys, nodes=lambda: {"g-0": node(fetch=Fetched())})),
    (
        "before g is done",
        plan(lambda w: [Insert(2, w.wanted.nodes["h-0"])], JOB, job("h", after=("g",))),
    ),
    ("an epoch begins while", plan(next_lives(2, 2, 2), gang())),
    ("only 2 of 3 start", plan(next_lives(2, 2), gang(), nodes=quiet_gang)),
    ("start differently", plan(next_lives(2, 2, 3), gang(), nodes=quiet_gang)),
    ("parallel is 1", plan(lambda w: [Insert(2, w.wanted.nodes["g-1"])], job(count=2, parallel=1))),
    (
        "max_unavailable is 1",
        plan(
            lambda _: [EndLife(f"g-{n}", n + 1, 1, in_turn=True) for n in range(2)],
            service(count=2, max_unavailable=1),
        ),
    ),
    ("has no lives", plan(lambda _: [EndLife("g-0", 1, 1)], group(), check=check_actions)),
]  # fmt: skip
