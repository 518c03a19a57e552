"""The files that editors keep beside an open file are no change of code or data."""

from contextlib import closing

import pytest

from cluster_reconciler.actors.records.same_code import SameCode
from cluster_reconciler.executors.made_from import Fingerprinter, Sources

LOCKS = ".~lock.rows.csv#", "~$rows.xlsx", ".train.py.swp", ".#train.py"
BACKUPS = "rows.csv~", "#rows.csv#"
OTHERS = "uv.lock", "radar.swp", "a~b"


@pytest.mark.parametrize("name", [*LOCKS, *BACKUPS, *OTHERS])
def test_a_lock_never_counts_and_a_backup_counts_only_as_data(tmp_path, monkeypatch, name):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    folder = tmp_path / "project"
    (folder / "below").mkdir(parents=True)
    (folder / "below/train.py").touch()
    (folder / "below" / name).touch()
    sources = Sources(copy=str(folder), inputs={"data": str(folder)})

    with closing(Fingerprinter()) as fingerprinter:
        old = fingerprinter.now(sources, wait_s=None)
        (folder / "below" / name).unlink()
        new = fingerprinter.now(sources, wait_s=None)
        found = fingerprinter.differences([], [(old, new)])

    assert bool(found[old.code, new.code].removed) == (name in OTHERS)
    assert bool(found[old.inputs["data"], new.inputs["data"]].removed) == (name not in LOCKS)
    is_same_for_apply = SameCode(None, is_resumed=False).is_same(old.code, new.code, str(folder))
    assert is_same_for_apply == (name not in OTHERS)
