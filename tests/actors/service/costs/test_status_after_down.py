"""What `status` shows after a `down` that could not remove every machine."""

import pytest

from cluster_reconciler import connect
from cluster_reconciler.actors.control.run_dir.folder import active_run_folders
from cluster_reconciler.actors.store.file import RunStore
from tests.kits.control.customer import JOB, shop
from tests.kits.waiting import until

__all__ = ["shop"]
pytestmark = pytest.mark.process


def states():
    return {node.node: node.state for node in connect().status().nodes}


@pytest.mark.parametrize("is_killed", [False, True], ids=["down gave up", "killed during down"])
def test_a_job_whose_machine_remains_is_not_shown_as_stopped(user, shop, is_killed):
    # given two running jobs, of which one has a machine that cannot be removed
    shop.write(JOB)
    up = shop.command(f"up --yes --drain-timeout {'1h' if is_killed else '5s'}")
    until(lambda: shop.machines == 2 and set(states().values()) == {"running"})
    shop.knobs(undeletable="w-0")

    # when `down` does not finish, and no reconciler is left
    user("down --timeout 1s", 1)
    if is_killed:
        store = RunStore(active_run_folders()[0].store)
        until(lambda: len(store.read().attempts) == 1)
        up.process.kill()
    up.wait()

    # then only the job whose machine is gone counts as stopped, until the run has ended
    assert "1 stopped" in user("status", 1)
    assert states() == {"w-0": "unknown", "w-1": "stopped"}
    shop.knobs()
    user("down")
    assert user("results").count("stopped") == 2
