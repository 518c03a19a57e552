"""The file of `init --host` runs unedited on a host with a real sshd."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.cli.exit_codes import JOBS_FAILED
from cluster_reconciler.actors.interfaces.cli.output import wrap_to_terminal
from cluster_reconciler.actors.runs.control.client.waiting import unfetched_output_lines
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.documents import follow_guide
from tests.kits.waiting import until
from tests.kits.wheels import UV, wheel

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


def test_the_ssh_guide_runs_a_job_with_its_package_and_data(user, lab, host):
    # given the guide's host, whose installer finds the package without an index
    lab.configure(f"Host gpu1\n HostName {host.address}\n Port {host.port}")
    (user.folder / ".ssh/config").write_text(lab.config.read_text())
    wheels = wheel(user.folder / "wheels", "tqdm", code="tqdm = iter").parent
    for folder in ".local/bin", ".config/uv":
        (host.home / folder).mkdir(parents=True)
    (host.home / ".local/bin/uv").symlink_to(UV)
    (host.home / ".config/uv/uv.toml").write_text(f'no-index = true\nfind-links = ["{wheels}"]')

    follow_guide("docs/guides/ssh.md", Path.cwd())

    assert Path("outputs/worker-0/model.pt").read_text() == "total 6\n"


def test_without_outputs_a_job_fetches_its_new_files(user, host):
    said = user(f"init --job --host {host.address}:{host.port} 'echo weights >model.pt'")
    assert "without --outputs" not in said
    assert "uploaded files stay on the host for 7 days" in said
    assert '\nkeep_cache = "7d"' in Path("cluster.toml").read_text()

    user("up")

    assert Path("outputs/worker-0/model.pt").read_text() == "weights\n"


def test_with_empty_outputs_the_command_that_up_prints_fetches_the_new_files(user, lab, host):
    user(f"init --job --host {host.address}:{host.port} 'echo weights >model.pt'")
    file = Path("cluster.toml")
    file.write_text(file.read_text().replace("\ncommand =", "\noutputs = []\ncommand ="))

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


def test_a_job_gets_its_ignored_data_and_its_output_folder_but_must_fill_that(user, host):
    for name in "images/a/old", "scans/new":
        Path(name).parent.mkdir(parents=True)
        Path(name).touch()
    Path(".gitignore").write_text("scans")
    user("init --job --host h0 --inputs scans --outputs images -- cp scans/new images/a/new")

    user("up")

    assert os.listdir("outputs/worker-0/images/a") == ["new"]
    file = Path("cluster.toml")
    file.write_text(file.read_text().replace("&& cp", "&& :") + 'restart = "never"\n')
    assert "images" in user("up", JOBS_FAILED)


def test_the_outputs_of_a_service_are_fetched_at_its_end(user, host):
    user("init --host h0 'echo $GREETING | tee log; exec sleep 600'")
    with open("cluster.toml", "a") as file:
        file.write('restart = "always"\noutputs = ["log"]\n')
    user("up -d")
    until(lambda: "hello" in user("logs"))

    user("down")

    assert (user.folder / "project/outputs/worker-0/log").read_text() == "hello\n"


def test_only_a_folder_on_a_host_gets_a_command_and_a_terminal_does_not_break_it():
    *others, remote = unfetched_output_lines(
        ["/here", "cr-w-0-kept-0a1b2c:/work", f"gpu1:{'/long' * 30}"]
    )

    master, slave = os.openpty()
    with open(master), open(slave) as terminal:
        assert f"`scp -r gpu1:{'/long' * 30} ~/`" in wrap_to_terminal(remote, terminal)
    assert "scp" not in str(others)


@pytest.mark.parametrize(("count", "hints"), [(0, 0), (1, 0), (2, 1), (20, 1)])
def test_several_kept_folders_come_with_one_hint_at_the_newest(count, hints):
    lines = unfetched_output_lines([f"gpu1:/kept/cr-w-0-{number}" for number in range(count)])

    assert str(lines).count("the newest first") == hints
