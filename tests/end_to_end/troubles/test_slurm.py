"""The table of troubles on a real Slurm cluster."""

import pytest

from tests.kits.troubles.slurm import Slurm, SlurmWithSharedDisk
from tests.kits.troubles.table import cells

pytestmark = pytest.mark.server

SLURM = {"hosts": 2}
IN_FULL_CI = ("a_bad_host_is_left_for_a_healthy_one_without_using_a_try",)


@pytest.mark.parametrize("trouble", cells(Slurm, *IN_FULL_CI))
def test_on_slurm(trouble, tmp_path, slurm):
    with Slurm(tmp_path, slurm) as site:
        trouble(site)


@pytest.mark.parametrize("trouble", cells(SlurmWithSharedDisk))
def test_on_slurm_with_a_shared_disk(trouble, tmp_path, slurm):
    with SlurmWithSharedDisk(tmp_path, slurm) as site:
        trouble(site)
