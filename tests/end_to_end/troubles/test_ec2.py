"""The table of troubles on the simulator of EC2."""

import pytest

from tests.kits.troubles.absence import nights
from tests.kits.troubles.clouds import Ec2
from tests.kits.troubles.table import cells
from tests.kits.variants import proofs

pytestmark = pytest.mark.server

IN_FULL_CI = ("three_machines_taken_while_they_boot_do_not_fail_the_job",)


@pytest.mark.parametrize("trouble", cells(Ec2, *IN_FULL_CI))
def test_on_ec2(trouble, tmp_path):
    with Ec2(tmp_path) as site:
        trouble(site)


@pytest.mark.parametrize("night", nights("finished-kill"))
@pytest.mark.parametrize("spot", [True, *proofs(False)], ids=["spot", "on_demand"])
def test_a_night_on_ec2(spot, night, tmp_path):
    with Ec2(tmp_path) as site:
        site.group["spot"] = spot
        night(site.for_a_night())
