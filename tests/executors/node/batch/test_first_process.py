"""The process that holds a job or a pod, and the handover of commands to it."""

import os
import signal
import socket
import subprocess
from contextlib import ExitStack, contextmanager

import pytest

from cluster_reconciler.executors.node.batch import first_process as program
from cluster_reconciler.executors.node.keeper import presence
from cluster_reconciler.executors.node.machine import child_pids
from cluster_reconciler.executors.providers.common import first_process as words
from tests.kits.schedulers.held_kit import PYTHON, first_process
from tests.kits.waiting import DEADLINE_S, until

NOBODY = 65534
needs_root = pytest.mark.skipif(os.getuid() != 0, reason="needs a second user")


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


@pytest.fixture
def name(tmp_path):
    return str(tmp_path)


def hand_over(name, *command, **options):
    step = [*words.handover_words(PYTHON, name), *command]
    return subprocess.run(step, capture_output=True, timeout=DEADLINE_S, check=False, **options)


def address_of(name):
    return hand_over(name, "printenv", presence.VARIABLE).stdout.decode().strip()


def connected(stack, address, packet):
    """Returns when the first process has read the packet, because it answers the next."""
    peer = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
    peer.settimeout(DEADLINE_S)
    peer.connect(f"\0{address}")
    peer.send(packet)
    peer.send(b"ctrue\0")
    assert peer.recv(16) == b"0"
    return peer


@contextmanager
def as_nobody():
    os.seteuid(NOBODY)
    try:
        yield
    finally:
        os.seteuid(0)


@pytest.mark.process
def test_a_command_sent_to_a_batch_job_uses_the_jobs_env_and_the_senders_stdio(stack, name):
    first = first_process(stack, name)
    script = 'cat; echo "$PPID $HELD $0" >&2; exit 7'

    done = hand_over(name, "sh", "-c", script, "a b\n$(c)", input=b"\0\xff")

    assert (done.returncode, done.stdout) == (7, b"\0\xff")
    assert done.stderr.decode() == f"{first.pid} {name} a b\n$(c)\n"


@pytest.mark.process
def test_batch_entrypoint_returns_shell_style_exit_codes_for_a_killed_command_and_a_missing_program(
    stack, name
):
    first_process(stack, name)

    killed, missing = hand_over(name, "sh", "-c", "kill -PIPE $$"), hand_over(name, "nothing")

    assert killed.returncode == 128 + signal.SIGPIPE
    assert (missing.returncode, missing.stderr) == (127, b"nothing: No such file or directory\n")


@pytest.mark.process
def test_a_command_sent_to_a_batch_job_ends_when_its_sender_is_killed(stack, name):
    command = [*words.handover_words(PYTHON, name), "sh", "-c", "echo; exec sleep 1000"]
    step = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
    stack.callback(step.kill)
    first = first_process(stack, name)
    assert step.stdout.readline() == b"\n"

    step.kill()

    until(lambda: not child_pids(first.pid), "the command has ended, and is collected")


@pytest.mark.process
def test_a_batch_job_exits_if_no_reconciler_connects_in_time(stack, name):
    first = first_process(stack, name, timeout=0.1)

    assert first.wait(DEADLINE_S) == program.UNATTENDED
    assert first.stderr.read() == b"no reconciler was there for 0.1 s\n"
    assert "no reconciler" in words.cause_of_exit(first.returncode)


@pytest.mark.process
def test_a_batch_job_uses_the_idle_timeout_of_the_last_reconciler_to_connect(stack, name):
    first, address = first_process(stack, name), address_of(name)
    earlier, latest = connected(stack, address, b"r600"), connected(stack, address, b"r0")
    keeper = connected(stack, address, b"k")
    connected(stack, address, b"unknown").close()

    for peer in (latest, earlier, keeper):
        assert hand_over(name, "true").returncode == 0
        peer.send(b"r600" if peer is earlier else b"?")
        peer.close()

    assert first.wait(DEADLINE_S) == program.UNATTENDED


