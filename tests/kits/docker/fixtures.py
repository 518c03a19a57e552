"""An engine that the commands of `user` find by default."""

import pytest

from tests.kits.docker.engines import own_engine


@pytest.fixture
def engine(user, monkeypatch):
    monkeypatch.setenv("DOCKER_CONFIG", str(user.folder))
    monkeypatch.delenv("DOCKER_CONTEXT", raising=False)
    with own_engine() as engine:
        monkeypatch.setenv("DOCKER_HOST", engine.host)
        yield engine
