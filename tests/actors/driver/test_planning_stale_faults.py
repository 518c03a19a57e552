"""Which proof catches which fault of `stale_faults`, and what production does with each.

A proof that is not listed for a fault needs a longer run to reach it, or cannot: the decider's tests
do not see what the driver reports, and all shapes of the search have the same limit.
"""

import random

import pytest

from cluster_reconciler.actors.reports.events import EventKind
from tests.kits.decider.decider_world import Step
from tests.kits.decider.incremental_worlds import (
    MADE,
    NAMES,
    Judge,
    MadeStates,
    Plan,
    Put,
    Take,
    Wait,
    Want,
    WatchedWorld,
)
from tests.kits.driver.driver_kit import texts
from tests.kits.driver.stale_faults import STALE_FAULTS
from tests.proofs.dispatch_points.cases import singles
from tests.proofs.search.place import one_node, two_nodes
from tests.proofs.search.search import Search
from tests.proofs.simulation.running import Mode, run
from tests.proofs.simulation.schedule import draw
from tests.proofs.unwatched_lives import LIVES, eventful, giving_way, short_of_ids

pytestmark = pytest.mark.usefixtures("quiet_log")

DIFFERS = "a defect: the plan of what changed is not that of all: "


# -- the proofs, shortened ------------------------------------------------------------------------


def traces():
    chance = random.Random(1)
    steps = [*Step, Step.CYCLE, Step.CYCLE, Step.CYCLE, Step.ANSWER, Step.ANSWER, Step.JOIN]
    for _ in range(60):
        world = WatchedWorld(set(range(0, 100, 3)), first_attempt=1)
        world.run([(chance.choice(steps), chance.randrange(12)) for _ in range(100)])


def states():
    chance = random.Random(1)
    for _ in range(60):
        made = MadeStates()
        for _ in range(60):
            made.take(_drawn(chance), 1)


def _drawn(chance):
    node, state = chance.choice(NAMES), chance.randrange(len(MADE))
    spec = chance.choice(((2, 2), (2, 2), (3, 1))), chance.choice(("", "another command"))
    return chance.choice(
        (
            Put(node, state, chance.randrange(3)),
            Put(node, state, 0),
            Take(node),
            Wait(chance.choice((0, 1, 1, 50))),
            Want(*spec, (chance.randrange(1, 4), 1)),
            *[Plan()] * 3,
            Judge(),
        )
    )


def simulation():
    for seed in (*range(60), 331):  # Seed 331 is the first that depends on a cancel's deadline.
        failure = run(draw(seed), Mode.SAFETY, plans_alone=True).failure
        assert failure is None, failure


def search():
    Search(one_node(2), states_max=6_000).run()
    Search(two_nodes(1, 1), states_max=6_000).run()


def dispatch_points():
    for scenario in ("in-flight-one", "one-node"):
        for case in singles(scenario):
            case.live()


ALL = (traces, states, simulation, search, dispatch_points)
CAUGHT_BY = {
    "untold join": (simulation, search, dispatch_points),
    "backoff": (traces, states, simulation, search),
    "cancel deadline": (simulation,),
    "taken for done": (traces, states, search),
    "place": ALL,
    "overdue": (states, simulation, search, dispatch_points),
    "spec": ALL,
    "stale entry": ALL,
    "limit": (traces, states, simulation, dispatch_points),
}


ROWS = [
    pytest.param(
        fault,
        proof,
        id=f"{fault}, by {proof.__name__}",
        # tests/decider/test_incremental_pitfalls.py catches the other faults sooner.
        marks=() if (fault, proof) == ("untold join", simulation) else pytest.mark.proof,
    )
    for fault, proofs in CAUGHT_BY.items()
    for proof in proofs
]


@pytest.mark.parametrize(("fault", "proof"), ROWS)
def test_the_checks_for_stale_planner_caches_catch_each_injected_bug(fault, proof, monkeypatch):
    STALE_FAULTS[fault].plant(monkeypatch.setattr)
    with pytest.raises(Exception) as caught:
        proof()
    assert not isinstance(caught.value, AttributeError | ImportError), "the fault does not fit"


@pytest.mark.proof
@pytest.mark.parametrize("proof", [traces, states])
def test_the_checks_for_stale_planner_caches_pass_when_no_bug_is_injected(proof):
    proof()  # The other proofs have tests of their own.


# -- production -----------------------------------------------------------------------------------


LIFE_OF = {"taken for done": short_of_ids, "cancel deadline": giving_way}
"""The life in which a fault matters, if it is not `eventful`."""


@pytest.mark.parametrize("fault", STALE_FAULTS)
def test_a_cluster_with_a_stale_planner_cache_warns_at_the_periodic_full_scan_and_still_converges(
    fault, monkeypatch
):
    STALE_FAULTS[fault].plant(monkeypatch.setattr)
    world = LIFE_OF.get(fault, eventful)()
    warnings = texts(world.cluster, EventKind.WARNING)
    told = sum(text.startswith(DIFFERS) for text in warnings)
    assert world.cluster._driver.planning.differences == told > 0
    assert world.cluster.converged
    assert world.live == {world.identity("g-0"), world.identity("g-1")}


@pytest.mark.parametrize("life", LIVES)
def test_incremental_planning_matches_planning_from_scratch_when_fault_injection_is_off(life):
    world = life()
    planning = world.cluster._driver.planning
    assert (planning.differences, planning.compared >= 8) == (0, True)
    assert world.cluster.converged
    assert not any(text.startswith(DIFFERS) for text in texts(world.cluster, EventKind.WARNING))
