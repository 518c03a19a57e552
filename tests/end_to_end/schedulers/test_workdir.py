"""`workdir` on a real Slurm, through the command line."""

import pytest

from tests.kits.schedulers.alice import alice_on
from tests.kits.schedulers.box import HOME, UID
from tests.kits.schedulers.slurm_kit import project  # noqa: F401
from tests.kits.waiting import until
from tests.kits.workdir_kit import STEPS, assert_ran_in_place, files_in, write_steps

# ruff: noqa: F811  # `project` is a fixture

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]
JOB = "name = 'here'\n[groups.w]\nprovider = 'cluster'\nworkdir = '.'\nrestart = 'on-failure'\n"


def test_slurm_jobs_with_a_workdir_run_in_the_project_folder_and_only_files_they_wrote_count_as_outputs(
    tmp_path,
):
    with alice_on("slurm", tmp_path) as alice:
        before = write_steps(alice.folder, UID)
        alice.write(STEPS)

        assert alice.up("--logs").outer.wait(300) == 0

        assert_ran_in_place(alice.folder, before, alice("results train --json"))
        assert (alice.folder / "set-up").read_text() == f"{HOME}/project\n"
        assert "has not written them" in alice.log.read_text()
        assert alice.left() == []


def test_tasks_on_a_reused_machine_leave_their_files_in_the_workdir(tmp_path):
    with alice_on("slurm", tmp_path) as alice:
        line = "echo $SLURM_JOB_ID >$CLUSTER_RECONCILER_NODE.id"
        keys = "count = 3\nparallel = 1\nreuse = true\nsetup = 'echo once >>set-up'"
        alice.write(f"{JOB}{keys}\noutputs = ['*.id']\ncommand = '{line}'")

        assert alice.up("--logs").outer.wait(300) == 0

        own = [f"w-{n}.id" for n in range(3)]
        fetched = (f"outputs/{name[:3]}/{name}" for name in own)
        assert files_in(alice.folder) == {"cluster.toml", "set-up", *own, *fetched}
        assert len({(alice.folder / name).read_text() for name in own}) == 1
        assert (alice.folder / "set-up").read_text() == "once\n"
        assert alice.left() == []


def test_a_retry_does_not_overwrite_the_workdir_with_fetched_outputs(tmp_path):
    with alice_on("slurm", tmp_path) as alice:
        first = "echo 1 >first; echo 1 >ckpt; echo training; sleep 600"
        line = f"if test -e first; then cat ckpt >model; else {first}; fi"
        alice.write(f"{JOB}outputs = ['first', 'ckpt', 'model']\ncommand = '{line}'")
        up = alice.up("--logs")
        until(lambda: "| training" in alice.log.read_text(), "it runs")
        alice.cluster.admin("scontrol", "update", "PartitionName=p", "State=DOWN")

        alice.run("scancel", *alice.machines())
        until((alice.folder / "outputs/w-0/ckpt").exists, "its outputs are fetched")
        (alice.folder / "ckpt").write_text("mended")
        alice.cluster.admin("scontrol", "update", "PartitionName=p", "State=UP")

        assert up.outer.wait(180) == 0
        assert files_in(alice.folder / "outputs/w-0") == {"first", "ckpt", "model"}
        assert (alice.folder / "outputs/w-0/model").read_text() == "mended"


def test_gc_command_after_a_killed_reconciler_keeps_the_files_in_a_slurm_jobs_workdir(tmp_path):
    with alice_on("slurm", tmp_path) as alice:
        alice.write(f"{JOB}outputs = ['model']\ncommand = 'echo 1 >model; echo up; sleep 600'")
        up = alice.up("--logs")
        until(lambda: "| up" in alice.log.read_text(), "it runs")
        up.kill()
        alice.run("scancel", *alice.machines())
        until(lambda: not alice.machines(), "its job ends")
        alice.run("rm", "-r", f"{HOME}/.local/state/cluster-reconciler/runs")

        alice("gc cluster.toml --yes")

        assert files_in(alice.folder) == {"cluster.toml", "model"}
        assert alice.left() == []


@pytest.mark.proof
def test_workdir_names_a_remote_folder_when_slurm_is_reached_through_a_login_host(project, slurm):
    slurm.run("sh", "-c", "mkdir there; echo data >there/set", user=True)
    job = "restart = 'never'\noutputs = ['model']\ncommand = 'cp set model'"
    project.write(f"workdir = '~/there'\n{job}", project.through_login())

    project.run("up")

    assert (project.folder / "outputs/w-0/model").read_text() == "data\n"
    assert files_in(slurm.home / "there") == {"set", "model"}
