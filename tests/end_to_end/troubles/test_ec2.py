"""The table of troubles on the simulator of EC2."""

import pytest

from tests.kits.troubles.clouds import Ec2
from tests.kits.troubles.table import cells

pytestmark = pytest.mark.server

IN_FULL_CI = ("three_machines_taken_while_they_boot_do_not_fail_the_job",)


@pytest.mark.parametrize("trouble", cells(Ec2, *IN_FULL_CI))
def test_on_ec2(trouble, tmp_path):
    with Ec2(tmp_path) as site:
        trouble(site)
