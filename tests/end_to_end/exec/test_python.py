"""`exec`, copies and forwards through `connect()`, and the parts that need no node."""

import io
import socket
from contextlib import closing

import pytest

from cluster_reconciler import (
    Cluster,
    CommandFailed,
    CopyResult,
    ExecResult,
    NodeError,
    RequestRefused,
    Run,
    connect,
)
from cluster_reconciler.actors.interfaces.cli.exec.terminal import HungUp, handle_escape_keys
from cluster_reconciler.actors.runs.control import server
from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from tests.kits.background import SteppedRunner
from tests.kits.exec_kit import SHAPE, echo_server, rest_of
from tests.kits.runtime.cluster_kit import started
from tests.kits.waiting import DEADLINE_S


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("user")
    (folder / "cluster.toml").write_text(SHAPE.format(provider="", kind="process", more=""))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(folder / "state"))
        with Cluster.from_file(folder / "cluster.toml", serve=True) as cluster:
            cluster.wait_converged(60)
            yield connect("lab")


@pytest.mark.process
def test_exec_returns_the_exit_code_stdout_and_stderr(run):
    result = run.exec("w-1", ["sh", "-c", "cat mark -; echo fault >&2; exit 3"], input="é")

    assert result == ExecResult("w-1", 3, "w-1\né", "fault\n")


@pytest.mark.process
def test_exec_streams_binary_data_from_and_to_file_objects(run):
    data, copy = bytes(range(256)) * 1000, io.BytesIO()

    assert run.exec("w-0", ["cat"], input=io.BytesIO(data), stdout=copy).ok
    assert copy.getvalue() == data


@pytest.mark.process
def test_exec_raises_if_its_input_cannot_be_read(run):
    (closed := io.BytesIO()).close()

    with pytest.raises(NodeError, match="w-0: the command's input cannot be read"):
        run.exec("w-0", ["cat"], input=closed)


@pytest.mark.process
def test_a_failed_or_timed_out_command_raises_an_error_that_holds_the_result(run):
    with pytest.raises(CommandFailed, match="w-0: sh has ended with exit code 1: why") as failed:
        run.exec("w-0", ["sh", "-c", "echo why >&2; false"], check=True)
    with pytest.raises(CommandFailed, match="w-0: the command was stopped after 50ms") as late:
        run.exec("w-0", ["sleep", "300"], timeout=0.05)

    assert (failed.value.result.exit_code, late.value.result.timed_out) == (1, True)


@pytest.mark.process
def test_exec_all_returns_a_result_for_each_node(run):
    assert [one.stdout for one in run.exec_all("w", ["cat", "mark"])] == ["w-0\n", "w-1\n"]


@pytest.mark.process
@pytest.mark.parametrize(
    ("node", "command", "error", "told"),
    [
        ("w-0", "ls -l", ValueError, r'use \["sh", "-c", LINE\]'),
        ("w-0", [], ValueError, "expected a program"),
        ("w-0", ["a\0b"], RequestRefused, "invalid argument or file name"),
        ("w", ["true"], RequestRefused, "w is a group"),
    ],
)
def test_exec_refuses_invalid_arguments(run, node, command, error, told):
    with pytest.raises(error, match=told):
        run.exec(node, command)


@pytest.mark.process
def test_downloading_a_file_from_a_group_saves_the_copies_found_and_raises_for_a_node_that_lacks_it(
    run, tmp_path
):
    (tmp_path / "a").write_text("text")

    assert run.upload("w-0", tmp_path / "a", "b") == [CopyResult("w-0", 1, 4)]
    with pytest.raises(NodeError, match=r"^w-1: b: No such file"):
        run.download("w", "b", tmp_path)

    assert (tmp_path / "w-0/b").read_text() == "text"


@pytest.mark.process
def test_port_forward_closes_its_connections_when_the_with_block_ends(run):
    with echo_server() as port, socket.socket() as idle:
        with run.port_forward("w-0", port) as forward:
            idle.connect(forward.address)
            with socket.create_connection(forward.address, DEADLINE_S) as peer:
                assert rest_of(peer) == b" and goodbye"

        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(forward.address)
        with pytest.raises((ConnectionError, StopIteration)):
            next(iter(lambda: idle.recv(1), b""))


def test_exec_is_refused_if_the_provider_does_not_support_it(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with started(serve="other"), pytest.raises(RequestRefused, match="memory has no `open_node`"):
        connect("other").exec("g-0", ["true"])


def test_exec_is_refused_if_the_reconciler_is_too_old_to_support_it(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "Request", protocol.Status | protocol.Down)
    folder = RunFolder(tmp_path / "runs" / "1-a")
    assert folder.acquire()
    with (
        closing(server.Server(folder.path, print, SteppedRunner())),
        pytest.raises(RequestRefused) as refused,
    ):
        Run(folder).exec("w-0", ["true"])
    folder.release()

    assert "was started by an older version; " in str(refused.value)


@pytest.mark.parametrize(
    ("typed", "passed"),
    [([b"ls ~.\r"], b"ls ~.\r"), ([b"~", b"/a"], b"~/a"), ([b"\r~~."], b"\r~."), ([b"a\r~", b"."], None)],
)  # fmt: skip
def test_an_interactive_exec_disconnects_on_tilde_dot_only_when_typed_at_the_start_of_a_line(
    typed, passed
):
    if passed is None:
        with pytest.raises(HungUp):
            list(handle_escape_keys(typed))
    else:
        assert b"".join(handle_escape_keys(typed)) == passed
