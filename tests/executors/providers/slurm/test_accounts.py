"""How the records of Slurm and of the shared disk combine into a job's result."""

import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from cluster_reconciler.executors.node import machine
from cluster_reconciler.executors.node.keeper import command
from cluster_reconciler.executors.node.keeper.life import new_end_record
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.remote.machines.listing import MachineListing
from cluster_reconciler.executors.providers.remote.machines.verdicts import (
    SchedulerResultReader,
    fail_if_out_of_memory,
)
from cluster_reconciler.executors.providers.slurm import accounts
from cluster_reconciler.executors.providers.slurm.accounts import JobAccounting
from cluster_reconciler.messages import AttemptIdentity

SACCT = """1|COMPLETED|0:0|01:00:00|n1|t.cr-a
2|OUT_OF_MEMORY|0:125|01:00:00|n1|t.cr-b
3|CANCELLED by 1500|0:0|01:00:00|None assigned|t.cr-c
4|RUNNING|0:0|01:00:00|n1|t.cr-d
5|COMPLETED|0:0|01:00:00|n1|somebody's
"""


def ended(*machines):
    return JobAccounting(lambda *_: SACCT, "t.cr-").ended_machines(machines)


def test_only_our_own_completed_jobs_have_the_exit_code_0_in_the_accounts():
    found = ended("1-0", "2", "3", "4", "5", "6")

    assert {one.id: one.exit_code for one in found.values()} == {"1-0": 0, "2": None, "3": None}


def test_a_failed_sacct_is_asked_again_but_only_after_a_pause(monkeypatch):
    sacct, clock = Mock(side_effect=[ProviderError("no database"), SACCT]), Mock(return_value=0)
    monkeypatch.setattr(accounts, "monotonic", clock)
    record = Mock(
        identity=AttemptIdentity(1, "job-0", 1), machine="1", listed=None, is_connected=False
    )
    verdicts = after_squeue_forgot([record])
    verdicts.accounted = JobAccounting(sacct, "t.cr-").ended_machines
    for _ in range(2):
        verdicts.update_from_accounting(record, "1")
    assert (record.listed, sacct.call_count) == (None, 1)

    clock.return_value = accounts.RETRY_S
    verdicts.update_from_accounting(record, "1")

    assert record.listed.exit_code == 0


@pytest.mark.parametrize(("hosts", "unfit"), [("n1", "n1"), ("n[1-2]", ""), ("None assigned", "")])
def test_the_accounts_name_an_unfit_host(hosts, unfit):
    found = JobAccounting(lambda *_: f"1|FAILED|127:0|1:00|{hosts}|t", "t").ended_machines(["1"])

    assert found["1"].unfit_host == unfit


@pytest.mark.parametrize(
    ("job", "recorded", "follows_kill", "code"),
    [("1", 0, False, 0), ("2", 0, False, 137), ("2", 3, False, 3), ("2", 0, True, 0)],
)
def test_slurms_memory_mark_fails_a_success_unless_an_earlier_try_has_caused_it(
    job, recorded, follows_kill, code
):
    end = {**new_end_record(1, "exit", "", recorded), "follows_kill": follows_kill}

    assert fail_if_out_of_memory(end, ended(job)[job]).exit_code == code


def test_a_file_that_the_disk_lists_but_still_denies_is_waited_for(tmp_path, monkeypatch):
    (tmp_path / "model").touch()
    denials, lstat = [FileNotFoundError] * 3, os.lstat

    def lagging(path, **options):
        if path == str(tmp_path / "model") and denials:
            raise denials.pop()
        return lstat(path, **options)

    monkeypatch.setattr(os, "lstat", lagging)

    machine.wait_until_visible(str(tmp_path), ["model", "never-written"])

    assert denials == []


def after_squeue_forgot(records):
    empty = MachineListing(1, 0.0, {}, {})
    listing = Mock(cached_listing=lambda _: empty, list_directly=lambda _: empty)
    verdicts = SchedulerResultReader(Mock(of_run=lambda _: records), listing, None)
    verdicts.accounted = Mock(side_effect=lambda ids: ended(*ids))
    return verdicts


def test_all_jobs_that_squeue_has_forgotten_are_looked_up_in_one_call():
    records = [
        Mock(
            identity=AttemptIdentity(1, f"job-{n}", n),
            machine=str(n),
            listed=None,
            is_connected=False,
        )
        for n in range(1, 7)
    ]
    verdicts = after_squeue_forgot(records)

    for record in records:
        verdicts.update_from_accounting(record, record.machine)

    assert [record.machine for record in records if record.listed] == ["1", "2", "3"]
    assert verdicts.accounted.call_count == 1


@pytest.mark.parametrize(("starts_alone", "codes"), [("tag", [0]), ("", [])])
def test_status_never_shows_a_completed_job_without_files_as_failed(starts_alone, codes):
    lease = SimpleNamespace(lease_id="1", metadata=SimpleNamespace(starts_alone=starts_alone))

    news = after_squeue_forgot([]).read_job_states({AttemptIdentity(1, "job-0", 1): lease})

    assert [end.exit_code for end in news.ends.values()] == codes


@pytest.mark.parametrize(("own_events", "kills"), [(b"oom 5\noom_kill 1\n", 1), (b"", 0)])
def test_a_slurm_step_in_cgroup_v2_counts_only_its_own_oom_kills(monkeypatch, own_events, kills):
    step = "/system.slice/slurmstepd.scope/job_7/step_batch/user/task_0"
    files = {
        "/sys/fs/cgroup/memory.events": b"oom_kill 9\n",
        f"/sys/fs/cgroup{step}/memory.events": own_events,
    }
    monkeypatch.setattr(command, "_cgroups", f"0::{step}\n".encode)
    monkeypatch.setattr(command, "read_file", files.get)
    monkeypatch.setattr(command.MachineKeepAlive, "address", "socket")
    monkeypatch.setenv("SLURM_JOB_ID", "7")

    assert (command._has_own_cgroup(), command._oom_kill_count()) == (True, kills)
