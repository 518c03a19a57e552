"""A short form of the simulated rolling updates, and planted faults that its laws must find."""

from datetime import timedelta

import pytest

from cluster_reconciler.actors.reports import changes as reports
from cluster_reconciler.decider import changes, pace, transitions
from cluster_reconciler.decider.folding import lives, results
from cluster_reconciler.decider.lives import rules
from cluster_reconciler.decider.policies.services import departures
from tests.proofs.simulation.__main__ import replay_command
from tests.proofs.simulation.running import Mode, run
from tests.proofs.simulation.updates.schedule import draw_adverse, draw_updated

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


def end_a_trial_by_the_clock(put):
    def trial_end(node, time, observed, desired, now):
        reached = changes.healthy_until(node, now)
        return changes.ready_long_enough_at(node, time, observed, desired, reached)

    put(changes, "trial_end", trial_end)


def forget_a_failed_trial_that_has_lasted_long(put):
    def is_early_failure(node, at, stable_after):
        return changes.healthy_until(node, at) < node.ready_at + stable_after

    put(lives, "is_early_failure", is_early_failure)
    put(transitions, "is_early_failure", is_early_failure)


def excuse_every_replica_without_a_machine(put):
    put(pace, "pace_of", lambda *_: pace.Pace(1, excused=100))


def excuse_the_machines_that_an_update_has_lost(put):
    def pace_of(group, _observed, desired):
        return pace.Pace(1, excused=max(desired.default_pace.get(group, 0) - 2, 0))

    put(pace, "pace_of", pace_of)


def excuse_no_replica_without_a_machine(put):
    put(pace, "pace_of", lambda *_: pace.Pace(1))


def say_nothing_of_a_lack_of_capacity(put):
    put(reports, "_lacks_capacity", lambda *_: False)


def let_a_repair_without_a_machine_keep_its_turn(put):
    put(results, "REPAIR_WAIT_MAX", timedelta.max)


FAULTS = {
    give_a_crashed_replica_the_latest_version: ("has only failed", 9),
    give_new_code_no_trial: ("has yet to last", 22),
    give_the_new_code_of_a_plain_service_no_trial: ("has yet to last", 80),
    keep_the_version_of_a_replica_that_is_down: ("the fix is delayed", 2),
    cancel_an_update_by_a_restart_in_place: ("never finishes", 71),
    never_move_an_outdated_replica_back: ("never finishes", 59),
    say_nothing_of_a_crash_loop: ("keeps failing, and nothing says so", 1),
    say_nothing_of_the_budget: ("waits for money", 59),
}
"""What the law says of each, and a seed that is known to find it.  If it does not, others follow."""

ADVERSE_FAULTS = [
    (end_a_trial_by_the_clock, "has only failed", 2),
    (forget_a_failed_trial_that_has_lasted_long, "has only failed", 2),
    (excuse_every_replica_without_a_machine, "has yet to last", 2),
    (excuse_the_machines_that_an_update_has_lost, "eats the service up", 49),
    (excuse_no_replica_without_a_machine, "more machines than it began with", 32),
    (say_nothing_of_a_lack_of_capacity, "nothing says why", 49),
    (let_a_repair_without_a_machine_keep_its_turn, "keeps its slot", 530),
]
"""The same for the updates with default settings, failing checks and too little capacity."""

RARE_CASES = {3, 6, 20, 37, 199, 278, 1010, 1320, 1341, 1438, 1612}
"""Seeds with rare combinations, such as a takeover while a new replica is starting."""


SEEDS = [
    *((draw_updated, seed) for seed in sorted({seed for _, seed in FAULTS.values()} | RARE_CASES)),
    *(
        (draw_adverse, seed)
        for seed in sorted({seed for *_, seed in ADVERSE_FAULTS} | {26, 499, 513, 577, 649})
    ),
]
PLANTED = [
    *((draw_updated, plant, *found) for plant, found in FAULTS.items()),
    *((draw_adverse, *fault) for fault in ADVERSE_FAULTS),
]


@pytest.mark.parametrize(("draw", "seed"), SEEDS)
def test_a_simulated_rolling_update_keeps_the_laws(draw, seed):
    outcome = run(draw(seed), Mode.LIVENESS)

    assert outcome.failure is None, f"{outcome.failure}\n{replay_command(outcome)}"


@pytest.mark.slow
@pytest.mark.parametrize(("draw", "plant", "said", "first"), PLANTED)
def test_the_simulation_of_rolling_updates_detects_an_injected_bug(
    draw, plant, said, first, monkeypatch
):
    plant(monkeypatch.setattr)

    drawn = map(draw, range(first, first + 300))
    outcomes = (run(life, Mode.LIVENESS, plans_alone=True) for life in drawn)

    assert any(said in outcome.failure.text for outcome in outcomes if outcome.failure)
