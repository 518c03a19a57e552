"""A sweep with a mistyped script rents few machines."""

import pytest

from tests.kits.troubles.clouds import Ec2, Vast
from tests.kits.variants import proofs

pytestmark = pytest.mark.server


@pytest.mark.parametrize("kind", [Vast, *proofs(Ec2)])
def test_the_tasks_after_the_third_failure_are_skipped(kind, tmp_path):
    with kind(tmp_path) as site:
        site.up(command="sh trian.sh", count=12, parallel=1, retries=0)

        site.until(site.has_ended, "the sweep ends", takes_s=60)

        assert site.machines() == 3
        assert "3 failed, 9 skipped" in site.run("status")
        assert "`max_failures`" in site.run("results", "--json")


@pytest.mark.proof
def test_a_success_of_the_resumed_run_counts(tmp_path):
    command = "touch model; [ $CLUSTER_RECONCILER_INDEX = 0 ]"
    with Vast(tmp_path) as site:
        site.up(command=command, count=5, parallel=1, retries=0)
        site.until(site.has_ended, "the sweep ends", takes_s=60)

        site.run("up", "--resume", "--yes")

        assert site.machines() == 5 + 4
