"""Commands, ports and files, the same on every kind.  The conformance kit has the plain cases."""

import os
import socket
import threading
import time

import pytest

from cluster_reconciler import ProviderError
from cluster_reconciler.executors.inside import Connect, Read, Run, Terminal, VisitFailed, Write
from cluster_reconciler.executors.node.copies import Packed
from tests.executors.providers.exec.conftest import SECRET
from tests.kits.exec_streams import SLEEP, STUBBORN, all_of, is_gone, read_until, send_all, sleepers
from tests.kits.ports import free_port
from tests.kits.waiting import until

pytestmark = pytest.mark.server


NAMES = [
    "a b",
    "'q\"",
    "new\nline",
    "-rf",
    "$(x) *",
    "back\\nslash",
    os.fsdecode(b"\xff"),
    "x" * 255,
]


# -- commands -------------------------------------------------------------------------------------


def test_exec_passes_arguments_with_special_characters_unchanged(node):
    printed, _ = node.run("printf", "%s\\0", *NAMES, "")

    assert os.fsdecode(printed).split("\0") == [*NAMES, "", ""]


def test_exec_runs_with_the_same_environment_as_the_nodes_commands(start):
    with start(verify_commands=("env >own",)) as node:
        own, ours = (set(node.sh(line).splitlines()) for line in ("cat own", "env"))

    differing = {line.partition("=")[0] for line in own ^ ours}
    assert differing <= {"SHLVL", "_", "OLDPWD", "CLUSTER_RECONCILER_VISIT"}
    assert f"TOKEN={SECRET}".splitlines()[0] in ours


def test_exec_returns_shell_exit_codes_for_signals_and_unrunnable_programs(node):
    node.sh(": >plain")

    runs = [("./plain",), ("absent",), ("sh", "-c", "exit 255"), ("sh", "-c", "kill -TERM $$")]
    assert [node.run(*words)[1] for words in runs] == [126, 127, 255, 143]


def test_exec_streams_megabytes_of_input_and_output_simultaneously(node):
    data = os.urandom(6_000_000)

    with node.start("cat") as visit:
        sender = send_all(visit, data)
        assert all_of(visit) == data
        sender.join()


def test_an_interactive_exec_session_forwards_terminal_type_window_size_and_ctrl_c(node):
    with node.start(
        'stty size; echo "$TERM"; read x; stty size; exec sleep 900', Terminal(30, 100, "vt100")
    ) as visit:
        assert b"30 100" in read_until(visit, b"vt100")
        visit.resize(40, 120)
        visit.send(b"\n")
        read_until(visit, b"40 120")
        visit.send(b"\x03")
        all_of(visit)

    assert visit.code == 130


def test_exec_without_a_command_starts_an_interactive_shell(node):
    with node.open(Run(terminal=Terminal())) as visit:
        visit.send(b"exit $((3 + 4))\n")
        all_of(visit)

    assert visit.code == 7


def test_exec_delivers_a_signal_to_a_command_that_is_still_starting(node):
    with node.open(Run((b"sleep", b"900"))) as visit:
        visit.signal("TERM")
        all_of(visit)

    assert visit.code == 143


def test_background_processes_started_by_exec_survive_its_end_and_can_still_print(node):
    chatty = "while echo out && echo err >&2; do echo >>beats; sleep 0.02; done"
    apart = node.sh("setsid sleep 900 >/dev/null 2>&1 & echo $!")
    with node.start(f"{STUBBORN}; sleep 900 & trap - HUP; echo $$ $!; exec sleep 900") as visit:
        foreground, ignoring = read_until(visit, b"\n").split()

    until(lambda: is_gone(node, foreground))

    assert not is_gone(node, apart) and not is_gone(node, ignoring)
    if not node.is_container:  # There the engine closes the outputs, as after `docker exec`.
        node.sh(f": >beats; ({chatty}) & echo $! >pid")
        until(lambda: int(node.sh("wc -l <beats")) > 5)
        node.sh("kill $(cat pid)")


