"""Each proof finds the faults that it is for. Without a fault the same runs pass."""

import pytest
from hypothesis import Phase

from tests.kits.state_machine import run_examples
from tests.proofs.dispatch_points.cases import case_named
from tests.proofs.planted import FAULTS, plant
from tests.proofs.search.place import one_node
from tests.proofs.search.search import Broken, Search
from tests.proofs.search.ways import check_ways_home, story
from tests.proofs.simulation.running import Mode, run
from tests.proofs.simulation.schedule import draw

pytestmark = pytest.mark.usefixtures("quiet_log")

SEEDS = 240
LEAK = "machines that nobody knows of"
DOUBLE = "two machines or sessions of one attempt"
LEFT_TO_A_TICK = "at rest until the next tick"
NOT_CLEAN = "MarkDestroyed, not cleaned up"

OF_CHANGES = {
    "a change has one place more": "too many are down for a change",
    "a new shape forgets the orders": "stopped or started without an order",
    "a trial wakes nobody": "the plan of what changed is not that of all",
    "no outdated node is spared": "nodes go and wait",
}
SIMULATION = {
    **OF_CHANGES,
    "a lost create has made nothing": DOUBLE,
    "old attempts are believed": "news of attempt",
    "every node is clean": NOT_CLEAN,
    "nothing is ambiguous": LEAK,
    "every backoff is over": "not due before",
    "every absence is conclusive": LEAK,
    "a running operation is withdrawn": LEAK,
    "a deadline wakes nobody": "nobody would notice",
    "news queues no cycle": LEFT_TO_A_TICK,
    "an insert queues no cycle": LEFT_TO_A_TICK,
    "a drained driver takes shapes": "planned after the drain: Insert(",
    "a listing is believed": "the healthy machine of",
    "all lost nodes are repaired at once": " at once at ('",
    "two nodes have one machine": "the healthy machine of",
    "machines that no node has are not named": "left are [AttemptIdentity(",
    "a new address restarts nobody": "runs with an old address of",
    "a machine is as good as a ready node": " is started before ",
    "a named node wakes nobody": "the plan of what changed is not that of all",
}
OF_ADDRESSES = tuple(SIMULATION)[-3:]
AFTER_THE_FAULTS = ("news queues no cycle", "machines that no node has are not named")
TRIED_FIRST = {
    "no outdated node is spared": 121,
    "old attempts are believed": 16,
    "a listing is believed": 30,
    "a new address restarts nobody": 59,
    "a new shape forgets the orders": 10,
    "a running operation is withdrawn": 6,
    "every absence is conclusive": 8,
    "every backoff is over": 9,
    "all lost nodes are repaired at once": 111,
    "two nodes have one machine": 40,
}
"""Seeds known to find a rare fault. One that no longer does costs only time: the others follow."""
SEARCH = {
    "provisioners forget lost creates": DOUBLE,
    "every absence is conclusive": LEAK,
    "a running operation is withdrawn": LEAK,
    "executors forget no attempt": "the executors remember attempts that are over",
    "any result answers what is pending": "answered was op(1,1), pending is op(1,2)",
    "every node is clean": NOT_CLEAN,
    "an old backoff delays cleanup": "BeginDelete changed more",
    "an expiry counts twice": "counts 2 failures after 0",
    "a cycle sets no timer": "the driver wakes at None",
    "news queues no cycle": "the driver wakes at",
    "no backoff ends": "",
}
DISPATCH_POINTS = (
    ("an operation runs twice", "one-node/1/submitted-twice", "is waiting"),
    ("an operation runs twice", "one-node/4/submitted-again-later", "it was answered"),
    ("a create does not look first", "one-node/1/executor-dies-after-effect", DOUBLE),
    ("a create does not look first", "late-join/2/raises-unexpected-after-effect", DOUBLE),
    ("every absence is conclusive", "one-node/1/reads-stale-1", LEAK),
    ("an expired operation runs", "one-node/1/executor-stalled", "was withdrawn has run"),
    ("executors forget no attempt", "one-node/4/reply-doubled-at-once", "1 attempts are remember"),
    ("any result answers what is pending", "one-node/1/reply-late-into-next-operation", "pending"),
    ("old attempts are believed", "other-spec/1/late-news-lost", ""),
    ("a lost start ends the attempt", "one-node/2/reply-lost", "has used 2 attempts"),
    ("a delete forgets what is pending", "one-node/1/shape-to-zero-underway", "changed more"),
    (
        "the provider's wait is ignored",
        "one-node/1/raises-definite-retry-after-before-effect",
        "was dispatched at",
    ),
    ("a lost cycle stays lost", "one-node/2/pass-lost", "a wedge"),
    ("a converged cluster wakes", "one-node/1/reply-doubled-at-once", "passes"),
)
MACHINE = ("a running operation is withdrawn", "every node is clean", "every join is overdue")


@pytest.mark.slow
@pytest.mark.parametrize("fault", SIMULATION)
def test_the_randomized_cluster_simulation_detects_an_injected_bug(fault, monkeypatch):
    lives = map(draw, sorted(range(SEEDS), key=lambda seed: seed != TRIED_FIRST.get(fault)))
    if fault == "a drained driver takes shapes":
        lives = [life for life in lives if "drain" in str(life.moves)]
    if fault in OF_CHANGES:
        lives = (life for life in lives if any(move.kind == "order" for move in life.moves))
    if fault in OF_ADDRESSES:
        lives = (life for life in lives if life.shape.references())
    plant(fault, monkeypatch.setattr)
    mode = Mode.LIVENESS if fault in AFTER_THE_FAULTS else Mode.SAFETY
    failures = (run(life, mode).failure for life in lives)
    assert any(SIMULATION[fault] in failure.text for failure in failures if failure is not None)


@pytest.mark.slow
@pytest.mark.parametrize("fault", SEARCH)
def test_the_state_space_search_detects_an_injected_bug_and_lists_the_steps_that_trigger_it(
    fault, monkeypatch
):
    plant(fault, monkeypatch.setattr)
    search = Search(one_node(faults=2), states_max=20_000)

    with pytest.raises(Broken) as broken:
        check_ways_home(search.run() and search)

    assert SEARCH[fault] in broken.value.reason
    told = next(story(search.setting, broken.value.path, way=broken.value.way))
    assert told.startswith("   1. 0 s: a cycle: Insert g-0")


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "case", "said"), DISPATCH_POINTS)
def test_a_fault_injection_case_passes_on_correct_code_and_fails_once_a_bug_is_injected(
    fault, case, said, monkeypatch
):
    found = case_named(case)
    found.live()
    plant(fault, monkeypatch.setattr)

    with pytest.raises(Exception) as caught:
        found.live()
    assert said in str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize("fault", MACHINE)
def test_the_hypothesis_state_machine_detects_an_injected_bug(fault, monkeypatch):
    plant(fault, monkeypatch.setattr)
    with pytest.raises(AssertionError):
        run_examples(200, phases=(Phase.generate,))


def test_every_bug_defined_for_mutation_testing_has_a_test_unless_explicitly_exempted():
    found = {*SIMULATION, *SEARCH, *MACHINE, *(fault for fault, _, _ in DISPATCH_POINTS)}
    assert found == FAULTS.keys() - {"a lost create is no reason to look"}


@pytest.mark.parametrize("fault", FAULTS)
def test_the_functions_that_mutation_tests_replace_with_buggy_versions_still_exist(fault):
    """Most searches are too long for every run, so a rename would go unnoticed."""
    replaced = []

    plant(fault, lambda _owner, name, _wrong: replaced.append(name))

    assert len(replaced) == len(FAULTS[fault][0].split())
