"""The table of troubles on the simulator of Vast.ai."""

import pytest

from tests.kits.troubles.clouds import Vast
from tests.kits.troubles.table import cells

pytestmark = pytest.mark.server

IN_FULL_CI = (
    "a_result_is_fetched_from_the_new_address_of_its_machine",
    "a_result_is_fetched_from_a_machine_that_stops_and_returns",
)


@pytest.mark.parametrize("trouble", cells(Vast, *IN_FULL_CI))
def test_on_vast(trouble, tmp_path):
    with Vast(tmp_path) as site:
        trouble(site)
