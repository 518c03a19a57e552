"""Keepers are forks of one process: what they share with it, and what happens without it."""

import os
import re
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

from cluster_reconciler.executors.node.machine import read_proc
from cluster_reconciler.executors.providers.process import Containment, fork_client, spawning
from cluster_reconciler.executors.providers.process.processes import read_process_identity
from tests.kits.process.fixtures import ANY_CONTAINMENT
from tests.kits.process.process_kit import SLEEP, STUBBORN, command_line, fork_servers
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.process


@pytest.fixture
def servers():
    """Those of this test."""
    earlier = fork_servers(os.getpid())
    return lambda: fork_servers(os.getpid()) - earlier


def joined(ground, name, command=SLEEP, **boot):
    node = ground.start(command, name, **boot)
    node.wait_joined()
    return node


def is_fork(node):
    """A fork has the stack of its server, where a new Python has one at random."""
    stack = lambda pid: re.search(rb"-(\w+) .*\[stack\]", read_proc(pid, "maps"))[1]
    return stack(node.pids()["keeper"]) in map(stack, fork_servers(os.getpid()))


def memory_of(pid):
    pieces = []
    with open(f"/proc/{pid}/mem", "rb", 0) as memory:
        for begin, end in re.findall(rb"^(\w+)-(\w+) rw", read_proc(pid, "maps"), re.MULTILINE):
            pieces.append(os.pread(memory.fileno(), int(end, 16) - int(begin, 16), int(begin, 16)))
    return b"".join(pieces)


def files_of(pid):
    found = set()
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            found.add(os.readlink(path))
    return found - {os.devnull, "anon_inode:[pidfd]"}


@ANY_CONTAINMENT
def test_the_shared_fork_server_is_not_counted_among_a_nodes_processes(ground, servers):
    node = joined(ground, "a")

    (server,), keeper = servers(), node.pids()["keeper"]
    assert is_fork(node)
    assert command_line(keeper).endswith(" keeper")
    assert keeper in node.processes() and server not in node.processes()
    ground.provider.close()
    assert read_process_identity(server) is None


@ANY_CONTAINMENT
def test_a_nodes_secrets_and_open_files_leak_neither_to_the_process_that_forked_it_nor_to_later_nodes(
    ground, servers
):
    secret = os.urandom(12).hex()
    first = joined(ground, "a", resolved={"API_KEY": secret}, env={"API_KEY": "env:SECRET"})
    second = joined(ground, "b")

    (server,), own, other = servers(), first.pids()["keeper"], second.pids()["keeper"]
    for word in (secret, ground.swarm.ticket(first.identity).token):
        knows = [word.encode() in memory_of(pid) for pid in (own, server, other)]
        assert knows == [True, False, False]
    until(lambda: len(files_of(server)) == 1, "the server has only its own socket")
    assert not files_of(other) & (files_of(own) | files_of(server))


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_killing_or_pausing_the_process_that_forks_local_nodes_harms_neither_old_nor_new_nodes(
    ground, servers, number
):
    first = joined(ground, "a", STUBBORN + SLEEP)
    (server,) = servers()

    os.kill(server, number)
    until(lambda: re.search(rb"State:\s[TZ]", read_proc(server, "status")), "the signal arrives")

    assert is_fork(joined(ground, "b"))
    assert first.losses == []
    os.kill(first.pids()["keeper"], signal.SIGKILL)
    assert first.wait_lost() == "its keeper was ended by SIGKILL"
    assert first.processes() == []


@ANY_CONTAINMENT
def test_a_local_node_is_spawned_from_scratch_if_the_helper_that_should_fork_it_exits(
    ground, monkeypatch
):
    with monkeypatch.context() as patch:
        patch.setattr(fork_client.ForkServer, "request_fork", lambda server, *_: server.close())
        first = joined(ground, "a")

    assert [is_fork(first), is_fork(joined(ground, "b"))] == [False, True]


def test_without_ctypes_local_nodes_are_spawned_directly_instead_of_forked_from_a_helper_process(
    ground, servers, monkeypatch
):
    *options, code, name = spawning.ARGUMENTS
    code = f"import sys; sys.modules['_ctypes'] = None; {code}"
    monkeypatch.setattr(spawning, "ARGUMENTS", (*options, code, name))

    node = joined(ground, "a", STUBBORN + SLEEP)

    assert not servers()
    os.kill(node.pids()["keeper"], signal.SIGKILL)
    assert node.wait_lost() == "its keeper was ended by SIGKILL"
    assert node.processes() == []


@ANY_CONTAINMENT
def test_a_forked_node_inherits_the_reconcilers_current_umask_and_resource_limits(ground, servers):
    first = joined(ground, "a")
    limit, umask = resource.getrlimit(resource.RLIMIT_MEMLOCK), os.umask(0o027)
    try:
        ground.start("umask", "b").wait_said("0027")
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (8192, limit[1]))
        ground.start("ulimit -Sl", "c").wait_said("8")
    finally:
        os.umask(umask)
        resource.setrlimit(resource.RLIMIT_MEMLOCK, limit)
    assert (first.losses, len(servers())) == ([], 1)


@ANY_CONTAINMENT
def test_a_node_command_starts_with_no_ignored_or_blocked_signals(ground):
    before = signal.signal(signal.SIGQUIT, signal.SIG_IGN)
    try:
        node = ground.start()
    finally:
        signal.signal(signal.SIGQUIT, before)
    node.wait_command()

    masks = re.findall(rb"Sig(?:Blk|Ign):\s(\w+)", read_proc(node.pids()["command"], "status"))
    of_libc = 0b11 << 31  # Whatever has started this test may ignore them.
    assert [int(mask, 16) & ~of_libc for mask in masks] == [0, 0]


@ANY_CONTAINMENT
def test_a_command_that_cannot_be_spawned_exits_with_127_and_the_os_error(ground):
    node = ground.start(verify_commands=("cd ..; rmdir work; touch work",))

    reason = node.wait_lost()

    assert reason.startswith("exited with code 127: the command cannot be started: ")
    assert "Not a directory" in reason


AS_NOBODY = """
import os, sys, encodings.ascii
from pathlib import Path
from cluster_reconciler.executors.node.machine import read_proc
from tests.kits.process.process_kit import Ground, fork_servers
sys.frozen, os.environ["PATH"] = True, os.defpath  # This Python may be for root alone.
ground = Ground(Path(sys.argv[1]), sys.argv[2])
os.setgroups([]), os.setgid(65534), os.setuid(65534)
node = ground.start("id -u; id -g; read pid rest </proc/self/stat; echo $((pid - $$)); sleep 1000")
node.wait_said("0")
status = read_proc(node.pids()["keeper"], "status").decode()
print(*node.said, len(fork_servers(os.getpid())), int(status.split("CapPrm:")[1].split()[0], 16))
ground.close()
"""


def test_the_process_supervising_a_non_root_users_node_has_no_linux_capabilities(
    containment, repository
):
    if os.geteuid() != 0:
        pytest.skip("the other tests run as such a user")
    if shutil.which("python3", path=os.defpath) is None:
        pytest.skip("the system has no Python")
    if containment is Containment.NAMESPACE and subprocess.call(["unshare", "-U", "true"], user=1):
        pytest.skip("this machine allows no user namespace")
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # TMPDIR may be for root alone.
        os.chown(folder, 65534, 65534)
        command = [sys.executable, "-c", AS_NOBODY, folder, containment]
        said = subprocess.check_output(command, cwd=repository, text=True, timeout=DEADLINE_S)
    assert said.split() == ["65534", "65534", "0", "1", "0"]
