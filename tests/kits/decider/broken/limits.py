"""States and plans that break the invariants of limits and convergence."""

from copy import deepcopy

import pytest
from msgspec.structs import replace

from cluster_reconciler.decider import (
    BeginDelete,
    ReconcilePlan,
    check_converged,
    check_dispatch,
    check_plan,
    expand_shape,
)
from cluster_reconciler.decider.invariants import state as invariants
from cluster_reconciler.decider.invariants.state import (
    check_driver_is_only_writer,
    check_observation_is_current,
)
from cluster_reconciler.messages import (
    CreateLease,
    DestroyLease,
    OperationFailed,
    OperationId,
    OperationSucceeded,
    ProviderLimits,
)
from tests.kits.decider import decider_words as w
from tests.kits.decider.broken.plans import NONE, ONE, OTHER, effect, exhausted, planned
from tests.kits.decider.decider_words import G0, SPEC, T0, at, deleting, group, new, ready, state_of
from tests.kits.decider.incremental_life import named

G1 = "g-1"


def side_by_side(nodes, **options):
    """A state of these nodes, in the slots g-0, g-1 and so on."""
    return state_of(*(named(node, number) for number, node in enumerate(nodes)), **options)


def created(number, *, looks=False):
    command = CreateLease(named(new(), number).record.desired, looks)
    action = effect(command, 1 + looks, f"g-{number}")
    operation = OperationId(number + 1, 1 + looks)
    return replace(action, effect=replace(action.effect, operation=operation))


def limited(limit, nodes, *actions, now=T0, held_back=()):
    """The check of a plan for these nodes under that limit."""
    wanted = expand_shape(w.shape(group(count=len(nodes)), generation=3, limits={"memory": limit}))
    return planned(side_by_side(nodes), *actions, wanted=wanted, now=now, held_back=held_back)


def looking():
    """Deleting; a create of unknown outcome is to be looked for."""
    return deleting(w.unsure_create())


def failures(*counts):
    return [w.with_failures(new(), count) for count in counts]


LOOKS = (created(0, looks=True), created(1, looks=True))
FALSE = "('memory', False)"
LIMITS = [
    (
        f"g-0: 2 at once at {FALSE}, the limit is 1",
        limited(1, failures(0, 0), created(0), created(1)),
    ),
    (f"g-1: 2 at once at {FALSE}", limited(1, [w.creating(), new()], created(1))),
    ("('memory', True), the limit is 1", limited(1, [looking()] * 2, *LOOKS, now=at(9))),
    ("only 1 of 2 are out", limited(2, failures(0, 0), created(0), held_back=(G1,))),
    (f"g-0: held back at {FALSE}, only 0 of 64 are out", planned(new(), held_back=(G0,))),
    ("g-0: held back at", limited(1, failures(0, 0), created(1), held_back=(G0,))),
    ("g-1: found no action, expected", limited(64, failures(0, 0), created(0))),
    (
        "g-0: 2 at once at ('g', None), the limit is 1",
        limited(64, [w.lost(ready())] * 2, BeginDelete(G0, 1), BeginDelete(G1, 2)),
    ),
    (
        "g-1: held back at ('g', None), only 0 of 1 are out",
        limited(64, [ready(), w.lost(ready())], held_back=(G1,)),
    ),
    (
        f"g-1: held back at {FALSE}, only 0 of 64 are out",
        limited(
            64,
            [w.lost(ready()), w.but(w.lost(ready()), is_loss_confirmed=True)],
            BeginDelete(G0, 1),
            held_back=(G1,),
        ),
    ),
    (
        f"g-2: held back at {FALSE} out of turn",
        limited(2, failures(0, 3, 1), created(0), created(1), held_back=("g-2",)),
    ),
    (
        f"g-1: held back at {FALSE} out of turn",
        limited(1, failures(2, 1, 3), created(0), held_back=(G1, "g-2")),
    ),
    (
        f"g-1: held back at {FALSE} out of turn",
        limited(1, failures(1, 0), created(0), held_back=(G1,)),
    ),
    (
        "no attempt id is left, and no node needs one",
        planned(exhausted(w.lost_and_gone()), requeue_at=at(1), allocator_exhausted=True),
    ),
    (
        "g-0: found no action, expected Reap",
        planned(exhausted(w.destroyed()), wanted=NONE, allocator_exhausted=True),
    ),
]