@pytest.mark.process
def test_a_batch_jobs_entrypoint_exits_early_after_being_told_that_its_machine_is_no_longer_needed(
    stack, name
):
    first, address = first_process(stack, name), address_of(name)
    keeper, agent = connected(stack, address, b"k"), connected(stack, address, b"r600")
    for packet in (b"wdone\n", b"i0.01"):
        keeper.send(packet)

    keeper.close()
    agent.close()

    assert first.wait(DEADLINE_S) == program.GIVEN_BACK
    assert first.stderr.read() == b"done\nno reconciler was there for 0.01 s\n"


@pytest.mark.parametrize(
    ("packets", "minutes"),
    [
        ([b"r259200"], 15),
        ([b"r259200", b"k"], 72 * 60),
        ([b"r259200", b"k", b"i"], 15),
        ([b"r600", b"k", b"h3600"], 70),
        ([b"r600", b"k", b"h3600", b"h0"], 10),
        ([b"r259200", b"k", b"i60", b"k"], 72 * 60),
    ],
)
def test_the_idle_timeout_of_a_batch_jobs_entrypoint_can_be_changed_through_its_socket(
    stack, packets, minutes
):
    first = program.FirstProcess("waits", 900)
    stack.callback(first.listener.close)

    for packet in packets:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as peer:
            peer.connect(f"\0{first.address}")
            peer.send(packet)
            first.accept()
            first.read(number := next(iter(first.peers)))
            first.drop(number)

    assert round(first.time_left() / 60) == minutes


@pytest.mark.process
def test_a_batch_jobs_entrypoint_remembers_its_idle_timeout_after_being_killed_and_restarted(
    stack, name, tmp_path
):
    command = [*words.first_process_command(PYTHON, name, 900), str(tmp_path / "wait")]
    first = stack.enter_context(subprocess.Popen(command))
    stack.callback(first.kill)
    for packet in (b"r0.25", b"k", b"h0.25"):
        connected(stack, address_of(name), packet)

    first.kill()
    successor = subprocess.run(command, capture_output=True, timeout=DEADLINE_S, check=False)

    assert (successor.returncode, successor.stderr) == (0, b"no reconciler was there for 0.5 s\n")


@pytest.mark.process
def test_on_sigterm_a_batch_job_notifies_connected_processes_and_waits_for_them_to_disconnect(
    stack, name
):
    first, address = first_process(stack, name), address_of(name)
    peers = connected(stack, address, b"k"), connected(stack, address, b"r600")

    first.terminate()

    for peer in peers:
        assert peer.recv(16) == b"e"
        assert hand_over(name, "true").returncode == 0
        peer.close()
    assert (first.wait(DEADLINE_S), first.stderr.read()) == (program.TERMINATED, b"")


@pytest.mark.process
@needs_root
def test_a_batch_jobs_socket_rejects_connections_from_another_user(stack, name):
    first_process(stack, name)
    address, peer = address_of(name), socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    stack.enter_context(peer).settimeout(DEADLINE_S)

    with as_nobody():
        peer.connect(f"\0{address}")

    assert peer.recv(16) == b""


@pytest.mark.process
@needs_root
def test_a_command_for_a_batch_job_is_never_sent_to_another_users_socket(stack, name):
    other = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
    step = [*words.handover_words(PYTHON, name), "true"]
    with as_nobody():
        other.bind(f"\0{program.PREFIX}//{step[-2]}/000000000000")
        other.listen()
    other.settimeout(DEADLINE_S)
    running = stack.enter_context(subprocess.Popen(step))
    stack.callback(running.kill)

    with other.accept()[0] as peer:
        assert peer.recv(16) == b""

    first_process(stack, name)
    assert running.wait(DEADLINE_S) == 0


def test_a_batch_jobs_socket_name_and_command_line_stay_backward_compatible():
    """Kubernetes would also replace `$(NAME)` and `$$`."""
    command = words.first_process_command("python3", "web-0", 5)

    assert words.handover_words("python3", "web-0")[-1] == command[-2] == "cc88b9fe"
    assert (program.PREFIX, program.VARIABLE) == ("cluster-reconciler", presence.VARIABLE)
    assert "$" not in command[4]
    assert len(command[4]) < 6000
