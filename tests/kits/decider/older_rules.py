"""Lets a stepped world behave as an older release did."""

from msgspec.structs import replace

from cluster_reconciler.decider.release_rules import Rules


def follow_rules(world, **switches):
    """Set these switches of `Rules`. Call it before the world's first step."""
    driver = world.cluster._driver
    rules = Rules(**switches)
    driver.state = replace(driver.state, rules=rules)
    driver.desired = replace(driver.desired, ignores_supervision=rules.ignores_supervision)
