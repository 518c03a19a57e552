"""Runs that have ended, and runs that a newer release has stored."""

import json
import os
from datetime import timedelta

import pytest

from cluster_reconciler import Cluster, StartFailed, connect, list_runs
from cluster_reconciler.actors.control.client.selection import find_run
from cluster_reconciler.actors.control.run_dir import archive, archiving
from cluster_reconciler.actors.control.run_dir.folder import RunFolder, runs_dir

LAST_WORDS = "trap 'echo saved; exit' TERM; echo up; sleep 300 & wait"


@pytest.mark.process
def test_logs_and_events_remain_readable_after_down(user):
    user.write(command=LAST_WORDS, word="spelt-out")
    user("up -d")
    run = connect()

    user("down")

    assert user("logs w-1") == user("logs job w-0 -f") == "up\nsaved\n"
    assert len(user("logs").splitlines()) == 4
    assert "w-0 stopped" in user("events -f")
    assert [line.text for line in run.logs("w-0")] == ["up", "saved"]
    assert "`logs` shows" in user("status", 2) and list_runs() == ()
    assert connect(ended=True).down().drained
    [kept] = archive.ended_runs()
    assert not any("spelt-out" in file.read_text() for file in kept.path.glob("*.json"))


@pytest.mark.process
def test_each_project_keeps_the_output_of_its_latest_run(user):
    for project, word in "a1", "a2", "b3":
        user.write(f"{project}/cluster.toml", top="", count=1, word=word)
        os.chdir(user.folder / project)
        user("up --once")

    os.chdir(user.folder / "a")

    assert user("logs") == "w-0 | up 2\n"


@pytest.mark.parametrize(
    ("limit", "value", "kept"),
    [("RUNS_MAX", 2, "32"), ("BYTES_MAX", 250, "32"), ("BYTES_MAX", 1, "3"), ("RETENTION", timedelta(0), "")],
)  # fmt: skip
def test_ended_runs_are_pruned_by_count_size_and_age(user, monkeypatch, limit, value, kept):
    monkeypatch.setattr(archive if limit == "RETENTION" else archiving, limit, value)

    for name in "123":
        (folder := RunFolder(runs_dir() / name)).path.mkdir(parents=True)
        folder.log.write_bytes(bytes(100))
        archiving.archive_run_folder(folder)

    assert "".join(map(archive.run_id_from_folder, archive.ended_runs())) == kept


@pytest.mark.process
def test_a_run_stored_by_a_newer_release_is_refused_and_left_unchanged(user):
    user("up -d")
    nodes, folder = user.commands(2), find_run(None).path
    user.kill()
    user.write(count=1)

    def files():
        return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}

    for name, has_old_keys in ("run.json", True), ("run.json", False), ("store.json", False):
        old = (folder / name).read_text()
        newer = (json.loads(old) if has_old_keys else {}) | {"version": 99}
        (folder / name).write_text(json.dumps(newer))
        before = files()

        for line in "up -d", "up", "up --once", "up --service", "down", "down job":
            assert "upgrade cluster-reconciler" in user(line, 2)
        assert "upgrade cluster-reconciler" in user("status", 2)
        assert "needs upgrade" in user("ps")
        with pytest.raises(StartFailed, match="upgrade"):
            Cluster.from_file("cluster.toml", serve=True)
        user("gc --yes")

        assert (files(), user.commands(2)) == (before, nodes)
        (folder / name).write_text(old)
