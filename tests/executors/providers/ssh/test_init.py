"""The file of `init --host` runs unedited on a host with a real sshd."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from cluster_reconciler.actors.cli.output import fitted
from cluster_reconciler.actors.control.client.waiting import kept_lines
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.waiting import until
from tests.kits.wheels import wheel

pytestmark = pytest.mark.server

# ruff: noqa: F811  # `user` is a fixture


@pytest.fixture
def host(user, lab, monkeypatch):
    """A host that the user's own SSH configuration knows.  The current folder is a new project."""
    made = lab.host("Subsystem sftp internal-sftp")
    (user.folder / ".ssh").mkdir()
    (user.folder / ".ssh/config").write_text(lab.config.read_text())
    (user.folder / "project").mkdir()
    monkeypatch.chdir(user.folder / "project")
    return made


def test_without_outputs_the_command_that_up_prints_fetches_the_new_files(user, lab, host):
    said = user(f"init --job --host {host.address}:{host.port} 'echo weights >model.pt'")
    assert "stay on the host" in said and "100 such folders or 10 GB" in said

    [words] = re.findall("`scp (.*)`", user("up -d") + user("wait"))
    # OpenSSH does not look for its configuration in a test's HOME.
    subprocess.run(["sh", "-c", f"scp -F {lab.config} {words}"], check=True)

    assert [file.read_text() for file in user.folder.glob("*/model.pt")] == ["weights\n"]


@pytest.mark.proof
@pytest.mark.timeout(600)
def test_a_flat_project_without_a_lock_gets_its_dependencies(user, host):
    tiny = wheel(user.folder, "tiny", "1.0").as_uri()
    Path("pyproject.toml").write_text(f'[project]\nname = "a"\ndependencies = ["tiny @ {tiny}"]')
    Path("model.py").write_text("from tiny import main")
    Path("train.py").write_text("import model; model.main()")
    user("init --job --host h0 --outputs log 'python train.py >log'")

    user("up -d")
    user("wait")

    assert Path("outputs/worker-0/log").read_text() == "tiny 1.0\n"


def test_the_outputs_of_a_service_are_fetched_at_its_end(user, host):
    user("init --host h0 --outputs log 'echo $GREETING | tee log; exec sleep 600'")
    user("up -d")
    until(lambda: "hello" in user("logs"))

    user("down")

    assert (user.folder / "project/outputs/worker-0/log").read_text() == "hello\n"


def test_only_a_folder_on_a_host_gets_a_command_and_a_terminal_does_not_break_it():
    *others, remote = kept_lines(["/here", "cr-w-0-kept-0a1b2c:/work", f"gpu1:{'/long' * 30}"])

    master, slave = os.openpty()
    with open(master), open(slave) as terminal:
        assert f"`scp -r gpu1:{'/long' * 30} ~/`" in fitted(remote, terminal)
    assert "scp" not in str(others)


@pytest.mark.parametrize(("count", "hints"), [(0, 0), (1, 0), (2, 1), (20, 1)])
def test_several_kept_folders_come_with_one_hint_at_the_newest(count, hints):
    lines = kept_lines([f"gpu1:/kept/cr-w-0-{number}" for number in range(count)])

    assert str(lines).count("the newest first") == hints
