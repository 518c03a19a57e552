"""An engine behind SSH is not asked again and again while its host refuses the login."""

import os
from contextlib import closing

import pytest

from cluster_reconciler import DockerProvider, ProviderError
from tests.kits.clocks import clock, paused_clock

__all__ = ["clock", "paused_clock"]

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    ("said", "tries"), [("Permission denied (publickey).", 3), ("Connection refused", 20)]
)
def test_only_a_refusal_causes_pauses(paused_clock, tmp_path, monkeypatch, said, tries):
    (ssh := tmp_path / "ssh").write_text(
        f'#!/bin/sh\ncase $* in *dial-stdio*) echo >>"$0.log";; esac; echo "{said}" >&2; exit 255\n'
    )
    ssh.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)

    with closing(DockerProvider(host="ssh://box.invalid", image="any")) as provider:
        for _ in range(20):
            with pytest.raises(ProviderError, match=said[:10]):
                provider.list_leases(1)
            paused_clock.advance(1.001)

    assert len((tmp_path / "ssh.log").read_text()) == tries
