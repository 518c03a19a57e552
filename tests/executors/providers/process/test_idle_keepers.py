"""A keeper that has kept a brief task goes on to the next one, which gets nothing of the first."""

import itertools
import os
import signal
import subprocess
import sys
from subprocess import PIPE

import pytest

from cluster_reconciler.executors.inside import Run, Visit
from cluster_reconciler.executors.node.keeper.logs import encode_json_line
from cluster_reconciler.executors.node.machine import read_proc
from cluster_reconciler.executors.providers.process import Containment, idle_keepers, kept, sessions
from cluster_reconciler.executors.providers.process.open_files import OPEN_FILES
from cluster_reconciler.executors.providers.process.processes import read_process_identity
from cluster_reconciler.messages import EndCause
from tests.kits.exec_streams import read_until
from tests.kits.process.lives import live, stop
from tests.kits.process.process_kit import SLEEP, STUBBORN, Ground
from tests.kits.waiting import until

pytestmark = [
    pytest.mark.process,
    pytest.mark.parametrize("containment", [Containment.NAMESPACE], indirect=True),
]


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    """On a busy machine a test may take longer than an idle keeper waits."""
    monkeypatch.setattr(idle_keepers, "WAIT_SECONDS", 1000)


def keeper_of(node):
    return kept.read_start_record(node.directory).process


def ran(ground, name, command="true", **boot):
    """The keeper of a task that has ended, and whose folder is gone."""
    node = live(ground, 1, command, name=name, **boot)
    node.wait_end()
    stop(ground, node, 1)
    keeper = keeper_of(node)
    assert ground.destroy(node)
    return keeper


def test_a_task_gets_a_clean_environment_when_it_reuses_a_supervising_process(ground):
    first = ran(ground, "n-0", "echo one; exit 3", env={"ONLY_FIRST": "1"})
    files = {os.readlink(one.path) for one in os.scandir(f"/proc/{first.pid}/fd")}
    assert not any(str(ground.state_dir) in name for name in files)
    assert str(ground.state_dir).encode() not in read_proc(first.pid, "environ")

    node = live(ground, 1, f'echo "$PWD$ONLY_FIRST"; {STUBBORN}{SLEEP}', name="n-1")

    node.wait_said("stubborn")
    assert keeper_of(node) == first and first.pid in node.processes()
    assert node.lines[0][1:] == (1, str(node.directory / "work"))
    assert stop(ground, node, 1).cause is EndCause.STOPPED
    assert not node.processes() and read_process_identity(first.pid) is None


def test_a_supervising_process_is_reused_after_the_reconciler_has_raised_its_limit_on_files(
    ground, monkeypatch
):
    monkeypatch.setattr(OPEN_FILES, "callers_limit", 512)
    first = ran(ground, "n-0")

    node = live(ground, 1, "ulimit -n", name="n-1")

    node.wait_said("512")
    assert keeper_of(node) == first


def test_the_next_task_gets_the_umask_that_the_reconciler_has_by_then(ground):
    ran(ground, "n-0")

    umask = os.umask(0o027)
    try:
        live(ground, 1, "umask", name="n-1").wait_said("0027")
    finally:
        os.umask(umask)


def test_a_supervising_process_is_not_reused_while_its_previous_node_exists(ground):
    first = live(ground, 1, "true")
    first.wait_end()
    assert stop(ground, first, 1).is_success and not first.processes()

    assert ran(ground, "n-1") != keeper_of(first)


def test_a_supervisor_process_is_reused_only_for_a_task_of_the_same_group_with_the_same_secrets(
    ground,
):
    secret = {"env": {"KEY": "env:KEY"}, "resolved": {"KEY": "hunter2-hunter2"}}

    keepers = [ran(ground, "n-0"), ran(ground, "m-0"), ran(ground, "n-1", **secret)]

    assert len(set(keepers)) == 3 and ran(ground, "n-2") == keepers[0]


@pytest.mark.parametrize(
    "change",
    [
        "renice -n 19 -p 1",
        "ionice -c 3 -p 1",
        "chrt --idle -p 0 1",
        "prlimit -p 1 --cpu=999",
        "echo 999 > /proc/1/oom_score_adj",
        "mount -t tmpfs none $EMPTY",
    ],
)
def test_a_supervising_process_is_not_reused_after_a_task_changed_its_os_settings(
    ground, tmp_path, change
):
    if "mount" in change and os.geteuid():
        pytest.skip("only root's commands can mount")
    (empty := tmp_path / "empty").mkdir()

    first = ran(ground, "n-0", change, env={"EMPTY": str(empty)})

    assert read_process_identity(first.pid) is None


