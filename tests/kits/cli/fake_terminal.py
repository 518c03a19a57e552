"""Makes a command that runs in the test's process print as it would in a terminal."""

import pytest

from cluster_reconciler.actors.interfaces.cli import output
from cluster_reconciler.actors.interfaces.cli.up.screen import UpScreen


@pytest.fixture
def terminal(monkeypatch):
    """Both streams count as a terminal of 80 columns, without the live table."""
    monkeypatch.setattr(output, "_is_capable_terminal", lambda _: True)
    monkeypatch.setattr(UpScreen, "start_live_table", lambda *_: None)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.delenv("NO_COLOR", raising=False)
