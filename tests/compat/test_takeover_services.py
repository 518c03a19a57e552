"""A service of 0.11.0 without update keys keeps its replicas at a takeover, and then rolls."""

import signal

import pytest

from tests.compat.runs import Place, until
from tests.kits.releases import released_build

pytestmark = [pytest.mark.process, pytest.mark.real_start]

SERVER = """
echo "$CLUSTER_RECONCILER_NODE VERSION" >>@PLACE@/started
echo listening
exec sleep 300
"""
SERVICE = """
name = "api"
generation = 1
unattended = "1h"
[groups.w]
count = 3
copy = "app"
command = "sh serve.sh"
ready.output = "listening"
"""
KEYS = {"plain": "", "inputs": 'inputs.model = "model.bin"\nenv.MODE = "plain-env:MODE"\n'}


@pytest.mark.parametrize("keys", KEYS)
def test_a_takeover_restarts_no_replica_and_the_next_update_rolls(tmp_path, keys):
    with Place(tmp_path / "project") as place:
        # given a service that 0.11.0 has started
        place.env["MODE"] = "fast"
        place.write("cluster.toml", SERVICE + KEYS[keys])
        place.write("app/serve.sh", SERVER.replace("VERSION", "old"))
        place.write("model.bin", "weights")
        place.ask("up -d", build=place.use_release("eccc0e8e"))
        place.kill(place.one("status", "status"), signal.SIGKILL)

        # when the installed build takes over
        place.ask("up -d")

        # then nothing looks edited
        assert not place.one("apply --dry-run", "plan")["changed"]
        place.ask("apply --yes")
        status = place.one("status", "status")
        assert [node["restarts"] for node in status["nodes"]] == [0, 0, 0]
        assert (status["generation"], status["warnings"]) == (1, [])
        assert sorted(place.lines("started")) == ["w-0 old", "w-1 old", "w-2 old"]

        # when code is applied that crashes
        place.write("app/serve.sh", SERVER.replace("VERSION", "new").replace("300", "1"))
        place.ask("apply --yes", code=4)
        until(lambda: place.lines("started").count("w-0 new") > 1, "a restart of the new version")

        # then it reaches only one replica
        assert {*place.lines("started")[3:]} == {"w-0 new"}


PROGRAM = """
import os, time
from datetime import timedelta
from pathlib import Path
from cluster_reconciler import Cluster, ClusterShape, Group, ProcessProvider
from cluster_reconciler.messages import BootSpec, RunNodeGroupSpec

command = "echo $CLUSTER_RECONCILER_NODE >>@PLACE@/started; exec sleep 300"
boot = BootSpec(start_swactor_command=command)
shape = ClusterShape(7, 1, [@GROUP@])
providers = [ProcessProvider(unattended=timedelta(hours=1))]
is_first = not os.path.exists("store.json")
cluster = Cluster.start(shape, providers=providers, store=Path("store.json"))
cluster.wait_converged(100)
cluster.update_desired(shape)
if is_first:
    while not any('"ready":true' in f.read_text() for f in Path().glob("store.json*") if f.is_file()):
        time.sleep(0.1)
    os._exit(0)
print(cluster.shape.generation, cluster.shape.groups[0].rolls_by_default)
cluster.drain()
"""


@pytest.mark.parametrize(
    ("group", "rolls"),
    [
        ('RunNodeGroupSpec(7, "w", "w", 1, "process", boot=boot)', False),
        ('Group("w", command=command, restart="always")', True),
    ],
    ids=["hand-built", "Group"],
)
def test_a_program_takes_over_at_its_generation_with_its_own_default(tmp_path, group, rolls):
    with Place(tmp_path / "project") as place:
        place.write("main.py", PROGRAM.replace("@GROUP@", group))
        place.python("main.py", build=released_build("eccc0e8e"))

        assert place.python("main.py").split() == ["1", str(rolls)]
        assert place.lines("started") == ["w-0"]
