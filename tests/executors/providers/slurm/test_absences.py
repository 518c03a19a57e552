"""What the Slurm provider knows and leaves behind when its process ends.  No cluster runs."""

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest.mock import AsyncMock, Mock

import pytest

from cluster_reconciler.actors.runs.manager.leaving.facts import unattended_behaviour_of
from cluster_reconciler.decider.leaving import NodeProgress, SafeToLeave, outlook_if_user_leaves
from cluster_reconciler.executors.providers.remote.machines.unfit_hosts import UNFIT_S
from cluster_reconciler.executors.providers.slurm.clients import SlurmCommands
from cluster_reconciler.executors.providers.slurm.machines import SlurmProvider
from tests.kits.waiting import DEADLINE_S, until


@pytest.fixture(autouse=True)
def own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def test_the_next_reconciler_of_the_run_avoids_an_unfit_host_for_a_while(monkeypatch):
    with closing(SlurmProvider()) as first:
        first._leases.orders.blame.judge(
            Mock(identity=Mock(run_id=1), listed=Mock(unfit_host="n.1", never_starts=False))
        )

    with closing(SlurmProvider()) as second:
        unfit = second._leases.orders.blame.unfit

    assert (unfit.hosts_to_avoid(1), unfit.hosts_to_avoid(2)) == ({"n.1"}, set())
    monkeypatch.setattr(time, "time", Mock(return_value=time.time() + 2 * UNFIT_S))
    assert not unfit.hosts_to_avoid(1)


@pytest.mark.parametrize(
    ("is_unshared", "safe"), [(True, SafeToLeave.AT_END), (False, SafeToLeave.NOW)]
)
def test_a_job_without_a_shared_disk_cannot_be_left(is_unshared, safe):
    with closing(SlurmProvider(finishes_jobs=True)) as provider:
        disk = provider._leases.disk
        disk.ask = AsyncMock(return_value={"has_stored_start": True})
        disk.read_command_status = AsyncMock(return_value={"has_stored_start": not is_unshared})

        asyncio.run(disk.detect_unshared_disk(Mock(), "7"))

        assert (
            outlook_if_user_leaves(
                unattended_behaviour_of(Mock(), provider, None, None), NodeProgress.BEGUN
            ).safe
            is safe
        )


@pytest.mark.process
def test_closing_kills_a_hanging_squeue(tmp_path, monkeypatch):
    (tmp_path / "squeue").write_text("#!/bin/sh\nexec sleep 100\n")
    (tmp_path / "squeue").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    clients = SlurmCommands(None, "python3", None)
    with ThreadPoolExecutor() as pool:
        listing = pool.submit(clients.run, "squeue")
        until(lambda: clients._programs._names)

        clients.close()

        assert listing.result(DEADLINE_S).code == -9
