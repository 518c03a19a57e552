"""A short form of the proof."""

import pytest

from tests.kits.seeds import SEED
from tests.proofs.checkpoints import WAYS, prove

pytestmark = pytest.mark.server


def test_checkpoints_downloaded_from_a_running_job_are_never_partly_written(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))

    found = prove(tmp_path, 2, SEED)

    assert [(one["copies"], one["torn"]) for one in found.values()] == [(2, 0)] * len(WAYS)
