"""A node that has several hosts and uses `srun`, on a real cluster."""

import pytest

from tests.kits.schedulers.slurm_kit import project
from tests.kits.waiting import until

pytestmark = pytest.mark.server


__all__ = ["project"]

proof = pytest.mark.proof

SLURM = {"hosts": 3}
TWO_HOSTS = 'sbatch = "--nodes=2 --ntasks-per-node=1"\nrestart = "never"\noutputs = ["task*"]\n'


def tasks(script, before="true &&"):
    """The tasks of Slurm 26.05 inherit that the cluster's daemons ignore SIGINT."""
    return f"command = '''{before} srun env --default-signal sh -c '{script}' '''\n"


def written(project):
    return [path.read_text() for path in sorted(project.folder.glob("outputs/w-0/task*"))]


def sleepers(slurm):
    return slurm.run("pgrep", "-xf", "(/usr/bin/)?sleep 600", check=False).split()


def test_down_command_lets_the_srun_tasks_on_every_host_exit_gracefully(
    project,
):
    facts = (
        "$(uname -n) $SLURM_NTASKS $SLURM_CPUS_PER_TASK $SLURM_MEM_PER_NODE $CUDA_VISIBLE_DEVICES"
    )
    save = f'trap "sleep 0.5; echo {facts} > task$SLURM_PROCID; exit" TERM'
    resources = 'gpu = 2\ncpus = 3\nmemory = "300m"\n'
    project.write(
        TWO_HOSTS + resources + tasks(f"{save}; echo task $SLURM_PROCID; sleep 600 & wait")
    )
    project.start("up", "--logs").wait_for("| task 0", "| task 1")

    project.run("down")

    assert written(project) == ["n1 2 3 300 0,1\n", "n2 2 3 300 0,1\n"]


@proof
@pytest.mark.parametrize("name", ["INT", "USR1"])
def test_the_stop_signal_reaches_srun_tasks_on_every_host(project, name):
    save = f'trap "echo saved > task$SLURM_PROCID; exit" {name}; echo task $SLURM_PROCID'
    command = tasks(f"{save}; sleep 600 & wait", "exec")
    project.write(f'{TWO_HOSTS}stop_signal = "{name}"\n{command}')
    project.start("up", "--logs").wait_for("| task 0", "| task 1")

    project.run("down")

    assert written(project) == ["saved\n"] * 2


@proof
def test_restart_command_kills_srun_tasks_that_ignore_sigterm_and_keeps_the_slurm_job(
    project, slurm
):
    script = 'trap "" TERM; exec sleep 600'
    project.write(f'{TWO_HOSTS}stop_time = "1s"\n{tasks(script)}')
    project.start("up")
    until(lambda: len(sleepers(slurm)) == 2, str)
    before, jobs = sleepers(slurm), slurm.jobs()

    project.run("restart", "w-0", "--no-wait")

    until(lambda: len(now := sleepers(slurm)) == 2 and not {*now} & {*before}, str)
    assert slurm.jobs() == jobs


@proof
def test_a_multi_host_slurm_node_fails_if_state_dir_is_not_shared(project):
    project.write(TWO_HOSTS + tasks("touch task"), 'state_dir = "/dev/shm/nodes"')
    said = " ".join(project.run("up", code=None).split())
    assert "not all hosts of its job have its folder /dev/shm/nodes/" in said
    assert "set `state_dir` to a folder that all hosts share" in said


@proof
def test_exec_runs_on_the_first_host_of_a_multi_host_slurm_job_even_after_a_reconciler_restart(
    project, slurm
):
    # Slurm would put a step on the host without one.
    project.write(f"{TWO_HOSTS}command = 'srun -N1 -n1 -w $(uname -n) sleep 600'")
    project.run("up", "-d")
    until(lambda: sleepers(slurm), str)

    project.kill()
    project.run("up", "-d")

    assert "n1" in project.run("exec", "w-0", "--", "uname", "-n")
    project.run("down")
    assert (slurm.jobs(), sleepers(slurm)) == ({}, [])
