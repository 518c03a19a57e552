"""What is the same on every kind: signals, pipes, groups, and the refusals."""

import json
import os
import re
import shlex
import signal
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from cluster_reconciler import connect
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.runs.control.server import CLIENTS_MAX
from cluster_reconciler.executors.node import sync
from tests.kits.exec_kit import echo_server, rest_of, user_with_run
from tests.kits.ports import free_port
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.process

MORE = """
[groups.job]
count = 3
parallel = 1
restart = "on-failure"
command = "[ $CLUSTER_RECONCILER_NODE = job-0 ] || exec sleep 300"
[groups.none]
count = 0
command = "true"
"""


@pytest.fixture(scope="module")
def user(tmp_path_factory):
    with user_with_run(tmp_path_factory.mktemp("user"), more=MORE) as made:
        states = lambda: [node.state for node in connect().status("job", details=False).nodes]
        until(lambda: states() == ["succeeded", "running", "queued"], states)
        yield made


def hint_in(text):
    return re.findall("`(.+?)`", text)[-1]


@pytest.mark.parametrize(
    ("line", "code", "told"),
    [
        ("exec", 125, "missing node or group name"),
        ("exec w-9 -- true", 125, "there is no node or group w-9; the groups are: "),
        ("exec job-0 -- true", 125, "job-0 has succeeded, and its machine is gone; `logs -r lab job-0`"),
        ("exec job-2 -- true", 125, "job-2 is queued and has no machine: it waits for"),
        ("exec none -- true", 125, "group none has no nodes; `scale -r lab none=1`"),
        ("exec w", 125, "needs one node; name one, such as w-0"),
        ("exec w-0 cat mark", 125, "put `--` before the command: `exec w-0 -- cat mark`"),
        ("exec w-0 'ls | wc -l'", 125, "the command: `exec w-0 -- sh -c 'ls | wc -l'`"),
        ("exec w-0 ls -l", 2, "put `--` before the command"),
        ("exec other w-0 -- true", 125, "there is no run other"),
        ("exec w --parallel 0 -- true", 2, "--parallel"),
        ("exec w-0 --json", 125, "--json needs a command"),
        (f"exec w-0 -- {'long ' * 30_000}", 125, "longer than 128 KiB"),
        ("cp cluster.toml", 2, "missing source or target"),
        ("cp cluster.toml copy", 2, "must be NODE:PATH"),
        ("cp 12:30.log w-0:", 2, "for a local name with a colon, write ./12:30.log"),
        ("cp absent w:", 2, "absent cannot be copied: No such file or directory"),
        ("cp -r lab w-0:mark .", 2, "to name a run, write --run=lab"),
        ("cp --run other w-0:mark .", 2, "there is no run other"),
        ("cp job-0:x .", 2, "its machine is gone"),
        ("cp w-0:*.pt .", 1, "wildcards are not supported in a path on a node"),
        ("cp w-0:mark - ", 2, "`exec NODE -- cat FILE`"),
        ("port-forward w-0", 2, "missing node or port"),
        ("port-forward w 80", 2, "name one of its nodes, such as w-0"),
        ("port-forward w-0 http", 2, "expected [LOCAL:]PORT"),
        ("port-forward w-0 0.0.0.0:80:80", 2, "expected [LOCAL:]PORT"),
        ("port-forward w-0 0:70000", 2, "expected a port from 1 to 65535, found 70000"),
        ("port-forward job-2 80", 2, "job-2 is queued"),
    ],
    ids=lambda value: str(value)[:30],
)  # fmt: skip
def test_an_invalid_command_line_is_refused_with_the_cause_and_a_hint(
    user, capfd, line, code, told
):
    (user.folder / "12:30.log").touch()

    assert main(shlex.split(line)) == code
    assert told in capfd.readouterr().err


def test_exec_given_a_shell_pipeline_as_one_argument_fails_and_suggests_a_working_command(user):
    failed = user("exec lab w-0 -- 'cat mark | tr w x'", code=127)

    assert user(hint_in(failed.said)).out == "x-0\n"


def test_exit_code_130_is_passed_on_and_not_turned_into_sigint(user):
    user("exec w-0 -- sh -c 'exit 130'", code=130)


@pytest.mark.parametrize("name", ["w-0", "w"])
def test_exec_exits_silently_when_its_stdout_is_closed(user, name):
    with user.starts(f"exec {name} -- yes") as process:
        process.stdout.readline()
        process.stdout.close()

        assert (process.stderr.read(), process.wait()) == (b"", 141)


