"""What depends on the way to a node: its link, its namespaces, the release that started it."""

import fcntl
import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from functools import partial
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest

import cluster_reconciler
from cluster_reconciler import ProcessProvider, SshProvider
from cluster_reconciler.actors.runs.control.client import sync as client_sync
from cluster_reconciler.executors.conformance.trial import SLEEP_COMMAND, Lease
from cluster_reconciler.executors.inside import Visit, VisitFailed
from cluster_reconciler.executors.node import sync
from cluster_reconciler.executors.node.exec import records
from cluster_reconciler.executors.node.exec.client import Client, Ended
from cluster_reconciler.executors.node.frames import FrameKind
from cluster_reconciler.executors.providers.process import spawning
from cluster_reconciler.executors.providers.remote.agent import link
from cluster_reconciler.executors.providers.remote.transport.channel import Fault, ReachPhase
from cluster_reconciler.messages import LifeSpec
from tests.executors.providers.exec.conftest import Node, trial_of
from tests.kits.docker.engines import IMAGE
from tests.kits.exec_streams import SLEEP, STUBBORN, all_of, read_until, sleepers
from tests.kits.releases import released_build
from tests.kits.ssh.hosts import QUICK, Lab, run
from tests.kits.ssh.pings import SILENCE_S, STEPPED_PYTHON, Pings, host_clock
from tests.kits.variants import proofs
from tests.kits.waiting import until


@pytest.fixture
def lab(tmp_path, monkeypatch):
    for name in ("HOME", "XDG_STATE_HOME", "DOCKER_CONFIG"):
        monkeypatch.setenv(name, str(tmp_path))
    with Lab(tmp_path / "lab", QUICK) as made:
        yield made


@pytest.mark.server
def test_exec_reuses_the_ssh_connection_and_a_disconnect_ends_exec_but_not_the_node(lab):
    host = lab.host()
    with trial_of(partial(SshProvider, [host.name], ssh_config=lab.config)) as trial:
        node, logins = Node(trial), host.logins()
        with node.start("echo on; exec tail -f /dev/null") as visit:
            read_until(visit, b"on")
            until(lambda: host.processes("tail"))
            assert host.logins() == logins

            host.hang_up()

            with pytest.raises(VisitFailed, match="the connection to the node has ended"):
                all_of(visit)
        until(lambda: not host.processes("tail"))
        assert host.processes("sleep") and not node.session.end_reports()


@pytest.mark.server
def test_a_large_cp_opens_its_own_ssh_connection_and_resumes_after_a_disconnect(lab, tmp_path):
    host, data = lab.host(), os.urandom(40_000_000)
    (tmp_path / "d").mkdir()
    (tmp_path / "d/model").write_bytes(data)
    with trial_of(partial(SshProvider, [host.name], ssh_config=lab.config)) as trial:
        node = Node(trial)
        for copy in partial(node.put, tmp_path / "d", "new"), partial(node.get, "new", tmp_path):
            seen, logins = [0], host.logins()

            def cut_once(size, seen=seen, logins=logins):
                if max(seen) <= 20_000_000 < size:
                    assert host.logins() == logins + 1
                    host.hang_up()
                if size:
                    seen.append(size)

            copy(cut_once)

            after = seen[next(n for n, size in enumerate(seen) if size > 20_000_000) :]
            assert host.logins() >= logins + 3 and min(after) > 5_000_000
        logins = host.logins()
        node.get("new", tmp_path)

        assert (host.logins(), node.copied.unchanged) == (logins, 1)
        assert os.listdir(tmp_path / "new") == ["model"]
        assert (tmp_path / "new/model").read_bytes() == data


@pytest.mark.server
def test_a_large_cp_reports_a_full_disk_and_leaves_no_partial_file(lab, tmp_path):
    host = lab.small_host(20)
    (tmp_path / "huge").write_bytes(b"x" * 30_000_000)
    with trial_of(partial(SshProvider, [host.name], ssh_config=lab.config)) as trial:
        node = Node(trial)

        with pytest.raises(VisitFailed, match=r"huge cannot be written: .* free space there"):
            node.put(tmp_path / "huge", ".")

        assert node.sh("ls -A") == ""


@pytest.mark.server
def test_a_large_cp_uses_the_shared_connection_if_a_second_login_fails(lab, tmp_path, monkeypatch):
    def refuse(_link):
        raise Fault(ReachPhase.LOGIN, "too many")

    host = lab.host()
    (tmp_path / "sent").write_bytes(data := os.urandom(500_000))
    with trial_of(partial(SshProvider, [host.name], ssh_config=lab.config)) as trial:
        node = Node(trial)
        monkeypatch.setattr(link.Link, "open_extra_channel", refuse)

        node.put(tmp_path / "sent", ".")
        node.get("sent", tmp_path / "back")

        assert (tmp_path / "back").read_bytes() == data and node.sh("ls -A") == "sent\n"


DETACH = f"{STUBBORN}; setsid {SLEEP} >/dev/null 2>&1 & echo $PPID"


