"""Whom the reconciler logs in to when the addresses of a plug-in's machines change."""

import shutil

import pytest

from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.troubles.plug_in import PlugIn
from tests.kits.troubles.table import start_and_hold

pytestmark = pytest.mark.server


def test_a_host_with_another_key_gets_no_login_before_or_after_a_takeover(tmp_path):
    # given a job on a machine whose key was trusted at the first login
    with (
        Lab(tmp_path / "ours", QUICK) as ours,
        Lab(tmp_path / "theirs", QUICK) as theirs,
        PlugIn(tmp_path) as site,
    ):
        shutil.copy(f"{ours.key}.pub", f"{theirs.key}.pub")
        machine, stranger = ours.host(), theirs.host()
        login = {"key_file": str(ours.key), "trust_first_key": True}
        site.provider["lost_after"] = "10m"
        site.publish_address(machine, **login)
        start_and_hold(site, "command", retries=3)

        # when its address leads to a stranger
        site.publish_address(stranger, **login)
        machine.change_port()
        site.until(lambda: "host key" in site.said(), "the key is refused")
        site.process.kill()
        site.process.wait()
        site.up(retries=3)
        site.until(lambda: "host key" in site.said(), "the key is refused after the takeover")

        # then
        assert stranger.logins() == 0
