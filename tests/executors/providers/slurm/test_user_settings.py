"""The Slurm variables of the user's shell reach `sbatch` and the job, and no other command."""

import os
from contextlib import closing

import pytest

from cluster_reconciler.executors.providers.remote.transport.programs import ProgramResult
from cluster_reconciler.executors.providers.slurm.clients import SlurmCommands, failure_of_sbatch
from cluster_reconciler.executors.providers.slurm.settings import UserSettings
from tests.kits.schedulers.alice import Alice
from tests.kits.schedulers.slurm_kit import project

__all__ = ["project"]

SHELL = {
    "SLURM_MPI_TYPE": "pmi2", "SBATCH_MEM_PER_NODE": "321", "SBATCH_GPUS": "2",
    "SBATCH_ARRAY_INX": "1-3", "SBATCH_WAIT": "1", "SQUEUE_PARTITION": "urgent",
}  # fmt: skip
FACTS = "${PMI_SIZE:-alone} $SLURM_MEM_PER_NODE $SLURM_GPUS_ON_NODE"
MPI_JOB = f"""
sbatch = "--ntasks=4"
command = '''srun sh -c 'echo {FACTS}' >result'''
outputs = ["result"]
"""


def result(folder):
    return (folder / "outputs/w-0/result").read_text().splitlines()


@pytest.mark.server
def test_an_mpi_job_gets_the_settings_of_the_shell_unless_its_keys_override_them(project):
    project.write(f"count = 2\ngpu = 1\n{MPI_JOB}")

    said = project.run("up", **SHELL)

    assert result(project.folder) == ["4 321 1"] * 4
    assert said.count("ignoring SBATCH_ARRAY_INX, SBATCH_WAIT, because") == 1


@pytest.mark.server
def test_a_job_gets_the_settings_of_the_login_shell_through_ssh(project, slurm):
    exports = (f"export {name}={value}\n" for name, value in SHELL.items())
    last = "export SLURM_CLUSTERS=other\nsleep 200 &\nexec /bin/sh\n"
    (slurm.home / ".bash_profile").write_text("".join(exports) + last)
    project.write(MPI_JOB, project.through_login())

    said, found = project.run("up"), " ".join(project.run("doctor").split())

    assert result(project.folder) == ["4 321 2"] * 4
    for names in "SBATCH_ARRAY_INX, SBATCH_WAIT, because", "SLURM_CLUSTERS of your login shell":
        assert f"ignoring {names}" in said and f"settings: ignoring {names}" in found


@pytest.mark.server
def test_a_job_that_a_pass_submits_gets_the_settings_but_the_pass_does_not(slurm):
    with Alice(slurm) as alice:
        alice.words += [*map("=".join, SHELL.items()), "SBATCH_EXPORT=NONE"]
        first = "[groups.first]\nprovider = 'cluster'\ncommand = 'true'\nrestart = 'never'"
        later = f"[groups.w]\nprovider = 'cluster'\nafter = ['first']\n{MPI_JOB}"
        alice.write(f"{first}\n{later}", "reconciler = 'job'")

        alice("up -d")
        slurm.until((alice.folder / "outputs/w-0/result").exists)
        jobs = slurm.admin(
            "squeue", "--states=all", "-hOName:99,MinMemory,tres-per-job"
        ).splitlines()
        alice("down")

    assert result(alice.folder) == ["4 321 2"] * 4
    passes = [job.split()[1:] for job in jobs if ".reconciler." in job]
    assert {(memory, gpus) for memory, gpus in passes} == {("200M", "N/A")}


@pytest.mark.process
def test_only_sbatch_gets_the_settings_and_sacct_gets_the_cluster(tmp_path, monkeypatch):
    for name in "sbatch", "squeue", "sacct":
        line = 'echo "$@" $SLURM_MPI_TYPE $SBATCH_GPUS $SQUEUE_PARTITION $SACCT_FORMAT'
        (tmp_path / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    for name, value in (SHELL | {"SLURM_CLUSTERS": "far away", "SACCT_FORMAT": "x"}).items():
        monkeypatch.setenv(name, value)

    with closing(SlurmCommands(None, "python3", None)) as clients:
        printed = [clients.output(name, "-x") for name in ("sbatch", "squeue", "sacct")]
    with closing(SlurmCommands(None, "python3", None, only="PATH")) as of_passes:
        printed.append(of_passes.output("sbatch", "-x"))

    assert printed == ["-x pmi2 2\n", "-x\n", "-x --clusters=far away\n", "-x\n"]


@pytest.mark.parametrize(
    ("enclosing", "kept"),
    [
        ([], ["SLURM_CPU_BIND", "SLURM_MPI_TYPE", "SLURM_NTASKS", "SRUN_CPUS_PER_TASK"]),
        (["SLURM_JOB_ID", "SLURMD_NODENAME"], ["SLURM_CPU_BIND", "SLURM_MPI_TYPE"]),
        (
            ["SLURM_JOB_ID", "SLURM_THREADS_PER_CORE", "SBATCH_THREADS_PER_CORE"],
            ["SBATCH_THREADS_PER_CORE", "SLURM_CPU_BIND", "SLURM_MPI_TYPE"],
        ),
        (["SLURM_JOB_ID", "SLURM_STEP_ID", "SLURM_PTY_PORT", "SRUN_DEBUG"], ["SLURM_MPI_TYPE"]),
    ],
    ids=["on a login node", "in a job", "in a job with a thread limit", "in a step"],
)
def test_the_variables_of_an_enclosing_job_are_dropped_without_a_warning(enclosing, kept):
    names = "SLURM_CPU_BIND", "SLURM_MPI_TYPE", "SLURM_NTASKS", "SRUN_CPUS_PER_TASK", *enclosing

    settings = UserSettings.from_environment(dict.fromkeys(names, "1"))

    assert ([*settings.variables], settings.ignored) == (kept, [])


@pytest.mark.parametrize(
    ("setting", "option", "applies"),
    [
        ("SBATCH_MEM_PER_CPU=1G", "--mem=5M", False),
        ("SBATCH_MEM_PER_CPU=1G", "--mem-bind=local", True),
        ("SBATCH_CPUS_PER_GPU=4", "--cpus-per-task=2", False),
        ("SBATCH_GPUS_PER_NODE=2", "--gres=gpu:1", False),
        ("SBATCH_GPUS_PER_NODE=2", "--gres=disk:1", True),
        ("SBATCH_GRES=gpu:2", "--gpus=1", False),
        ("SBATCH_GRES=disk:2", "--gpus=1", True),
    ],
)
def test_an_option_replaces_only_the_settings_for_its_own_resource(setting, option, applies):
    name, value = setting.split("=")

    assert UserSettings.from_environment({name: value}).beside([option]) == [name] * applies


@pytest.mark.parametrize(
    ("options", "settings", "names_our_option"),
    [
        (["--ntasks=48"], [], True),
        (["--gpus=8"], [], True),
        ([], ["SBATCH_GPUS"], True),
        (["--ntasks=48", "--nodes=1"], [], False),
        (["--ntasks-per-node=48"], [], False),
        ([], ["SBATCH_MEM_PER_NODE"], False),
    ],
)
def test_a_refusal_names_our_single_host_and_the_users_settings(
    options, settings, names_our_option
):
    refusal = ProgramResult(1, "", "Requested node configuration is not available")

    text = str(failure_of_sbatch(refusal, list, ["--nodes=1", *options], settings))

    assert ("passes --nodes=1, so add --nodes=N to `sbatch`" in text) == names_our_option
    assert all(name in text for name in settings)
