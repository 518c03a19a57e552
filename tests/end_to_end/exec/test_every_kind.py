"""The daily work in a node, through the real command line, on each kind of provider."""

import os
import shutil
import signal
import socket
from contextlib import ExitStack

import pytest

from tests.kits.exec_kit import echo_server, rest_of, user_with_run
from tests.kits.exec_streams import SLEEP, sleepers
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.server

ODD = "-a $(touch no) 'b\" *;\n\\é"


@pytest.fixture(scope="module", params=["ssh", *proofs("process", "docker")])
def kind(request):
    """The command line is the same for all.  tests/executors/providers/exec has what differs."""
    return request.param


@pytest.fixture(scope="module")
def user(kind, tmp_path_factory):
    with user_with_run(tmp_path_factory.mktemp("user"), kind) as made:
        yield made


def test_exec_uses_the_nodes_folder_and_environment_and_passes_arguments_unchanged(user):
    script = 'cat mark; echo "$WORD"; printf "[%s]" "$@"; echo fault >&2; exit 7'

    done = user("exec w-1 -- sh -c", script, "sh", ODD, "", "--", b"\xff", code=7)

    assert done.stdout == f"w-1\nof the node\n[{ODD}][][--][".encode() + b"\xff]"
    assert done.stderr == b"fault\n"


def test_exec_passes_binary_input_and_output_unchanged(user):
    data = os.urandom(3_000_000)

    assert user("exec w-0 -- cat", given=data).stdout == data


def test_an_interactive_shell_follows_the_size_of_the_terminal_and_receives_ctrl_c(user):
    with user.at_terminal("exec w-0") as terminal:
        terminal.type("echo $TERM $(stty size) $(cat mark)\n")
        terminal.shows("vt220 30 100 w-0")
        assert not terminal.is_as_before

        # At a prompt, readline reads the size and writes it back, which can undo a change.
        resized = "until [ \"$(stty size)\" = '40 120' ]; do sleep 0.05; done"
        terminal.type(f"echo $((6*6))%; {resized}; echo $((6*7))!\n")
        terminal.shows("36%")
        terminal.resize(40, 120)
        terminal.shows("42!")

        terminal.type("sh -c 'echo $((6*8))!; exec sleep 300'\n")
        terminal.shows("48!")
        terminal.type("\x03")
        terminal.shows("^C")
        terminal.type("exit 3\n")

        assert terminal.exit_code() == 3
        assert terminal.is_as_before


def test_exec_forwards_ctrl_c_to_the_remote_command_even_without_a_terminal(user):
    script = "trap 'echo saved; exit 9' INT; echo begun; while :; do sleep 0.05; done"
    with user.starts("exec w-0 -- sh -c", script) as process:
        assert process.stdout.readline() == b"begun\n"

        process.send_signal(signal.SIGINT)

        assert (process.stdout.read(), process.wait()) == (b"saved\n", 9)


def test_the_exec_timeout_kills_a_command_that_ignores_sighup(user):
    script = "trap '' HUP; echo $$ >late; exec sleep 300"

    assert "stopped after 1s" in user("exec w-0 --timeout 1s -- sh -c", script, code=125).said
    user("exec w-0 -- sh -c '! kill -0 $(cat late)'")


def test_exec_on_a_group_sends_stdin_to_every_node_and_names_the_node_that_failed(user):
    script = b'printf "$(cat mark)"; echo fault >&2; [ $(cat mark) = w-0 ] || exit 4'

    done = user("exec w --parallel 1 -- sh", given=script, code=4)

    assert done.out == "w-0 | w-0\nw-1 | w-1\n"
    assert done.said == "w-0 | fault\nw-1 | fault\nexit code 4: w-1\nfailed on 1 of 2 nodes\n"


def test_cp_copies_a_folder_to_a_group_and_back_with_its_names_and_modes(user):
    (inner := user.folder / "data" / ODD).mkdir(parents=True)
    (inner / "run:1").write_bytes(content := os.urandom(300_000))
    (inner / "run:1").chmod(0o755)

    assert "copied 2 files, 600 kB, to w-0, w-1" in user("cp -r data w:").said
    user("cp", f"w-1:data/{ODD}", "renamed")

    assert (user.folder / "renamed/run:1").read_bytes() == content
    assert os.access(user.folder / "renamed/run:1", os.X_OK)


def test_cp_from_a_group_makes_a_folder_for_each_node(user):
    user("cp w:mark marks")

    assert [(user.folder / f"marks/w-{n}/mark").read_text() for n in (0, 1)] == ["w-0\n", "w-1\n"]


def test_cp_of_a_missing_file_leaves_the_target_unchanged(user):
    (user.folder / "target").write_text("old")

    assert "absent" in user("cp w-0:absent target", code=1).said
    assert (user.folder / "target").read_text() == "old"


def test_a_tmux_session_started_through_exec_keeps_running_until_the_node_restarts(user, kind):
    if kind == "docker" or not shutil.which("tmux"):
        pytest.skip("needs tmux on the node")
    tmux = "exec w-0 -- tmux -S ./tmux"
    user(f"{tmux} new -d 'exec {SLEEP}'")
    until(sleepers)
    user(f"{tmux} has-session")

    user("restart w-0")

    assert not sleepers()


def test_port_forward_supports_concurrent_and_half_closed_connections(user):
    with echo_server() as port, user.starts(f"port-forward w-0 0:{port}") as process:
        url, _, target = process.stdout.readline().decode().split()
        address = "127.0.0.1", int(url.removeprefix("http://127.0.0.1:"))
        with ExitStack() as stack:
            peers = [
                stack.enter_context(socket.create_connection(address, DEADLINE_S)) for _ in range(5)
            ]
            for number, peer in enumerate(peers):
                peer.sendall(b"%d" % number)

            assert [peer.recv(1) for peer in peers] == [b"0", b"1", b"2", b"3", b"4"]
            assert {rest_of(peer) for peer in peers} == {b" and goodbye"}
        assert target == f"w-0:{port}"
