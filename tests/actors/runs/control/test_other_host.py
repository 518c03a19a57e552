"""A run whose reconciler is on another host with the same home folder."""

import os
import socket
import time
from pathlib import Path

import pytest

from cluster_reconciler import RequestRefused
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.runs.control.run_dir import folder as folders
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.manager import control_handler
from cluster_reconciler.actors.runs.start import endings
from tests.kits.waiting import DEADLINE_S


@pytest.fixture
def on_login1(tmp_path, monkeypatch):
    folder = RunFolder(tmp_path / "runs" / "1-a")
    with monkeypatch.context() as there:
        there.setattr(socket, "gethostname", lambda: "login1")
        there.setattr(folders, "boot_id", lambda: "another boot")
        assert folder.acquire()
    yield folder
    folder.release()


@pytest.mark.process
def test_subcommands_say_which_host_to_log_in_to_when_the_reconciler_runs_on_another_host(
    user, monkeypatch
):
    user("up -d")
    folder, host = find_run(None), socket.gethostname()
    pid = folder.pid()
    (folder.path / "socket").unlink()
    monkeypatch.setattr(socket, "gethostname", lambda: "login2")

    for line in "status", "up -d", "scale w=1":
        said = " ".join(user(line, 1).split())
        assert f"log in to {host}" in said and "kill" not in said
    assert f"{pid} on {host}" in user("ps")
    assert "nothing is left" in user("down")


@pytest.mark.process
def test_a_slow_first_status_does_not_delay_the_first_heartbeat(user, monkeypatch):
    beaten = Path("beaten").absolute()
    job = f"until test -e {beaten}; do sleep 0.05; done"
    Path("cluster.toml").write_text(f'[groups.w]\ncommand = "{job}"\nrestart = "never"\n')
    monkeypatch.setattr(control_handler, "_pause_seconds", lambda _began: 2 * DEADLINE_S)
    monkeypatch.setattr(RunFolder, "record_heartbeat", lambda _folder: beaten.touch())

    assert main(["up", f"--timeout={DEADLINE_S}"]) == 0


def test_stopping_a_reconciler_that_runs_on_another_host_is_refused_without_signalling_a_local_pid(
    on_login1, monkeypatch
):
    monkeypatch.setattr(os, "kill", lambda *_: pytest.fail("a signal was sent"))

    with pytest.raises(RequestRefused, match="log in to login1"):
        endings._stop_retrying_reconciler(on_login1, on_login1.pid())


def test_a_run_lock_from_another_host_is_respected_until_it_is_stale(on_login1, tmp_path):
    (here := RunFolder(tmp_path / "runs" / "2-a")).path.mkdir()
    here.lock.write_bytes(on_login1.lock.read_bytes())
    assert (here.pid(), here.remote_reconciler_host(), here.acquire()) == (
        os.getpid(),
        "login1",
        False,
    )

    os.utime(here.lock, (0, time.time() - folders.HEARTBEAT_TIMEOUT_S - 1))

    assert here.pid() is None and here.acquire() and here.remote_reconciler_host() is None
    here.release()


def test_a_released_run_lock_can_be_acquired_by_another_host_at_once(on_login1):
    on_login1.release()

    assert on_login1.pid() is None and on_login1.acquire()


def test_the_run_lock_format_is_compatible_with_earlier_releases(on_login1):
    assert int(on_login1.lock.read_bytes()[:20]) == os.getpid()

    with on_login1.lock.open("r+b") as lock:
        lock.write(f"{1:<10}\n".encode())

    assert (on_login1.pid(), on_login1.host()) == (1, None)
