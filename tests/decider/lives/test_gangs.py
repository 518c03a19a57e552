"""Gangs, sweeps and steps."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import group
from cluster_reconciler.decider import Insert, Restart, reconcile
from cluster_reconciler.messages import EndCause, Fetched, ShapeError
from tests.kits.decider.lives_kit import World, gang, job, refuses, service

pytestmark = pytest.mark.usefixtures("quiet_log")

RANKS = ("g-0", "g-1", "g-2")


def epochs(world):
    return {session.life.number for session in world.running.values()}


def test_gang_members_start_with_their_rank_variables_only_after_every_member_has_finished_setup():
    world = World(gang(setup="install", env={"MASTER_PORT": "1234"}))
    world.exit("g-0", "g-1")
    assert world.status("g-0").waits_for == "its gang: g-2 must get ready"

    world.exit("g-2")

    variables = world.running["g-1"].life.variables
    assert (variables["RANK"], variables["PET_NODE_RANK"], variables["WORLD_SIZE"]) == (
        "1",
        "1",
        "3",
    )
    assert (variables["MASTER_ADDR"], variables["PET_MASTER_PORT"]) == ("127.0.0.1", "1234")
    assert len({session.life.variables["MASTER_PORT"] for session in world.running.values()}) == 1


def test_a_gang_restarts_as_a_whole_and_uses_a_single_retry_when_several_members_fail():
    world = World(gang(retries=1, outputs=("model.pt",)))
    world.exit("g-0")
    assert (
        world.status("g-0").waits_for == "its gang: g-1, g-2 must finish" and len(world.live) == 3
    )
    world.exit("g-1", "g-2", code=1)
    world.run(1)
    assert set(world.running) == set(RANKS) and epochs(world) == {2}

    world.provider.lives._record_end(
        world.identity("g-2"), EndCause.EXIT, "was ended by SIGKILL", 137
    )
    world.run(1)
    world.exit("g-0", code=1)

    assert world.status().failure == "g-2 failed first: was ended by SIGKILL"
    assert set(world.states.values()) == {"failed"} and len(world.provider.lives.fetched) == 3


def test_a_gang_does_not_restart_while_a_member_cannot_be_stopped():
    world = World(gang())
    world.provider.script.stop("g-2").play(refuses("no answer"), 6)

    world.exit("g-0", code=1)
    world.run(30)
    assert set(world.running) == {"g-2"}
    world.run(60)

    assert epochs(world) == {2} and len(world.running) == 3


def test_lost_gang_members_are_replaced_at_once_while_the_other_members_keep_their_machines():
    world = World(gang(setup="install"))
    world.exit(*RANKS)

    world.lose("g-0")
    world.lose("g-1")
    world.run(1)
    world.exit("g-0", "g-1")

    assert len(epochs(world)) == 1 and world.commands("g-2") == [
        (3, "install"),
        (3, "run"),
        (3, "run"),
    ]
    assert "g-2 stopping its command: g-0 has failed" in world.told("progress")


def test_a_gang_succeeds_without_a_restart_when_an_already_finished_member_loses_its_machine():
    world = World(gang())
    world.exit("g-0")

    world.lose("g-0")
    world.run(60)
    world.exit("g-1", "g-2")

    assert set(world.states.values()) == {"succeeded"} and len(world.provider.lives.started) == 3


def test_the_whole_gang_fails_when_one_members_setup_fails_with_no_retries_left():
    world = World(gang(count=0))
    world.provider.script.create("g-2").play(refuses("no capacity"), None)
    world.provider.script.stop("g-1").play(refuses("no answer"), 2)
    world.change(gang(setup="install", retries=0))

    world.exit("g-0", code=1)
    assert world.status("g-0").waits_for == "its restart after a failure"
    world.run(10)

    assert world.status().failure == "g-0 failed first: `setup` exited with code 1"
    assert world.status().finished and not world.live


@pytest.mark.parametrize("finished", [False, True])
@pytest.mark.parametrize("count", [2, 4])
def test_changing_the_number_of_gang_members_restarts_the_whole_gang(count, finished):
    world = World(gang())
    if finished:
        world.exit(*RANKS)

    world.change(gang(count=count))

    sizes = [session.life.variables["WORLD_SIZE"] for session in world.running.values()]
    assert sizes == [str(count)] * count and world.cluster.converged


def test_stopping_or_restarting_one_gang_member_does_the_same_to_all_members():
    world = World(gang())

    world.order("restart", "g-1")
    assert len(world.provider.lives.started) == 6 and len(epochs(world)) == 1
    world.order("stop", "g-1")
    assert not world.live
    world.order("start", "g-2")
    world.exit(*RANKS)
    world.order("restart", "g-0")

    assert set(world.running) == set(RANKS)


def test_gang_restarts_also_work_for_services_and_on_new_machines():
    world = World(gang(restart_on="new-machine"), service("s", 2, together=True))
    world.exit("g-2")

    world.exit("g-0", "s-0", code=1)
    world.run(1)

    assert len(world.running) == 5 and world.provider.world.creations() == 8


def test_tasks_run_in_index_order_on_no_more_machines_than_the_parallel_setting_allows():
    world = World(job(count=12, parallel=2, restart="never"))
    assert world.status("g-5").waits_for == "its turn (parallel = 2)"
    assert world.cluster.converged and world.status().counts.queued == 10

    for index in range(12):
        assert len(world.live) == min(2, 12 - index)
        world.exit(f"g-{index}", code=int(index == 3))

    counts = world.status().counts
    assert (counts.succeeded, counts.failed, world.status().finished) == (11, 1, True)


def test_a_dependent_job_gets_a_machine_and_inputs_only_after_its_dependencies_succeed():
    prepare = job("prepare", 2, outputs=("data",))
    world = World(prepare, job("other"), gang("train", after=("prepare", "other")))
    world.exit("prepare-0", "other-0")
    assert world.status("train-0").waits_for == "prepare to succeed" and len(world.live) == 1

    world.exit("prepare-1")

    assert world.running["train-2"].life.inputs == ("/results/prepare-0", "/results/prepare-1")


def test_a_dependent_job_reads_its_inputs_from_where_they_were_actually_saved():
    world = World(job("a", 2, outputs=("data*",)), job("b", after=("a",)))
    world.provider.script.fetch("a-0").play(lambda *_: Fetched(missing=("data*",)), 1)
    world.exit("a-0", "a-1")
    world.change(job("a", 2, outputs=("data*",), outputs_to="/other"), job("b", after=("a",)))

    world.order("restart", "b")

    assert world.running["b-0"].life.inputs == ("/results/a-1",)
    assert [node.outputs for node in world.status().nodes[:2]] == [None, "/results/a-1"]


def test_a_restarted_job_resumes_from_its_outputs_if_it_had_failed_but_not_if_it_had_succeeded():
    world = World(job("a", 2, outputs=("checkpoint",), restart="never"))
    world.exit("a-0")
    world.exit("a-1", code=1)

    world.order("restart", "a")

    assert [world.running[f"a-{n}"].life.resumes for n in (0, 1)] == ["", "/results/a-1"]


def test_a_stopped_gang_scheduled_job_resumes_from_its_fetched_outputs():
    world = World(gang(outputs=("checkpoint",)))
    world.order("stop", "g")
    assert not world.live and world.cluster.converged

    world.order("start", "g")

    assert [world.running[rank].life.resumes for rank in RANKS] == [f"/results/{r}" for r in RANKS]
    assert len(epochs(world)) == 1


def test_dependents_of_a_failed_job_are_skipped_until_the_job_is_rerun():
    world = World(
        job("a", restart="never"),
        service("api", after=("a",)),
        job("client", env={"API": "address:api-0"}),
        job("b", after=("a",)),
        job("c", after=("b", "fine")),
        job("fine"),
    )
    world.exit("fine-0")

    world.exit("a-0", code=1)
    assert world.status().finished and world.status("c-0").verdict == "a has failed"
    assert [n for n, state in world.states.items() if state != "skipped"] == ["a-0", "fine-0"]
    world.order("rerun", "a")
    world.exit("a-0")

    assert set(world.running) == {"api-0", "b-0", "client-0"} and not world.status().finished


def test_a_job_waiting_for_its_dependency_stays_queued_when_an_unrelated_job_fails():
    world = World(job("a", restart="never"), job("b"), job("c", after=("b",)))

    world.exit("a-0", code=1)

    assert world.states == {"a-0": "failed", "b-0": "running", "c-0": "queued"}


def test_a_finished_gang_runs_again_as_a_whole_if_one_member_is_missing_from_the_cluster_state():
    world = World(gang(count=2))
    world.exit("g-0", "g-1")
    nodes = {"g-0": world.node("g-0")}

    plan = reconcile(replace(world.cluster.state, nodes=nodes), world.wanted, world.now)

    assert [type(action) for action in plan.actions] == [Restart, Insert]


def test_the_remaining_node_of_a_gang_scheduled_job_is_stopped_when_the_other_node_is_missing():
    world = World(gang(count=2))
    nodes = {"g-0": world.node("g-0")}

    plan = reconcile(replace(world.cluster.state, nodes=nodes), world.wanted, world.now)

    assert plan.actions[0].reason == "its gang is not complete"


def test_an_edited_job_stays_queued_while_a_job_it_depends_on_is_running_again():
    world = World(job("a"), job("b", after=("a",)), group("c"))
    world.exit("a-0")
    world.exit("b-0")

    world.change(
        job("a", command="new"), job("b", after=("a",), command="new"), job("c", after=("a",))
    )

    assert world.states == {"a-0": "running", "b-0": "queued", "c-0": "queued"}


@pytest.mark.parametrize(
    ("groups", "cause"),
    [
        ([service(parallel=2)], "never finish"),
        ([gang(parallel=2)], "remove parallel or together"),
        ([job(parallel=0)], "at least 1"),
        ([job(max_unavailable=1)], "no rolling update"),
        ([replace(job(), min_healthy_time=timedelta(0))], "remove min_healthy_time"),
        ([job(command=" ")], "needs a command"),
        ([job(retries=-1)], "retries must be"),
        ([job(outputs=("../x",))], "leads out"),
        ([job(outputs=("x",), outputs_to="here")], "absolute path"),
        ([job(after=("x",))], "no such group"),
        ([job(after=("s",)), service("s")], "never ends"),
        ([job("a", after=("b",)), job("b", after=("a",))], "in a circle"),
        ([job(env={"S": "address:s-0"}), service("s", after=("g",))], "in a circle"),
        ([job(), service("s", env={"J": "address:g-0"})], "may have ended"),
        ([gang(env={"HEAD": "address:g-0"})], "MASTER_ADDR"),
        ([gang(count=2001)], "at most 2000"),
    ],
)
def test_contradictory_job_and_gang_settings_are_refused(groups, cause):
    with pytest.raises(ShapeError, match=cause):
        World(*groups)
