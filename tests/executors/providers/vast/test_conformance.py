"""The laws of a provider hold at the fake Vast.ai."""

import pytest

from cluster_reconciler import DesiredNodeShape
from cluster_reconciler.executors.conformance import Subject, check
from cluster_reconciler.executors.providers.remote.agent import node
from cluster_reconciler.executors.providers.remote.machines import listing
from cluster_reconciler.executors.providers.vast import VastProvider
from tests.kits.clouds.fake_vast import FakeVast
from tests.kits.clouds.rack import Rack
from tests.kits.clouds.vast_kit import environment
from tests.kits.conformance.hung_agent import check_destroy_beside_hung_calls
from tests.kits.conformance.shares import OF_A_KIND, OF_A_MACHINE, others
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.server


@pytest.fixture
def subject(tmp_path, monkeypatch):
    for name, value in environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(listing, "CACHE_S", 0.05)
    monkeypatch.setattr(listing, "GAP_S", 0.05)
    monkeypatch.setattr(node, "RECONNECT_S", 0.2)  # For machines that listings still have.
    shape = DesiredNodeShape("pytorch/pytorch", options={"join_after": "0.2", "gpu": "4090"})
    with Rack(tmp_path / "rack") as rack, FakeVast(rack, speed=200, lag=0.05) as fake:
        yield Subject(
            lambda: VastProvider(unattended=60, **fake.settings()), shape, DEADLINE_S, 0.3
        )
        assert not fake.existing()
        assert not fake.faults


@pytest.mark.parametrize(
    "law", [*OF_A_KIND, *OF_A_MACHINE, *proofs(*others(OF_A_KIND, OF_A_MACHINE))]
)
def test_vast_provider_passes_the_checks_required_of_every_provider(subject, law):
    check(law, subject)


def test_a_machine_is_destroyed_although_a_stop_and_an_earlier_destroy_hang(subject):
    check_destroy_beside_hung_calls(subject)
