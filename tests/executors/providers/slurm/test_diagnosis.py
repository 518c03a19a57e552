"""What `doctor` finds out about `state_dir`.  It needs no Slurm."""

import sys
from contextlib import closing

import pytest

from cluster_reconciler.executors.providers.slurm import diagnosis
from cluster_reconciler.executors.providers.slurm.clients import SlurmCommands
from cluster_reconciler.executors.providers.slurm.machines import SlurmProvider

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    ("python", "folder", "topic", "level", "words"),
    [
        (sys.executable, "new/state", "state_dir", "ok", "the folder can be written"),
        (sys.executable, "file/state", "state_dir", "warning", "machine, {} cannot be written: "),
        ("no-such-python", "new/state", "python", "warning", "it fails on this machine: "),
    ],
    ids=["writable", "not writable", "no Python"],
)
def test_slurm_doctor_distinguishes_an_unwritable_state_dir_from_a_missing_python(
    tmp_path, python, folder, topic, level, words
):
    (tmp_path / "file").touch()
    with closing(SlurmCommands(None, python, None)) as clients:
        found = diagnosis._check_python_and_state_dir(clients, python, str(tmp_path / folder))
    assert (found.topic, found.level) == (topic, level)
    assert words.format(tmp_path / folder) in found.text


def test_slurm_doctor_fails_for_a_foreign_folder_in_state_dir_and_creates_none(
    tmp_path, monkeypatch
):
    def only_state_dir(clients, *_, python, state_dir):
        return [diagnosis._check_python_and_state_dir(clients, python, state_dir)]

    monkeypatch.setattr(diagnosis, "run_doctor_checks", only_state_dir)
    with closing(SlurmProvider(state_dir=tmp_path)) as provider:
        [before] = provider.diagnose([])
        (tmp_path / "machines").mkdir()
        (tmp_path / "machines").chmod(0o777)
        [after] = provider.diagnose([])

    assert (before.level, after.level) == ("ok", "error")
    assert "machines is not used, because anybody may write it" in after.text
