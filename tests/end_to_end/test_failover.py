"""A job that fails on one local provider runs on another, once its entry has the key."""

from pathlib import Path

import pytest

from tests.kits.control.jobs import starts
from tests.kits.waiting import until

pytestmark = pytest.mark.process


def write(keys_of_b="", count=1):
    """Write a job that makes its required output only on `b`, or once the file `mended` exists."""
    here = Path.cwd()
    tables = (f"[providers.{name}]\nkind = 'process'\nenv.AT = '{name}'\n" for name in "ab")
    Path("cluster.toml").write_text(
        f"name = 'job'\n{''.join(tables)}[groups.t]\ncount = {count}\n"
        f"provider = [{{ name = 'a', parallel = 1 }}, {{ name = 'b', parallel = 1{keys_of_b} }}]\n"
        f"command = 'echo $AT >> {here}/witness; "
        f"if [ $AT = b -o -e {here}/mended ]; then echo 1 > model; fi'\n"
        "restart = 'on-failure'\noutputs = ['model']\nrequire_outputs = true\n"
    )


def job(user):
    return user.json("status")["nodes"][0]


def test_a_failure_names_the_key_and_apply_then_revives_only_the_failed_task(user):
    write(count=2)
    user("up -d --keep")
    until(lambda: user.json("status")["finished"])
    assert "has failed on a; `failover = true` for b in the provider list" in user("status")
    assert "for t-0, `failover = true` for b in the provider list" in user("wait", code=5)
    assert job(user)["failover"]["needs_key_on"] == ["b"]

    write(", failover = true", count=2)
    plan = user("apply --yes")
    user("wait")

    assert "b (1 at a time, failover)" in plan
    assert "1 failed task may run again on b: t-0" in plan
    assert sorted(starts()) == ["a", "b", "b"]
    user("down")
    ended = user.json("status")
    assert [(n["result"], n["failover"], n["stale"]) for n in ended["nodes"]] == [
        ("succeeded", None, [])
    ] * 2
    assert ended["failure"] is None


def test_missing_outputs_are_no_final_failure_and_hosts_resume_lets_the_task_go_back(user):
    write(", failover = true, wait = '1h'")
    user("up -d --no-wait")
    until(lambda: job(user)["state"] == "queued" and job(user)["failover"])
    assert "has failed on a; goes only to b; `hosts resume a`" in user("status")

    Path("mended").touch()
    user("hosts resume a")
    user("wait")

    assert starts() == ["a", "a"]
    assert "not tried again" not in user("events")
    assert [row["state"] for row in user.json("results")["rows"]] == ["succeeded"]