def test_exec_returns_even_if_a_background_process_keeps_printing(start):
    with start() as node, node.start("yes & exit 3") as visit:
        for _ in visit.output():
            pass

    assert visit.code == 3


@pytest.mark.parametrize("terminal", [None, Terminal()], ids=["pipes", "terminal"])
def test_exec_sends_sighup_when_the_client_disconnects_with_unread_input(node, terminal):
    script = "stty raw -echo 2>/dev/null; trap 'echo >hung; exit' HUP; echo on; sleep 900 & wait"
    with node.start(script, terminal) as visit:
        read_until(visit, b"on")
        sender = send_all(visit, bytes(20_000_000))
        node.sh("true")
        assert sender.is_alive()
    sender.join()

    until(lambda: "hung" in node.sh("ls"))


@pytest.mark.parametrize("end", ["stop", "destroy"])
def test_a_daemon_started_through_exec_survives_a_reconciler_restart_and_ends_with_its_node(
    start, end
):
    with start({"unattended": 60}) as node:
        pid = node.sh(f"{STUBBORN}; setsid {SLEEP} >/dev/null 2>&1 & echo $!")
        node.take_over()
        until(sleepers)
        assert not is_gone(node, pid)

        node.trial.stop(node.lease, 1) if end == "stop" else node.trial.destroy(node.lease)

        assert not sleepers()


def test_a_stalled_exec_client_blocks_neither_other_clients_nor_a_node_stop(start):
    with start() as node, node.start(f"{STUBBORN}; echo on; exec yes") as visit:
        read_until(visit, b"on\n")

        assert node.sh("echo served") == "served\n"
        node.trial.stop(node.lease, 1)
        with pytest.raises(VisitFailed):
            assert len(all_of(visit)) < 20_000_000


def test_a_slow_exec_client_receives_all_output_after_the_command_ends(node):
    with node.start("head -c 1000000 /dev/zero") as visit:
        received = 0
        for _, data in visit.output():
            received += len(data)
            time.sleep(len(data) / 200_000)  # This is the client's speed.

    assert (received, visit.code) == (1_000_000, 0)


def test_exec_works_on_a_stopped_node_until_its_machine_is_destroyed(start):
    with start() as node:
        node.trial.stop(node.lease, 1)
        with node.start(f'{STUBBORN}; echo "$TOKEN"; exec sleep 900') as visit:
            read_until(visit, SECRET.encode())

            node.trial.destroy(node.lease)

            with pytest.raises(VisitFailed, match="the node's command has ended"):
                all_of(visit)
        with pytest.raises((ProviderError, VisitFailed), match="no machine"):
            node.sh("true")


def test_exec_uses_the_nodes_shell_and_secrets_after_a_reconciler_restart(start):
    with start({"unattended": 60}, shell="env FROM_SHELL=1 sh") as node:
        node.take_over()

        assert node.sh('printf %s "$FROM_SHELL$TOKEN"') == f"1{SECRET}"


@pytest.mark.parametrize(
    "request_", [Run((b"a\0",)), Run((bytes(range(1, 128)) * 1000,)), Connect(65536), Read(b"\0")]
)
def test_node_requests_with_nul_bytes_oversized_arguments_or_invalid_ports_are_refused(
    node, request_
):
    with pytest.raises(ProviderError, match=r"NUL|longer than|1 to 65535"):
        node.open(request_)


# -- ports ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_port_forwarding_reaches_ipv4_and_ipv6_loopback_and_reports_a_closed_port(node, host):
    data = os.urandom(1_000_000)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    port = free_port()  # The relay tries both addresses, so no other server may have this port.
    with (
        socket.create_server((host, port), family=family) as server,
        node.open(Connect(port)) as visit,
    ):
        sender = threading.Thread(target=visit.send, args=[data])
        sender.start()
        with server.accept()[0] as served, served.makefile("rb") as file:
            assert file.read(len(data)) == data
            served.sendall(b"\0bye")

        assert all_of(visit) == b"\0bye"
        sender.join()

    with node.open(Connect(port)) as visit, pytest.raises(VisitFailed, match="nothing listens"):
        all_of(visit)


