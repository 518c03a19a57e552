"""A shortage on the reconciler's computer uses no try, on any kind of machine."""

import asyncio
import errno
import os
from contextlib import contextmanager
from itertools import islice
from unittest.mock import patch

import pytest

from cluster_reconciler import (
    Cluster,
    ClusterShape,
    Group,
    JobsFailed,
    MachinesProvider,
    ProcessProvider,
)
from cluster_reconciler.executors.machines import CommandAddress
from cluster_reconciler.executors.node.reasons import POSTPONED
from cluster_reconciler.executors.providers.process import spawning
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


UNSHARE_FAILS = "echo 'unshare: fork failed: Resource temporarily unavailable' >&2; exit 1"
REFUSAL = """
import os, subprocess
def refuse(*given, sound={call}, **options):
    if os.path.exists({flag!r}):
        raise OSError({number}, os.strerror({number}))
    return sound(*given, **options)
{call} = refuse
"""


@pytest.fixture
def start_in_shortage(tmp_path, monkeypatch):
    """Start a job with one try, whose keeper cannot use `call` until the file `short` is gone."""

    def start(call, number=errno.EAGAIN, **settings):
        (flag := tmp_path / "short").touch()
        *options, code, label = spawning.ARGUMENTS
        refusal = REFUSAL.format(call=call, flag=str(flag), number=number)
        monkeypatch.setattr(spawning, "ARGUMENTS", (*options, refusal + code, label))
        command = f"echo began >>{tmp_path}/starts"
        job = Group("job", command=command, restart="never", **settings)
        provider = ProcessProvider(containment="subreaper")
        return Cluster.start(
            ClusterShape(run_id=1, groups=[job]), providers=[provider], retry=RETRY,
            debug_invariants=True,
        )  # fmt: skip

    return start


def await_postponements(cluster, count):
    postponed = (event for event in cluster.events(past=True) if POSTPONED in event.text)
    assert len([*islice(postponed, count)]) == count


@pytest.mark.parametrize(
    ("call", "number", "settings"),
    [
        ("subprocess.Popen", errno.EAGAIN, {}),
        ("subprocess.Popen", errno.ENOMEM, {"setup": "true"}),
        ("subprocess.Popen", errno.EMFILE, {"outputs": ["*.txt"]}),
        ("os.fork", errno.EAGAIN, {}),
    ],
    ids=["command", "setup", "with outputs", "the keeper itself"],
)
def test_a_local_job_waits_and_runs_once_after_its_keeper_could_not_fork(
    start_in_shortage, tmp_path, call, number, settings
):
    with start_in_shortage(call, number, **settings) as cluster:
        await_postponements(cluster, 3)
        until(lambda: POSTPONED in str(cluster.status().nodes[0].last_error))

        (tmp_path / "short").unlink()

        cluster.wait_finished(DEADLINE_S)
    assert (tmp_path / "starts").read_text() == "began\n"


def test_a_postponed_job_can_be_cancelled(start_in_shortage, tmp_path):
    with start_in_shortage("subprocess.Popen") as cluster:
        await_postponements(cluster, 1)
        cluster.cancel("job-0")
        until(lambda: cluster.status().finished)
    assert not (tmp_path / "starts").exists()


@pytest.mark.parametrize(
    ("number", "settings"),
    [(errno.EPERM, {}), (errno.EAGAIN, {"count": 2, "together": True})],
    ids=["no shortage", "a gang"],
)
def test_other_failed_starts_are_not_repeated(start_in_shortage, number, settings):
    cluster = start_in_shortage("subprocess.Popen", number, **settings)
    with cluster, pytest.raises(JobsFailed, match="cannot be started"):
        cluster.wait_finished(DEADLINE_S)


def test_a_local_job_keeps_its_only_try_if_unshare_cannot_fork(tmp_path):
    # given an `unshare` that has exited by the time that the keeper's start is recorded
    @contextmanager
    def failing_unshare():
        refused = []

        def start(launcher, directory):
            keeper = launcher._start_keeper_without_fork(
                directory, ("/bin/sh", "-c", UNSHARE_FAILS)
            )
            os.waitid(os.P_PID, keeper.process.pid, os.WEXITED | os.WNOWAIT)
            refused.append(directory)
            return keeper

        with patch.object(KeeperLauncher, "start", start):
            yield refused

    assert run_job_through(failing_unshare(), ProcessProvider(), tmp_path) == ["began"]


def test_a_shortage_is_not_mistaken_for_a_machine_without_namespaces(tmp_path, monkeypatch):
    (unshare := tmp_path / "unshare").write_text(f"#!/bin/sh\n{UNSHARE_FAILS}")
    unshare.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(BlockingIOError):
        spawning.unshare_command.__wrapped__()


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