def test_exec_on_a_group_skips_nodes_without_a_machine_and_does_not_wait_for_stdin(user):
    with user.starts("exec job -- echo here", stdin=subprocess.PIPE) as process:
        assert (process.stdout.read(), process.wait()) == (b"job-1 | here\n", 0)
        assert b"left out 2 nodes without a machine: 1 succeeded, 1 queued" in process.stderr.read()


@pytest.mark.server
def test_exec_and_cp_on_a_group_skip_nodes_still_waiting_for_a_host(tmp_path):
    with user_with_run(tmp_path, "ssh") as user:
        user("scale w=3 --no-wait")
        until(lambda: len(connect().status(details=False).nodes) == 3)

        for line in ("exec w -- true", "cp w:mark marks"):
            assert "left out 1 node without a machine: 1 starting" in user(line).said


@pytest.mark.server
@pytest.mark.parametrize("kind", ["process", *proofs("ssh", "docker")])
def test_exec_on_a_failed_job_explains_how_to_keep_the_node_alive_for_debugging(tmp_path, kind):
    command = "echo trace >core; false"
    with user_with_run(tmp_path, kind) as user:
        shape = (tmp_path / "cluster.toml").read_text().replace("count = 2", "count = 1")

        def apply(line):
            job = f"[groups.job]\nprovider = '{kind}'\nrestart = 'never'\ncommand = '{line}'"
            (tmp_path / "cluster.toml").write_text(f"{shape}\n{job}")
            user("apply --yes --keep")

        apply(command)
        user("wait", code=5)

        apply(f"{command} {hint_in(user('exec job-0 -- cat core', code=125).said)}")

        until(lambda: connect().exec("job-0", ["cat", "core"]).stdout == "trace\n")


def test_exec_json_reports_each_nodes_result_when_one_node_times_out(
    user, tmp_path, monkeypatch, capfd
):
    # given a command that ends on w-0 and hangs on w-1
    hanging = tmp_path / "hanging"
    script = f"cat mark; [ $(cat mark) = w-0 ] && exit; touch {hanging}; exec sleep 300"
    timers = []

    class RecordedTimer(threading.Timer):
        def start(self):
            timers.append(self)

    def fire_the_remaining_timer():
        until(lambda: hanging.exists() and len(timers) == 2, "both commands have started")
        until(lambda: any(timer.finished.is_set() for timer in timers), "w-0 has ended")
        [remaining] = (timer for timer in timers if not timer.finished.is_set())
        remaining.function()

    monkeypatch.setattr(threading, "Timer", RecordedTimer)

    # when
    with ThreadPoolExecutor() as pool:
        firing = pool.submit(fire_the_remaining_timer)
        code = main(["exec", "w", "--json", "--timeout", "1h", "--", "sh", "-c", script])
        firing.result()

    # then
    out, errors = capfd.readouterr()
    report = json.loads(out)
    found = [(one["exit_code"], one["stdout"], one["timed_out"]) for one in report["results"]]
    assert (found, report["exit_code"]) == ([(0, "w-0\n", False), (None, "w-1\n", True)], 125)
    assert code == 125
    assert "w-1: the command was stopped after 1h" in errors
    assert all(3600 - DEADLINE_S < timer.interval <= 3600 for timer in timers)


def test_exec_allocates_a_terminal_with_the_lowercase_t_flag_and_none_with_the_uppercase_t_flag(
    user,
):
    user("exec -t w-0 -- test -t 1")
    with user.at_terminal("exec -T w-0 -- test -t 1") as terminal:
        assert terminal.exit_code() == 1


@pytest.mark.parametrize("way", ["keys", "signal"])
def test_the_terminal_is_restored_when_the_user_leaves_a_command_that_hangs(user, way):
    with user.at_terminal("exec w-0 -- sh -c 'echo begun; exec sleep 300'") as terminal:
        terminal.shows("begun")

        terminal.type("\r~.") if way == "keys" else terminal.process.terminate()

        assert terminal.exit_code() == (125 if way == "keys" else 143)
        assert terminal.is_as_before


def test_a_second_ctrl_c_disconnects_from_a_command_that_ignores_the_first(user):
    script = "trap 'echo no' INT; echo begun; while :; do sleep 0.05; done"
    with user.starts("exec w-0 -- sh -c", script) as process:
        for line in b"begun\n", b"no\n":
            assert process.stdout.readline() == line
            process.send_signal(signal.SIGINT)

        assert process.wait() == -signal.SIGINT


def test_cp_with_several_sources_requires_a_folder_as_its_target(user):
    for name in "a:1", "b":
        (user.folder / name).write_text(name)

    assert "there is no folder" in user("cp ./a:1 b w-0:mark", code=1).said
    report = json.loads(user("cp ./a:1 b w-0: --json").out)

    assert [one["size"] for one in report["results"]] == [3, 1]
    assert user("exec w-0 -- cat mark a:1 b").out == "w-0\na:1b"


