"""Short forms of the proofs of pools, and the planted faults that their laws must find."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.store import tracker
from cluster_reconciler.decider import invariants
from cluster_reconciler.decider.lives import groups, pools, rules
from tests.kits.searches import searched
from tests.proofs.search.place import with_a_pool
from tests.proofs.search.rig import Rig
from tests.proofs.search.search import Broken
from tests.proofs.simulation.jobs.pools import draw_pooled
from tests.proofs.simulation.jobs.schedule import draw_jobs
from tests.proofs.simulation.kills import with_kills
from tests.proofs.simulation.running import Mode, run

pytestmark = pytest.mark.usefixtures("quiet_log")


def wait_for_no_task(put):
    """A machine counts as needed only while a task waits for it."""
    right = rules.LifeRules.pool
    put(rules.LifeRules, "pool", lambda self, group: replace(right(self, group), tasks={}))


def offer_a_taken_machine(put):
    put(pools, "assigned_pool_machine", lambda _task, _observed: None)


def trust_a_found_machine(put):
    right = groups._pool_machine_conditions

    def wrong(*values, **options):
        return right(*values, **options) | {groups.Condition.UNACCOUNTED: False}

    put(groups, "_pool_machine_conditions", wrong)


def forget_results(put):
    right = tracker.StoredStateTracker.file_content
    put(tracker.StoredStateTracker, "file_content", lambda self: replace(right(self), resting=()))


FAULTS = {
    wait_for_no_task: ("goes with outputs that nobody has missed", 7),
    offer_a_taken_machine: ("two tasks share a folder", 8),
    forget_results: ("repeats the success", 7),
}
"""What the law says of each, and a seed that is known to find it. If it does not, others follow."""


def scenario(seed):
    return with_kills(draw_pooled(seed, draw_jobs))


@pytest.mark.parametrize("plant", FAULTS)
@pytest.mark.slow
def test_the_machine_reuse_simulation_catches_an_injected_bug_even_without_its_invariant_checks(
    plant, monkeypatch
):
    said, first = FAULTS[plant]
    plant(monkeypatch.setattr)

    outcomes = (
        run(scenario(n), Mode.LIVENESS, plans_alone=True) for n in range(first, first + 300)
    )

    assert any(said in outcome.failure.text for outcome in outcomes if outcome.failure)


@pytest.mark.proof
@pytest.mark.parametrize(
    ("plant", "name", "kills", "said"),
    [
        (wait_for_no_task, "spare", 0, "goes while g-0 owes outputs"),
        (offer_a_taken_machine, "pool", 0, "two tasks share a folder"),
        (trust_a_found_machine, "spare", 1, "gets a place beside its old one"),
        (forget_results, "spare", 1, "repeats a success"),
    ],
)
def test_the_state_space_search_detects_a_bug_injected_into_machine_reuse(
    plant, name, kills, said, monkeypatch
):
    plant(monkeypatch.setattr)
    monkeypatch.setattr(invariants, "check_plan", lambda *_: None)
    monkeypatch.setattr(Rig, "_check_awake", lambda _: None)

    with pytest.raises(Broken, match=said):
        searched(replace(with_a_pool(name, faults=0), kills=kills))
