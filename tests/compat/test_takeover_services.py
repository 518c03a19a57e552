"""A service of 0.11.0 without update keys keeps its replicas at a takeover, and then rolls."""

import signal

import pytest

from tests.compat.runs import Place, until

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
        # given a service that the last release has started
        place.env["MODE"] = "fast"
        place.write("cluster.toml", SERVICE + KEYS[keys])
        place.write("app/serve.sh", SERVER.replace("VERSION", "old"))
        place.write("model.bin", "weights")
        place.ask("up -d", build=place.use_release())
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
