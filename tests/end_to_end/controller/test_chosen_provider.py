"""One shape file serves the laptop, an SSH host and a controller."""

import json

import pytest

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

SWEEP = """
name = "sweep"
[providers.process]
env.PLACE = "laptop"
[providers.lab]
%s
setup = "echo ready >prepared"
env = { PLACE = "lab", TOKEN = "env:LAB_TOKEN" }
[groups.t]
matrix.x = [1, 2]
copy = "."
command = "echo $TOKEN && echo $PLACE $(cat prepared) >where && [ $PLACE$x != laptop2 ]"
restart = "never"
outputs = ["where"]
"""
SECRET = "a-very-private-word"


def test_a_sweep_from_the_laptop_is_resumed_in_the_lab_without_repeats_or_stale_results(laptop):
    text = SWEEP % f'kind = "ssh"\nhosts = ["h0"]\nssh_config = "{laptop.lab.config}"'
    laptop.write("cluster.toml", text)
    assert "LAB_TOKEN" not in laptop("up", code=5).said

    said = laptop("up", "--resume", "--provider", "lab", "--logs", LAB_TOKEN=SECRET).said

    assert laptop.outputs("where") == {"t-0": "laptop", "t-1": "lab ready"}
    assert SECRET not in said
    assert "stale" not in (said + laptop("results").said).replace(str(laptop.project), "")
    laptop.write("cluster.toml", text.replace('"lab"', '"moon"'))
    plan = laptop("plan", "--stale", "--json")
    assert [job["state"] for job in json.loads(plan.stdout)["jobs"]] == ["done", "stale"]
    assert "the last start had --provider lab" in plan.stderr


def test_a_controller_gets_the_provider_of_up_and_run_and_keeps_it_for_apply(laptop):
    text = 'controller = "h0"' + SWEEP % 'kind = "process"'
    laptop.env["LAB_TOKEN"] = SECRET
    laptop.write("cluster.toml", text.replace("[1, 2]", "[1]"))
    laptop("up", "-d", "--keep", "--provider", "lab")

    laptop.write("cluster.toml", text)
    laptop("apply", "--yes")
    laptop("wait")
    laptop("down")

    assert laptop.outputs("where") == {"t-0": "lab ready", "t-1": "lab ready"}
    assert "fault" not in laptop("results").said
    assert "ready" in laptop("run", "-H", "h0", "--provider", "lab", "cat", "prepared").stdout


@pytest.mark.proof
def test_a_controller_runs_a_list_with_the_secrets_of_each_entry(laptop):
    entries = 'provider = [{ name = "process", parallel = 1 }, "lab"]'
    text = 'controller = "h0"' + SWEEP % 'kind = "process"' + entries
    laptop.env["LAB_TOKEN"] = SECRET
    laptop.write("cluster.toml", text)

    laptop("up", "-d", "--keep")
    laptop("wait")
    logs = laptop("logs", "t-1").said
    laptop("down")

    assert laptop.outputs("where") == {"t-0": "laptop", "t-1": "lab ready"}
    assert SECRET not in logs
