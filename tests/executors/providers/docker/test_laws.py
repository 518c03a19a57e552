"""Checks the laws of the conformance kit on Docker and Podman."""

from functools import partial

import pytest

from cluster_reconciler import DesiredNodeShape, DockerProvider
from cluster_reconciler.executors.conformance import LAWS, Subject, check
from tests.kits.docker.engines import IMAGE, own_engine

pytestmark = pytest.mark.server


def subject(engine):
    make = partial(DockerProvider, host=engine.host, image=IMAGE, network="host", unattended=60)
    return Subject(make, DesiredNodeShape(options={"join_after": "0.1"}), quiet_time=0.3)


@pytest.fixture(scope="module")
def podman():
    with own_engine("podman") as engine:
        yield engine


@pytest.mark.parametrize("law", LAWS)
def test_docker_provider_passes_the_checks_required_of_every_provider(engine, law):
    check(law, subject(engine))


@pytest.mark.proof
@pytest.mark.parametrize("law", LAWS)
def test_docker_provider_on_podman_passes_the_checks_required_of_every_provider(podman, law):
    check(law, subject(podman))
