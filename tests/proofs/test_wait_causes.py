"""In random runs, the wait that the log last named for a node agrees with the node's status."""

import pytest

from cluster_reconciler.actors.driver.waits import WaitWatcher
from tests.proofs.simulation.__main__ import main

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]

STEPS = "machine address start setup ready machine_check stop fetch destroy"
CAUSES_OF_KIND = {
    "poll": f"{STEPS} budget_per_hour",
    "other": f"{STEPS} dependents in_flight",
    "turn": "in_flight repair_share max_unavailable budget_per_hour",
    "restart": "restart named_nodes",
    "after": "after",
    "parallel": "parallel capacity no_provider restart",
    "named_nodes": "named_nodes",
    "verdict": "report_ready",
    "gang": "gang",
    "fetch": "fetch in_flight",
    "pool": "pool named_nodes",
    "budget": "budget_per_hour budget_total in_flight",
    "provider": "capacity no_provider destroy in_flight",
}
"""Where two causes hold at once, the status and the log may name different ones."""


@pytest.mark.parametrize(
    "kind",
    ["", "--budget", "--nights", "--jobs --pools", "--lists", "--lists --services", "--updates"],
)
def test_each_node_that_waits_in_the_status_has_a_fitting_cause_in_the_log(kind, monkeypatch):
    changes, logged, pairs = WaitWatcher.changes, {}, set()

    def compare_with_status(watcher, *, with_steps):
        driver, found = watcher._driver, changes(watcher, with_steps=True)
        causes = logged.setdefault(watcher, {})
        causes.update((wait.node, wait.cause) for wait in found)
        for node in () if driver.queued else driver.status(driver.now).nodes:
            if not (node.ready or node.is_pool) and node.wait_kind not in {None, "attempt_id"}:
                pairs.add((node.wait_kind, causes.get(node.node)))
        return found

    monkeypatch.setattr(WaitWatcher, "changes", compare_with_status)

    assert not main([*kind.split(), "--seeds=6", "--mode=liveness"])
    assert len(pairs) > 4
    assert {
        (kind, cause) for kind, cause in pairs if cause not in CAUSES_OF_KIND[kind].split()
    } == set()
