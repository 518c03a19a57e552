"""An SSH alias that stands for a Slurm allocation is refused, and other RemoteCommands are not."""

import pytest

from tests.kits.control.fixtures import user  # noqa: F401

# ruff: noqa: F811  # `user` is a fixture

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    ("alias", "command", "is_refused"),
    [
        ("gpu", "srun --pty bash", True),
        ("g*", "bash -lc '/opt/slurm/bin/salloc -G1'", True),
        ("gpu", "tmux new -A", False),
        ("gpu", "cd ~/work && exec srun --pty bash", True),
        ("gpu", "tmux new -A 'srun --pty bash'", True),
        ("gpu", "cd ~/srun-jobs && exec bash -l", False),
        ("gpu", "tmux new -A -s srun -c /data/srun", False),
        ("other", "srun --pty bash", False),
    ],
)
def test_only_a_used_alias_that_runs_srun_or_salloc_is_a_hazard(user, alias, command, is_refused):
    (user.folder / "site").write_text(f"Host {alias}\n  RemoteCommand {command}\n")
    (user.folder / "config").write_text(f"Include {user.folder}/sit*\n")
    (user.folder / "cluster.toml").write_text(
        "[providers.ssh]\nhosts = ['me@gpu:2222', 'other']\nssh_config = 'config'\n"
        "[groups.w]\nprovider = 'ssh'\nhosts = '*gpu*'\ncommand = 'sleep 1'\n"
    )

    said = user("validate", code=2 * is_refused)

    assert ("would run on the login node" in said) == is_refused
