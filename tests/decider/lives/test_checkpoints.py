"""Copies of checkpoints: which folder the next machine gets, and which tries count."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.decider import JobResult, Life
from cluster_reconciler.messages import (
    CommandEnded,
    EndCause,
    Fetched,
    LifeEnd,
    NotFetched,
    Saved,
)
from tests.kits.decider.lives_kit import World, gang, job

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]

KEYS = {"outputs": ("ckpt", "log"), "checkpoints": ("ckpt",)}
SHARING = {**KEYS, "restart_on": "new-machine"}
GONE = NotFetched("its machine is gone")
DOUBTED = Fetched(2, is_cut=True, may_be_whole=True)
UNWATCHED = Fetched(2, may_be_whole=True)
DISPUTED = Fetched(2, is_cut=False, may_be_whole=True, has_new_save=True)


def save(world, folder, node="g-0"):
    now = world.node(node)
    world.cluster.observe(node, now.attempt, Saved(now.life.number, folder))
    world.settle()


def fetches(world, answer, node="g-0"):
    world.provider.script.fetch(node).play(lambda _call, _effect: answer, 1)


def lose(world, node="g-0"):
    fetches(world, GONE, node)
    world.lose(node)
    world.run(120)


def test_losing_its_machine_does_not_cost_a_job_a_retry_if_it_saved_a_checkpoint_on_that_machine():
    world = World(job(retries=0, setup="install", **KEYS))

    for number in range(5):
        world.exit("g-0")  # The setup.
        save(world, f"/old-{number}")
        save(world, f"/new-{number}")
        lose(world)
        assert world.running["g-0"].life.resumes == f"/new-{number}"
    world.exit("g-0")
    assert world.running["g-0"].life.variables["CLUSTER_RECONCILER_TRY"] == "1"
    lose(world)

    assert world.states == {"g-0": "failed"}
    assert world.status("g-0").checkpoint == "/new-4"


@pytest.mark.parametrize("shape", [job(retries=1, **KEYS), gang(count=2, retries=1, **SHARING)])
def test_the_extra_retries_that_a_job_earns_by_saving_checkpoints_are_capped_until_a_manual_restart(
    shape, monkeypatch
):
    monkeypatch.setattr("cluster_reconciler.decider.life.FREE_TRIES", 2)
    world = World(shape)

    for _ in range(2):
        for number in range(2 + 2):
            save(world, f"/copy-{number}")
            assert world.running
            lose(world)
        assert set(world.states.values()) == {"failed"}
        world.order("restart", "g-0")
        world.run(120)


@pytest.mark.parametrize(
    ("end", "restart", "goes_on"),
    [
        (LifeEnd(1, EndCause.EXIT, exit_code=143, is_last=True), "on-failure", True),
        (LifeEnd(1, EndCause.LOST), "on-failure", True),
        (LifeEnd(1, EndCause.LOST), "never", False),
        (
            LifeEnd(1, EndCause.EXIT, exit_code=3, is_last=True, was_given_back=True),
            "on-failure",
            False,
        ),
        (LifeEnd(1, EndCause.EXIT, exit_code=1), "on-failure", False),
        (LifeEnd(1, EndCause.TIME_LIMIT), "on-failure", False),
    ],
)
def test_a_checkpointed_job_gets_an_extra_retry_only_if_it_was_interrupted_by_losing_its_machine(
    end, restart, goes_on
):
    world = World(job(retries=0, restart=restart, **KEYS))
    save(world, "/copy")

    world.cluster.observe(
        "g-0", 1, CommandEnded(world.node("g-0").record.bootstrap.session_id, end)
    )
    world.run(10)

    assert bool(world.running) == goes_on


def test_a_restarted_job_is_sent_its_saved_checkpoint_only_if_it_moves_to_a_new_machine():
    world = World(job(**KEYS))
    save(world, "/copy")

    world.exit("g-0", code=1)
    world.run(5)
    world.change(job(command="new", **KEYS))
    assert world.running["g-0"].life.resumes == ""
    lose(world)

    assert world.running["g-0"].life.resumes == "/copy"


@pytest.mark.parametrize(
    ("answer", "folder"),
    [
        (Fetched(2), "/results/g-0"),
        (Fetched(2, is_cut=True), "/copy"),
        (DOUBTED, "/copy"),
        (Fetched(1, missing=("ckpt",)), "/copy"),
        (Fetched(0), "/copy"),
        (GONE, "/copy"),
    ],
)
def test_a_job_resumes_from_its_fetched_outputs_if_they_are_complete_and_otherwise_from_its_checkpoint(
    answer, folder
):
    world = World(job(**SHARING))
    save(world, "/copy")

    fetches(world, answer)
    world.exit("g-0", code=1)
    world.run(5)

    assert world.running["g-0"].life.resumes == folder


@pytest.mark.parametrize(
    ("code", "answer", "folder"),
    [
        (137, Fetched(2, is_cut=True), ""),
        (137, DOUBTED, "/results/g-0"),
        (137, Fetched(2, is_cut=False), "/results/g-0"),
        (137, Fetched(1, missing=("ckpt",), is_cut=True), "/results/g-0"),
        (1, Fetched(2, is_cut=True), "/results/g-0"),
    ],
)
def test_a_possibly_truncated_checkpoint_of_a_killed_job_is_not_restored(code, answer, folder):
    world = World(job(**SHARING))

    fetches(world, answer)
    world.exit("g-0", code=code)
    world.run(5)

    assert world.running["g-0"].life.resumes == folder
    assert any("start from scratch" in str(one) for one in world.told("warning")) == (not folder)


@pytest.mark.parametrize(
    ("answer", "state", "folder"), [(Fetched(2), "succeeded", ""), (GONE, "failed", "/copy")]
)
def test_manually_restarting_a_job_resumes_from_its_checkpoint_after_a_failure_but_not_after_a_success(
    answer, state, folder
):
    world = World(job(**KEYS))
    save(world, "/copy")

    fetches(world, answer)
    world.exit("g-0")
    assert world.states == {"g-0": state}
    world.order("restart", "g-0")

    assert world.running["g-0"].life.resumes == folder


def test_a_checkpoint_is_ignored_if_it_is_reported_after_the_job_has_restarted_or_failed():
    world = World(job(retries=1, **KEYS))
    world.exit("g-0", code=1)
    world.run(5)

    world.cluster.observe("g-0", 1, Saved(1, "/of-the-life-before"))
    world.exit("g-0", code=1)
    world.cluster.observe("g-0", 1, Saved(2, "/after-the-fetch"))
    world.settle()

    assert world.status("g-0").checkpoint is None


def test_changing_checkpoint_settings_does_not_restart_the_job():
    world = World(job())

    world.change(job(checkpoint_every=timedelta(minutes=1), **KEYS))

    assert world.commands() == [(1, "run")]


def test_losing_a_node_costs_a_gang_scheduled_job_no_retry_if_it_has_saved_a_new_checkpoint():
    world = World(gang(retries=0, **SHARING))

    for number in range(3):
        save(world, f"/copy-{number}")
        fetches(world, Fetched(1, is_cut=True))
        world.provider.exit(world.identity("g-2"), 1)
        lose(world, "g-1")
        shared = {session.life.shared for session in world.running.values()}
        assert shared == {(f"/copy-{number}", "/results/g-2")} and len(world.running) == 3
    lose(world, "g-1")

    assert set(world.states.values()) == {"failed"}


def test_a_gang_scheduled_job_restarts_only_after_the_checkpoints_of_all_its_nodes_have_been_fetched():
    world = World(gang(count=2, setup="install", **SHARING))
    world.exit("g-0", "g-1")

    world.slow(world.provider.script.fetch("g-0"), 30)
    world.exit("g-1", code=1)
    world.run(20)
    assert not world.running and world.node("g-1").record.connection
    world.run(20)

    lives = [session.life for session in world.running.values()]
    assert [life.shared for life in lives] == [("/results/g-0", "/results/g-1")] * 2


def test_no_checkpoint_is_uploaded_to_a_gang_member_that_restarts_on_its_existing_machine():
    world = World(gang(count=2, **KEYS))
    save(world, "/copy")

    lose(world, "g-1")

    assert not any(session.life.has_inputs for session in world.running.values())


def test_a_repeatedly_preempted_job_resumes_from_its_last_completely_fetched_checkpoint():
    world = World(job(retries=1, **KEYS))

    for _ in range(3):
        fetches(world, Fetched(1, is_cut=False))
        world.lose("g-0")
        world.run(120)
    fetches(world, Fetched(1, earlier="/results/earlier/g-0", is_cut=True))
    world.lose("g-0")
    world.run(120)

    assert world.running["g-0"].life.resumes == "/results/earlier/g-0"


@pytest.mark.parametrize("result", [None, JobResult.SUCCEEDED])
def test_a_job_whose_saved_work_is_discarded_does_not_get_its_checkpoint_back(result):
    life = Life(1, result=result, fetch=GONE, saved_to="copy", is_discarded=True)

    assert life.resume_folder == ""


def fail(world, code):
    """End the command, and return the attempt and the put-back folder of the next try."""
    world.exit("g-0", code=code)
    world.run(120)
    return world.node("g-0").attempt, world.running["g-0"].life.resumes


def with_copies(group, *folders):
    world = World(group)
    for folder in folders:
        save(world, folder)
    world.provider.script.fetch("g-0").play(lambda *_: Fetched(2, is_cut=True), 9)
    return world


@pytest.mark.parametrize(
    ("copies", "codes", "tries"),
    [
        ("abc", [137, 1, 1, 1, 1], [(1, ""), (2, "c"), (3, "b"), (4, "c"), (4, "c")]),
        ("a", [137, 1, 1, 1], [(1, ""), (2, "a"), (2, "a"), (2, "a")]),
        ("", [137, 1], [(1, "")] * 2),
        ("ab", [1, 1], [(1, ""), (2, "b")]),  # A launcher hides the kill of its worker.
        ("ab", [137, 137], [(1, "")] * 2),
    ],
)
def test_failures_after_a_kill_try_each_older_copy_once_and_return_to_the_newest(
    copies, codes, tries
):
    world = with_copies(job(retries=9, **KEYS), *copies)

    assert [fail(world, code) for code in codes] == tries


def test_every_copy_that_was_put_back_is_kept_but_only_the_newest_two_are_tried():
    world = World(job(retries=9, **KEYS))
    for folder in "abcd":
        save(world, folder)
        save(world, folder)  # A report may be repeated.
        lose(world)

    assert [fail(world, 1)[1] for _ in range(3)] == [*"cdd"]
    assert [copy.folder for copy in world.node("g-0").life.copies] == [*"abcd"]


def test_ordinary_failures_never_take_a_job_back_to_the_old_copy_that_its_machine_began_with():
    world = World(job(retries=9, **KEYS))
    save(world, "last week")
    lose(world)
    for folder in "abc":
        save(world, folder)
    world.provider.script.fetch("g-0").play(lambda *_: Fetched(2, is_cut=True), 9)
    fail(world, 1)

    assert [fail(world, 1)[1] for _ in range(4)] == [*"cbcc"]


def test_a_second_torn_save_takes_a_job_back_to_the_good_copy_and_not_to_the_first_torn_one():
    world = with_copies(job(retries=9, **KEYS), "good", "torn")
    assert [fail(world, 1)[1] for _ in range(3)] == ["", "torn", "good"]

    save(world, "torn again")
    fail(world, 137)

    assert [fail(world, 1)[1] for _ in range(2)] == ["torn again", "good"]


def test_a_try_that_has_saved_since_the_kill_keeps_its_machine():
    world = with_copies(job(**KEYS), "a")
    fail(world, 137)

    save(world, "b")

    assert fail(world, 1) == (1, "")


def test_a_failure_after_an_edit_is_not_blamed_on_the_checkpoint():
    world = with_copies(job(**KEYS), "a")

    world.change(job(command="mistyped", **KEYS))

    assert fail(world, 1) == (1, "")


def test_a_gang_is_told_of_its_copy_but_keeps_its_files():
    world = with_copies(gang(count=2, **KEYS), "/copy")

    assert [fail(world, 137), fail(world, 1)] == [(1, "")] * 2
    assert "/copy by hand" in str(world.told("warning"))


@pytest.mark.parametrize(("saved_files", "resumes"), [(1, "/displaced"), (0, "")])
def test_after_a_fetch_of_empty_folders_a_job_resumes_only_from_its_own_work(saved_files, resumes):
    world = World(job(retries=9, **KEYS))
    preempt(world, Fetched(saved_files))

    preempt(world, Fetched(0, earlier="/displaced", has_only_folders=True))

    assert world.running["g-0"].life.resumes == resumes


def test_a_fetch_of_empty_folders_as_version_0_8_reported_it_keeps_its_meaning():
    world = World(job(retries=9, **KEYS))

    preempt(world, Fetched(0, earlier="/displaced"))

    assert world.running["g-0"].life.resumes == "/displaced"


def test_fetched_outputs_are_followed_to_the_earlier_folder_and_serve_as_copies():
    world = World(job(retries=9, **KEYS))
    fetches(world, Fetched(1))
    world.lose("g-0")
    world.run(120)
    fail(world, 137)

    fetches(world, Fetched(1, earlier="/whole"))
    assert fail(world, 1) == (3, "/whole")
    fetches(world, Fetched(1, earlier="/newest"))
    assert fail(world, 1) == (4, "/newest")


def test_a_job_that_only_exits_with_errors_and_is_never_copied_keeps_its_machine():
    world = with_copies(job(retries=9, **KEYS), "a")
    world.change(job(command="mistyped", retries=9, **KEYS))

    assert [fail(world, 1) for _ in range(3)] == [(1, "")] * 3


def test_doubted_files_are_tried_before_the_copy_of_an_earlier_machine():
    world = World(job(retries=9, **KEYS))
    save(world, "/copy")
    lose(world)

    reach_wall_time(world, DOUBTED)
    assert world.running["g-0"].life.resumes == "/results/g-0"

    fetches(world, DOUBTED)
    assert fail(world, 1)[1] == "/copy"


def test_a_gang_prefers_the_copy_of_an_earlier_machine_to_doubted_files():
    world = World(gang(count=2, retries=9, **SHARING))
    save(world, "/copy")
    lose(world)

    fetches(world, DOUBTED)

    assert fail(world, 137)[1] == "/copy"


def reach_wall_time(world, answer):
    fetches(world, answer)
    node = world.node("g-0")
    end = LifeEnd(node.life.number, EndCause.STOPPED, is_last=True, expects_progress=True)
    world.cluster.observe("g-0", node.attempt, CommandEnded(node.record.bootstrap.session_id, end))
    world.run(120)


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        (GONE, "its outputs were not fetched"),
        (Fetched(0), "its outputs were not fetched"),
        (Fetched(1, missing=("ckpt",)), "it has written none of its `checkpoints`"),
        (Fetched(2, is_cut=True), "its checkpoints are half written"),
    ],
)
def test_a_job_that_starts_from_scratch_after_each_wall_time_uses_up_its_tries(answer, why):
    world = World(job(retries=1, **KEYS))

    for _ in range(2):
        reach_wall_time(world, answer)

    assert world.states == {"g-0": "failed"}
    assert world.node("g-0").life.verdict.endswith(f"which uses up a try: {why}")
    assert why in str(world.told("failed"))


@pytest.mark.parametrize(("answer", "is_copied"), [(Fetched(2), 0), (DOUBTED, 0), (GONE, 1)])
def test_a_wall_time_uses_no_try_if_the_next_machine_gets_some_of_the_work(answer, is_copied):
    world = World(job(retries=0, **KEYS))

    for number in range(3):
        if is_copied:
            save(world, f"/copy-{number}")
        reach_wall_time(world, answer)

    assert world.running["g-0"].life.resumes == ("/copy-2" if is_copied else "/results/g-0")


def preempt(world, answer):
    fetches(world, answer)
    world.lose("g-0")
    world.run(120)


@pytest.mark.parametrize("answer", [DOUBTED, UNWATCHED, Fetched(2)])
@pytest.mark.parametrize("retries", [0, 1])
def test_a_preemption_uses_no_try_if_the_job_continues_from_a_new_save_in_doubt(answer, retries):
    world = World(job(retries=retries, **KEYS))

    for _ in range(3):
        preempt(world, replace(answer, has_new_save=True))

    life = world.running["g-0"].life
    assert (life.resumes, life.variables["CLUSTER_RECONCILER_TRY"]) == ("/results/g-0", "1")
    assert "without saving a new checkpoint" not in str(world.told("warning"))


@pytest.mark.parametrize("answer", [DOUBTED, Fetched(2, is_cut=True, has_new_save=True)])
def test_a_preemption_uses_a_try_if_the_fetched_save_is_old_or_torn(answer):
    world = World(job(retries=1, **KEYS))

    for _ in range(2):
        preempt(world, answer)

    assert world.states == {"g-0": "failed"}


def test_a_preempted_last_try_continues_from_its_fetched_save():
    world = World(job(retries=1, **KEYS))
    fail(world, 1)

    preempt(world, Fetched(2, is_cut=False))

    assert world.running["g-0"].life.variables["CLUSTER_RECONCILER_TRY"] == "2"


@pytest.mark.parametrize("group", [job(retries=0, **KEYS), gang(count=2, retries=0, **SHARING)])
def test_a_preempted_last_try_fails_only_when_its_fetch_has_brought_no_save(group):
    # given
    world = World(group)
    world.slow(world.provider.script.fetch("g-0"), 30)

    # when, then
    world.lose("g-0")
    world.run(20)
    assert not any(world.status(name).result for name in world.states)

    # when, then
    world.run(120)
    assert set(world.states.values()) == {"failed"}
    assert world.node("g-0").attempt == 1


def test_a_gang_without_retries_continues_from_the_fetched_save_of_a_member_that_was_not_lost():
    world = World(gang(count=2, retries=0, **SHARING))
    fetches(world, Fetched(2, is_cut=False))

    lose(world, "g-1")

    assert world.running["g-1"].life.shared == ("/results/g-0",)


def test_a_fetched_save_does_not_repeat_a_job_that_never_restarts():
    world = World(job(restart="never", **KEYS))

    preempt(world, Fetched(2, is_cut=False))

    assert world.states == {"g-0": "failed"}


def test_a_new_save_in_doubt_that_does_not_load_uses_a_try_and_leads_back_to_the_older_one():
    world = World(job(retries=1, **KEYS))
    preempt(world, Fetched(2, is_cut=False))
    preempt(world, replace(DOUBTED, has_new_save=True, earlier="/whole"))

    fetches(world, replace(DOUBTED, earlier="/torn"))

    assert fail(world, 1)[1] == "/whole"
    assert world.running["g-0"].life.variables["CLUSTER_RECONCILER_TRY"] == "2"


def test_a_job_that_fails_just_after_a_new_save_is_not_advised_to_start_from_scratch():
    world = World(job(retries=1, **KEYS))
    preempt(world, DOUBTED)

    fetches(world, replace(DOUBTED, has_new_save=True))
    world.exit("g-0", code=137)
    world.run(120)

    assert world.states == {"g-0": "failed"}
    assert "from scratch" not in str(world.told("warning"))


def test_a_job_without_checkpoints_may_keep_its_work_elsewhere_and_uses_no_try():
    world = World(job(retries=0, outputs=("progress",)))

    for _ in range(3):
        reach_wall_time(world, GONE)

    assert "g-0" in world.running


@pytest.mark.parametrize("answer", [UNWATCHED, DISPUTED])
def test_an_unwatched_save_is_tried_before_the_copy(answer):
    world = World(job(retries=9, **KEYS))
    save(world, "/copy")

    reach_wall_time(world, answer)
    assert world.running["g-0"].life.resumes == "/results/g-0"

    fetches(world, DOUBTED)
    assert fail(world, 1)[1] == "/copy"


@pytest.mark.parametrize("answer", [UNWATCHED, DISPUTED])
def test_a_gang_prefers_its_copy_to_an_unwatched_save_in_doubt(answer):
    world = World(gang(count=2, retries=9, **SHARING))
    save(world, "/copy")

    fetches(world, answer)

    assert fail(world, 137)[1] == "/copy"


def test_a_disputed_save_in_a_trace_of_version_0_6_still_yields_to_the_copy():
    world = World(job(retries=9, **KEYS))
    save(world, "/copy")

    reach_wall_time(world, Fetched(2, is_cut=False, may_be_whole=True))

    life = world.node("g-0").life
    assert (life.resumes, life.suspect) == ("/copy", "")


def test_a_gang_prefers_the_files_that_it_began_with_to_a_first_save_in_doubt():
    world = World(gang(count=2, retries=9, **SHARING))
    gang_reaches_wall_time(world, Fetched(2, is_cut=False), Fetched(2, is_cut=False))

    fetches(world, replace(DOUBTED, earlier="/earlier"))

    assert fail(world, 137)[1] == "/earlier"


def gang_reaches_wall_time(world, *answers):
    for name, answer in zip(("g-0", "g-1"), answers, strict=True):
        fetches(world, answer, name)
        node = world.node(name)
        end = LifeEnd(node.life.number, EndCause.STOPPED, is_last=True, expects_progress=True)
        world.cluster.observe(
            name, node.attempt, CommandEnded(node.record.bootstrap.session_id, end)
        )
    world.run(120)


@pytest.mark.parametrize("setup", ["", "install"])
@pytest.mark.parametrize("answer", [GONE, Fetched(1, missing=("ckpt",)), Fetched(2, is_cut=True)])
def test_a_gang_that_starts_from_scratch_after_each_wall_time_uses_up_its_tries(answer, setup):
    world = World(gang(count=2, retries=1, setup=setup, **SHARING))

    for _ in range(2):
        if setup:
            world.exit("g-0")
            world.exit("g-1")
        assert len(world.running) == 2
        gang_reaches_wall_time(world, answer, answer)

    assert world.states == {"g-0": "failed", "g-1": "failed"}
    assert "has lost its work, which uses up a try" in world.node("g-0").life.verdict


@pytest.mark.parametrize("other", [GONE, Fetched(1, missing=("ckpt",))])
def test_a_gang_uses_no_try_if_one_member_keeps_its_work(other):
    world = World(gang(count=2, retries=0, **SHARING))

    for _ in range(2):
        gang_reaches_wall_time(world, other, Fetched(2))
        gang_reaches_wall_time(world, Fetched(2), other)

    assert len(world.running) == 2


def test_a_job_never_goes_back_to_outputs_that_had_no_checkpoints():
    world = World(job(retries=9, **KEYS))
    reach_wall_time(world, Fetched(1, missing=("ckpt",)))
    save(world, "/copy")
    lose(world)

    assert fail(world, 1)[1] == "/copy"
