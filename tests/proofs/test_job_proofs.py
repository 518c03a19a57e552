"""Short forms of the proofs of jobs, and the planted faults that their laws must find."""

import re
from datetime import timedelta
from importlib import import_module

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.store import first_state, tracker
from cluster_reconciler.decider import budget, incremental, limits
from cluster_reconciler.decider.folding import results
from cluster_reconciler.decider.lives import rules
from cluster_reconciler.executors.operations.provisioner import Provisioner
from cluster_reconciler.messages import CommandStopped
from tests.kits.searches import searched
from tests.proofs.search.place import one_with_lives
from tests.proofs.search.search import Broken
from tests.proofs.simulation.__main__ import main
from tests.proofs.simulation.budget import draw_rented
from tests.proofs.simulation.jobs.schedule import draw_jobs
from tests.proofs.simulation.kills import with_kills
from tests.proofs.simulation.running import Mode, run

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]


def forget_results(put):
    right = tracker.StoredStateTracker.file_content
    put(tracker.StoredStateTracker, "file_content", lambda self: replace(right(self), resting=()))


def skip_the_fetch(put):
    put(rules, "has_unfetched_outputs", lambda _node: False)


def stop_nothing(put):
    def wrong(self, _command):
        self.session = self.session.as_gone()
        return CommandStopped()

    put(Provisioner, "_stop_node_command", wrong)


def give_one_place_more(put):
    def wrong(gate, *values, right=limits.slot_limit):
        return right(gate, *values) + (gate.limit is limits.MACHINES)

    put(incremental, "slot_limit", wrong)
    put(import_module("cluster_reconciler.decider.planner"), "slot_limit", wrong)


def take_any_session(put):
    right = Provisioner._find_session
    put(Provisioner, "_find_session", lambda self, **how: right(self, **how | {"has_lives": False}))


FAULTS = {
    forget_results: ("repeats the success", 1),
    skip_the_fetch: ("goes with outputs that nobody has missed", 0),
    stop_nothing: ("two epochs at once", 254),
    give_one_place_more: ("parallel is", 8),
}
"""What the law says of each, and a seed that is known to find it. If it does not, others follow."""


def test_a_simulation_run_from_the_command_line_checks_that_its_recorded_trace_can_be_replayed(
    capsys,
):
    assert main(["--jobs", "--kills", "--seed", "50"]) == 0
    assert "law: a line replayed" in capsys.readouterr().out


@pytest.mark.parametrize("plant", FAULTS)
def test_the_job_simulation_detects_an_injected_bug_with_invariant_checks_off(plant, monkeypatch):
    said, first = FAULTS[plant]
    plant(monkeypatch.setattr)

    scenarios = (with_kills(draw_jobs(seed)) for seed in range(first, first + 300))
    outcomes = (run(scenario, Mode.LIVENESS, plans_alone=True) for scenario in scenarios)

    assert any(said in outcome.failure.text for outcome in outcomes if outcome.failure)


def forget_creates_in_doubt(put):
    right = results.with_updated_bill

    def wrong(node, now):
        return right(node if node.record.lease else replace(node, bill=None), now)

    put(results, "with_updated_bill", wrong)


def leave_no_margin(put):
    put(budget, "shutdown_margin", lambda *_: timedelta(seconds=-5))


def forget_the_spend(put):
    put(first_state, "_carried_over_spend", lambda _stored, _shape: None)


BUDGET_FAULTS = {
    forget_creates_in_doubt: ("per_hour is|the estimate is", 8),
    leave_no_margin: ("is spent, total is|is rented after", 4),
    forget_the_spend: ("the estimate is", 55),
}


@pytest.mark.parametrize("seed", range(6))
def test_a_simulated_run_stays_within_its_budget_despite_reconciler_kills(seed):
    assert run(with_kills(draw_rented(seed)), Mode.LIVENESS).failure is None


@pytest.mark.parametrize("plant", BUDGET_FAULTS)
def test_the_simulation_detects_an_injected_budget_bug(plant, monkeypatch):
    said, first = BUDGET_FAULTS[plant]
    plant(monkeypatch.setattr)

    scenarios = (with_kills(draw_rented(seed)) for seed in range(first, first + 300))
    outcomes = (run(scenario, Mode.LIVENESS, plans_alone=True) for scenario in scenarios)

    assert any(re.search(said, one.failure.text) for one in outcomes if one.failure)


def test_the_state_space_search_detects_a_machine_destroyed_before_its_outputs_are_fetched(
    monkeypatch,
):
    setting = one_with_lives("job", faults=0)
    assert searched(setting)[1].left == 0
    skip_the_fetch(monkeypatch.setattr)

    with pytest.raises(Broken, match="is destroyed before its fetch"):
        searched(setting)


@pytest.mark.proof
@pytest.mark.parametrize(
    ("plant", "said"),
    [(forget_results, "repeats a success"), (take_any_session, "is said to have succeeded")],
)
def test_the_state_space_search_detects_injected_bugs_that_forget_or_invent_a_jobs_success(
    plant, said, monkeypatch
):
    plant(monkeypatch.setattr)

    with pytest.raises(Broken, match=said):
        searched(replace(one_with_lives("job", faults=1), kills=1))
