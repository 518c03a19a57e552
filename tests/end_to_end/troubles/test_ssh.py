"""The table of troubles on real SSH hosts."""

import pytest

from tests.kits.troubles.absence import nights
from tests.kits.troubles.ssh import Ssh
from tests.kits.troubles.table import cells, expect, start_and_hold

pytestmark = pytest.mark.server


@pytest.mark.parametrize("trouble", cells(Ssh, "an_outage_during_the_upload_uses_no_try"))
def test_on_ssh_hosts(trouble, tmp_path):
    with Ssh(tmp_path) as site:
        trouble(site)


def test_a_host_that_recovers_while_it_is_left_undialled_is_asked_for_the_result(tmp_path):
    with Ssh(tmp_path) as site:
        site.stop_jobs_without_reconciler()
        start_and_hold(site, "command", retries=1)
        site.stage.offer_ticket("death")
        site.until(lambda: "until its nodes have stopped" in site.said(), "it is left", takes_s=40)

        site.stage.withdraw("death")
        site.stage.release("command")

        expect(site, succeeds=True, runs=[1], machines={1}, takes_s=40)


def test_a_job_runs_again_if_its_host_is_declared_gone_during_the_download(tmp_path):
    with Ssh(tmp_path) as site:
        site.provider["lost_after"] = "10m"
        site.add_spare_machine()
        start_and_hold(site, "fetch", retries=1)

        with site.stop() as shown:
            site.until(lambda: shown in site.said(), "the download fails")
            site.run("hosts", "gone", "h0")

            expect(site, succeeds=True, runs=[1, 2], machines={2})


@pytest.mark.parametrize("night", nights("running-sleep", "finished-kill"))
def test_a_night_on_ssh_hosts(night, tmp_path):
    with Ssh(tmp_path) as site:
        night(site.for_a_night())
