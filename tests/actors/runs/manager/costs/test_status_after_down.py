"""What `status` and `results` show after a `down` that did not finish."""

import pytest

from cluster_reconciler import connect
from cluster_reconciler.actors.runs.control.run_dir.folder import active_run_folders
from cluster_reconciler.actors.store.file import RunStore
from tests.kits.control.customer import shop
from tests.kits.waiting import NEVER_S, until

__all__ = ["shop"]
pytestmark = pytest.mark.process

W_0_IGNORES_THE_STOP = f"""restart = "never"
stop_time = {NEVER_S}
ready.output = "up"
command = '''[ $CLUSTER_RECONCILER_NODE = w-0 ] && trap '' TERM
echo up; until [ -e "FOLDER/go" ]; do sleep 0.1; done; exit 1'''"""
WRITES_ITS_LOSS = """restart = "never"
ready.output = "up"
summary = "m.json"
command = '''echo '{"loss": 7}' >m.json; echo up; sleep 300'''"""


def states():
    return {node.node: node.state for node in connect().status().nodes}


def start(shop, group, drain_timeout):
    shop.write(group)
    up = shop.command(f"up --yes --drain-timeout {drain_timeout}")
    until(lambda: shop.machines == 2 and set(states().values()) == {"running"})
    return up


def test_a_job_that_may_still_run_is_not_shown_as_stopped(user, shop):
    # given
    up = start(shop, W_0_IGNORES_THE_STOP, "1h")

    # when the reconciler is killed while `down` waits for w-0
    user("down --timeout 1s", 1)
    store = RunStore(active_run_folders()[0].store)
    until(lambda: len(store.read().attempts) == 1)
    up.process.kill()
    up.wait()

    # then
    assert "1 stopped" in user("status", 1)
    assert states() == {"w-0": "unknown", "w-1": "stopped"}
    (shop.folder / "go").touch()
    user("down")
    assert shop.machines == 0


def test_a_stopped_job_whose_machine_cannot_be_removed_shows_its_metrics(user, shop):
    # given
    up = start(shop, WRITES_ITS_LOSS, "5s")
    shop.knobs(undeletable="w-0")

    # when the reconciler gives up
    user("down --timeout 1s", 1)
    up.wait()

    # then
    assert states() == {"w-0": "stopped", "w-1": "stopped"}
    assert [row["loss"] for row in user.json("results")["rows"]] == [7, 7]
    shop.knobs()
    user("down")
