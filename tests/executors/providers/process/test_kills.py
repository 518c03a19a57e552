"""A program with unattended nodes is killed at random moments while they come and go."""

import random
import signal
import subprocess
import sys
import time
from collections import Counter

import pytest

from cluster_reconciler import ProcessProvider
from cluster_reconciler.executors.conformance import ProviderLaws, Subject
from cluster_reconciler.executors.node.machine import pids_by_marked_folder
from cluster_reconciler.executors.providers.process.leases import LeaseDirectories
from cluster_reconciler.executors.providers.process.processes import kill_processes_of_nodes
from cluster_reconciler.messages import AttemptIdentity
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.process


PROGRAM = """
import itertools, os, sys, time
from pathlib import Path
from cluster_reconciler.executors.providers.process import reader, session
from tests.kits.process.process_kit import Ground, until
home, mode = Path(sys.argv[1]), sys.argv[4]
if mode == "stay":
    reader.BEAT_SECONDS = session.BEAT_SECONDS = 0.1
ground, attempts = Ground(home / "state", sys.argv[2], 60), itertools.count(int(sys.argv[3]))
log = os.open(home / "log", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
def note(what, name, attempt):
    os.write(log, f"{what} {name} {attempt}\\n".encode())
def keep(name, attempt):
    note("made", name, attempt)
    say = lambda what: f"echo {what} {name} {attempt} >> {home}/log"
    node = ground.start(
        f"exec 9> {home}/{name}; flock -n 9 || {say('doubled')}; {say('began')}; "
        "trap 'sleep 0.03; exit' TERM; sleep 1000 & wait", name, attempt)
    until(lambda: node.joined.is_set() or node.losses, "a join or a loss")
    return replace(node, "lost") if node.losses else node
def replace(node, why):
    note(why, node.identity.node, node.identity.attempt)
    assert ground.destroy(node)
    return keep(node.identity.node, next(attempts))
print(flush=True)
lock, nodes = ground.provider.lock_run(7), {}
for lease in ground.provider.list_leases(7):
    name, attempt = lease.identity.node, lease.identity.attempt
    is_live = lease.state == "live"
    nodes[name] = keep(name, attempt) if is_live else replace(ground.node(name, attempt), "lost")
for name in ("steady-0", "steady-1", "changing-0"):
    nodes[name] = nodes.get(name) or keep(name, next(attempts))
while mode == "change":
    nodes[name] = replace(nodes[name], "unwanted")
print(flush=True)
sys.stdin.read()
assert all(not node.losses and ground.destroy(node) for node in nodes.values())
"""


@pytest.fixture
def start(tmp_path, containment, repository):
    def start(number, mode):
        command = [sys.executable, "-c", PROGRAM, tmp_path, containment, f"{number + 1}000", mode]
        pipe = subprocess.PIPE
        program = subprocess.Popen(command, stdin=pipe, stdout=pipe, cwd=repository)
        assert program.stdout.readline()
        return program

    yield start
    kill_processes_of_nodes(folders(tmp_path), 5)


def noted(home, what):
    lines = map(str.split, (home / "log").read_text().splitlines())
    return Counter((name, int(attempt)) for word, name, attempt in lines if word == what)


def folders(home):
    leases = LeaseDirectories(home / "state")
    return [str(leases.path(AttemptIdentity(7, *one))) for one in noted(home, "made")]


@pytest.mark.parametrize("kills", [2, pytest.param(50, marks=pytest.mark.proof)])
def test_killing_the_reconciler_at_random_times_leaves_no_node_duplicated_restarted_or_leaked(
    tmp_path, start, kills
):
    for number in range(kills):
        with start(number, "change") as program:
            time.sleep(random.uniform(0, 0.6))
            program.kill()
            program.communicate(timeout=DEADLINE_S)  # No keeper holds its pipes.
            assert program.returncode == -signal.SIGKILL

    with start(kills, "end") as program:
        program.communicate(timeout=DEADLINE_S)

    began, lost = noted(tmp_path, "began"), noted(tmp_path, "lost")
    assert program.returncode == 0
    assert not noted(tmp_path, "doubled")
    assert set(began.values()) == {1}
    assert not (lost.keys() & began.keys()) - noted(tmp_path, "unwanted").keys()
    assert not pids_by_marked_folder(folders(tmp_path))
    assert not (tmp_path / "state" / "run-7").exists()


@pytest.mark.proof
def test_a_reconciler_paused_for_many_heartbeats_keeps_its_nodes(start):
    with start(0, "stay") as program:
        assert program.stdout.readline()
        for number, seconds in ((signal.SIGSTOP, 7), (signal.SIGCONT, 7)):
            program.send_signal(number)
            time.sleep(seconds)
        program.communicate(timeout=DEADLINE_S)
    assert program.returncode == 0


@pytest.mark.proof
class TestUnattended(ProviderLaws):
    @pytest.fixture
    def subject(self, tmp_path, containment):
        settings = {"join_after": 0.02, "containment": containment, "unattended": 60}
        return Subject(lambda: ProcessProvider(tmp_path, **settings), time_limit=30, quiet_time=0.2)
