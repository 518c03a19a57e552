"""What `doctor` finds out about `state_dir`.  It needs no Slurm."""

import sys
from contextlib import closing

import pytest

from cluster_reconciler.executors.providers.slurm import diagnosis
from cluster_reconciler.executors.providers.slurm.clients import Clients

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    ("python", "folder", "topic", "level", "words"),
    [
        (sys.executable, "new/state", "state_dir", "ok", "it can be written"),
        (sys.executable, "file/state", "state_dir", "warning", "machine, {} cannot be written: "),
        ("no-such-python", "new/state", "python", "warning", "it fails on this machine: "),
    ],
    ids=["writable", "not writable", "no Python"],
)
def test_slurm_doctor_distinguishes_an_unwritable_state_dir_from_a_missing_python(
    tmp_path, python, folder, topic, level, words
):
    (tmp_path / "file").touch()
    with closing(Clients(None, python, None)) as clients:
        found = diagnosis._state_dir(clients, python, str(tmp_path / folder))
    assert (found.topic, found.level) == (topic, level)
    assert words.format(tmp_path / folder) in found.text