@pytest.fixture(
    params=[
        "ssh",
        "subreaper",
    ]
)
def without_namespace(request, lab):
    """Makes providers whose commands are not ended by the kernel."""
    if request.param == "ssh":
        return partial(SshProvider, [lab.host().name], ssh_config=lab.config)
    return partial(ProcessProvider, containment="subreaper")


@pytest.mark.server
def test_an_exec_session_survives_a_crash_of_the_nodes_command_but_ends_when_the_node_is_stopped(
    without_namespace,
):
    with trial_of(without_namespace) as trial:
        node = Node(
            trial,
            f"[ -e crash ] && {SLEEP_COMMAND}; until [ -e crash ]; do sleep 0.02; done; false",
        )
        with node.start("read word; echo $word; exec sleep 900") as visit:
            node.sh(": >crash")
            until(node.session.end_reports)
            trial.stop(node.lease, 1)
            trial.wait_until_joined(trial.start(node.lease, life=LifeSpec(2)))

            visit.send(b"still\n")
            read_until(visit, b"still")

            trial.stop(node.lease, 2)
            with pytest.raises(VisitFailed, match="the node's command has ended"):
                all_of(visit)


@pytest.mark.server
def test_a_daemon_started_through_exec_ends_when_its_node_times_out_without_a_reconciler(
    without_namespace,
):
    with trial_of(partial(without_namespace, unattended=1)) as trial:
        Node(trial).sh(DETACH)
        until(sleepers)

        trial.use_new_provider(close_old=True)

        until(lambda: not sleepers())


@pytest.mark.server
def test_node_stop_kills_detached_exec_processes_after_their_supervisor_was_killed(lab):
    with trial_of(partial(ProcessProvider, containment="subreaper")) as trial:
        node = Node(trial)
        os.kill(int(node.sh(DETACH)), signal.SIGKILL)
        until(sleepers)

        trial.stop(node.lease, 1)

        assert not sleepers()


@pytest.mark.process
def test_node_stop_kills_exec_processes_whose_supervisor_dies_during_the_stop(
    tmp_path, monkeypatch
):
    key = os.urandom(8).hex()
    (tmp_path / "visits").mkdir()
    marker = {**os.environ, records.EXEC_VARIABLE: key}
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env=marker) as orphan:
        until(lambda: records.pids_by_marked_folder([key], records.EXEC_VARIABLE))
        with (tmp_path / "visits" / key).open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
            clock = SimpleNamespace(monotonic=lambda: 0.0, sleep=lambda _: lock.close())
            monkeypatch.setattr(records, "time", clock)

            records.stop_exec_commands(str(tmp_path), is_removed=True)

    assert orphan.returncode == -signal.SIGKILL


def test_sigterm_during_a_send_does_not_corrupt_the_messages_to_an_exec_client(
    monkeypatch,
):
    class Interrupted(socket.socket):
        def sendall(self, *given):
            super().sendall(*given)
            if b"whole" in given[0]:
                client.abort_on_signal(signal.SIGTERM, None)

    for name in ("signal", "setitimer"):  # Those of pytest must stay.
        monkeypatch.setattr(signal, name, lambda *_: None)
    ours, theirs = socket.socketpair()
    with Visit(theirs) as visit:
        with Interrupted(fileno=ours.detach()) as connection:
            client = Client(connection)
            with pytest.raises(Ended):
                client.send(FrameKind.DATA, b"whole")
            client.fail("why")
        monkeypatch.undo()

        assert next(visit.output()) == (False, b"whole")
        with pytest.raises(VisitFailed, match="why"):
            all_of(visit)


def stepped_trial(lab, host):
    """Return a trial on a host that follows its `host_clock`."""
    return trial_of(partial(SshProvider, [host.name], ssh_config=lab.config, python=STEPPED_PYTHON))


def bytes_on(cable):
    """Return the bytes that the network interface has carried in both directions."""
    counters = Path("/proc/net/dev").read_text().partition(f"{cable}:")[2].split()
    return int(counters[0]) + int(counters[8])


