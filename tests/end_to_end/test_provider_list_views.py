"""Every view says where the tasks of a list ran: live, after a kill, and from the records alone."""

import os
import shutil

import pytest

from tests.kits.control.customer import Customer
from tests.kits.waiting import until

pytestmark = pytest.mark.process

SHAPE = """name = "job"
budget = { total = 100 }
[providers.shop]
kind = "shop_kind:Shop"
folder = "FOLDER"
state_dir = "FOLDER/nodes"
[groups.t]
matrix = { n = [0, 1, 2, 3] }
provider = [{ name = "process", parallel = 1 }, { name = "shop", parallel = 1 }]
command = "echo $n >out; [ $n = 1 ] || exec sleep 300"
restart = "never"
outputs = ["out"]
"""
STATES = ["running", "succeeded", "running", "queued"]


def check_views(user, state_of_entries, code=0):
    status = user.json("status", code)
    [group] = status["groups"]
    assert [node["provider"] for node in status["nodes"]] == ["process", "shop", "shop", ""]
    assert group["provider"] == "process"
    entries = [(entry["provider"], entry["state"]) for entry in group["providers"]]
    assert entries == [("process", state_of_entries), ("shop", state_of_entries)]
    assert [*status["run"]["spend"]["by_provider"]] == ["shop"]
    text = " ".join(user("status", code).split())
    assert "t-1 n=1 succeeded shop" in text
    assert " on shop)" in text
    table = user.json("results")
    assert [row["provider"] for row in table["rows"]] == ["process", "shop", "shop", None]
    assert [*table["spent"]] == ["shop"]
    assert "t-1,1,succeeded,shop," in user("results --csv")


def test_each_tasks_provider_and_the_spend_outlast_the_reconciler_and_its_state(user):
    shop = Customer(user)
    (user.folder / "cluster.toml").write_text(SHAPE.replace("FOLDER", str(shop.folder)))
    user("up -d --yes")
    until(lambda: [node["state"] for node in user.json("status")["nodes"]] == STATES)
    check_views(user, "at_limit")

    user.kill()
    check_views(user, None, code=1)

    user("down")
    check_views(user, None)

    shutil.rmtree(os.environ["XDG_STATE_HOME"])
    check_views(user, None)
    assert "t-1,1,succeeded,shop," in user("results --all --csv")
    origin = user.json("origin outputs/t-1")
    assert origin["provider"] == "shop"
    assert origin["cost"] > 0
