"""What `status` and the stored status say of a sweep whose tasks are not all listed."""

import os
import shutil
import threading
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster_reconciler import connect
from cluster_reconciler.actors.interfaces.cli.running.command import status_change_key
from cluster_reconciler.actors.interfaces.cli.running.tables import status_lines
from cluster_reconciler.actors.reports import unlisted
from cluster_reconciler.actors.results.records import judge
from cluster_reconciler.actors.results.records.recorder import Recorder
from cluster_reconciler.actors.runs.control.api.protocol import Cancel, Done
from cluster_reconciler.actors.runs.control.api.reports import RunStatus
from cluster_reconciler.actors.runs.control.client.run import connection_of
from cluster_reconciler.actors.runs.control.run_dir import status_changes
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.runs.manager import control_handler, status_file
from cluster_reconciler.actors.runs.manager.changes import file_edits
from cluster_reconciler.actors.runs.manager.run_service import RunSettings
from cluster_reconciler.actors.runs.manager.supervisor import RunEnd, Supervisor
from cluster_reconciler.actors.runs.start.own_process import run_reconciler
from cluster_reconciler.executors import origins
from tests.kits.waiting import until

pytestmark = pytest.mark.process

LAG = timedelta(hours=1)
SHAPE = f"""name = "large"
[groups.g]
matrix = {{ x = {[*range(30)]} }}
parallel = 1
restart = "never"
command = "test $x != 2 && echo $x > out && (test $x != 10 || sleep 600)"
outputs = ["out"]
"""


@pytest.fixture
def sweep(user, monkeypatch):
    """Yield the connection to a run with nine successes, a failure, a running task and a queue."""
    monkeypatch.setattr(unlisted, "ALIKE_MAX", 6)
    monkeypatch.setattr(file_edits, "RELOADED_MAX", 6)
    monkeypatch.setattr(control_handler, "TICK_S", 3600)
    monkeypatch.setattr(status_file, "LAG_MIN", LAG)
    (file := Path("large.toml").absolute()).write_text(SHAPE)
    supervisor = Supervisor(RunSettings(file=str(file), background=True), Mock())
    thread = threading.Thread(target=run_reconciler, args=[supervisor, Mock()])
    thread.start()
    try:
        until(lambda: supervisor._events, supervisor.report)
        run = connect("large")
        until(lambda: run.jobs("g-10")[0].state == "running")
        yield connection_of(run)
    finally:
        supervisor.stop(RunEnd.COMPLETED)
        thread.join()
        supervisor.release()


def text_of(run, *, short):
    return "\n".join(status_lines(run.status(details=True, short=short)))


def test_status_counts_what_it_does_not_list_and_still_sees_stale_results_and_edits(
    sweep, monkeypatch
):
    shutil.rmtree("outputs/g-0")
    monkeypatch.setattr(file_edits, "load", loads := Mock(wraps=file_edits.load))

    short, whole = (text_of(sweep, short=short).splitlines() for short in (True, False))

    assert (
        short[0] == whole[0] == "run large: 9 of 30 jobs succeeded, 1 failed, 1 running, 19 queued"
    )
    rows = [line.split()[0] for line in short if line.startswith("g-")]
    assert rows == [f"g-{n}" for n in (2, *range(5, 16))]
    assert "not listed: 3 tasks of g, succeeded" in short
    assert "not listed: 14 tasks of g, queued, each waiting for its turn (parallel = 1)" in short
    assert "not listed: 1 task of g, succeeded but stale" in short
    assert short[-1] == "`status -r large g` lists all tasks of that group"
    assert "1 stale (its outputs are gone): g-0; see `plan --stale`" in {*short} & {*whole}
    assert sweep.status(short=True).leaving == sweep.status().leaving
    assert type(sweep.status()) is RunStatus and loads.call_count == 1

    Path("large.toml").write_text(SHAPE.replace("600", "601"))
    assert "differs from the file: it or the files that it names have changed" in text_of(
        sweep, short=True
    )