def test_a_brief_success_of_a_reused_supervising_process_leaves_no_state_file_and_no_log(ground):
    names = (f"n-{number}" for number in itertools.count())

    def leaves_neither():
        node = live(ground, 1, "true", name=next(names))
        assert node.wait_end().is_success and stop(ground, node, 1).is_success
        files = set(os.listdir(node.directory))
        assert ground.destroy(node)
        return files.isdisjoint({"state.json", "keeper.log"})

    until(leaves_neither, "a task that is brief enough")


def test_an_exec_session_survives_the_stop_that_follows_a_brief_success(ground):
    node = live(ground, 1, "true")
    assert node.wait_end().is_success and stop(ground, node, 1).is_success
    (node.directory / "state.json").unlink(missing_ok=True)  # A busy machine is not brief enough.
    echo = Run((b"/bin/sh", b"-c", b"echo begun; read word; echo $word"))
    with Visit(ground.provider.open_node(node.identity, echo)) as visit:
        read_until(visit, b"begun")

        stop(ground, node, 1)

        visit.send(b"still\n")
        read_until(visit, b"still")


def test_a_brief_success_is_known_after_a_provider_restart_and_is_not_repeated(
    containment, tmp_path
):
    grounds = [Ground(tmp_path, containment) for _ in range(2)]
    try:
        assert live(grounds[0], 1, "echo ran >> witness").wait_end().is_success
        grounds[0].provider.close()

        node = live(grounds[1], 1, "echo ran >> witness")

        assert node.wait_end().is_success and stop(grounds[1], node, 1).is_success
        assert (node.directory / "work" / "witness").read_text() == "ran\n"
    finally:
        for ground in grounds:
            ground.close()


def test_a_signal_to_an_idle_supervising_process_does_not_end_the_next_task(ground):
    first = ran(ground, "n-0")
    os.kill(first.pid, signal.SIGTERM)

    node = live(ground, 1, "true", name="n-1")

    assert node.wait_end().is_success and keeper_of(node) == first


def test_a_reused_supervising_process_that_fails_gives_its_error_as_the_reason(ground, monkeypatch):
    first = ran(ground, "n-0")
    monkeypatch.setattr(
        sessions, "encode_json_line", lambda spec: encode_json_line({**spec, "verify": 1})
    )

    node = live(ground, 1, "true", name="n-1")

    assert "TypeError" in node.wait_end().reason and keeper_of(node) == first


def test_a_supervising_process_is_not_reused_after_an_exec_session(
    ground,
):
    node = live(ground, 1, "until [ -e go ]; do sleep 0.01; done")
    node.wait_joined()
    ground.provider._sessions.get(node.identity).begin_exec()

    node.touch("go")

    assert node.wait_end().is_success and stop(ground, node, 1).is_success
    assert read_process_identity(keeper_of(node).pid) is None


def test_killing_an_idle_supervising_process_does_not_harm_the_next_task(
    ground,
):
    first = ran(ground, "n-0")
    os.kill(first.pid, signal.SIGKILL)
    os.waitid(os.P_PID, first.pid, os.WEXITED | os.WNOWAIT)

    assert live(ground, 1, "true", name="n-1").wait_end().is_success
    assert not os.path.exists(f"/proc/{first.pid}")


@pytest.mark.parametrize("by", ["waiting", "a close"])
def test_an_idle_supervising_process_exits_on_timeout_or_provider_shutdown(ground, monkeypatch, by):
    first = ran(ground, "n-0")

    monkeypatch.setattr(
        idle_keepers, "WAIT_SECONDS", 0
    ) if by == "waiting" else ground.provider.close()

    until(lambda: not os.path.exists(f"/proc/{first.pid}"), "the end of the idle keeper")


def test_an_idle_supervising_process_exits_when_the_reconciler_is_killed(containment, tmp_path):
    program = (
        f"import os, pathlib, {__name__} as here\n"
        f"ground = here.Ground(pathlib.Path({str(tmp_path)!r}), None, 1000)\n"
        "print(here.ran(ground, 'n-0').pid, flush=True)\n"
        "os.kill(os.getpid(), 9)"
    )

    pid = int(subprocess.run([sys.executable, "-c", program], stdout=PIPE, check=False).stdout)

    until(lambda: read_process_identity(pid) is None, "the end of the idle keeper")


def test_a_task_that_reuses_a_supervising_process_survives_a_provider_restart(
    containment, tmp_path
):
    grounds = [Ground(tmp_path, containment, 1000) for _ in range(2)]
    command = "echo ran >> witness; echo up; until [ -e go ]; do sleep 0.01; done"
    try:
        first = ran(grounds[0], "n-0")
        live(grounds[0], 1, command, name="n-1").wait_said("up")
        grounds[0].provider.close()

        node = live(grounds[1], 1, command, name="n-1")
        node.touch("go")

        assert node.wait_end().is_success and keeper_of(node) == first
        assert (node.directory / "work" / "witness").read_text() == "ran\n"
    finally:
        for ground in grounds:
            ground.close()
