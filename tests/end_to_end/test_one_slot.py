"""Runs on an SSH host that has a single slot."""

from pathlib import Path

import pytest

from cluster_reconciler import connect
from cluster_reconciler.actors.runs.control.client import exec as client
from cluster_reconciler.actors.runs.control.client.run import connection_of
from cluster_reconciler.executors.inside import Run
from tests.kits.control.jobs import spawn
from tests.kits.ssh.hosts import Lab
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.server


@pytest.fixture(autouse=True)
def host(user, monkeypatch):
    monkeypatch.setenv("HOME", str(user.folder))
    monkeypatch.setenv("SSH_AUTH_SOCK", "")
    with Lab(user.folder / "lab") as lab:
        yield lab.host()


def write(name, group):
    Path(f"{name}.toml").write_text(
        f"name = '{name}'\n[providers.ssh]\nhosts = ['h0']\nslots = 1\nssh_config = 'lab/config'\n"
        f"[groups.t]\nprovider = 'ssh'\nrestart = 'never'\n{group}\n"
    )


def test_a_second_run_says_that_it_waits_for_the_slot_and_no_wait_leaves_it_queued(user):
    write("first", "command = 'sleep 600'")
    write("second", "command = 'true'")
    user("up -d first.toml")

    assert "needs -d" in user("up --no-wait second.toml", 2)
    user("up -d --no-wait second.toml")
    with spawn("up", "-d", "second.toml") as waiting:
        warning = next(line for line in waiting.stdout if "waits for" in line)
        advice = waiting.stdout.readline()
        user("down -r first")
        waiting.communicate(timeout=DEADLINE_S)

    assert "all places are taken on h0" in warning and "--no-wait" in advice
    assert waiting.returncode == 0
    user("wait -r second")


def test_an_open_session_keeps_putting_off_the_end_of_a_kept_machine(user, monkeypatch):
    monkeypatch.setattr(client, "REPORT_USE_S", 0.2)
    write("kept", "command = 'true'\nreuse = true\nidle_timeout = '10m'")
    user("up -d kept.toml")
    user("wait -r kept")
    run = connect("kept")

    def machine():
        return next(node for node in run.status(details=False).nodes if node.is_pool)

    with client.ClientSessions(connection_of(run)).open(machine().node, Run((b"cat",))):
        first_end = machine().until
        until(lambda: (machine().until - first_end).total_seconds() > 1)
    user("down -r kept")


def test_a_reused_machine_gets_the_new_code_only_after_the_task_that_was_not_restarted(user):
    group = "matrix.repeat = [1, 2]\nparallel = 1\nreuse = true\ncopy = 'app'\noutputs = 'out'\n"
    waits = f"touch {user.folder}/up; until [ -e {user.folder}/go ]; do sleep 0.1; done"
    Path("app").mkdir()
    Path("app/code").write_text("old")
    write("sweep", f"{group}command = '{waits}; echo first $(cat code) >out'")
    user("up -d sweep.toml")
    until(Path("up").exists)

    Path("app/code").write_text("new")
    write("sweep", f"{group}command = 'echo second $(cat code) >out'")
    user("apply -r sweep --no-restart --yes")
    Path("go").touch()
    user("wait -r sweep")

    results = [Path(f"outputs/t-{n}/out").read_text() for n in (0, 1)]
    assert results == ["first old\n", "second new\n"]


def test_wait_names_the_wait_for_a_slot_and_cancelling_its_holder_frees_it(user):
    write("first", f"outputs = 'out'\ncommand = 'touch out {user.folder}/up; sleep 600'")
    write("second", "command = 'true'")
    user("up -d --keep first.toml")
    until(Path("up").exists)
    user("up -d --no-wait second.toml")

    with spawn("wait", "-r", "second") as waiting:
        warning = next(line for line in waiting.stdout if "group t waits for" in line)
        user("cancel -r first t")
        waiting.communicate(timeout=DEADLINE_S)

    assert "all places are taken on h0" in warning and waiting.returncode == 0
    assert Path("outputs/t-0/out").exists()
    user("down -r first")