def test_alike_successes_share_one_verdict_but_none_that_differs(sweep, monkeypatch):
    def unlisted_verdicts():
        *successes, _queued = sweep.status(details=True, short=True).unlisted
        return {name: alike.like.stale for alike in successes for name in alike.names}

    def with_older_command(recorder):
        records = latest(recorder)
        [job] = [job for job in records.values() if job.node == "g-1"]
        older = replace(job, made_from=replace(job.made_from, command="older"))
        return records | {job.task: older}

    latest = Recorder.latest_job_records
    monkeypatch.setattr(
        judge, "assess_task_freshness", assess := Mock(wraps=judge.assess_task_freshness)
    )

    assert unlisted_verdicts() == dict.fromkeys(["g-0", "g-1", "g-3", "g-4"], ())
    assert len(assess.call_args.args[2]) == 5 + 1  # The listed successes, and one for the others.

    monkeypatch.setattr(Recorder, "latest_job_records", with_older_command)
    Path("outputs/g-4/out").write_text("edited")

    short = unlisted_verdicts()
    assert {name for name, stale in short.items() if stale} == {"g-1", "g-4"}
    assert short == {n.node: n.stale for n in sweep.status(details=True).nodes if n.node in short}


def test_only_the_label_of_a_folder_whose_files_were_touched_is_read(sweep, monkeypatch):
    monkeypatch.setattr(origins, "fetch_ids_of", labels := Mock(wraps=origins.fetch_ids_of))
    os.utime("outputs/g-0/out")
    Path("outputs/g-1/out").write_text("7\n")  # It has the same size.
    Path("outputs/g-3/out").unlink()

    text = text_of(sweep, short=True)

    assert "2 stale (its outputs were edited, among other causes): g-1, g-3;" in text
    assert "not listed: 2 tasks of g, succeeded\n" in text

    labels.reset_mock()
    Path("outputs/g-1/out").write_text("1\n")
    assert "edited" not in text_of(sweep, short=True)
    read = {Path(call.args[0]).name for call in labels.call_args_list}
    assert read & {"g-0", "g-1", "g-4"} == {"g-0", "g-1"}


def test_successes_that_keep_earlier_settings_are_counted_and_stale(sweep):
    Path("large.toml").write_text(SHAPE.replace("600", "601"))

    connect("large").apply("large.toml", restart=False)

    text = text_of(sweep, short=True)
    assert "not listed: 4 tasks of g, succeeded but stale" in text
    assert "9 stale (the command or env has changed): g-0, g-1, g-3, g-4, g-5, g-6," in text


def test_watch_prints_again_when_an_unlisted_result_becomes_stale(sweep):
    before = sweep.status(details=True, short=True)

    shutil.rmtree("outputs/g-0")

    after = replace(before, unlisted=sweep.status(details=True, short=True).unlisted)
    assert status_change_key(after) != status_change_key(before)


def test_watch_prints_again_after_a_takeover_between_two_polls(sweep):
    before = sweep.status()

    after = replace(before, run=replace(before.run, pid=before.run.pid + 1))

    assert status_change_key(after) != status_change_key(before)


def test_the_stored_status_gets_only_changes_and_reads_as_the_whole(sweep):
    source, folder = StoredSource(sweep.folder), sweep.folder.path

    whole = sweep.status()  # It also stores the status.

    def lasting(status):
        return [node.without_live_state(node.result or "unknown") for node in status.nodes]

    assert lasting(source.last_status()) == lasting(whole)
    assert b'"succeeded":9' not in (folder / "status.json").read_bytes()
    assert b'"g-29"' not in (folder / status_changes.FILE).read_bytes()

    with open(folder / status_changes.FILE, "ab") as changes:
        changes.write(b'{"base":')  # A kill cuts a line off.
    assert lasting(source.last_status()) == lasting(whole)
    after_damage = [b"\0", *status_changes.read_change_lines(folder)]
    assert (
        status_changes.apply_status_changes(
            source._read_status("status.json"), after_damage
        ).run.succeeded
        == 9
    )
    newer = replace(whole, nodes=whole.nodes[:1])
    assert (
        status_changes.apply_status_changes(newer, status_changes.read_change_lines(folder))
        == newer
    )

    sweep.ask(Cancel(("g-29",)), Done)
    assert source.last_status().nodes[-1].state == "cancelled"
    assert not (folder / status_changes.FILE).exists()


def test_the_file_that_older_releases_read_catches_up_without_further_news(sweep, monkeypatch):
    file = sweep.folder.path / "status.json"
    sweep.status()
    assert b'"succeeded":9' not in file.read_bytes()

    # when the longest lag has passed
    add_changes = status_file.StatusFile.append_changes

    def add_later(self, moment, status_with):
        return add_changes(self, replace(moment, now=moment.now + LAG), status_with)

    monkeypatch.setattr(status_file.StatusFile, "append_changes", add_later)
    sweep.status()

    assert b'"succeeded":9' in file.read_bytes()
