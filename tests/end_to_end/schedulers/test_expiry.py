"""Jobs whose machines are ended by a real Slurm or Kubernetes, through the command line."""

import shutil

import pytest

from tests.kits.process.process_kit import paths_under
from tests.kits.schedulers.alice import alice_on
from tests.kits.waiting import until

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

TRAINS = """
name = "train"
[groups.job]
provider = "cluster"
restart = "on-failure"
outputs = ["state"]
command = '''
echo "works in $(pwd -P)"
test -f state && echo "resumed from $(cat state)" && exit 0
trap 'sleep 1; echo checkpoint > state; echo last words; exit 0' TERM
echo training; while :; do sleep 0.2; done
'''
"""
ENDS_ALONE = """
name = "alone"
unattended = "1h"
[groups.job]
provider = "cluster"
restart = "never"
outputs = ["state"]
command = '''
set -e; echo x >> ~/starts; until test -f ~/go; do sleep 0.1; done
seq -f %099g 20000; echo 42 | tee state
'''
"""


@pytest.fixture
def alice(tmp_path):
    with alice_on("slurm", tmp_path) as found:
        yield found


def training(alice, keys):
    alice.write(TRAINS + keys)
    up = alice.up("--logs")
    until(lambda: "| training" in alice.log.read_text(), "it trains")
    return up


def assert_resumed(alice, up, *said):
    assert up.outer.wait(180) == 0
    log = alice.log.read_text()
    assert [one for one in ("last words", "resumed from checkpoint", *said) if one not in log] == []
    assert (log.count("| training"), alice.left()) == (1, [])
    before, after = (line.split()[-1] for line in log.splitlines() if "| works in" in line)
    assert before == after


def test_a_training_job_resumes_from_its_outputs_after_reaching_a_wall_time_of_one_minute(alice):
    up = training(alice, "retries = 0\ntime = '1m'")

    assert "TIME LEFT" in alice("status")

    assert_resumed(alice, up, "wall time, and resumes from its outputs")


@pytest.mark.proof
def test_a_job_saves_and_resumes_when_its_wall_time_is_shortened_while_it_runs(alice):
    up = training(alice, "retries = 0\ntime = '1h'")

    alice.run("scontrol", "update", f"JobId={alice.machines()[0]}", "TimeLimit=1")

    assert_resumed(alice, up, "wall time, and resumes from its outputs")


def test_a_cancelled_job_resumes_from_its_last_checkpoint(alice):
    up = training(alice, "retries = 1")

    alice.run("scancel", *alice.machines())

    assert_resumed(alice, up, "it was cancelled")


@pytest.mark.proof
def test_a_preempted_job_resumes_from_its_last_checkpoint(alice):
    up = training(alice, "retries = 1")

    alice.run("sbatch", "-p", "urgent", "--exclusive", "-o", "/dev/null", "--wrap", "sleep 1")

    assert_resumed(alice, up, "it was preempted")


@pytest.mark.proof
def test_a_deleted_pod_resumes_from_what_it_saves_in_its_grace_period(tmp_path):
    with alice_on("kubernetes", tmp_path) as alice:
        up = training(alice, "retries = 1")

        alice.run("kubectl", "delete", "pod", "--wait=false", *alice.machines())

        assert_resumed(alice, up, "deleted")


def succeed_unwatched(alice):
    home = alice.cluster.home
    alice.write(ENDS_ALONE)
    up = alice.up()
    until((home / "starts").exists, "it runs")
    up.kill()
    (home / "go").touch()
    until(lambda: '"ended"' in paths_under(home, "cr-*/state.json")[0].read_text(), "it ends")
    alice.run("scancel", *alice.machines())
    until(lambda: not alice.machines(), "its job is gone")


@pytest.mark.parametrize("verb", ["up", "down"])
def test_a_job_that_succeeded_unattended_keeps_its_result_after_its_allocation_ends(alice, verb):
    succeed_unwatched(alice)

    alice(verb)

    assert (alice.cluster.home / "starts").read_text() == "x\n"
    assert (alice.folder / "outputs" / "job-0" / "state").read_text() == "42\n"
    numbers = [int(word) for word in alice("logs job-0").split() if word.isdigit()]
    assert (numbers == [*range(1, 20001), 42], alice.left()) == (True, [])


def test_gc_command_removes_the_folder_but_keeps_the_outputs_of_a_run_whose_state_was_deleted(
    alice,
):
    succeed_unwatched(alice)
    [machines] = paths_under(alice.cluster.home, "cluster-reconciler/machines")
    state = machines.parent
    shutil.rmtree(state / "runs")

    alice("gc --yes cluster.toml")

    assert [path.name for path in (state / "machines").iterdir()] == ["kept"]
    assert next(state.glob("machines/kept/cr-*/state")).read_text() == "42\n"
