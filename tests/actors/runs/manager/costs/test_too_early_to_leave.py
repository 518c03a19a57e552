"""What `up`, `status` and `wait --can-leave` say while something still needs the reconciler."""

from datetime import UTC, datetime

import msgspec
import pytest

from cluster_reconciler import Cluster, NotReady, connect
from cluster_reconciler.actors.runs.control.api.reports import RunInfo, RunStatus
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.passes import SlurmQueueState
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from cluster_reconciler.executors.capabilities import PROTOCOLS
from tests.kits.control.customer import JOB, shop
from tests.kits.waiting import DEADLINE_S, until

__all__ = ["shop"]
pytestmark = pytest.mark.process
QUICK = 'command = "true"\nrestart = "never"'


def test_an_idle_machine_without_a_timer_makes_it_too_early_to_leave(user, shop):
    shop.write(f'{QUICK}\nreuse = true\nidle_timeout = "1h"', count=1)
    user("up -d --yes")
    connect().wait(DEADLINE_S)

    with pytest.raises(NotReady, match="would not be shut down; machines bill"):
        connect().wait_can_leave(0.01)
    user("down")


def test_the_machine_of_a_removed_group_makes_it_too_early_to_leave_until_it_is_gone(user, shop):
    shop.write(f'{JOB}\n[groups.old]\nprovider = "shop"\n{JOB}', count=0)
    shop.knobs(undeletable="old")
    with Cluster.from_file("cluster.toml", serve=True):
        until(lambda: connect().status().run.running, "the job runs")
        shop.write(JOB, count=0)

        user("apply --yes --no-wait")
        leaving = connect().status().leaving
        shop.knobs()

        assert (leaving.safe, "old-0 would not be shut down" in leaving.lines[1]) == ("soon", True)
        assert connect().wait_can_leave(DEADLINE_S).leaving.safe == "now"


def test_a_background_start_that_times_out_says_what_leaving_would_do(user, shop):
    shop.write('command = "sleep 300"\nready.output = "never"', count=1)
    user("up -d --yes --no-wait")
    until(lambda: connect().status().leaving, "the run is up")

    up = shop.command("up -d --timeout=1s")

    assert (up.wait(), "must stay on" in up.errors) == (4, True), up.errors
    user("down")


def test_a_foreground_run_warns_of_a_provider_that_cannot_let_jobs_finish(user, monkeypatch):
    # Deleting the provider's method would not do, because `isinstance` remembers each class.
    monkeypatch.setitem(PROTOCOLS, "finishing", type("ImplementedByNone", (), {}))
    (user.folder / "cluster.toml").write_text(f'unattended = "finish"\n[groups.job]\n{QUICK}')

    assert 'ignores unattended = "finish"' in user("up")


@pytest.mark.parametrize("jobs", [{}, None])
def test_slurm_is_said_to_keep_a_run_going_only_if_it_has_answered(tmp_path, monkeypatch, jobs):
    info = RunInfo("t", "t", str(tmp_path), "running", None, scheduled=True)
    (tmp_path / "status.json").write_bytes(msgspec.json.encode(RunStatus(info, datetime.now(UTC))))
    monkeypatch.setattr(StoredSource, "info", lambda _: info)
    monkeypatch.setattr(RunFolder, "slurm_queue", lambda _: SlurmQueueState("unknown", jobs))

    assert (StoredSource(RunFolder(tmp_path)).status_from_last_pass().leaving is None) == (
        jobs is None
    )
