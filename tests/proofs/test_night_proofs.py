"""A short form of the simulated nights, and the planted faults that their laws must find."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.run_dir import pass_waits
from cluster_reconciler.actors.runs.manager import leaving_answer as answer
from cluster_reconciler.actors.store import tracker
from cluster_reconciler.decider import checkpoints, tries
from cluster_reconciler.decider.folding import lives
from cluster_reconciler.decider.leaving import NodeProgress, outlook_if_user_leaves
from cluster_reconciler.decider.lives import rules
from cluster_reconciler.executors.providers.remote.machines.listing import SchedulerMachineLister
from cluster_reconciler.executors.providers.slurm.machines import SlurmMachines, SlurmProvider
from tests.proofs.simulation.kills import with_kills
from tests.proofs.simulation.nights.passes import run_night
from tests.proofs.simulation.nights.schedule import draw_night
from tests.proofs.simulation.running import Mode, run

pytestmark = [pytest.mark.usefixtures("quiet_log"), pytest.mark.slow]


def give_up_a_stopped_machine(put):
    put(lives, "disk_survives_power_off", lambda _node: False)


def trust_a_cut_fetch(put):
    def wrong(node, life, fetched, right=lives._choose_resume_source):
        return right(node, life, replace(fetched, is_cut=False))

    put(lives, "_choose_resume_source", wrong)


def pass_over_every_doubted_fetch(put):
    put(checkpoints, "is_unsafe_to_resume", lambda _node, _life, fetched: fetched.is_cut is True)


def excuse_every_wall_time(put):
    put(checkpoints, "why_work_is_lost", lambda _node, _life: "")


def mix_up_two_nodes(put):
    put(lives, "outputs_folder", lambda node: f"/results/{node.record.group_id}-0")


def store_no_copy(put):
    right = tracker._without_transient_fields
    put(tracker, "_without_transient_fields", lambda life: replace(right(life), saved_to=""))


def share_nothing(put):
    put(rules.LifeRules, "shared_checkpoint_folders", lambda _self, _group: ())


def excuse_every_preemption(put):
    put(tries, "has_free_retry", lambda _node, life: life.was_preempted)


def go_back_without_a_failure(put):
    put(
        checkpoints,
        "has_rejected_checkpoints",
        lambda life: life.end is not None and not life.has_succeeded,
    )
    right = checkpoints.with_older_checkpoint
    put(
        checkpoints,
        "with_older_checkpoint",
        lambda life, new: right(replace(life, suspect="copy"), new),
    )


def take_a_start_for_a_command(put):
    put(
        answer,
        "outlook_if_user_leaves",
        lambda terms, _progress: outlook_if_user_leaves(terms, NodeProgress.BEGUN),
    )


def promise_every_end(put):
    put(
        answer,
        "outlook_if_user_leaves",
        lambda terms, now: outlook_if_user_leaves(replace(terms, stops_after=None), now),
    )


def promise_all_outputs(put):
    put(
        answer,
        "outlook_if_user_leaves",
        lambda *facts: replace(outlook_if_user_leaves(*facts), loses_outputs=False),
    )


FAULTS = {
    take_a_start_for_a_command: ("has never begun", 0),
    promise_every_end: ("was stopped", 24),
    promise_all_outputs: ("has lost its outputs", 24),
    go_back_without_a_failure: ("gets an older checkpoint", 159),
    give_up_a_stopped_machine: ("is destroyed with its result", 82),
    trust_a_cut_fetch: ("gets a torn checkpoint", 17),
    pass_over_every_doubted_fetch: ("only because it was looked at", 33),
    excuse_every_wall_time: ("gets a try too many", 325),
    mix_up_two_nodes: ("gets the checkpoints of another node", 6),
    store_no_copy: ("gets an older checkpoint", 4),
    share_nothing: ("gets an older checkpoint", 17),
    excuse_every_preemption: ("gets a try too many", 3),
}
"""What the law says of each, and a seed that is known to find it. If it does not, others follow."""


LEFT_BEHIND = (2583, 4023)
"""An old state file names attempts of a gang that are gone."""
DRAWN_ORPHAN = 1027
"""A command ends as orphaned during an absence, which has not caused that."""


@pytest.mark.parametrize("seed", [*range(16), *LEFT_BEHIND, DRAWN_ORPHAN])
def test_simulated_jobs_that_outlive_a_killed_reconciler_finish_correctly(seed):
    assert run(with_kills(draw_night(seed)), Mode.LIVENESS).failure is None


@pytest.mark.parametrize("plant", FAULTS)
def test_the_simulation_of_reconciler_outages_detects_an_injected_bug(plant, monkeypatch):
    said, first = FAULTS[plant]
    plant(monkeypatch.setattr)

    nights = (with_kills(draw_night(seed)) for seed in range(first, first + 300))
    outcomes = (run(night, Mode.LIVENESS, plans_alone=True) for night in nights)

    assert any(said in outcome.failure.text for outcome in outcomes if outcome.failure)


def test_a_simulated_job_that_cannot_load_its_newest_checkpoint_gets_an_older_copy():
    outcomes = (run(with_kills(draw_night(seed)), Mode.LIVENESS) for seed in range(11, 300))

    found = next(one for one in outcomes if one.counts.get("law: an older copy after a failure"))

    assert found.failure is None


@pytest.mark.parametrize("seed", range(20))
def test_once_slurms_faults_stop_a_run_in_passes_ends_and_down_succeeds(seed):
    run_night(seed)


def settle_anew_in_each_pass(monkeypatch):
    monkeypatch.delattr(SlurmProvider, "expect")
    monkeypatch.setattr(SchedulerMachineLister, "force_refresh", lambda *_: None)


def sit_out_no_wait(monkeypatch):
    monkeypatch.setattr(pass_waits, "STAY_S", 0)


def forget_unanswered_submissions(monkeypatch):
    monkeypatch.setattr(SlurmMachines, "has_unconfirmed_submission", lambda *_: False)


@pytest.mark.parametrize(
    ("plant", "said", "first"),
    [
        (settle_anew_in_each_pass, "`down` fails", 0),
        (sit_out_no_wait, "the run does not end", 4),
        (forget_unanswered_submissions, "a second job", 96),
    ],
)
def test_the_simulation_of_passes_detects_an_injected_bug(plant, said, first, monkeypatch):
    plant(monkeypatch)

    with pytest.raises(AssertionError, match=said):
        list(map(run_night, range(first, first + 300)))
