"""Checks the laws of the conformance kit on Docker and Podman."""

from functools import partial

import pytest

from cluster_reconciler import DesiredNodeShape, DockerProvider
from cluster_reconciler.executors.conformance import LAWS, Subject, check
from tests.kits.conformance.shares import others
from tests.kits.docker.engines import IMAGE, own_engine
from tests.kits.variants import proofs

pytestmark = pytest.mark.server

REPEATED = [
    "a_before_stop_that_hangs_leaves_time_for_the_signal",
    "a_node_joins_only_when_its_url_answers",
]
"""`test_before_stop.py` and `supervisor/test_ready_http.py` check these in more detail."""


def subject(engine):
    make = partial(DockerProvider, host=engine.host, image=IMAGE, network="host", unattended=60)
    return Subject(make, DesiredNodeShape(options={"join_after": "0.1"}), quiet_time=0.3)


@pytest.fixture(scope="module")
def podman():
    with own_engine("podman") as engine:
        yield engine


@pytest.mark.parametrize("law", [*others(REPEATED), *proofs(*REPEATED)])
def test_docker_provider_passes_the_checks_required_of_every_provider(engine, law):
    check(law, subject(engine))


@pytest.mark.proof
@pytest.mark.parametrize("law", LAWS)
def test_docker_provider_on_podman_passes_the_checks_required_of_every_provider(podman, law):
    check(law, subject(podman))
