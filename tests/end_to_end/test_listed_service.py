"""A service on two providers of local nodes."""

from pathlib import Path

import pytest

from tests.kits.control.jobs import starts
from tests.kits.waiting import until

pytestmark = pytest.mark.process


def write(provider):
    Path("cluster.toml").write_text(
        "name = 'job'\nretry.stable_after = '1s'\n"
        "[providers.a]\nkind = 'process'\nenv.AT = 'a'\n"
        "[providers.b]\nkind = 'process'\nenv.AT = 'b'\n"
        f"[groups.w]\ncount = 2\nprovider = {provider}\n"
        f"command = 'echo $AT >> {Path.cwd()}/witness; exec sleep 1000'\n"
    )


def places(user):
    nodes = user.json("status")["nodes"]
    return sorted(node["provider"] for node in nodes if node["state"] == "running")


def test_workers_outlast_a_killed_reconciler_and_return_to_the_first_entry(user):
    write("[{ name = 'a', parallel = 1 }, { name = 'b', stay = '1s' }]")
    user("up -d")
    commands = user.commands(2)
    assert "a node" in user("status")

    user.kill()
    user("up -d")
    assert (places(user), user.commands(2)) == (["a", "b"], commands)

    write("[{ name = 'a', parallel = 2 }, { name = 'b', stay = '1s' }]")
    user("apply --yes")
    until(lambda: len(starts()) == 3)
    user("wait")
    assert (places(user), starts()) == (["a", "a"], ["a", "a", "b"])

    user("down")
    assert not user.processes()


def test_scale_warns_if_the_listed_providers_allow_fewer_nodes(user):
    write("[{ name = 'a', parallel = 1 }, { name = 'b', parallel = 1 }]")
    user("up -d")
    warning = "w: the listed providers allow only 2 of 3 nodes"

    assert user("scale w=3 --no-wait").count(warning) == 1

    assert warning in user("events")
    assert "allow only" not in user("scale w=2")
    user("down")
