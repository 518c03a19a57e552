"""What becomes of a step's result when the steps before it change, on real local nodes."""

import shutil
from pathlib import Path

import pytest

from cluster_reconciler.actors.results.records import contents
from tests.kits.waiting import until

pytestmark = pytest.mark.process


def write_steps(user, **steps):
    """Write a shape file with a job for each `name=(after, command)`."""
    groups = (
        f"[groups.{name}]\nrestart = 'never'\noutputs = ['out']\nafter = {after}\n"
        f"command = 'echo {name} >> {user.folder}/ran; {command}'\n"
        for name, (after, command) in steps.items()
    )
    Path("cluster.toml").write_text("name = 'job'\n" + "".join(groups))


def ran(user):
    """Return the jobs that have started since the last call, in their order."""
    witness = user.folder / "ran"
    names = witness.read_text().split()
    witness.write_text("")
    return names


def out(step):
    return Path(f"outputs/{step}-0/out").read_text().split()


def test_a_job_that_continues_from_work_on_an_older_result_of_its_earlier_step_is_stale(user):
    # given a training that has saved its work on the old data, and has failed
    data = user.folder / "data"
    data.write_text("old\n")
    train = "cat outputs/prep-0/out >> out; grep -q new out"
    write_steps(user, prep=([], f"cat {data} > out"), train=(["prep"], train))
    user("up -d --keep")
    user("wait", code=5)

    # when it goes on after the data was prepared anew
    data.write_text("new\n")
    user("restart prep")
    user("wait", code=5)
    user("restart --failed")
    said = user("wait")

    # then its result is stale, and a repeat sees only the new data
    assert out("train") == ["old", "new"]
    assert "continued from a checkpoint, since which prep has newer results" in said
    user("down")
    user("up --stale")
    assert out("train") == ["new"]


def test_a_checkpoint_that_a_resumed_start_gives_back_after_its_earlier_step_is_stale(user):
    # given a training that has saved a checkpoint on the old data, and has failed
    data = user.folder / "data"
    data.write_text("old\n")
    train = "cat outputs/prep-0/out >> saved; grep -q new saved && cp saved out"
    write_steps(user, prep=([], f"cat {data} > out"), train=(["prep"], train))
    with open("cluster.toml", "a") as shape:
        shape.write("checkpoints = ['saved']\n")
    user("up", code=5)

    # when the next start prepares the data anew
    data.write_text("new\n")
    shutil.rmtree("outputs/prep-0")
    user("up --resume")

    assert out("train") == ["old", "new"]
    assert "continued from a checkpoint, since which prep has newer results" in user("status")


def test_a_job_that_restarts_on_a_machine_with_the_old_files_of_its_earlier_step_is_stale(user):
    # given a training that has got the old data
    data, go, on = (user.folder / name for name in ("data", "go", "on"))
    data.write_text("old\n")
    train = f"touch {on}; until test -e {go}; do sleep 0.1; done; cat outputs/prep-0/out > out"
    write_steps(user, prep=([], f"cat {data} > out"), train=(["prep"], train))
    user("up -d --keep")
    until(on.exists)

    # when it restarts on its machine after the data was prepared anew
    data.write_text("new\n")
    user("restart prep")
    until(lambda: Path("outputs/earlier").exists())
    on.unlink()
    user("restart train")
    until(on.exists)
    go.touch()
    said = user("wait")

    assert out("train") == ["old"]
    assert "after prep, which has newer results" in said


def test_a_job_is_stale_once_a_step_is_taken_out_of_its_after(user):
    steps = {"a": ([], "echo a > out"), "b": ([], "echo b > out")}
    write_steps(user, **steps, both=(["a", "b"], "cat outputs/*/out > out"))
    user("up")

    write_steps(user, **steps, both=(["a"], "cat outputs/*/out > out"))

    assert "runs 0 of 3 jobs" in user("up --resume")
    assert "after b, which it no longer follows" in user("up --stale")
    assert out("both") == ["a"]


def test_results_are_stale_once_the_only_after_of_a_file_is_taken_out(user):
    write_steps(user, a=([], "echo a > out"), b=(["a"], "cat outputs/*/out > out"))
    user("up")

    write_steps(user, a=([], "echo a > out"), b=([], "cat outputs/*/out > out"))

    assert "after a, which it no longer follows" in user("results")


@pytest.mark.parametrize("bytes_max", [contents.BYTES_MAX, 0], ids=["small", "large"])
@pytest.mark.parametrize(
    ("split", "repeated"), [("same", ["prepare", "new"]), ("other", ["prepare", "train", "new"])]
)
def test_remaking_removed_outputs_repeats_the_later_steps_only_if_the_files_differ(
    user, monkeypatch, split, repeated, bytes_max
):
    # given a finished pipeline whose first step depends on something that is not tracked
    monkeypatch.setattr(contents, "BYTES_MAX", bytes_max)
    chance = user.folder / "chance"
    chance.write_text("same")
    steps = {
        "prepare": ([], f"cat {chance} > out"),
        "train": (["prepare"], "cat outputs/prepare-0/out > out"),
    }
    write_steps(user, **steps)
    user("up")
    ran(user)

    # when the first step's outputs are made again, and a last step is added
    shutil.rmtree("outputs/prepare-0")
    chance.write_text(split)
    write_steps(user, **steps, new=(["train"], "cat outputs/train-0/out > out"))
    said = user("up --stale")

    # then no step runs twice, and no result is stale
    assert "different outputs, this start also repeats 1 later job: train-0" in said
    assert ran(user) == repeated
    assert out("new") == [split]
    user("plan --stale --exit-code")


def test_an_unfinished_start_with_stale_advises_the_same_flag(user):
    write_steps(user, prepare=([], "false"))

    assert "`up --stale` runs only the jobs that have not succeeded or" in user(
        "up --stale", code=5
    )


def test_neither_a_pool_nor_a_gang_nor_a_service_counts_as_a_dropped_step(user):
    job = "restart = 'never'\ncommand = 'true'\n"
    Path("cluster.toml").write_text(
        "name = 'job'\n[groups.web]\ncommand = 'sleep 300'\n"
        f"[groups.gang]\n{job}count = 2\ntogether = true\n"
        f"[groups.pooled]\n{job}after = ['gang']\nreuse = true\nparallel = 1\nmatrix.x = [1, 2]\n"
        f"[groups.last]\n{job}after = ['pooled']\nenv.WEB = 'address:web-0'\n"
    )

    user("up")

    assert {job["state"] for job in user.json("plan --stale")["jobs"]} == {"done"}
    assert "stale" not in user("results")
