"""Tests that run at the same time do not compete for a port."""

from cluster_reconciler.decider.steps import PORTS
from tests.kits.ports import BLOCK_SIZE, BLOCK_STARTS


def test_the_kit_reserves_no_port_that_a_gang_may_get_as_its_master_port():
    reserved = {start + offset for start in BLOCK_STARTS for offset in range(BLOCK_SIZE)}

    assert reserved and reserved.isdisjoint(PORTS)
