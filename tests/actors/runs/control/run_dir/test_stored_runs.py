"""Runs that have ended, and runs that a newer release has stored."""

import json
import os
from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from cluster_reconciler import Cluster, StartFailed, connect, list_runs
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.runs.control.run_dir import archive, archiving
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, RunRecord, runs_dir
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs
from tests.kits.waiting import until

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
def test_even_the_plainest_run_is_stored_in_the_present_formats(user):
    user.write(count=1, command="true", more='restart = "never"\noutputs = ["out"]')

    user("up -d --keep")

    folder = find_run(None)
    until(lambda: [*user.folder.glob("outputs/.results/*.jsonl")])
    [records] = user.folder.glob("outputs/.results/*.jsonl")
    record = json.loads((folder.path / "run.json").read_text())
    assert (record["version"], record["name"], "record" in record) == (6, "job", False)
    assert json.loads(folder.store.read_text())["version"] == 12
    user("down")
    assert {json.loads(line)["version"] for line in records.read_text().splitlines()} == {4}


@pytest.mark.parametrize(("version", "is_read"), [(2, True), (6, True), (99, False)])
def test_a_nested_record_is_read_unless_its_format_is_newer(tmp_path, version, is_read):
    folder = RunFolder(tmp_path)
    record = RunRecord(version, "job", 7, "a", "a", True, 60.0, datetime.now(UTC), (), {}, {})
    dummy = {"version": 1, "name": "job (needs upgrade)", "record": record}

    folder.write("run.json", msgspec.json.encode(dummy))

    assert (folder.record(), folder.origin().name) == (record if is_read else None, "job")
    assert (folder.newer_format_error() is None) == is_read


@pytest.mark.parametrize(
    ("jobs", "finishes", "by_default"),
    [
        (UnattendedJobs.TIMED, False, False),
        (UnattendedJobs.FINISH_BY_DEFAULT, True, True),
        (UnattendedJobs.FINISH, True, False),
    ],
)
def test_what_jobs_do_alone_is_stored_as_the_flags_of_format_6(
    tmp_path, jobs, finishes, by_default
):
    folder, now = RunFolder(tmp_path), datetime.now(UTC)
    record = RunRecord(6, "job", 7, "a", "a", True, 60.0, now, (), {}, {}, unattended_jobs=jobs)

    folder.write_record(record)

    stored = json.loads((tmp_path / "run.json").read_text())
    assert (stored["finishes_jobs"], stored["finishes_by_default"]) == (finishes, by_default)
    assert "unattended_jobs" not in stored
    assert folder.record() == record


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
