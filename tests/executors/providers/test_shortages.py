"""A shortage on the reconciler's computer uses no try, on any kind of machine."""

import asyncio
import errno
import os
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from cluster_reconciler import Cluster, ClusterShape, Group, MachinesProvider, ProcessProvider
from cluster_reconciler.executors.machines import CommandAddress
from cluster_reconciler.executors.providers.process.spawning import KeeperLauncher
from cluster_reconciler.executors.providers.remote.agent.link import Link, LinkSettings
from cluster_reconciler.executors.support.shortages import is_shortage
from tests.kits.background import refusing_threads
from tests.kits.clouds.batch_kit import Batch
from tests.kits.clouds.fixtures import own_state
from tests.kits.clouds.machines_kit import RETRY
from tests.kits.waiting import DEADLINE_S, until

__all__ = ["own_state"]
pytestmark = [pytest.mark.process, pytest.mark.usefixtures("own_state")]


@contextmanager
def refusing_keepers(number):
    refused = []

    def refuse(_launcher, directory):
        refused.append(directory)
        raise OSError(number, os.strerror(number))

    with patch.object(KeeperLauncher, "start", refuse):
        yield refused


def run_job_through(shortage, provider, folder):
    """Run a job with one try while `shortage` refuses it three times, and return its starts."""
    (code := folder / "code").mkdir()
    (code / "job.sh").write_text(f"echo began >>{folder}/starts")
    job = Group("job", provider=provider.kind, command="sh job.sh", copy=code, restart="never")
    with shortage as refused:
        cluster = Cluster.start(
            ClusterShape(run_id=1, groups=[job]), providers=[provider], retry=RETRY,
            debug_invariants=True,
        )  # fmt: skip
        until(lambda: len(refused) >= 3, "three refusals")
    with cluster:
        cluster.wait_finished(DEADLINE_S)
    return (folder / "starts").read_text().split()


@pytest.mark.parametrize("number", [errno.EAGAIN, errno.EMFILE, errno.ENOMEM])
def test_a_local_job_keeps_its_only_try_while_no_process_can_start(number, tmp_path):
    assert run_job_through(refusing_keepers(number), ProcessProvider(), tmp_path) == ["began"]


def test_a_remote_job_keeps_its_only_try_while_its_upload_gets_no_thread(tmp_path):
    batch = Batch(shared_disk=None)
    provider = MachinesProvider(batch, state_dir=tmp_path / "home")
    try:
        assert run_job_through(refusing_threads("upload"), provider, tmp_path) == ["began"]
    finally:
        batch.end()


@pytest.mark.parametrize(
    ("output", "is_ours"),
    [
        ("srun: fatal: launch: pthread_create error Resource temporarily unavailable", True),
        ("runtime: failed to create new OS thread (have 5 already; errno=11)", True),
        ("/bin/sh: 1: Cannot fork", False),  # That shell is on the compute host.
    ],
)
def test_a_connection_program_that_gets_no_thread_reports_our_shortage(output, is_ours):
    words = "sh", "-c", 'echo "$0" >&2; seq 5000 >&2', output
    settings = LinkSettings("python3", None, None, lost_after=60, unattended=0)

    async def first_fault():
        link = Link(CommandAddress(words, is_relayed=True), settings, lambda _link: None)
        await link.tried.wait()
        fault = link.fault
        await link.close()
        return fault

    assert is_shortage(asyncio.run(first_fault())) is is_ours
