"""A service on SSH hosts runs the inputs and `plain-env:` values that were applied."""

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler import Cluster, connect, load_shape
from cluster_reconciler.messages import NEXT_GENERATION
from tests.kits.ssh.served_model import SHAPE, api, pids, read, served  # noqa: F401
from tests.kits.waiting import until

# ruff: noqa: F811  # `api` is a fixture

pytestmark = [pytest.mark.process, pytest.mark.server]

PASSES_MODE = 'env.M = "plain-env:MODE"'


def waiting(user):
    nodes = user.json("status")["nodes"]
    return [node["node"] for node in nodes if node["wait_kind"] == "changed_inputs"]


def crash(user, node):
    before = read(user, node, "pid")
    user(f"exec {node} -- kill -9 {before}")
    until(lambda: any(n["restarts"] for n in user.json("status")["nodes"] if n["node"] == node))
    user("wait")
    assert read(user, node, "pid") != before


def test_apply_rolls_out_new_weights_and_the_service_keeps_its_files(user, api):
    # given that rewriting the same weights is no change
    Path("model.pt").write_text("old")
    assert "no changes" in user("apply --dry-run")

    # when the weights change, then the status says so, and nothing but `apply` deploys them
    Path("model.pt").write_text("new")
    assert "outdated inputs on api-0, api-1: model.pt changed" in user("status")
    assert "`apply" in user.out
    user("apply --no-restart --yes")
    crash(user, "api-0")
    assert served(user) == ["old fast"] * 2

    assert user.json("apply --dry-run")["restarted"] == 2
    assert "~ api: the input model.pt changed; that restarts 2 nodes" in user("apply --yes")

    assert served(user) == ["new fast"] * 2
    assert read(user, "api-0", "cache") == read(user, "api-1", "cache") == ""
    assert "outdated" not in user("status") and "no changes" in user("apply")


def test_apply_rolls_out_a_new_value_and_a_shell_without_it_keeps_it(user, api, monkeypatch):
    monkeypatch.setenv("MODE", "exact")
    assert "api has another value of $MODE than this shell; `apply" in user("status")

    assert "~ api: $MODE changed; that restarts 2 nodes" in user("apply --yes")
    assert served(user) == ["old exact"] * 2

    monkeypatch.delenv("MODE")
    assert "no changes" in user("apply")
    # The reconciler still has the first value, which a restart must not bring back.
    monkeypatch.setenv("MODE", "fast")
    user("restart api")
    assert served(user) == ["old exact"] * 2
    user("down")
    assert "EQUAL" in user("replay trace.jsonl")
    user("up -d")


@pytest.mark.parametrize("value", ["other", None])
def test_a_crash_after_a_takeover_from_another_shell_keeps_the_value(user, api, monkeypatch, value):
    before = pids(user)
    user.kill()
    monkeypatch.setenv("MODE", value) if value else monkeypatch.delenv("MODE")
    Path("model.pt").write_text("new")

    user("up -d")
    assert pids(user) == before
    crash(user, "api-0")

    assert served(user) == ["old fast"] * 2
    assert "outdated inputs" in user("status")


@pytest.mark.parametrize(("weights", "applies"), [("old", False), ("new", True)])
def test_a_drain_after_an_unapplied_change_never_gives_two_models(user, api, weights, applies):
    # when a replica has to leave its host after the weights were changed
    Path("model.pt").write_text("new")
    host = user.json("status")["nodes"][0]["host"]
    user(f"hosts drain --force {host} --no-wait")

    # then it waits without a machine, while the other one serves
    until(lambda: waiting(user) == ["api-0"])
    assert "`apply`, because the input model.pt has changed" in user("status")
    assert served(user, "api-1") == ["old fast"]

    # when the weights are restored or applied, then both serve them
    Path("model.pt").write_text(weights)
    user("apply --yes" if applies else "wait")
    assert served(user) == [f"{weights} fast"] * 2


