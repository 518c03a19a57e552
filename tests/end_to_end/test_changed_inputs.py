"""What `apply` does if a service's files change in their mode, or at a bad moment."""

from pathlib import Path

import pytest

from cluster_reconciler import Cluster
from cluster_reconciler.actors.runtime.service_versions import InputReader, PresentInputs
from tests.kits.control.pipeline_project import project, states  # noqa: F401
from tests.kits.ssh.served_model import SHAPE, api, served  # noqa: F401
from tests.kits.waiting import until

# ruff: noqa: F811  # `api` and `project` are fixtures

pytestmark = [pytest.mark.process, pytest.mark.server]


def test_the_executable_bit_of_an_input_is_rolled_out(user, api):
    Path("model.pt").chmod(0o755)

    assert "the input model.pt changed; that restarts 2 nodes" in user("apply --yes")

    for node in "api-0", "api-1":
        user(f"exec {node} -- test -x model.pt")


def test_a_takeover_with_the_unedited_first_file_keeps_a_later_one(user, api):
    Path("v2.toml").write_text(SHAPE.replace("$M", "v2"))
    user("apply --yes v2.toml")
    user.kill()

    user("up -d")

    assert served(user) == ["old v2"] * 2


def test_a_large_input_that_is_being_overwritten_is_not_sent(user, api, monkeypatch):
    # given that the first replica overwrites the weights with a file that takes long to read
    user("down")
    model, read_inputs = user.folder / "model.pt", InputReader.read

    def read_slowly(reader, group, *wait):
        is_slow = model.read_text() == "half"
        return PresentInputs(unread=("model.pt",)) if is_slow else read_inputs(reader, group, *wait)

    monkeypatch.setattr(InputReader, "read", read_slowly)
    log = user.folder / "log"
    step = f"echo $(cat loaded) >>{log}; grep -q new loaded && printf half >{model}; echo up;"
    Path("cluster.toml").write_text(SHAPE.replace("echo up;", step))
    with Cluster.from_file("cluster.toml") as cluster:
        cluster.wait_converged(60)

        # when
        model.write_text("new")
        cluster.update_code()

        # then
        until(lambda: "model.pt has changed" in str(cluster.status()), cluster.status)
        assert log.read_text().split() == ["old", "old", "new"]
    model.write_text("old")
    user("up -d")


def test_apply_ends_a_rollout_that_an_edited_input_has_stalled(user, api):
    # given that the first replica overwrites the user's weights when it loads them
    model, log = user.folder / "model.pt", user.folder / "log"
    step = f"echo $(cat loaded) >>{log}; grep -q new loaded && printf half >{model}; echo up;"
    Path("cluster.toml").write_text(SHAPE.replace("echo up;", step))
    model.write_text("new")
    assert "the input model.pt has changed" in user("apply --yes", code=4)

    model.write_text("whole")
    user("apply --yes")

    assert log.read_text().split() == ["new", "whole", "whole"]


@pytest.mark.parametrize("gone", ["outputs", "outputs/train-0/model"])
def test_apply_is_refused_if_the_newer_results_are_gone(user, project, gone):
    project.write(train=project.train, serve=project.service())
    user("up -d")
    user("wait")
    project.retrain("v2")
    (user.folder / gone).rename(user.folder / "away")

    assert "the outputs of train-0 are gone" in user("apply --yes", 2)
    assert states()["serve-0"] == "running"

    project.retrain("v3")
    user("apply --yes")
    assert project.starts() == {"serve-0": ["v1", "v3"]}
    user("down")
