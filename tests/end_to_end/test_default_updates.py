"""A service without update keys keeps serving through an update, on real replicas."""

import pytest

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

WORKS = "echo listening; exec sleep 300"
CRASHES = "echo listening; sleep 3; exit 1"


def write(user, command, count=3, more=""):
    (user.folder / "cluster.toml").write_text(
        f'[groups.w]\ncount = {count}\ncommand = "{command}"\nready.output = "listening"\n{more}'
    )


def restarts(user):
    return [node["restarts"] for node in user.json("status")["nodes"]]


def test_a_version_that_crashes_after_three_seconds_leaves_two_of_three_replicas_serving(user):
    # Given three replicas
    write(user, WORKS)
    user("up -d")
    before = user.commands(3)

    # When a version is applied that becomes ready, and then crashes
    write(user, CRASHES)
    said = user("apply -y", 4)

    # Then `apply` has failed, and two replicas were never touched
    assert "1 at a time" in said
    assert "exited with code 1" in said
    assert len(before & user.processes("sleep")) == 2
    assert restarts(user)[1:] == [0, 0]

    # When the change is undone
    write(user, WORKS)
    user("apply -y")

    # Then only the broken replica is replaced
    assert len(before & user.commands(3)) == 2
