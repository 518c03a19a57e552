"""The table of troubles on the simulator of Vast.ai."""

import pytest

from tests.kits.troubles.absence import nights
from tests.kits.troubles.clouds import Vast
from tests.kits.troubles.table import cells
from tests.kits.variants import proofs

pytestmark = pytest.mark.server

IN_FULL_CI = (
    "a_result_is_fetched_from_the_new_address_of_its_machine",
    "a_result_is_fetched_from_a_machine_that_stops_and_returns",
)


@pytest.mark.parametrize("trouble", cells(Vast, *IN_FULL_CI))
def test_on_vast(trouble, tmp_path):
    with Vast(tmp_path) as site:
        trouble(site)


@pytest.mark.parametrize("night", nights("finished-kill"))
@pytest.mark.parametrize("spot", [True, *proofs(False)], ids=["spot", "on_demand"])
def test_a_night_on_vast(spot, night, tmp_path):
    with Vast(tmp_path) as site:
        site.group["spot"] = spot
        night(site.for_a_night())
