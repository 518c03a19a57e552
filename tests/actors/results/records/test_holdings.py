"""A fetched folder is recognized by its files, whatever its label says."""

import os
import shutil
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.results.records import contents
from cluster_reconciler.actors.results.records.details import rebuild_outputs_origin
from cluster_reconciler.actors.results.records.format import StartRecord
from cluster_reconciler.actors.results.records.reader import RecordedStart, Records
from cluster_reconciler.executors import origins
from cluster_reconciler.messages.records import JobRecord
from tests.kits.file_trees import write

START = StartRecord(id="s", run="r", began_at=datetime(2026, 3, 2, tzinfo=UTC))


@pytest.fixture(autouse=True)
def _in_outputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def fetched(folder, name, more=()):
    write(Path(folder), {"model": name, "config": "same", **dict(more)})
    os.utime(f"{folder}/model", ns=(1, 1))
    job = JobRecord(id=name, fetch=name, group="t", node="t-0", outputs="t-0", outcome="succeeded")
    origins.write(folder, rebuild_outputs_origin(job, RecordedStart(START, "", {})))
    return contents.with_file_listing(job, folder)


@pytest.mark.process
@pytest.mark.parametrize(
    ("act", "holder", "condition"),
    [
        ("touch t-0/plot.png t-0/.DS_Store t-0/model", "new", "intact"),
        ("mv t-0 x; cp -r x t-0; touch t-0/plot.png", "new", "intact"),
        ("mv t-0/model x; ln -s ../x t-0/model", "new", "intact"),
        ("printf own > t-0/model", "new", "edited"),
        ("rm t-0/model; mkfifo t-0/model", "new", "edited"),
        ("rm t-0/model", "new", "partial"),
        ("mv t-0 x; cp -r x t-0; rm t-0/model", "new", "partial"),
        ("rm t-0/config; printf own > t-0/model", "new", "edited"),
        ("rm t-0/*; touch t-0/plot.png", "new", "gone"),
        ("cp -r t-0 earlier/t-0-2; rm t-0/*", "new", "gone"),
        ("cp earlier/t-0-1/* t-0", "old", "gone"),
        ("cp earlier/t-0-1/* t-0; touch t-0/plot.png", "old", "gone"),
        ("cp -r t-0 earlier/t-0-2; cp earlier/t-0-1/* t-0", "old", "intact"),
    ],
)
def test_the_files_in_a_folder_decide_whose_outputs_it_holds(act, holder, condition):
    old, new = fetched("earlier/t-0-1", "old"), fetched("t-0", "new")
    records = Records([], [], {})
    records.add_run(START, [(old, os.getcwd()), (new, os.getcwd())])

    subprocess.run(["sh", "-ec", act], check=True)

    assert (records.find_job_of_folder("t-0").job.id, records.outputs_condition_of(new)) == (
        holder,
        condition,
    )


def test_an_untouched_folder_is_found_without_its_label(monkeypatch):
    job, records = fetched("t-0", "new"), Records([], [], {})
    records.add_run(START, [(job, os.getcwd())])

    monkeypatch.delattr(origins, "fetch_ids_of")

    assert (records.outputs_folder_of(job), records.outputs_condition_of(job)) == (
        f"{os.getcwd()}/t-0",
        "intact",
    )


def test_hard_links_in_a_later_jobs_folder_do_not_make_it_that_of_the_earlier_job():
    old, records = fetched("earlier/t-0-1", "old"), Records([], [], {})
    shutil.copytree("earlier/t-0-1", "t-0", copy_function=os.link)
    records.add_run(START, [(old, os.getcwd())])
    origins.write("t-0", replace(origins.read("t-0"), ids=("other",)))

    assert records.outputs_folder_of(old) == f"{os.getcwd()}/earlier/t-0-1"


def test_a_removed_file_is_noticed_among_too_many_to_list():
    job = fetched("t-0", "new", {f"shards/{n}": "x" for n in range(100)})
    assert contents.OutputFilesChecker().check_output_files("t-0", job) == "intact"

    os.remove("t-0/shards/99")

    assert contents.OutputFilesChecker().check_output_files("t-0", job) == "partial"


def test_a_large_file_with_a_new_time_is_read_only_once(monkeypatch):
    monkeypatch.setattr(contents, "SETTLED_S", -1)
    job = fetched("t-0", "new", {"model": "x" * contents.CACHED_BYTES_MIN})
    os.utime("t-0/model")
    assert contents.OutputFilesChecker().check_output_files("t-0", job) == "intact"

    monkeypatch.delattr(contents, "_hash_file")

    assert contents.OutputFilesChecker().check_output_files("t-0", job) == "intact"


def test_files_stay_unchecked_once_the_time_for_reading_is_used_up(monkeypatch):
    monkeypatch.setattr(contents, "READING_S", 0)
    job = fetched("t-0", "new")
    assert contents.OutputFilesChecker().check_output_files("t-0", job) == "intact"

    os.utime("t-0/model")

    assert contents.OutputFilesChecker().check_output_files("t-0", job) == "unchecked"
    assert contents.OutputFilesChecker(waits=True).check_output_files("t-0", job) == "intact"
