"""The settings and edits that `reconciler = "job"` accepts, and how its troubles are worded."""

import os
from time import monotonic
from types import SimpleNamespace

import pytest

from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.manager.changes.live_settings import (
    refuse_edits_passes_cannot_apply,
)
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.remote.agent.flapping import ShortConnections
from cluster_reconciler.executors.providers.remote.agent.outage_timeout import OutageTimeout
from cluster_reconciler.executors.providers.slurm import jobs
from cluster_reconciler.executors.providers.slurm.chain import ReconcilerJobChain

GROUP = '[groups.t]\nprovider = "slurm"\ncommand = "true"\nrestart = "never"'


@pytest.fixture
def loading(tmp_path, monkeypatch):
    monkeypatch.delenv("NEW", raising=False)

    def of(group="", sbatch='""', partition="a", key='reconciler = "job"'):
        provider = f"[providers.slurm]\n{key}\nreconciler_sbatch = {sbatch}"
        file = tmp_path / "cluster.toml"
        file.write_text(f'{provider}\n{GROUP}\npartition = "{partition}"\n{group}')
        return load(str(file))

    return of


@pytest.mark.parametrize(
    ("edit", "refusal"),
    [
        ({"sbatch": '"--time=5:00:00"'}, "from --time=15 to --time=5:00:00"),
        ({"partition": "b"}, "from --partition=a to --partition=b"),
        ({"group": 'qos = "q"'}, "from defaults to --qos=q"),
        ({"group": 'env.A = "env:NEW"'}, "not set .*: NEW"),
        ({"group": 'env.A = "plain-env:NEW"'}, "not set .*: NEW"),
    ],
)
def test_an_edit_that_passes_cannot_follow_is_refused(loading, edit, refusal):
    with pytest.raises(RequestRefused, match=refusal):
        refuse_edits_passes_cannot_apply(loading().loaded, loading(**edit).loaded)


@pytest.mark.parametrize(
    "edit",
    [
        {"group": 'time = "9h"\nmemory = "8GB"\nenv.A = "env:PATH"'},
        {"partition": "b", "sbatch": '["--time=15", "--partition=a"]'},
        {"sbatch": "[]"},
    ],
)
def test_an_edit_for_the_tasks_alone_is_accepted(loading, edit):
    refuse_edits_passes_cannot_apply(loading().loaded, loading(**edit).loaded)


@pytest.mark.parametrize(
    ("keys", "fault"),
    [
        ({"sbatch": '"--hol"'}, "other than --hold"),
        ({"sbatch": '["--qos=q", "--dep=singleton"]'}, "other than --dependency"),
        ({"sbatch": '"--qos=q"', "key": ""}, 'add reconciler = "job"'),
    ],
)
def test_options_that_cannot_work_are_a_fault(loading, keys, fault):
    assert fault in "".join(map(str, loading(**keys).faults))


@pytest.mark.parametrize(
    ("name", "key"),
    [("a.reconciler.1fc34f.probe", "`reconciler_sbatch`"), ("a.cr-t-0-1-95bfee", "`time`")],
)
def test_a_job_above_the_time_limit_names_its_own_key(name, key):
    fields = {"JobID": "1", "Name": name, "State": "PENDING", "Reason": "PartitionTimeLimit"}
    line = "".join(f"{fields.get(field.split(':')[0], 0)}|" for field in jobs.FORMAT.split(","))
    assert key in jobs.Job.from_squeue_line(line).wait_reason


def test_a_list_of_options_survives_being_stored(loading):
    stored = loading(sbatch='["--qos=q", "--time=9"]').loaded.providers["slurm"].to_stored()
    restored = ProviderEntry.from_stored(ProviderEntry, stored)
    assert restored.settings["reconciler_sbatch"] == "--qos=q --time=9"


@pytest.mark.process
def test_a_failure_names_the_command_of_slurm(tmp_path):
    (tmp_path / "squeue").write_text("#!/bin/sh\nexit 1\n")
    (tmp_path / "squeue").chmod(0o755)
    chain = ReconcilerJobChain("a", {"PATH": f"{tmp_path}:{os.defpath}"})
    with pytest.raises(ProviderError, match="squeue has failed"):
        chain.jobs()
    chain.close()


@pytest.mark.parametrize(
    ("is_new", "fault", "unreachable"),
    [(True, None, False), (True, "refused", True), (False, None, True)],
)
def test_a_new_machine_is_not_unreachable_during_its_first_login(is_new, fault, unreachable):
    # given a link that has never been up
    link = SimpleNamespace(name="n1", machine={}, fault=fault, down_since=monotonic())
    link.is_relayed, link.settings = True, SimpleNamespace(orphan_after=600, lost_after=600)
    link.settings.shares_hosts = False
    link.unreachable_since, link.short_connections = link.down_since, ShortConnections()
    waits = []
    timeout = OutageTimeout(link, waits.append)
    timeout.is_new = is_new

    # when
    timeout.report_outage(None, may_run=False)

    # then
    assert [wait.unreachable for wait in waits] == [unreachable]