@pytest.mark.server
@pytest.mark.parametrize("way", ["tar", *proofs("tree")])
def test_cp_saturating_a_slow_connection_does_not_trigger_the_ping_timeout(
    lab, tmp_path, monkeypatch, way
):
    # Time is counted in bytes on the cable, so none passes while a slow machine stalls the copy.
    def note_and_take(connection, message):
        heard_at.append(SILENCE_S * bytes_on(host.cable) // bytes_per_timeout)
        clock.advance(heard_at[-1] - heard_at[-2])
        take(connection, message)

    Pings(monkeypatch)
    host, data = lab.isolated_host(), os.urandom(2_000_000)
    clock, take = host_clock(host), link.Link._handle_message
    bytes_per_timeout = 750_000
    (tmp_path / "sent").write_bytes(data)
    with stepped_trial(lab, host) as trial, monkeypatch.context() as during_copy:
        node, logins = Node(trial), host.logins()
        slow = ["root", "tbf", "rate", "2mbit", "burst", "32k", "latency", "200ms"]
        run("tc", "qdisc", "add", "dev", host.cable, *slow)
        run(*host._prefix[:4], "tc", "qdisc", "add", "dev", "eth0", *slow)
        heard_at = [SILENCE_S * bytes_on(host.cable) // bytes_per_timeout]
        during_copy.setattr(link.Link, "_handle_message", note_and_take)

        node.takes_only_tar = way == "tar"
        node.put(tmp_path / "sent", "there")
        node.get("there", tmp_path / "back")

        assert (tmp_path / "back").read_bytes() == data
        until(lambda: heard_at[-1] - heard_at[0] > 5 * SILENCE_S, "the host is heard again")
        assert max(later - earlier for earlier, later in pairwise(heard_at)) < SILENCE_S
        own_connections = 0 if way == "tar" else 2
        assert host.logins() == logins + own_connections and not node.session.end_reports()


def await_read_by_receiver(folder):
    """Wait until the process that has a file open below `folder` has read more input."""

    def receiver():
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if any(folder in file.readlink().parents for file in (process / "fd").iterdir()):
                    return process
        return None

    counters = until(receiver, "the node receives the copy") / "io"
    before = counters.read_text().splitlines()[0]
    until(lambda: counters.read_text().splitlines()[0] != before, "a heartbeat arrives")


@pytest.mark.server
def test_cp_survives_a_local_read_slower_than_the_ping_timeout(lab, tmp_path, monkeypatch):
    def read_slowly(*given):
        for _ in range(8):
            clock.advance(SILENCE_S / 4)
            pings.await_answers(host)
            await_read_by_receiver(work)
        return read(*given)

    host, read = lab.host(), sync.Sender.read
    pings, clock = Pings(monkeypatch), host_clock(host)
    monkeypatch.setattr(client_sync, "BEAT_S", 0.1)
    monkeypatch.setattr(client_sync, "RECONNECT_S", 0)
    monkeypatch.setattr(sync.Sender, "read", read_slowly)
    (tmp_path / "sent").write_bytes(os.urandom(500_000))
    with stepped_trial(lab, host) as trial:
        node = Node(trial)
        work = Path(node.sh("pwd -P").strip())

        assert node.put(tmp_path / "sent", ".") == (1, 500_000)


@pytest.mark.process
@pytest.mark.parametrize("user", [(), spawning._USER], ids=["as root", "as any user"])
def test_exec_runs_in_the_namespaces_of_its_node(user, tmp_path, monkeypatch):
    prefix = (*spawning.unshare_command()[:-1], *user, "--")
    monkeypatch.setattr(spawning, "_namespace_prefix", lambda _containment: prefix)
    show = "readlink /proc/self/ns/pid /proc/self/ns/mnt /proc/self/ns/user"
    with trial_of(partial(ProcessProvider, tmp_path)) as trial:
        node = Node(trial, verify_commands=(f"{show} >own",))

        assert node.sh(show) == node.sh("cat own")
        assert os.readlink("/proc/self/ns/pid") not in node.sh(show)


_EARLIER = """
import os, sys, cluster_reconciler
from cluster_reconciler.executors.conformance.trial import Subject, Trial
trial = Trial(Subject(lambda: getattr(cluster_reconciler, {kind!r})(**{settings!r})))
trial.run, trial.word = {run}, {word!r}
lease = trial.create(boot=trial.boot_spec_or_skip({command!r}))
trial.wait_until_joined(trial.start(lease, {{"TOKEN": "old"}}))
trial.provider.close()
"""


@pytest.mark.server
@pytest.mark.parametrize("name", ["ProcessProvider", "SshProvider", "DockerProvider"])
def test_exec_and_cp_work_on_a_node_started_by_the_last_release(name, lab, engine, tmp_path):
    settings = {"unattended": 60} | {
        "SshProvider": {"hosts": [lab.host().name], "ssh_config": str(lab.config)},
        "DockerProvider": {"host": engine.host, "image": IMAGE, "network": "host"},
    }.get(name, {})
    command = "echo $$ >>pids; exec sleep 900"
    with trial_of(partial(getattr(cluster_reconciler, name), **settings)) as trial:
        given = {"kind": name, "settings": settings, "run": trial.run, "word": trial.word}
        program = _EARLIER.format(**given, command=command)
        old = released_build()
        subprocess.run([sys.executable, "-c", program], cwd=old, check=True)
        [listed] = trial.listed_leases(identity := trial.identity())
        node = Node.__new__(Node)
        node.trial, node.lease = (
            trial,
            Lease(identity, listed.lease, trial.boot_spec_or_skip(command)),
        )
        trial.take_over(node.lease)
        trial.listed_leases(identity)
        trial.wait_until_joined(trial.start(node.lease, {"TOKEN": "old"}))

        node.get("pids", tmp_path)

        [pid] = (tmp_path / "pids").read_text().split()
        assert node.sh(f'kill -0 {pid} && echo "$TOKEN"') == "old\n"
