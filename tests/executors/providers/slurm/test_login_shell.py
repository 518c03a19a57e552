"""A login shell's settings are read whatever its profile does, or a warning says why not."""

import os
import signal
from contextlib import closing

import pytest

from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.providers.remote.transport.programs import NotRun
from cluster_reconciler.executors.providers.slurm import clients as clients_module
from cluster_reconciler.executors.providers.slurm import login_shell
from cluster_reconciler.executors.providers.slurm.clients import SlurmCommands

pytestmark = pytest.mark.process

MPI = {"SLURM_MPI_TYPE": "pmi2"}


@pytest.fixture
def clients(tmp_path, monkeypatch):
    """Slurm's commands on a controller, where the home directory is `tmp_path`."""
    monkeypatch.setattr(clients_module, "is_controller", lambda: True)
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in [name for name in os.environ if name.startswith("SLURM_")]:
        monkeypatch.delenv(name)
    with closing(SlurmCommands(None, "python3", None)) as clients:
        yield clients


def write_profile(home, ending):
    (home / ".bash_profile").write_text(f"export SLURM_MPI_TYPE=pmi2\n{ending}\n")


@pytest.mark.parametrize(
    "ending",
    [
        "exec /bin/sh",
        "exec bash --norc -i",
        "read -p 'Project? ' answer",
        "cat >/dev/null",
        "echo SBATCH_GPUS=8; printf =",
        "set -x; PATH=/nowhere; false",
    ],
)
def test_the_settings_are_read_despite_an_unusual_profile(clients, tmp_path, ending):
    write_profile(tmp_path, ending)

    assert (clients.user_settings().variables, clients.warnings) == (MPI, {})


def test_a_background_program_of_the_profile_is_neither_awaited_nor_killed(clients, tmp_path):
    write_profile(tmp_path, "sleep 200 & echo $! >~/pid")

    settings = clients.user_settings()

    os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)
    assert (settings.variables, clients.warnings) == (MPI, {})


@pytest.mark.parametrize(
    ("ending", "why"),
    [
        ("echo needs a terminal >&2; exit 3", "code 3 in its profile (needs a terminal)"),
        ("exec true", "ended with code 0 in its profile"),
        ("sleep 200", "did not finish within 1 s"),
        ("trap '' TERM; until read -r a && [ \"$a\" = y ]; do echo Agree?; done", "within 1 s"),
    ],
)
def test_a_profile_that_never_reaches_our_command_is_named_and_the_other_settings_apply(
    clients, tmp_path, monkeypatch, ending, why
):
    if "within" in why:
        monkeypatch.setattr(login_shell, "PROFILE_S", 1)
    monkeypatch.setenv("SBATCH_GPUS", "2")
    write_profile(tmp_path, ending)

    assert clients.user_settings().variables == {"SBATCH_GPUS": "2"}
    [warning] = clients.warnings
    assert warning.startswith("ignoring the Slurm settings of your login shell") and why in warning


@pytest.mark.parametrize(
    "ending",
    ["echo 'sh: 1: Cannot fork' >&2; exit 2", "echo 'bash: fork: Cannot allocate memory' >&2"],
)
def test_the_settings_are_read_again_after_a_shortage(clients, tmp_path, ending):
    write_profile(tmp_path, ending)
    with pytest.raises(Throttled, match="could not start a process"):
        clients.user_settings()

    write_profile(tmp_path, "")

    assert (clients.user_settings().variables, clients.warnings) == (MPI, {})


@pytest.mark.parametrize("name", ["SLURM_CLUSTERS", "SLURM_CONF"])
@pytest.mark.parametrize("is_on_path", [True, False])
def test_the_cluster_of_a_login_shell_is_used_with_its_path_and_otherwise_named_as_ignored(
    clients, tmp_path, monkeypatch, name, is_on_path
):
    is_found = "true" if is_on_path else '[ "${PATH%%:*}" = /login ]'
    (tmp_path / "squeue").write_text(f'#!/bin/sh\n{is_found} || exit 127\necho "${name}"\n')
    (tmp_path / "squeue").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    write_profile(tmp_path, f"export {name}=other PATH=/login:{tmp_path}")

    clients.user_settings()

    named = [text.partition(" of your")[0] for text in clients.warnings]
    expected = ("\n", [f"ignoring {name}"]) if is_on_path else ("other\n", [])
    assert (clients.output("squeue"), named) == expected


def test_a_missing_optional_command_does_not_switch_to_the_cluster_of_a_login_shell(
    clients, tmp_path, monkeypatch
):
    (tmp_path / "squeue").write_text('#!/bin/sh\necho "cluster=$SLURM_CLUSTERS"\n')
    (tmp_path / "squeue").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    write_profile(tmp_path, f"export SLURM_CLUSTERS=other PATH={tmp_path}:$PATH")

    with pytest.raises(NotRun, match="`sabsent` is not found"):
        clients.run("sabsent")

    assert clients.output("squeue") == "cluster=\n"
