"""An end says that nothing is left only if the provider could be asked."""

import json

import pytest

from cluster_reconciler.actors.runs.control.client.connection import Connection
from cluster_reconciler.actors.runs.control.client.teardown import down
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from tests.kits.runtime.cluster_kit import started
from tests.kits.runtime.leases import make

PLUG_IN = """
import os
from cluster_reconciler import ProcessProvider, ProviderError

class Flaky(ProcessProvider):
    def destroy_lease(self, *given):
        open("outage", "w").close()
        return super().destroy_lease(*given)

    def list_leases(self, run_id):
        if os.path.exists("outage"):
            raise ProviderError("503 Service Unavailable")
        return super().list_leases(run_id)
"""
NOT_CHECKED = "not checked: provider process could not list its machines at the end"


@pytest.fixture
def flaky(user, monkeypatch):
    """A provider whose listings fail from its first destroy on."""
    (user.folder / "flaky_kind.py").write_text(PLUG_IN)
    monkeypatch.syspath_prepend(user.folder)
    return 'provider = "process"\n[providers.process]\nkind = "flaky_kind:Flaky"'


@pytest.mark.process
def test_up_with_the_once_flag_exits_1_when_it_cannot_check_for_leftover_machines(user, flaky):
    user.write(count=1, more=flaky)

    report = user.json("up --once", 1)

    assert (report["drained"], report["left"], len(report["unchecked"])) == (False, [], 1)


@pytest.mark.process
def test_up_command_exits_0_after_successful_jobs_even_if_the_check_for_leftover_machines_fails(
    user, flaky
):
    user.write(count=1, command="echo up", more=f'restart = "never"\n{flaky}')

    assert NOT_CHECKED in user("up")


@pytest.mark.process
def test_down_command_exits_1_when_it_cannot_check_for_leftover_machines(user, flaky):
    user.write(count=1, more=flaky)
    user("up -d")

    said = user("down", 1)

    assert (NOT_CHECKED in said, "nothing is left" in said) == (True, False)


@pytest.mark.process
def test_up_command_lists_only_its_own_runs_folders_with_unfetched_outputs(user):
    user.write(top="", count=1)
    own, other = (default_state_dir() / "unfetched" / f"run-{n}-w-0-1-abc" for n in (1, 12))
    own.mkdir(parents=True), other.mkdir()

    said = user("up --once")

    assert (f"kept in {own};" in said, str(other) in said) == (True, False)
    assert "nothing is left" not in said


@pytest.mark.process
def test_down_command_warns_that_a_run_ended_by_an_older_release_was_not_checked_for_leftover_machines(
    user,
):
    user.write(count=1, command="echo up", more='restart = "never"')
    assert "not checked" not in user("up")
    [ended] = ended_runs()
    record = json.loads((ended.path / "run.json").read_text())
    del record["unchecked"], record["kept_outputs"]
    (ended.path / "run.json").write_text(json.dumps(record))

    report = down(Connection(ended, None), None, abandon_outputs=False)

    assert (report.drained, ["earlier releases" in one for one in report.unchecked]) == (
        True,
        [True],
    )


@pytest.mark.usefixtures("quiet_log")
def test_a_machine_left_by_an_earlier_run_is_reported_once_the_cluster_is_closed():
    provider = MemoryProvider()
    _, lease_id = make(provider, 9, "old-0")

    with started(provider) as cluster:
        assert cluster.unchecked() == ()

    [unchecked] = cluster.unchecked()
    assert (lease_id in unchecked.text, unchecked.is_doubtful) == (True, False)
