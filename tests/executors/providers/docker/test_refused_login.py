"""An engine behind SSH is not asked again and again while its host refuses the login."""

import os
from contextlib import closing

import pytest

from cluster_reconciler import DockerProvider, ProviderError
from cluster_reconciler.executors.providers.docker.engine import connection
from tests.kits.clocks import clock, paused_clock

__all__ = ["clock", "paused_clock"]

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    ("said", "step", "tries"),
    [
        ("Permission denied (publickey).", 1, 3),
        ("Permission denied (publickey).", 100, 11),
        ("Connection refused", 1, 20),
    ],
)
def test_only_a_refusal_causes_pauses(paused_clock, tmp_path, monkeypatch, said, step, tries):
    (ssh := tmp_path / "ssh").write_text(
        f'#!/bin/sh\ncase $* in *dial-stdio*) echo >>"$0.log";; esac; echo "{said}" >&2; exit 255\n'
    )
    ssh.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)

    with closing(DockerProvider(host="ssh://box.invalid", image="any")) as provider:
        for _ in range(20):
            with pytest.raises(ProviderError, match=said[:10]):
                provider.list_leases(1)
            paused_clock.advance(step + 0.001)

    assert len((tmp_path / "ssh.log").read_text()) == tries


@pytest.mark.parametrize(("setting", "passed", "limit"), [("120", 120, 140), ("none", 10, 20)])
def test_connect_timeout_raises_the_limits_of_a_login(
    tmp_path, monkeypatch, setting, passed, limit
):
    (ssh := tmp_path / "ssh").write_text(
        f'#!/bin/sh\ncase $* in *dial-stdio*) echo "$*";; *) echo connecttimeout {setting};; esac\n'
    )
    ssh.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)

    with closing(
        connection.EngineConnection(connection.EngineAddress("ssh://box.invalid"))
    ) as made:
        assert f"-oConnectTimeout={passed} " in made.socket.recv(1000).decode()
        assert made.socket.gettimeout() == limit
