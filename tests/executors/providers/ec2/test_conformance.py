"""The laws of a provider hold at the fake EC2."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler import MachinesProvider
from cluster_reconciler.executors.conformance import Subject, check
from cluster_reconciler.executors.machines import Pace
from tests.kits.clouds.ec2_kit import cloud_in, shape_of
from tests.kits.clouds.fake_ec2 import REGION
from tests.kits.clouds.rack import Rack
from tests.kits.conformance.hung_agent import check_destroy_beside_hung_calls
from tests.kits.conformance.shares import OF_A_KIND, others
from tests.kits.variants import proofs

pytestmark = pytest.mark.server


def hasty_machines():
    from cluster_reconciler.executors.providers.ec2.machines import Ec2Machines

    machines = Ec2Machines(REGION)
    machines.settle_time = timedelta(seconds=0.3)
    machines.traits = replace(machines.traits, pace=Pace())
    return machines


def hasty_provider():
    return MachinesProvider(hasty_machines(), unattended=60)


def test_listing_ec2_instances_returns_only_those_that_match_every_tag(tmp_path):
    with cloud_in(tmp_path):
        check("list_compares_every_tag", Subject(hasty_machines, shape_of()))


@pytest.fixture
def subject(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "cluster_reconciler.executors.providers.remote.machines.addresses.GAP_S", 0.05
    )
    with Rack(tmp_path / "rack") as rack, cloud_in(tmp_path, rack) as cloud:
        cloud.lag = 0.1
        yield Subject(hasty_provider, shape_of(join_after=0.2), 30, 0.2)
        assert not cloud.billing()


@pytest.mark.parametrize("law", [*OF_A_KIND, *proofs(*others(OF_A_KIND))])
def test_ec2_provider_passes_the_checks_required_of_every_provider(subject, law):
    check(law, subject)


def test_a_machine_is_destroyed_although_a_stop_and_an_earlier_destroy_hang(subject):
    check_destroy_beside_hung_calls(subject)