ALIKE = state_of(new())
HONEST = ReconcilePlan((effect(CreateLease(SPEC), 1),), 3)


def faulty(name, fake, check, *arguments):
    """The check with a faulty decider, which may change a copy of the arguments."""

    def run():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(invariants, name, fake)
            check(*deepcopy(arguments))

    return run


def removes_nodes(observed, *_):
    observed.nodes.clear()
    return HONEST


def adds_a_limit(_, desired, *__):
    desired.shape.limits["noted"] = ProviderLimits()
    return HONEST


def told(node, observation, attempt=1):
    """The check of an observation of that attempt, before it is taken in."""
    return lambda: check_observation_is_current(G0, node, attempt, observation)


def called_converged(node, wanted=ONE, *, converged=True):
    state = state_of(*([node] if node else []))
    return faulty("is_converged", lambda *_: converged, check_converged, state, wanted)


def submitted(node, command, sequence=1):
    state = state_of(*([node] if node else []))
    return lambda: check_dispatch(state, effect(command, sequence).effect)


LOOK = CreateLease(SPEC, adopt_only=True)
EMPTY = ReconcilePlan((), 3)
BY_ANOTHER = "g-0: changed by something other than the driver"
OTHERS = [
    (
        "the same input gave two plans",
        lambda: check_plan(ALIKE, ONE, T0, replace(HONEST, observed_generation=1)),
    ),
    (
        "reconcile has changed its input",
        faulty("reconcile", removes_nodes, check_plan, ALIKE, ONE, T0, HONEST),
    ),
    (
        "reconcile has changed its input",
        faulty("reconcile", adds_a_limit, check_plan, ALIKE, ONE, T0, HONEST),
    ),
    (
        "g-0: found no action, expected an effect",
        faulty("reconcile", lambda *_: EMPTY, check_plan, ALIKE, ONE, T0, EMPTY),
    ),
    (BY_ANOTHER, lambda: check_driver_is_only_writer(ALIKE, {})),
    (BY_ANOTHER, lambda: check_driver_is_only_writer(state_of(), ALIKE.nodes)),
    (BY_ANOTHER, lambda: check_driver_is_only_writer(ALIKE, {G0: new()})),
    ("g-0: news of attempt 2 folded into attempt 1", told(ready(), w.GONE, 2)),
    (
        "g-0: answered was op(1,7), pending is op(1,1)",
        told(w.creating(), OperationSucceeded(OperationId(1, 7), w.LEASED)),
    ),
    (
        "g-0: answered was op(1,1), pending is None",
        told(new(), OperationFailed(OperationId(1, 1), w.AMBIGUOUS)),
    ),
    ("op(1,1) for a node that does not exist", submitted(None, CreateLease(SPEC))),
    ("op(1,1) is not recorded", submitted(new(), CreateLease(SPEC))),
    ("op(1,1) is recorded, submitted op(1,2)", submitted(w.creating(), CreateLease(SPEC), 2)),
    ("op(1,1) is recorded as (", submitted(w.creating(), DestroyLease(w.LEASE.handle))),
    ("op(1,1) is recorded as (", submitted(w.creating(), LOOK)),
    ("g-0: desired, and there is no node", called_converged(None)),
    ("is_converged is true, but g-0: not desired", called_converged(ready(), NONE)),
    ("is_converged is true, but g-0: of another spec", called_converged(ready(), OTHER)),
    ("is_converged is true, but g-0: deleting", called_converged(deleting(ready()))),
    ("is_converged is true, but g-0: not ready", called_converged(w.joined())),
    ("but g-0: op(1,3) is pending", called_converged(w.fold(w.handing_over(), w.CLOSED))),
    ("is_converged is false, but every", called_converged(ready(), converged=False)),
]
BROKEN_OTHERS = LIMITS + OTHERS