# -- files ----------------------------------------------------------------------------------------


@pytest.fixture(params=["tree", "tar"])
def either(request, node, monkeypatch):
    """The client of an earlier release sends tar streams, and its reconciler takes no other."""
    if node.is_container and request.param == "tree":
        pytest.skip("a container takes only tar streams")
    monkeypatch.setattr(node, "takes_only_tar", request.param == "tar")


@pytest.mark.usefixtures("either")
def test_cp_round_trips_files_with_unusual_names(node, tmp_path):
    for name in NAMES[2:]:
        (tmp_path / "sent").write_text(repr(name))

        node.put(tmp_path / "sent", name)
        if not (node.has_tar or name.isascii()):  # dockerd sends only names that are UTF-8.
            with pytest.raises(VisitFailed, match="rename it"):
                node.get(name, tmp_path)
            continue
        node.get(name, tmp_path)

        assert (tmp_path / name).read_text() == repr(name)


@pytest.mark.usefixtures("either")
def test_cp_puts_the_source_inside_an_existing_target_folder_and_otherwise_gives_it_the_targets_name(
    node, tmp_path
):
    (tmp_path / "d/inner").mkdir(parents=True)
    (tmp_path / "d/inner/.f").write_text("12345")

    assert node.put(tmp_path / "d", "new") == (1, 5)
    node.put(tmp_path / "d", "new")
    node.put(f"{tmp_path}/d/.", "")
    node.put(f"{tmp_path}/d/.", "other/")
    node.sh("ln -s inner/.f latest; ln inner/.f inner/twin")
    node.get("latest", tmp_path / "named")
    node.get("inner/.", tmp_path)

    found = sorted(node.sh("find . -name .f -o -name '.copying*'").split())
    assert found == ["./inner/.f", "./new/d/inner/.f", "./new/inner/.f", "./other/inner/.f"]
    assert [(tmp_path / name).read_text() for name in ("named", ".f", "twin")] == ["12345"] * 3


@pytest.mark.parametrize("path", ["/proc/version", "/sys/devices/system/cpu/possible"])
@pytest.mark.usefixtures("either")
def test_cp_copies_the_content_of_proc_and_sys_files(node, tmp_path, path):
    if not node.has_tar:  # The engine sees only the container's disk.
        with pytest.raises(VisitFailed, match="read it with `exec`"):
            node.get(path, tmp_path / "copy")
        return

    node.get(path, tmp_path / "copy")

    assert (tmp_path / "copy").read_text() == node.sh(f"cat {path}") != ""


@pytest.mark.usefixtures("either")
def test_cp_with_a_missing_or_conflicting_path_explains_the_error_and_changes_nothing(
    node, tmp_path
):
    (tmp_path / "folder").write_text("a file")
    (tmp_path / "file").mkdir()
    node.sh("mkdir folder; echo kept >file")

    for copy, why in [
        (lambda: node.get("absent", tmp_path), "absent: No such file"),
        (lambda: node.get("file", tmp_path), "exists and is not a file"),
        (lambda: node.put(tmp_path / "absent", "."), "absent: No such file"),
        (lambda: node.put(tmp_path / "folder", "."), "exists and is not a file"),
        (lambda: node.put(tmp_path / "file", "."), "exists and is not a folder"),
        (lambda: node.put(tmp_path / "folder", "absent/"), "there is no folder"),
    ]:
        with pytest.raises(VisitFailed, match=why):
            copy()

    until(lambda: node.sh("ls -A; cat file") == "file\nfolder\nkept\n")


def test_an_interrupted_cp_keeps_the_old_file_and_leaves_no_partial_file(node, tmp_path):
    node.sh("echo old >model")
    (tmp_path / "model").write_bytes(bytes(2_000_000))

    with node.open(Write(b"model")) as visit:
        visit.send(b"".join(Packed(str(tmp_path / "model")))[:1_000_000])
        if node.has_tar:  # Otherwise the engine is busy with the copy.
            until(lambda: ".copying-" in node.sh("ls -A"))

    until(lambda: node.sh("ls -A; cat model") == "model\nold\n")
