"""The download of files that `outputs` does not list outlasts an outage, for a limited time."""

from datetime import timedelta

import pytest

from cluster_reconciler.executors.providers.remote.agent import download
from cluster_reconciler.executors.providers.remote.agent.link import Link, Unreachable
from cluster_reconciler.executors.providers.remote.transport.channel import Fault, ReachPhase
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.messages import Lifecycle
from tests.kits.clouds.machines_kit import Cloud, running
from tests.kits.ssh.ssh_kit import workers
from tests.kits.waiting import DEADLINE_S

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("own_state")]


class Outage:
    """Fails one step of the rescue.  Each failure takes a second on the rescue's clock."""

    def __init__(self, monkeypatch, step, seconds):
        self.now = 0
        ask, download_once = Link.ask, download.OutputsDownload._download_once

        def is_down():
            self.now += 1
            return self.now <= seconds

        async def list_files(link, what, **fields):
            if step == "listing" and what == "strays" and is_down():
                raise Unreachable("Network is unreachable")
            return await ask(link, what, **fields)

        def get_files(self, *arguments):
            if step == "download" and "model" in self._paths and is_down():
                raise Fault(ReachPhase.CONNECTION, "Network is unreachable")
            return download_once(self, *arguments)

        monkeypatch.setattr(Link, "ask", list_files)
        monkeypatch.setattr(download.OutputsDownload, "_download_once", get_files)
        monkeypatch.setattr(download, "monotonic", lambda: self.now)


def run_job(tmp_path, outputs, **keys):
    """Run a job that writes `model` and `log`, and return the names of the rescued files."""
    job = Lifecycle("never", outputs=outputs, outputs_to=str(tmp_path / "out"), **keys)
    with running(cloud := Cloud(), workers(1, "echo 1 | tee model log", lifecycle=job)) as cluster:
        assert cluster.wait_finished(DEADLINE_S).counts.succeeded == 1
        assert not cloud.machines
    files = *tmp_path.glob("out/rescued/w-0/*"), *default_state_dir().glob("unfetched/*/*")
    return {file.name for file in files}


@pytest.mark.parametrize("step", ["listing", "download"])
@pytest.mark.parametrize("outputs", [(), ("log", "modle")], ids=["no outputs", "typo"])
def test_a_rescue_outlasts_a_short_outage(tmp_path, monkeypatch, step, outputs):
    Outage(monkeypatch, step, seconds=10)

    assert "model" in run_job(tmp_path, outputs, require_outputs=False)


@pytest.mark.parametrize("step", ["listing", "download"])
def test_a_rescue_that_keeps_failing_ends_before_it_can_fail_the_job(tmp_path, monkeypatch, step):
    outage = Outage(monkeypatch, step, seconds=10**6)

    limit = timedelta(seconds=20)
    assert not run_job(tmp_path, ("log", "modle"), require_outputs=False, fetch_timeout=limit)

    assert outage.now < limit.total_seconds() and (tmp_path / "out/w-0/log").exists()
