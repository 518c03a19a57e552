"""A takeover reaches its machines before the cluster listens to the provider's warnings."""

from contextlib import closing

from cluster_reconciler.executors.providers.remote.agent.links import LinkPool, LinkSettings
from tests.kits.clouds.machines_kit import Told


def test_the_cluster_gets_the_earlier_warnings_that_still_apply():
    with closing(LinkPool(LinkSettings("python3", None, None, 120, 0), "cloud")) as links:
        # given
        early, told = links.notices, Told()
        early.warn("timer of w-0", "it has failed")
        early.warn("timer of w-1", "it has failed")
        early.warn("timer of w-1", None)

        # when the cluster begins to listen, and a thread still holds the earlier channel
        links.run(links.send_notices_to(told))
        early.warn("timer of w-2", "it cannot stop")

    assert told.warnings == {"timer of w-0": "it has failed", "timer of w-2": "it cannot stop"}
