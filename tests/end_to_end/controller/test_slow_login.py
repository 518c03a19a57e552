"""The controller's `ConnectTimeout` gives its login scripts more time."""

from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from cluster_reconciler.actors.interfaces.controller import dial
from cluster_reconciler.actors.interfaces.controller.requests import MARK
from tests.kits.ssh.hosts import QUICK, Lab

pytestmark = pytest.mark.server


def test_connect_timeout_raises_the_wait_for_the_greeting(tmp_path, monkeypatch):
    monkeypatch.setattr(dial, "ANSWER_S", 0)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with Lab(tmp_path / "lab", QUICK) as lab, ExitStack() as opened:
        lab.host()
        lab.configure("ConnectTimeout 120")
        (tmp_path / ".ssh").mkdir()
        (tmp_path / ".ssh/config").write_text(f"Include {lab.config}\n")

        _, greeting = dial._log_in(
            SimpleNamespace(host="h0"), f"sleep 0.2; echo {MARK}ready\n".encode, opened
        )

    assert greeting == "ready"