def test_a_replica_takes_the_present_weights_if_no_other_serves(user, api):
    user("stop api")
    Path("model.pt").write_text("new")

    user("start api")

    assert served(user) == ["new fast"] * 2
    assert "outdated" not in user("status")


def test_a_broken_model_stalls_and_is_rolled_back(user, api):
    healthy = read(user, "api-1", "pid")
    Path("model.pt").write_text("broken")

    user("apply --yes", code=4)
    assert user.json("status")["stalled"] and served(user, "api-1") == ["old fast"]

    Path("model.pt").write_text("old")
    assert "that restarts 1 node" in user("apply --yes")
    assert served(user) == ["old fast"] * 2 and read(user, "api-1", "pid") == healthy


def test_apply_is_refused_if_an_input_is_missing_or_the_service_has_changed_it(user, api):
    before = pids(user)
    os.rename("model.pt", "away.pt")
    assert "model.pt" in user("apply --yes", code=2)

    Path("model.pt").write_text("new")
    user("exec api-1 -- sh -c 'echo tuned >>model.pt'")
    shown = user("apply --yes", code=2)

    assert "api-1 has itself changed model.pt" in shown and "`restart --new-machine api`" in shown
    assert pids(user) == before
    user("restart --new-machine api")
    assert served(user) == ["new fast"] * 2


def test_inputs_that_change_during_a_rollout_stall_it_until_they_are_restored(user, api):
    # given that the first replica changes the user's weights when it loads them
    model = user.folder / "model.pt"
    touch = f"[ -e {model}.seen ] || {{ touch {model}.seen; printf half >{model}; }}"
    Path("cluster.toml").write_text(SHAPE.replace("echo up;", f"{touch}; echo up;"))
    model.write_text("new")

    user("apply --yes", code=4)

    assert "its start needs `apply`, because the input model.pt has changed" in user("status")
    assert served(user, "api-0") == ["new fast"]
    model.write_text("new")
    until(lambda: user.json("status")["converged"], lambda: user("status"))
    assert served(user) == ["new fast"] * 2 and read(user, "api-1", "cache") == ""


def test_a_program_applies_the_values_of_its_own_process(user, api, monkeypatch):
    monkeypatch.setenv("MODE", "exact")

    connect().apply("cluster.toml")

    assert served(user) == ["old exact"] * 2


def test_a_host_program_rolls_out_values_with_update_code_only(user, monkeypatch):
    seen = user.folder / "seen"
    user.write(count=1, command=f"echo $M >{seen}; echo up; exec sleep 300", more=PASSES_MODE)
    monkeypatch.setenv("MODE", "fast")
    with Cluster.from_file("cluster.toml") as cluster:
        cluster.wait_converged(30)
        monkeypatch.setenv("MODE", "exact")

        cluster.restart("w")
        cluster.wait_converged(30)
        assert seen.read_text() == "fast\n"

        user.write(
            count=1, command=f"echo $M $M >{seen}; echo up; exec sleep 300", more=PASSES_MODE
        )
        cluster.update_desired(
            replace(load_shape("cluster.toml").shape, generation=NEXT_GENERATION)
        )
        cluster.wait_converged(30)
        assert seen.read_text() == "fast fast\n"

        cluster.update_code()
        cluster.wait_converged(30)
        assert seen.read_text() == "exact exact\n"


def test_a_replica_that_waits_for_apply_is_the_only_one_to_try_broken_weights(user, api):
    shape = Path("cluster.toml")
    shape.write_text(SHAPE.replace("count = 2", "count = 3"))
    user("apply --yes")
    before = pids(user)
    user("stop api-2")
    Path("model.pt").write_text("broken")
    user("start api-2 --no-wait")
    until(lambda: waiting(user) == ["api-2"])

    user("apply --yes", code=4)

    assert pids(user) == before and served(user) == ["old fast"] * 2
