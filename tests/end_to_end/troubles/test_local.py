"""The table of troubles with local processes, and on a real Docker engine."""

import pytest

from tests.kits.troubles.absence import nights
from tests.kits.troubles.local import Docker, Process


@pytest.mark.process
@pytest.mark.parametrize("night", nights("running-kill", "finished-closed_terminal"))
def test_a_night_with_local_processes(night, tmp_path):
    with Process(tmp_path) as site:
        night(site.for_a_night())


@pytest.mark.server
@pytest.mark.parametrize("night", nights("running-kill"))
def test_a_night_on_docker(night, tmp_path):
    with Docker(tmp_path) as site:
        night(site.for_a_night())
