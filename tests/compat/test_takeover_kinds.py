"""A group with outputs and no `restart` was a service in 0.11.0, and stays one until it is edited."""

import os
import signal

import pytest

from tests.compat.runs import Place, until
from tests.kits.releases import released_build

pytestmark = [pytest.mark.process, pytest.mark.real_start]

COMMAND = "echo first >> @PLACE@/ran; echo > log; until [ -e @PLACE@/ends ]; do sleep 0.1; done"
SHAPE = f'name = "old"\nunattended = "1h"\n[groups.w]\ncommand = "{COMMAND}"\noutputs = ["log"]\n'
GROUP = f'Group("w", command="{COMMAND}", outputs=["log"])'
UP = f"""
from cluster_reconciler import Group, up
up({{"groups": [{GROUP}], "unattended": "1h"}}, name="old")
"""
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
        place.write("cluster.toml", SHAPE)
        yield place


@pytest.fixture
def old():
    return released_build("eccc0e8e")


def kill_the_reconciler(place):
    until(lambda: place.one("status old", "status")["run"]["running"], "the node")
    until(lambda: place.lines("ran"), "its command")
    os.kill(place.one("status old", "status")["run"]["pid"], signal.SIGTERM)
    until(lambda: place.one("ps", "runs")["runs"][0]["pid"] is None, "the reconciler's end")


def restart_in(place):
    """Return the group's `restart`, as the shape file is read now."""
    program = "from cluster_reconciler import load_shape as f; print(f('cluster.toml').shape.groups[0].boot.lifecycle.restart)"
    return place.python("-c", program).strip()


def test_a_service_goes_on_through_takeovers_and_becomes_a_job_when_it_is_edited(place, old):
    place.ask("up -d", build=old)
    for _ in range(2):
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


def test_the_next_run_of_the_same_file_has_a_job(place, old):
    place.ask("up -d", build=old)
    assert restart_in(place) == "always"

    place.ask("down")

    assert restart_in(place) == "on-failure"


def test_removing_an_explicit_restart_is_an_edit(place):
    place.write("cluster.toml", SHAPE + 'restart = "always"\n')
    place.ask("up -d")

    place.write("cluster.toml", SHAPE)

    assert restart_in(place) == "on-failure"


def test_a_script_that_calls_up_again_restarts_nothing(place, old):
    (place.path / "cluster.toml").unlink()
    place.write("script.py", UP)
    place.python("script.py", build=old)
    kill_the_reconciler(place)

    place.python("script.py")

    until(lambda: place.one("status old", "status")["run"]["running"], "the node")
    assert place.one("status old", "status")["run"]["jobs"] == 0
    assert place.lines("ran") == ["first"]
    place.ask("down old")


@pytest.mark.parametrize(
    "start",
    [
        "Cluster.start(shape, providers=providers, store=store)",
        'Cluster.start(shape, providers=providers, serve="old", resume=True)',
        'Cluster.start((shape := load_shape("cluster.toml").shape), providers=providers, store=store)',
        'Cluster.from_file("cluster.toml", store=store); shape = load_shape("cluster.toml").shape',
    ],
)
def test_a_program_takes_its_service_over(place, old, start):
    place.write("program.py", PROGRAM.replace("@START@", start))
    place.write("leaves", "")
    assert place.python("program.py", build=old) == "always\n"
    until(lambda: place.lines("ran"), "the command")
    (place.path / "leaves").unlink()

    assert place.python("program.py") == "always\n"

    assert place.lines("ran") == ["first"]
