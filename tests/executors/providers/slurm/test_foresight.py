"""A group is refused at the start only if Slurm would certainly never start it."""

import pytest

from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.manager.later_steps import refuse_unstartable_run
from cluster_reconciler.executors.providers.remote.transport.programs import ProgramResult
from cluster_reconciler.executors.providers.slurm.clients import SlurmCommands
from cluster_reconciler.executors.providers.slurm.machines import SlurmProvider
from tests.kits.cli.shape_file_kit import read

FILE = """
[providers.slurm]
[groups.a]
provider = "slurm"
command = "true"
restart = "never"
{first}
[groups.b]
provider = "slurm"
command = "true"
restart = "never"
after = ["a"]
{later}
"""
SITE = {
    "--test-only": "Job 1 to start at 5 using 1 processors on nodes n in partition p",
    "--parsable": "7",
    "squeue": "in|p|lab|normal|30:00",
    "sinfo": "hosts|p*|1:00:00|1|(null)|(null)\nhosts|long|10:00:00|1|(null)|(null)",
    "partition": "PartitionName=p QoS=N/A\nPartitionName=long QoS=N/A",
    "config": "AccountingStorageEnforce = associations,limits",
    "format=Name,Flags,MaxWall": "normal||\nshort||00:10:00\nlift|PartitionTimeLimit|",
}
"""What Slurm prints, by a word of the command."""


@pytest.fixture
def refusal(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))

    def of(site, *, first="", later="", poll_interval=0, is_pass=False):
        def run(_, *words, **__):
            text = next((text for word, text in (SITE | site).items() if word in words), "")
            return ProgramResult(0, text, text)

        monkeypatch.setattr(SlurmCommands, "run", run)
        shape = read(FILE.format(first=first, later=later)).loaded.shape
        provider = SlurmProvider(poll_interval=poll_interval)
        provider.is_pass = is_pass
        try:
            refuse_unstartable_run(shape, [provider], None)
        except RequestRefused as refused:
            return str(refused)
        finally:
            provider.close()
        return ""

    return of


@pytest.mark.parametrize(
    ("queued", "is_refused"),
    [
        ("in|p|lab|normal|5:00:00", True),
        ("in|p|(null)|(null)|5:00:00", True),
        ("in|p,long|lab|normal|5:00:00", False),
        ("in|p,hidden|lab|normal|5:00:00", False),
        ("in|p|lab|lift|5:00:00", False),
        ("in|p|lab|normal|1:00:00", False),
        ("", False),
    ],
)
def test_a_later_step_is_judged_by_the_job_that_slurm_queues(refusal, queued, is_refused):
    cause = refusal({"squeue": queued}, later='time = "5h"\nqos = "normal"')
    assert "above the partition's limit" in cause if is_refused else not cause


@pytest.mark.parametrize(
    ("site", "is_refused"),
    [
        ({}, True),
        ({"config": "AccountingStorageEnforce = safe"}, True),
        ({"config": "AccountingStorageEnforce = all"}, True),
        ({"config": "AccountingStorageEnforce = associations,qos"}, False),
        ({"config": ""}, False),
        ({"partition": ""}, False),
        ({"format=Name,Flags,MaxWall": "short||00:10:00\nwide||01:00:00"}, False),
        ({"format=Name,Flags,MaxWall": "short|OverPartQOS|00:10:00\nwide||01:00:00"}, True),
    ],
)
def test_a_qos_limit_counts_only_if_slurm_applies_it(refusal, site, is_refused):
    base = {"squeue": "in|p|lab|short|30:00", "partition": "PartitionName=p QoS=wide"}
    cause = refusal(base | site, later='time = "30m"\nqos = "short"')
    assert "of the QoS short" in cause if is_refused else not cause


@pytest.mark.parametrize(("flags", "is_refused"), [("associations", True), ("none", False)])
def test_a_partitions_accounts_count_only_if_slurm_checks_accounts(refusal, flags, is_refused):
    site = {
        "config": f"AccountingStorageEnforce = {flags}",
        "partition": "PartitionName=p AllowAccounts=other",
    }
    cause = refusal(site, later='account = "lab"')
    assert "does not allow the account lab" in cause if is_refused else not cause


def test_a_first_step_is_checked_only_if_listings_are_slow_or_slurm_runs_the_reconciler(refusal):
    # The user also has a QoS that lifts the limit, but the job does not get it.
    site = {"squeue": "in|p|lab|normal|5:00:00", "format=DefaultQOS,QOS": "|lift,normal"}
    assert "group a would get no machine" in refusal(site, first='time = "5h"', poll_interval=120)
    assert not refusal(site, first='time = "5h"', poll_interval=10)
    assert "group a would get no machine" in refusal(site, first='time = "5h"', is_pass=True)


def test_passes_begin_if_another_first_step_can_run(refusal):
    site = {"squeue": "in|p|lab|normal|5:00:00", "format=DefaultQOS,QOS": "|lift,normal"}
    other = '[groups.c]\nprovider = "slurm"\ncommand = "true"\nrestart = "never"'

    assert not refusal(site, first=f'time = "5h"\n{other}', is_pass=True)
