"""Jobs that lose their machines go on from their checkpoints, through the real command line."""

import json
import re
from pathlib import Path

import pytest

from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.waiting import DEADLINE_S

TRAIN = """import os, time
os.makedirs("ckpt", exist_ok=True)
first = int(open("ckpt/step").read()) if os.path.exists("ckpt/step") else 0
print("from step", first)
for step in range(first + 1, 61):
    time.sleep(0.1)
    with open("ckpt/step", "w") as file:
        file.write(str(step))
    while step >= first + STEPS and step < 60:
        with open("ckpt/step", "w") as file:
            file.write(str(step))
        time.sleep(0.3)
open("model", "w").write("trained")
"""
SPOT_JOB = """image = "pytorch/pytorch"
gpu = "RTX 4090:1"
spot = true
copy = "."
command = "python train.py"
restart = "on-failure"
retries = 0
outputs = ["model"]
checkpoints = ["ckpt"]
checkpoint_every = "1s"
"""
RANK = """set -e; mkdir -p out
if [ -d out/checkpoint-1 ]; then cat out/checkpoint-1/* >result; exit; fi
mkdir out/checkpoint-1; echo rng$RANK >out/checkpoint-1/rng$RANK
if [ $RANK = 0 ]; then echo weights >out/checkpoint-1/weights; touch $SAVED; exec sleep 300; fi
until [ -e $SAVED ]; do sleep 0.05; done; exit 1
"""


def saved_step(project):
    """Return the step in the copy that was reported last, or 0 if there is none."""
    folders = re.findall(r"copied its checkpoints to (\S+)", project.said())
    try:
        return int(Path(project.folder, folders[-1], "ckpt/step").read_text())
    except IndexError, FileNotFoundError:
        return 0


@pytest.mark.server
@pytest.mark.parametrize("outbids", [1, pytest.param(4, marks=pytest.mark.proof)])
def test_an_outbid_spot_job_resumes_from_its_checkpoint_without_using_a_retry(tmp_path, outbids):
    steps = 12 if outbids > 1 else 30
    with project_at_vast(tmp_path, speed=20) as project:
        (project.folder / "train.py").write_text(TRAIN.replace("STEPS", str(steps)))
        project.write(SPOT_JOB, provider='lost_after = "3s"')
        project.up()

        for number in range(1, outbids + 1):
            project.until(lambda n=number: saved_step(project) == n * steps, "it is saved")
            project.fake.outbid(project.fake.running()[0].id)

        assert project.process.wait(DEADLINE_S) == 0
        starts = re.findall(r"\| from step (\d+)", project.said())
        assert "can be preempted" not in project.said()
        assert starts == [str(number * steps) for number in range(outbids + 1)]
        assert (project.folder / "outputs/worker-0/model").read_text() == "trained"
        assert {path.name for path in project.folder.glob("outputs/*")} == {".results", "worker-0"}
        assert not project.fake.existing()


@pytest.fixture
def project(tmp_path):
    with project_at_vast(tmp_path, speed=20) as project:
        yield project


def start_saving(project, steps):
    """Start a job that saves so many steps beside a large file, and then hangs in a save."""
    (project.folder / "train.sh").write_text(
        f"""mkdir -p ckpt; if [ -e ckpt/step ]; then cat ckpt/step >model; exit; fi
        head -c 3000000 /dev/urandom >ckpt/base
        for step in $(seq {steps}); do
            echo $step >ckpt/step; until rm next 2>&-; do sleep 0.1; done
        done
        exec sleep 300 >ckpt/step"""
    )
    project.write(SPOT_JOB.replace("python train.py", "sh train.sh"), "unattended = '5m'")
    project.up()


def continue_after_copy(project, step):
    project.until(lambda: saved_step(project) == step, "it is saved")
    assert project.run("exec", "worker-0", "--", "touch", "next")[0] == 0


def copies(project):
    return sorted(project.folder.glob("outputs/checkpoints/worker-0/2*"))


@pytest.mark.server
def test_checkpoint_copies_show_in_status_and_share_unchanged_files_even_after_a_reconciler_restart(
    project, tmp_path
):
    start_saving(project, steps=3)
    project.until(lambda: saved_step(project) == 1, "it is saved")
    first_copy = copies(project)[-1]
    inode = (first_copy / "ckpt/base").stat().st_ino
    [store] = tmp_path.glob("*/cluster-reconciler/runs/*/store.json")
    project.until(lambda: first_copy.name in store.read_text(), "the copy is in the stored state")
    [node] = json.loads(project.run("status", "--json")[1])["nodes"]
    assert node["checkpoint"] == str(first_copy) and node["checkpoint_at"]
    assert re.search(r"CHECKPOINT.*\n.* ago", project.run("status")[1])

    project.kill()
    project.up()
    project.until(lambda: project.run("exec", "worker-0", "--", "true")[0] == 0, "it is attached")
    for step in 1, 2, 3:
        continue_after_copy(project, step)

    assert [(copy / "ckpt/base").stat().st_ino for copy in copies(project)] == [inode] * 2


@pytest.mark.server
def test_rerunning_a_job_that_was_stopped_during_a_save_resumes_from_its_last_complete_checkpoint(
    project,
):
    # given
    start_saving(project, steps=2)
    continue_after_copy(project, 1)
    continue_after_copy(project, 2)
    project.until(lambda: "'ckpt/step' is open for writing" in project.said(), "it warns")
    assert "may be incomplete" in project.run("down")[1] + project.said()
    assert (project.folder / "outputs/worker-0/ckpt/step").read_text() == ""

    # when
    code, said = project.run("up", "--failed")

    # then
    assert code == 0, said
    assert (project.folder / "outputs/worker-0/model").read_text() == "2\n"
    assert not copies(project)


@pytest.mark.process
def test_a_retried_gang_scheduled_job_gives_each_node_the_checkpoint_files_of_all_its_nodes(user):
    (user.folder / "code").mkdir()
    (user.folder / "code/rank.sh").write_text(RANK)
    given = f"--copy code --checkpoints out --outputs result --env SAVED={user.folder}/saved"

    user(f"run -n 2 --together --retries 1 {given} -- sh rank.sh")

    results = [path.read_text() for path in user.folder.glob("outputs/*/result")]
    assert results == ["rng0\nrng1\nweights\n"] * 2
