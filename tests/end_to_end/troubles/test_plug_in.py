"""The table of troubles with a plug-in that has only the four required methods."""

import pytest

from tests.kits.troubles import table
from tests.kits.troubles.absence import nights
from tests.kits.troubles.plug_in import PlugIn

SLOW = (
    table.an_outage_during_the_upload_uses_no_try,
    table.a_job_whose_spot_machines_are_always_taken_rents_six_and_fails,
    table.a_job_whose_agent_dies_after_each_greeting_is_awaited_until_its_restart,
    table.with_an_unattended_time_a_machine_whose_agent_dies_after_each_greeting_is_left,
    table.a_login_that_waits_for_a_browser_is_quoted,
)
WITH_SSHD = (table.a_result_is_fetched_from_the_new_address_of_its_machine,)


def marker_of(trouble):
    if trouble in WITH_SSHD:
        return pytest.mark.server
    return pytest.mark.process if trouble in SLOW else pytest.mark.smoke


@pytest.mark.parametrize(
    "trouble",
    [pytest.param(one, id=one.__name__, marks=marker_of(one)) for one in table.possible_on(PlugIn)],
)
def test_with_a_plug_in(trouble, tmp_path):
    with PlugIn(tmp_path) as site:
        if trouble in WITH_SSHD:
            site.use_sshd()
        trouble(site)


@pytest.mark.process
@pytest.mark.parametrize("night", nights("finished-kill", "running-sleep"))
def test_a_night_with_a_plug_in(night, tmp_path):
    with PlugIn(tmp_path) as site:
        night(site.for_a_night())
