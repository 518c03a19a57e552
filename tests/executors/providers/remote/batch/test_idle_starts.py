"""The warning that a job may hold its GPUs idle until the next listing."""

import pytest
from msgspec.structs import replace

from cluster_reconciler import MachinesProvider
from cluster_reconciler.actors.testing.words import shape
from cluster_reconciler.executors.machines import CommandAddress
from tests.kits.clouds.machines_kit import Told, attempt
from tests.kits.clouds.queue_kit import Scheduler
from tests.kits.decider.lives_kit import job, service

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("own_state")]


class WithStarters(Scheduler):
    """A full scheduler whose jobs could start by themselves."""

    def __init__(self, folder, poll_interval):
        super().__init__(folder, poll_interval, is_full=True)
        self.traits = replace(self.traits, shared_disk=CommandAddress((), name="login"))

    def create_with_starter(self, name, tags, shape, _hosts, _starter):
        return self.create(name, tags, shape)


@pytest.mark.parametrize(
    ("group", "poll_interval", "finishes", "warns"),
    [
        (job, 120, False, True),
        (job, 120, True, False),
        (job, 1, False, False),
        (service, 120, False, False),
    ],
)
def test_a_long_poll_interval_warns_of_idle_starts_only_where_finish_would_avoid_them(
    tmp_path, group, poll_interval, finishes, warns
):
    # given
    scheduler, told = WithStarters(tmp_path, poll_interval), Told()
    provider = MachinesProvider(scheduler, state_dir=tmp_path, finishes_jobs=finishes)
    provider.send_notices_to(told)

    # when
    try:
        provider.create_lease(attempt(0), shape(group("w")).expand()["w-0"])
    finally:
        provider.close()

    # then
    assert len(scheduler.jobs) == 1
    assert ("at once, remove the `unattended` time" in str(told.warnings)) == warns
