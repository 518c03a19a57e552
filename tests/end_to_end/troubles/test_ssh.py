"""The table of troubles on real SSH hosts."""

import pytest

from tests.kits.troubles.ssh import Ssh
from tests.kits.troubles.table import cells

pytestmark = pytest.mark.server


@pytest.mark.parametrize("trouble", cells(Ssh, "an_outage_during_the_upload_uses_no_try"))
def test_on_ssh_hosts(trouble, tmp_path):
    with Ssh(tmp_path) as site:
        trouble(site)
