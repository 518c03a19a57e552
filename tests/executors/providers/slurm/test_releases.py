"""What differs between Slurm's releases, on several hosts.  CI runs it on an old and a new one."""

import pytest

from tests.kits.schedulers.slurm_kit import SERVICE, project

__all__ = ["project"]

pytestmark = pytest.mark.server
SLURM = {"hosts": 3}


@pytest.mark.parametrize("keys", ["", "cpus = 2\ngpu = 1\nmemory = '300m'"], ids=["bare", "gpu"])
def test_a_slurm_nodes_command_can_call_srun_and_the_step_gets_the_nodes_host_and_gpus(
    project, keys
):
    command = "srun sh -c 'echo $(hostname) $CUDA_VISIBLE_DEVICES' > result.txt"
    project.write(f'{keys}\ncommand = "{command}"\nrestart = "never"\noutputs = ["result.txt"]')

    project.run("up", "--timeout", "40s")

    result = (project.folder / "outputs/w-0/result.txt").read_text()
    assert result == ("n1 0\n" if keys else "n1\n")


def test_the_error_output_of_a_broken_python_appears_in_the_slurm_nodes_failure(project, slurm):
    broken = '[ "$1" = -V ] && echo Python 3.11.2 && exit; echo no module encodings >&2; exit 1'
    (slurm.home / "broken").write_text(broken)
    project.write(SERVICE, 'python = "sh ~/broken"')
    project.start("up")
    quoted = ": no module encodings; set `python`"
    project.until(lambda nodes: quoted in (nodes[0]["last_failure"] or ""))


def test_a_killed_slurm_batch_script_is_reported_with_its_signal(project, slurm):
    project.write(SERVICE)
    project.start("up")
    project.until_ready()
    [host] = slurm.admin("squeue", "-ho%B").split()
    stepd = slurm.on_host(host, "pgrep", "-f", r"^slurmstepd: \[.*batch\]").strip()

    slurm.on_host(host, "kill", "-9", slurm.on_host(host, "pgrep", "-P", stepd).strip())

    assert "signal 9" in project.until_failure()


@pytest.mark.own_slurm
def test_a_slurm_node_whose_host_fails_is_restarted_on_another_host(project, slurm):
    project.write(SERVICE)
    project.start("up")
    project.until_ready()
    [host] = slurm.admin("squeue", "-ho%B").split()

    slurm.fail_host(host)

    assert "its host has failed (NODE_FAIL)" in project.until_failure()
    project.until_ready()
    assert slurm.admin("squeue", "-ho%B", "--states=RUNNING").split() not in ([], [host])
