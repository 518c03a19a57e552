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


def test_words_stay_text(node):
    printed, _ = node.run("printf", "%s\\0", *NAMES, "")

    assert os.fsdecode(printed).split("\0") == [*NAMES, "", ""]


def test_a_command_has_the_variables_of_the_nodes_own(start):
    with start(verify_commands=("env >own",)) as node:
        own, ours = (set(node.sh(line).splitlines()) for line in ("cat own", "env"))

    differing = {line.partition("=")[0] for line in own ^ ours}
    assert differing <= {"SHLVL", "_", "OLDPWD", "CLUSTER_RECONCILER_VISIT"}
    assert f"TOKEN={SECRET}".splitlines()[0] in ours


def test_exit_codes_are_those_of_a_shell(node):
    node.sh(": >plain")

    runs = [("./plain",), ("absent",), ("sh", "-c", "exit 255"), ("sh", "-c", "kill -TERM $$")]
    assert [node.run(*words)[1] for words in runs] == [126, 127, 255, 143]


def test_megabytes_pass_both_ways_at_once(node):
    data = os.urandom(6_000_000)

    with node.start("cat") as visit:
        sender = send_all(visit, data)
        assert all_of(visit) == data
        sender.join()


def test_a_terminal_has_its_size_and_name_and_takes_ctrl_c(node):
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


def test_without_words_a_shell_reads_the_input(node):
    with node.open(Run(terminal=Terminal())) as visit:
        visit.send(b"exit $((3 + 4))\n")
        all_of(visit)

    assert visit.code == 7


def test_a_signal_reaches_a_command_that_is_just_starting(node):
    with node.open(Run((b"sleep", b"900"))) as visit:
        visit.signal("TERM")
        all_of(visit)

    assert visit.code == 143


def test_what_is_detached_outlasts_its_command_and_a_hang_up_and_may_still_print(node):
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


def test_a_command_ends_although_what_it_leaves_never_falls_silent(start):
    with start() as node, node.start("yes & exit 3") as visit:
        for _ in visit.output():
            pass

    assert visit.code == 3


@pytest.mark.parametrize("terminal", [None, Terminal()], ids=["pipes", "terminal"])
def test_a_client_that_leaves_unread_input_hangs_up(node, terminal):
    script = "stty raw -echo 2>/dev/null; trap 'echo >hung; exit' HUP; echo on; sleep 900 & wait"
    with node.start(script, terminal) as visit:
        read_until(visit, b"on")
        sender = send_all(visit, bytes(20_000_000))
        node.sh("true")
        assert sender.is_alive()
    sender.join()

    until(lambda: "hung" in node.sh("ls"))


@pytest.mark.parametrize("end", ["stop", "destroy"])
def test_what_is_detached_outlasts_the_reconciler_and_ends_with_the_node(start, end):
    with start({"unattended": 60}) as node:
        pid = node.sh(f"{STUBBORN}; setsid {SLEEP} >/dev/null 2>&1 & echo $!")
        node.take_over()
        until(sleepers)
        assert not is_gone(node, pid)

        node.trial.stop(node.lease, 1) if end == "stop" else node.trial.destroy(node.lease)

        assert not sleepers()


def test_a_client_that_reads_nothing_holds_up_neither_others_nor_a_stop(start):
    with start() as node, node.start(f"{STUBBORN}; echo on; exec yes") as visit:
        read_until(visit, b"on\n")

        assert node.sh("echo served") == "served\n"
        node.trial.stop(node.lease, 1)
        with pytest.raises(VisitFailed):
            assert len(all_of(visit)) < 20_000_000


def test_a_slow_client_gets_all_that_an_ended_command_has_printed(node):
    with node.start("head -c 1000000 /dev/zero") as visit:
        received = 0
        for _, data in visit.output():
            received += len(data)
            time.sleep(len(data) / 200_000)  # This is the client's speed.

    assert (received, visit.code) == (1_000_000, 0)


def test_a_command_runs_between_two_lives_and_ends_with_the_machine(start):
    with start() as node:
        node.trial.stop(node.lease, 1)
        with node.start(f'{STUBBORN}; echo "$TOKEN"; exec sleep 900') as visit:
            read_until(visit, SECRET.encode())

            node.trial.destroy(node.lease)

            with pytest.raises(VisitFailed, match="the node's command has ended"):
                all_of(visit)
        with pytest.raises((ProviderError, VisitFailed), match="no machine"):
            node.sh("true")


def test_a_command_has_the_nodes_shell_and_secrets_after_a_takeover(start):
    with start({"unattended": 60}, shell="env FROM_SHELL=1 sh") as node:
        node.take_over()

        assert node.sh('printf %s "$FROM_SHELL$TOKEN"') == f"1{SECRET}"


@pytest.mark.parametrize(
    "request_", [Run((b"a\0",)), Run((bytes(range(1, 128)) * 1000,)), Connect(65536), Read(b"\0")]
)
def test_an_impossible_request_is_refused_at_once(node, request_):
    with pytest.raises(ProviderError, match=r"NUL|longer than|1 to 65535"):
        node.open(request_)


# -- ports ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_a_port_on_loopback_is_reached(node, host):
    data = os.urandom(1_000_000)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.create_server((host, 0), family=family) as server:
        port = server.getsockname()[1]
        with node.open(Connect(port)) as visit:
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
def test_files_with_odd_names_go_there_and_back(node, tmp_path):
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
def test_a_copy_goes_into_a_folder_and_otherwise_gets_the_name(node, tmp_path):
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
def test_a_file_of_the_kernel_arrives_with_its_contents(node, tmp_path, path):
    if not node.has_tar:  # The engine sees only the container's disk.
        with pytest.raises(VisitFailed, match="read it with `exec`"):
            node.get(path, tmp_path / "copy")
        return

    node.get(path, tmp_path / "copy")

    assert (tmp_path / "copy").read_text() == node.sh(f"cat {path}") != ""


@pytest.mark.usefixtures("either")
def test_a_copy_that_cannot_be_made_says_why_and_changes_nothing(node, tmp_path):
    (tmp_path / "folder").write_text("a file")
    (tmp_path / "file").mkdir()
    node.sh("mkdir folder; echo kept >file")

    for copy, why in [
        (lambda: node.get("absent", tmp_path), "absent: No such file"),
        (lambda: node.get("file", tmp_path), "in the way of a file"),
        (lambda: node.put(tmp_path / "absent", "."), "absent: No such file"),
        (lambda: node.put(tmp_path / "folder", "."), "in the way of a file"),
        (lambda: node.put(tmp_path / "file", "."), "in the way of a folder"),
        (lambda: node.put(tmp_path / "folder", "absent/"), "there is no folder"),
    ]:
        with pytest.raises(VisitFailed, match=why):
            copy()

    until(lambda: node.sh("ls -A; cat file") == "file\nfolder\nkept\n")


def test_a_cut_copy_leaves_the_old_file_and_nothing_else(node, tmp_path):
    node.sh("echo old >model")
    (tmp_path / "model").write_bytes(bytes(2_000_000))

    with node.open(Write(b"model")) as visit:
        visit.send(b"".join(Packed(str(tmp_path / "model")))[:1_000_000])
        if node.has_tar:  # Otherwise the engine is busy with the copy.
            until(lambda: ".copying-" in node.sh("ls -A"))

    until(lambda: node.sh("ls -A; cat model") == "model\nold\n")
