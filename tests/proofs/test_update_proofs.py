"""A short form of the simulated rolling updates, and planted faults that its laws must find."""

import pytest

from cluster_reconciler.actors.reports import changes as reports
from cluster_reconciler.decider import changes
from cluster_reconciler.decider.lives import rules
from cluster_reconciler.decider.policies.services import departures
from tests.proofs.simulation.__main__ import replay_command
from tests.proofs.simulation.running import Mode, run
from tests.proofs.simulation.updates.schedule import draw_updated

pytestmark = pytest.mark.usefixtures("quiet_log")


def give_a_crashed_replica_the_latest_version(put):
    put(rules.FallbackRules, "restarts_old_version", lambda *_: False)


def give_new_code_no_trial(put):
    put(rules, "needs_trial", lambda *_: False)


def give_the_new_code_of_a_plain_service_no_trial(put):
    put(changes, "needs_trial", lambda *_: False)


def keep_the_version_of_a_replica_that_is_down(put):
    put(rules.FallbackRules, "restarts_old_version", lambda _, node: node.life.tries > 0)


def cancel_an_update_by_a_restart_in_place(put):
    put(rules, "is_asked_to_restart", lambda *_: False)


def never_move_an_outdated_replica_back(put):
    put(departures, "may_await_update", lambda *_: False)


def say_nothing_of_a_crash_loop(put):
    put(reports, "keeps_failing", lambda *_: False)


def say_nothing_of_the_budget(put):
    put(reports, "_budget_wait_warnings", lambda *_: ())


FAULTS = {
    give_a_crashed_replica_the_latest_version: ("has only failed", 9),
    give_new_code_no_trial: ("has yet to last", 22),
    give_the_new_code_of_a_plain_service_no_trial: ("has yet to last", 28),
    keep_the_version_of_a_replica_that_is_down: ("the fix is delayed", 2),
    cancel_an_update_by_a_restart_in_place: ("never finishes", 71),
    never_move_an_outdated_replica_back: ("never finishes", 37),
    say_nothing_of_a_crash_loop: ("keeps failing, and nothing says so", 1),
    say_nothing_of_the_budget: ("waits for money", 59),
}
"""What the law says of each, and a seed that is known to find it.  If it does not, others follow."""

RARE_CASES = {3, 6, 20, 199, 278, 1010, 1320, 1341, 1438, 1612}
"""Seeds with rare combinations, such as a takeover while a new replica is starting."""


@pytest.mark.parametrize("seed", sorted({seed for _, seed in FAULTS.values()} | RARE_CASES))
def test_a_simulated_rolling_update_keeps_the_laws(seed):
    outcome = run(draw_updated(seed), Mode.LIVENESS)

    assert outcome.failure is None, f"{outcome.failure}\n{replay_command(outcome)}"


@pytest.mark.slow
@pytest.mark.parametrize("plant", FAULTS)
def test_the_simulation_of_rolling_updates_detects_an_injected_bug(plant, monkeypatch):
    said, first = FAULTS[plant]
    plant(monkeypatch.setattr)

    lives = map(draw_updated, range(first, first + 300))
    outcomes = (run(life, Mode.LIVENESS, plans_alone=True) for life in lives)

    assert any(said in outcome.failure.text for outcome in outcomes if outcome.failure)
