"""The table of troubles with a plug-in that has only the four required methods."""

import pytest

from tests.kits.troubles import table
from tests.kits.troubles.plug_in import PlugIn

QUICK = (table.two_machines_taken_during_the_upload_use_no_try,)
WITH_SSHD = (table.a_result_is_fetched_from_the_new_address_of_its_machine,)


def marker_of(trouble):
    if trouble in WITH_SSHD:
        return pytest.mark.server
    return pytest.mark.smoke if trouble in QUICK else pytest.mark.process


@pytest.mark.parametrize(
    "trouble",
    [pytest.param(one, id=one.__name__, marks=marker_of(one)) for one in table.possible_on(PlugIn)],
)
def test_with_a_plug_in(trouble, tmp_path):
    with PlugIn(tmp_path) as site:
        if trouble in WITH_SSHD:
            site.use_sshd()
        trouble(site)
