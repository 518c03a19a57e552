"""One job file on five kinds.  Only the provider's table differs."""

import os
import random
import subprocess
from contextlib import ExitStack

import pytest

from tests.kits.docker.engines import own_engine
from tests.kits.schedulers.alice import CLUSTERS, PROGRAM, alice_on
from tests.kits.schedulers.box import UID
from tests.kits.schedulers.kubernetes_cluster import IMAGE, python_files
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.trees import as_rsync_brings, described, random_tree
from tests.proofs.scheduler_kills import kills_on

pytestmark = [pytest.mark.server, pytest.mark.real_start]


JOB = """
name = "sum"

[groups.rank]
provider = "cluster"
count = 3
together = true
copy = "code"
setup = "echo $((CLUSTER_RECONCILER_INDEX + 1)) >share"
command = "python3 rank.py"
restart = "on-failure"
retries = 1
outputs = ["total"]
"""
RANK = """
import os, socket, time
rank, place = int(os.environ["RANK"]), (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
share = open("share", "rb").read()
if rank == 1 and not os.path.exists("crashed"):
    open("crashed", "w")
    raise SystemExit("the first try fails")
if rank == 0:
    server = socket.create_server(place)
    others = [server.accept()[0] for _ in range(int(os.environ["WORLD_SIZE"]) - 1)]
    total = b"%d" % (int(share) + sum(int(one.recv(9)) for one in others))
    for one in others:
        one.sendall(total)
else:
    while (link := socket.socket()).connect_ex(place):
        time.sleep(0.05)
    link.sendall(share)
    total = link.recv(9)
open("total", "wb").write(total)
"""
ROUND_TRIP = """
[groups.trip]
provider = "cluster"
copy = "app"
inputs = { data = "data" }
command = "python3 move.py"
restart = "never"
outputs = ["out"]
"""
MOVE = "import os; os.mkdir('out'); os.rename('code', 'out/code'); os.rename('data', 'out/data')"
TREES = {"code": "app/code", "data": "data"}


def write_trees(folder):
    for seed, path in enumerate(TREES.values()):
        random_tree(folder / path, random.Random(seed))
    (folder / "app/move.py").write_text(MOVE)


def assert_trees_are_back(folder, tmp_path, *, is_container=False):
    def seen(tree):
        """An engine's archives have whole seconds and no holes."""
        return {
            path: (its[0], its[1] // 10**9, *its[2::2])
            if is_container and type(its) is tuple
            else its
            for path, its in tree.items()
        }

    for name, path in TREES.items():
        expected = as_rsync_brings(folder / path, tmp_path / f"rsync-{name}")
        assert seen(described(folder / "outputs/trip-0/out" / name)) == seen(expected)


def write_code(folder):
    (folder / "code").mkdir()
    (folder / "code/rank.py").write_text(RANK)


def totals(folder):
    return [(folder / f"outputs/rank-{rank}/total").read_text() for rank in range(3)]


@pytest.fixture(params=["process", "ssh", "docker"])
def table(request, tmp_path, monkeypatch):
    with ExitStack() as stack:
        text = f"kind = '{request.param}'\n"
        if request.param == "ssh":
            lab = stack.enter_context(Lab(tmp_path / "lab", QUICK))
            text += f"hosts = {[lab.host().name for _ in range(3)]}\nssh_config = '{lab.config}'"
        if request.param == "docker":
            monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
            engine = stack.enter_context(own_engine())
            engine.add_image(IMAGE, python_files())
            text += f"host = '{engine.host}'\nimage = '{IMAGE}'\nnetwork = 'host'"
        yield text


def test_each_provider_without_a_scheduler_can_run_a_gang_and_fetch_uploaded_files_intact(
    table, tmp_path
):
    write_code(tmp_path)
    write_trees(tmp_path)
    (tmp_path / "cluster.toml").write_text(f"{JOB}{ROUND_TRIP}\n[providers.cluster]\n{table}")

    done = subprocess.run([PROGRAM, "up"], cwd=tmp_path, stdin=subprocess.DEVNULL, check=False)

    assert done.returncode == 0 and totals(tmp_path) == ["6"] * 3
    assert_trees_are_back(tmp_path, tmp_path, is_container="docker" in table.splitlines()[0])


@pytest.mark.parametrize("kind", CLUSTERS)
def test_a_non_root_user_can_run_a_gang_and_fetch_uploaded_files_intact_on_each_scheduler(
    kind, tmp_path
):
    with alice_on(kind, tmp_path) as alice:
        write_code(alice.folder)
        write_trees(alice.folder)
        for path in alice.folder.rglob("*"):
            os.lchown(path, UID, UID)
        alice.write(JOB + ROUND_TRIP)

        alice("up")

        assert totals(alice.folder) == ["6"] * 3 and not alice.left()
        assert_trees_are_back(alice.folder, tmp_path)


@pytest.mark.proof
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", CLUSTERS)
def test_each_job_runs_exactly_once_although_the_reconciler_is_killed_thirty_times(kind, tmp_path):
    with alice_on(kind, tmp_path) as alice:
        assert not kills_on(alice, 30)
