"""A command that lacks room in /dev/shm is told so, and the next one finds that room again."""

import pytest

from cluster_reconciler.messages import LifeSpec
from tests.kits.docker.docker_kit import Lives
from tests.kits.docker.engines import root_files

pytestmark = pytest.mark.server

SHELLS = ["busybox", *(pytest.param(one, marks=pytest.mark.proof) for one in ("sh", "bash"))]


@pytest.mark.parametrize("shell", SHELLS)
def test_a_failed_commands_shared_memory_files_are_removed_before_the_retry(make, engine, shell):
    image = engine.add_image(f"localhost/with:{shell}", root_files(shell))
    node = Lives(make(shm_size="2m", user="1234"), image=image)
    assert node.live(LifeSpec(1, is_setup=True), "echo set >'/dev/shm/a b'").end().is_success

    fills = "mkdir /dev/shm/.d; head -c 3000000 /dev/zero >/dev/shm/batch"
    full = node.live(2, fills).end()
    node.stop(2)
    other = node.live(3, "ls -A /dev/shm; exit 1").end()

    assert "; /dev/shm is full (the limit is 2 MiB); raise shm_size" in full.reason
    assert node.lines == ["a b"] and "shm_size" not in other.reason


def test_a_bus_error_in_a_container_suggests_raising_shm_size(make):
    command = "echo 'DataLoader worker (pid 7) is killed by signal: Bus error.' >&2; exit 1"

    reason = Lives(make()).live(1, command).end().reason

    assert "/dev/shm may be too small (the limit is 64 MiB); raise shm_size" in reason


@pytest.mark.parametrize(
    "shared",
    [{"mounts": ["segments:/dev/shm"]}, pytest.param({"ipc": "host"}, marks=pytest.mark.proof)],
)
def test_dev_shm_is_not_cleared_on_a_command_restart_if_the_container_shares_it_with_the_host(
    make, shared
):
    node = Lives(make(**shared))

    first = node.live(1, "echo theirs >/dev/shm/other; echo Bus error; exit 1").end()
    node.stop(1)
    node.live(2, "cat /dev/shm/other && rm /dev/shm/other").end()

    assert node.lines == ["theirs"] and "shm_size" not in first.reason
