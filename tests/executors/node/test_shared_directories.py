"""Which folder a job uses if it resolves `state_dir` differently from the login host."""

import pytest

from cluster_reconciler.executors.node.agent.stored_start import TAKEN
from cluster_reconciler.executors.node.keeper.life import LIFE_FILE
from cluster_reconciler.executors.node.shared_directories import SharedDirectories


@pytest.mark.parametrize(
    ("files", "chosen"),
    [
        (["login/machines/other"], "login"),
        (["login/machines/other", f"own/machines/other.6/{LIFE_FILE}"], "login"),
        ([f"login/machines/w.7/{TAKEN}", "own/machines/w.7/claimed"], "login"),
        # An earlier release has started the command, or the tasks of a reused machine.
        (["login/machines/w.7/prepared", f"own/machines/w.7/{LIFE_FILE}"], "own"),
        (["login/machines/other", "own/machines/w.7/claimed"], "own"),
        # The job does not see the disk of the login host.
        ([], "own"),
    ],
)
def test_a_job_follows_the_login_host_unless_it_has_begun_elsewhere_or_cannot(
    tmp_path, files, chosen
):
    for file in files:
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).touch()
    directories = SharedDirectories(str(tmp_path / "own"))

    directories.adopt_login_host_root(str(tmp_path / "login/machines"), ["w.7"])

    assert directories.root == str(tmp_path.resolve() / chosen / "machines")