def test_an_interrupted_cp_keeps_the_old_file_and_can_be_repeated(user):
    connect().exec("w-0", ["sh", "-c", "echo new >huge"], check=True)
    (target := user.folder / "kept").mkdir()
    (target / "huge").write_text("old")
    another_copy = sync._lock_staging_folder(
        str(target / (sync.PARTIAL + sync._short_hash("huge")[:12]))
    )
    with user.at_terminal("cp w-0:huge kept") as terminal:
        terminal.shows("bytes/s")

        terminal.process.terminate()

        assert terminal.exit_code() == 143
    os.close(another_copy)
    assert (target / "huge").read_text() == "old"
    user("cp w-0:huge kept")
    assert "4 bytes, from w-0 (1 unchanged)" in user("cp w-0:huge kept").said
    assert {one.name: one.read_text() for one in target.iterdir()} == {"huge": "new\n"}


def test_port_forward_on_a_busy_local_port_exits_2_and_suggests_port_0(user):
    with echo_server() as port:
        said = user(f"port-forward w-0 {port}", code=2).said

    assert f"port {port} of this machine is in use" in said
    assert hint_in(said) == f"port-forward w-0 0:{port}"


def test_forwarded_connections_do_not_count_against_the_control_sockets_client_limit(user):
    run = connect()
    with ExitStack() as stack:
        forward = stack.enter_context(run.port_forward("w-0", stack.enter_context(echo_server())))
        dial = lambda: stack.enter_context(socket.create_connection(forward.address, DEADLINE_S))
        peers = [dial() for _ in range(CLIENTS_MAX + 6)]
        for peer in peers:
            peer.sendall(b"x")
        assert {peer.recv(1) for peer in peers} == {b"x"}

        assert run.status(details=False).run.state == "running"
        assert {rest_of(peer) for peer in peers} == {b" and goodbye"}


class Forward:
    """A running `port-forward` to the port `port` of the node w-0."""

    def __init__(self, user, process, port):
        self.user, self.process, self.port = user, process, port
        self.address = "127.0.0.1", json.loads(process.stdout.readline())["local_port"]

    def assert_works(self):
        with echo_server(self.port), socket.create_connection(self.address, DEADLINE_S) as peer:
            assert rest_of(peer) == b" and goodbye"

    def assert_fails_with(self, text):
        with (
            pytest.raises(ConnectionError),
            socket.create_connection(self.address, DEADLINE_S) as peer,
        ):
            peer.recv(1)
        assert text in self.process.stderr.readline().decode()


@pytest.fixture
def forward(tmp_path):
    port = free_port()
    with (
        user_with_run(tmp_path) as user,
        user.starts(f"port-forward w-0 :{port} --json -q") as process,
    ):
        yield Forward(user, process, port)


def test_port_forward_reports_a_closed_port_and_works_once_it_is_open(forward):
    forward.assert_fails_with(f"port {forward.port}")
    forward.assert_works()


def test_port_forward_reports_a_stopped_node_and_works_once_it_is_started(forward):
    forward.assert_works()

    connect().stop("w-0")
    forward.assert_fails_with("w-0 is stopped; `start -r lab w-0`")

    connect().start("w-0")
    forward.assert_works()


def test_port_forward_reports_a_dead_reconciler_and_recovers_when_a_new_reconciler_starts(forward):
    forward.assert_works()

    os.kill(connect().status(details=False).run.pid, signal.SIGKILL)
    until(lambda: connect().status(details=False).run.pid is None)
    forward.assert_fails_with("no reconciler manages run lab")
    assert "`up -d " in forward.user("exec w-0 -- true", code=125).said

    forward.user("up -d")
    forward.assert_works()


def test_down_command_finishes_despite_an_open_port_forward_and_a_stalled_exec_client(forward):
    with forward.user.starts("exec w-0 -- yes") as unread:
        unread.stdout.readline()
        assert connect().down().drained

    assert (forward.process.wait(), forward.process.stderr.read()) == (0, b"run lab has ended\n")


def test_cp_can_copy_outputs_from_a_node_while_the_down_command_is_failing_to_fetch_them(tmp_path):
    more = 'restart_on = "same-machine"\noutputs = ["mark"]\noutputs_to = "blocked/outputs"'
    with user_with_run(tmp_path, more=more) as user:
        (tmp_path / "blocked").write_text("a file is in the way")
        with user.starts("down") as down:
            assert any(b"--abandon-outputs" in line for line in down.stderr)

            user("cp w:mark saved")

        (tmp_path / "blocked").unlink()
    assert (tmp_path / "saved/w-1/mark").read_text() == "w-1\n"
