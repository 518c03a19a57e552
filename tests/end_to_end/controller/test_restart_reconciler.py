"""`restart --reconciler` replaces the reconciler on the controller."""

import json

import pytest

from tests.kits.waiting import until

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

SWEEP = """
name = "growing"
controller = "h0"
[groups.t]
matrix.x = [0, 1]
provider = [{ name = "process", parallel = 1 }]
copy = "."
command = "echo began; echo $x ${#TOKEN} >where; [ $x = 1 ] || sleep 300"
restart = "never"
outputs = ["where"]
"""
LAB = '[providers.lab]\nkind = "process"\nenv.TOKEN = "env:LAB_TOKEN"\n'


def test_a_sweep_on_a_controller_gets_a_provider_with_a_new_table_and_its_secret(laptop):
    def status():
        return json.loads(laptop("status", "--json").stdout)

    laptop.write("cluster.toml", SWEEP)
    laptop("up", "-d")
    old = status()

    laptop.write("cluster.toml", SWEEP + "nonsense = 1")
    assert "nonsense" in laptop("restart", "--reconciler", code=2).said
    laptop.env["LAB_TOKEN"] = "a-very-private-word"
    laptop.write("cluster.toml", SWEEP.replace("1 }]", '1 }, "lab"]') + LAB)
    laptop.write("edited.py", "")
    assert "add only the provider's table" in laptop("restart", "--reconciler", code=2).said
    laptop.write("cluster.toml", SWEEP + LAB)
    laptop("restart", "--reconciler")
    laptop.write("cluster.toml", SWEEP.replace("1 }]", '1 }, "lab"]') + LAB)
    laptop("apply", "--no-restart", "--yes")

    until(lambda: status()["run"]["succeeded"] == 1)
    new = status()
    assert new["run"]["pid"] != old["run"]["pid"]
    assert new["nodes"][0]["state"] == "running"
    assert laptop("logs", "--all", "t-0").stdout.count("began") == 1
    laptop("down")
    assert laptop.outputs("where")["t-1"] == "1 19"
