"""An engine for each module, and providers that use it.  TEST_ENGINE=podman tests with Podman."""

import os
from contextlib import ExitStack, closing

import pytest

from cluster_reconciler import DockerProvider
from cluster_reconciler.executors.providers.docker.supervisor import watch
from tests.kits.docker.docker_kit import Told
from tests.kits.docker.engines import IMAGE, own_engine


@pytest.fixture(autouse=True)
def no_settings_of_the_user(monkeypatch, tmp_path):
    for name in ("DOCKER_CONTEXT", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH"):
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "config.json").write_text("{}")
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/none")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture(scope="module")
def running_engine():
    """Not for the session: tests elsewhere count the children of this process."""
    with own_engine(os.environ.get("TEST_ENGINE", "dockerd")) as engine:
        yield engine


@pytest.fixture
def engine(running_engine):
    yield running_engine
    running_engine.clear()


@pytest.fixture
def told():
    return Told()


@pytest.fixture
def make(engine, told):
    """Makes providers, and closes them."""

    def make(**settings):
        defaults = {"host": engine.host, "image": IMAGE, "network": "host"}
        provider = stack.enter_context(closing(DockerProvider(**defaults | settings)))
        provider.send_notices_to(told)
        return provider

    with ExitStack() as stack:
        yield make


@pytest.fixture
def fast_heartbeats(monkeypatch):
    """Send heartbeats often enough to keep a container running in spite of `expire_heartbeat`."""
    monkeypatch.setattr(watch, "HEARTBEAT_S", 0.25)
