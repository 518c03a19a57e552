"""A service without update keys keeps serving through an update, on real replicas."""

import pytest

from tests.kits.control.real_providers import provider

__all__ = ["provider"]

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


@pytest.mark.server
@pytest.mark.parametrize("provider", ["ssh"], indirect=True)
def test_apply_says_how_to_go_on_if_only_one_of_two_replicas_has_a_slot(user, provider):
    # Given two replicas on a host with one slot
    write(user, WORKS, 1, f"{provider}\nslots = 1")
    user("up -d")

    # When a change is applied together with a second replica
    write(user, f"true; {WORKS}", 2, f"{provider}\nslots = 1")
    said = user("apply -y", 4)

    # Then the only replica keeps running, and both `apply` and `status` give the way out
    for text in (said, user("status")):
        assert "stalled by w-1: there is no capacity for it" in text
        assert "max_unavailable = 2" in text
    assert restarts(user) == [0, 0]
    user("down")
