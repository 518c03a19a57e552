"""When checkpoints are copied, with a fake clock."""

from datetime import timedelta
from types import SimpleNamespace
from unittest import mock

import pytest

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.runtime.monitors import checkpoints
from cluster_reconciler.executors.node.checkpoints import QUIET_S
from cluster_reconciler.messages import Saved
from tests.kits.background import SteppedRunner
from tests.kits.decider.lives_kit import World, job

pytestmark = pytest.mark.usefixtures("quiet_log")

EVERY_S, TRANSFER_S, NIGHT_S = 600, 30, 7200


class Night:
    """The clock, and a provider whose job saves regularly."""

    def __init__(self, save_s):
        self.save_s, self.now, self.saved_at, self.at_risk = save_s, 0.0, None, []

    def has_new_checkpoints(self, _identity, _order):
        return self.now - self.now % self.save_s != self.saved_at

    def copy_checkpoints(self, _identity, order):
        before, self.saved_at = self.saved_at or 0, self.now - self.now % self.save_s
        self.now += TRANSFER_S
        self.at_risk.append(self.now - before)
        return Saved(order.life, "copy", timedelta(seconds=self.now - self.saved_at))


@pytest.mark.parametrize("save_s", [10, 310, 540, 600])
def test_checkpoint_copies_lag_behind_the_job_by_at_most_about_one_interval_plus_the_transfer_time(
    save_s, monkeypatch
):
    world, night = World(job(outputs=("ckpt",), checkpoints=("ckpt",))), Night(save_s)
    node = world.node("g-0")
    monkeypatch.setattr(checkpoints, "time", SimpleNamespace(monotonic=lambda: night.now))
    monkeypatch.setattr(checkpoints, "origins", mock.Mock())
    view = DriverView(world.cluster._driver)
    copies = checkpoints.CheckpointDownloader((), view, mock.Mock(), mock.Mock(), SteppedRunner())
    copies._providers = {node.record.desired.provider: night}
    follower = checkpoints._CheckpointFollower(
        copies, night, node, copies._life_to_download_from(node)
    )

    while night.now < NIGHT_S:
        pause = follower.download_if_due()
        night.now += pause

    assert max(night.at_risk) <= EVERY_S + QUIET_S + TRANSFER_S
    assert NIGHT_S / EVERY_S <= len(night.at_risk) <= 2 * NIGHT_S / EVERY_S
