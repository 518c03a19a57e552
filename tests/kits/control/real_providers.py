"""A real provider of each kind that needs no cluster, for the `user` of the command line."""

from contextlib import ExitStack

import pytest

from tests.kits.docker.engines import IMAGE, own_engine
from tests.kits.ssh.hosts import QUICK, Lab


@pytest.fixture
def provider(request, user, monkeypatch):
    """The end of a group's table, which puts the group on the kind that the parameter names."""
    with ExitStack() as stack:
        if request.param == "ssh":
            monkeypatch.setenv("HOME", str(user.folder))
            monkeypatch.setenv("SSH_AUTH_SOCK", "")
            stack.enter_context(Lab(user.folder / "lab", QUICK)).host()
            settings = 'hosts = ["h0"]\nssh_config = "lab/config"\nstate_dir = "~/n"'
        elif request.param == "docker":
            monkeypatch.setenv("DOCKER_CONFIG", str(user.folder))
            monkeypatch.delenv("DOCKER_CONTEXT", raising=False)
            monkeypatch.setenv("DOCKER_HOST", stack.enter_context(own_engine()).host)
            settings = f'image = "{IMAGE}"\nnetwork = "host"'
        else:
            settings = ""
        yield f'provider = "{request.param}"\n[providers.{request.param}]\n{settings}'
