"""The table of troubles on a real Kubernetes cluster."""

import pytest

from tests.kits.troubles.absence import nights
from tests.kits.troubles.kubernetes import Kubernetes
from tests.kits.troubles.table import cells

pytestmark = pytest.mark.server

IN_FULL_CI = (
    "a_bad_host_is_left_for_a_healthy_one_without_using_a_try",
    "a_job_runs_again_if_its_machine_is_taken_during_the_fetch",
)


@pytest.mark.parametrize("trouble", cells(Kubernetes, *IN_FULL_CI))
def test_on_kubernetes(trouble, tmp_path, kubernetes):
    with Kubernetes(tmp_path, kubernetes) as site:
        trouble(site)


@pytest.mark.parametrize("night", nights("finished-kill"))
def test_a_night_on_kubernetes(night, tmp_path, kubernetes):
    with Kubernetes(tmp_path, kubernetes) as site:
        night(site.for_a_night())
