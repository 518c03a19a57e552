"""Correct work on the user's own machines gets no notice, and a typo fits on one screen."""

import re
import sys
from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.cli.exit_codes import JOBS_FAILED
from tests.kits.cli.fake_terminal import terminal
from tests.kits.control.fixtures import user
from tests.kits.ssh.fixtures import lab, own_user

__all__ = ["lab", "own_user", "terminal", "user"]

pytestmark = pytest.mark.process

SWEEP = "matrix.lr = [0.001, 0.003, 0.01, 0.03, 0.1, 0.3]\n"
FILE = Path("cluster.toml")


@pytest.fixture(autouse=True)
def project(user, monkeypatch):
    (user.folder / "project").mkdir()
    monkeypatch.chdir("project")
    for name in "PYTHONPATH", "LD_LIBRARY_PATH", "HF_HOME", "HF_ENDPOINT":
        monkeypatch.delenv(name, raising=False)


@pytest.fixture(params=["local", pytest.param("ssh", marks=pytest.mark.server)])
def init(request, user):
    if request.param == "local":
        return "init --job"
    hosts = request.getfixturevalue("lab")
    name = hosts.host().name
    (user.folder / ".ssh").mkdir()
    (user.folder / ".ssh/config").write_text(hosts.config.read_text())
    return f"init --job --host {name}"


def test_a_correct_first_job_and_a_correct_sweep_print_no_notice(user, init):
    # given a script that the user has already run by hand
    Path("model.pt").write_text("by hand")
    said = user(f"{init} --outputs model.pt 'echo weights >model.pt'")

    said += user("up -d") + user("wait")
    text = FILE.read_text().replace('workdir = "."', 'copy = "."').replace("weights", "$lr")
    FILE.write_text(text + "matrix.lr = [1, 2]")
    said += user("up")

    assert "2 of 2 jobs succeeded" in said
    assert not re.search("notice:|warning:", said), said


def test_a_job_without_outputs_gets_no_notice_and_one_line_on_leaving(user, init):
    user(f"{init} 'exec sleep 300'")

    started, status = user("up -d"), user("status")
    user("down")

    for said in started, status:
        assert not re.search("notice:|warning:", said), said
        assert len(re.findall(r".*(?:leave|must stay on).*", said)) == 1, said


def test_a_notice_stands_out_even_with_quiet_and_advice_is_left_to_validate(user, terminal):
    FILE.write_text(
        '[groups.t]\ncommand = "false && true; true"\nrestart = "never"\nreuse = true\ncount = 1'
    )

    for command in "up -q -d --keep", "apply --dry-run":
        said = user(command)
        assert "\x1b[1;33m" in said and "groups.t.command: notice:" in said
        assert "reuse has no effect" not in said
    assert "reuse has no effect" in user("validate --strict")
    assert "reuse has no effect" in str(user.json("apply --dry-run")["warnings"])
    user("down")


@pytest.mark.parametrize(
    ("script", "error", "command"),
    [
        ("train.py", "NameError", "up"),
        ("trian.py", "can't open file", "up"),
        ("options.py", "unrecognized arguments", "wait"),
    ],
)
def test_a_typo_in_a_sweep_of_six_fits_on_one_screen(user, terminal, script, error, command):
    Path("train.py").write_text("print(learning_rat)")
    Path("options.py").write_text("import sys; sys.exit(f'unrecognized arguments: {sys.argv}')")
    FILE.write_text(
        f'retry.initial_delay = "10ms"\n[groups.t]\ncopy = "."\noutputs = ["model.pt"]\n{SWEEP}'
        f'command = "{sys.executable} -S {script} $lr"\nrestart = "on-failure"\nparallel = 2'
    )
    if command == "wait":
        user("up -d --no-wait")

    said = user(command, JOBS_FAILED)

    assert sum(len(line) // 81 + 1 for line in said.splitlines()) <= 35, said
    assert 1 <= said.count(error) <= 2, "once when it occurs, and once in the summary"
    assert len(re.findall(r"(?m)^t-\d .* failed", said)) == 6
    assert "same as" not in said
