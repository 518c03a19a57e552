"""A stored service with outputs and no `restart` stays a service until it is edited.

0.12.0 stores such a group for a run that it has taken over.  In a new run, the group is a job.
"""

import json
import os
import signal

import pytest

from tests.compat.runs import Place, until
from tests.kits.releases import released_build

pytestmark = [pytest.mark.process, pytest.mark.real_start]

COMMAND = "echo first >> @PLACE@/ran; echo > log; until [ -e @PLACE@/ends ]; do sleep 0.1; done"
SHAPE = f'name = "old"\nunattended = "1h"\n[groups.w]\ncommand = "{COMMAND}"\noutputs = ["log"]\n'
AS_SERVICE = 'restart = "always"\n'
GROUP = f'Group("w", command="{COMMAND}", outputs=["log"], @KEYS@)'
PROGRAM = f"""
import os, time
from datetime import timedelta
from pathlib import Path
from cluster_reconciler import Cluster, ClusterShape, Group, load_shape
from cluster_reconciler.executors.providers.process import ProcessProvider

shape, store = ClusterShape(groups=[{GROUP}]), Path("store.json")
providers = [ProcessProvider(unattended=timedelta(hours=1))]
cluster = @START@
cluster.wait_converged(100)
cluster.update_desired(shape)
cluster.wait_converged(100)
print(cluster.shape.groups[0].boot.lifecycle.restart, flush=True)
if not os.path.exists("leaves"):
    cluster.drain()
else:
    while not any('"ready":true' in f.read_text() for f in Path().rglob("store.json") if f.is_file()):
        time.sleep(0.1)
os._exit(0)
"""


@pytest.fixture
def place(tmp_path):
    with Place(tmp_path) as place:
        yield place


def start_kept_service(place):
    """Let the last release store the group as a service whose `restart` is a default."""
    place.write("cluster.toml", SHAPE + AS_SERVICE)
    place.ask("up -d", build=released_build())
    kill_the_reconciler(place)
    [path] = place.state.glob("runs/*/run.json")
    record = json.loads(path.read_text())
    record["files"][record["file"]]["default_kinds"] = ["w"]
    path.write_text(json.dumps(record))
    place.write("cluster.toml", SHAPE)


def kill_the_reconciler(place):
    until(lambda: place.one("status old", "status")["run"]["running"], "the node")
    until(lambda: place.lines("ran"), "its command")
    os.kill(place.one("status old", "status")["run"]["pid"], signal.SIGTERM)
    until(lambda: place.one("ps", "runs")["runs"][0]["pid"] is None, "the reconciler's end")


def restart_in(place):
    """Return the group's `restart`, as the shape file is read now."""
    program = "from cluster_reconciler import load_shape as f; print(f('cluster.toml').shape.groups[0].boot.lifecycle.restart)"
    return place.python("-c", program).strip()


def test_a_service_goes_on_through_takeovers_and_becomes_a_job_when_it_is_edited(place):
    start_kept_service(place)
    place.ask("up -d")
    assert not place.one("apply --dry-run", "plan")["changed"]
    kill_the_reconciler(place)
    place.ask("up -d")
    assert not place.one("apply --dry-run", "plan")["changed"]
    place.write("cluster.toml", SHAPE + '[groups.other]\ncommand = "exec sleep 600"\n')
    place.ask("apply --yes")
    assert (place.lines("ran"), restart_in(place)) == (["first"], "always")

    place.edit("echo first", "echo second")
    place.ask("apply --yes --keep")
    until(lambda: len(place.lines("ran")) == 2, "the edited command")
    place.write("ends", "")

    assert place.one("wait", "status")["run"]["succeeded"] == 1
    assert place.lines("ran") == ["first", "second"]


def test_the_next_run_of_the_same_file_has_a_job(place):
    start_kept_service(place)
    assert restart_in(place) == "always"

    place.ask("down")

    assert restart_in(place) == "on-failure"


def test_removing_an_explicit_restart_is_an_edit(place):
    place.write("cluster.toml", SHAPE + AS_SERVICE)
    place.ask("up -d")

    place.write("cluster.toml", SHAPE)

    assert restart_in(place) == "on-failure"


@pytest.mark.parametrize(
    "start",
    [
        "Cluster.start(shape, providers=providers, store=store)",
        'Cluster.start(shape, providers=providers, serve="old", resume=True)',
        'Cluster.start((shape := load_shape("cluster.toml").shape), providers=providers, store=store)',
        'Cluster.from_file("cluster.toml", store=store); shape = load_shape("cluster.toml").shape',
    ],
)
def test_a_program_takes_its_service_over(place, start):
    program = PROGRAM.replace("@START@", start)
    place.write("cluster.toml", SHAPE + AS_SERVICE)
    place.write("program.py", program.replace("@KEYS@", AS_SERVICE))
    place.write("leaves", "")
    assert place.python("program.py", build=released_build()) == "always\n"
    until(lambda: place.lines("ran"), "the command")
    (place.path / "leaves").unlink()
    place.write("cluster.toml", SHAPE)
    place.write("program.py", program.replace("@KEYS@", ""))

    assert place.python("program.py") == "always\n"

    assert place.lines("ran") == ["first"]
