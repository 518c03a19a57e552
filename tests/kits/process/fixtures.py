"""Fixtures of the tests that start real nodes."""

import pytest

from cluster_reconciler.executors.providers.process import Containment
from cluster_reconciler.executors.providers.process.spawning import unshare_command
from tests.kits.ports import free_port
from tests.kits.process.process_kit import Ground
from tests.kits.variants import proofs

ANY_CONTAINMENT = pytest.mark.parametrize(
    "containment", [Containment.NAMESPACE, *proofs(Containment.SUBREAPER)], indirect=True
)
"""For a test of something that does not depend on how a node's processes are found."""


@pytest.fixture(params=Containment)
def containment(request):
    if request.param is Containment.NAMESPACE and unshare_command() is None:
        pytest.skip("this machine allows no pid namespace")
    return request.param


@pytest.fixture
def port():
    """A port that refuses connections, and that no other test gets."""
    return free_port()


@pytest.fixture
def ground(containment, tmp_path):
    ground = Ground(tmp_path / "a state", containment)
    yield ground
    ground.close()
