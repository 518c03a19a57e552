"""How long an offer must last, through the real command line."""

import pytest

from tests.kits.clouds.fake_vast import offer
from tests.kits.clouds.vast_kit import project_at_vast

pytestmark = pytest.mark.server

HOURS = (26, 71, 73, 169, 240)
JOB = 'image = "pytorch/pytorch"\nmax_price = 0.60\nrestart = "never"\ncommand = "true"\n'
FINISH = 'unattended = "finish"'


@pytest.mark.parametrize(
    ("top", "keys", "flags", "hours"),
    [
        ("", "", (), 26),
        ("", 'time_limit = "48h"', (), 73),
        ("", 'time_limit = "48h"\nmin_duration = "50h"', (), 71),
        ("", 'time_limit = "48h"\nmin_duration = "25h"', (), 71),
        (FINISH, "", (), 169),
        ("", "", ("--unattended", "finish"), 169),
        (FINISH, 'time_limit = "168h"', (), 240),
    ],
)
def test_a_job_rents_the_cheapest_offer_that_lasts_long_enough(tmp_path, top, keys, flags, hours):
    with project_at_vast(tmp_path, speed=20) as project:
        project.fake.offers = [offer(n, duration=h * 3600.0) for n, h in enumerate(HOURS)]
        project.write(JOB + keys, top)

        code, said = project.run("up", *flags)

        assert code == 0, said
        assert [one.offer["duration"] / 3600 for one in project.fake.rentals.values()] == [hours]
