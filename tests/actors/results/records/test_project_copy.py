"""The project's copy of the records of a sweep that has only `scalars`."""

import shutil
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.results.records.commits import current_commit
from cluster_reconciler.actors.results.records.format import GroupRecord, StartRecord, encode_record
from cluster_reconciler.actors.results.records.homes import record_folder_in_state_dir
from cluster_reconciler.actors.results.records.logs import copy_records_to_project
from cluster_reconciler.actors.results.records.reader import read_records
from cluster_reconciler.actors.runs.control.client.ended_records import append_job_records
from cluster_reconciler.messages.records import Acceptance, JobRecord

NOW = datetime(2026, 3, 2, tzinfo=UTC)


def job(node, outcome):
    return JobRecord(id=node, run="r", start="s", group="t", node=node, outcome=outcome)


def append(file, *records):
    file.parent.mkdir(parents=True, exist_ok=True)
    with file.open("ab") as opened:
        opened.writelines(map(encode_record, records))


class Sweep:
    """A start whose one job has failed, with its original records and their copy."""

    def __init__(self, project):
        groups = (GroupRecord(name="t", scalars={"loss": "{}"}),)
        self.start = StartRecord(id="s", run="r", project=project, began_at=NOW, groups=groups)
        self.homes = record_folder_in_state_dir(project), f"{project}/.cluster-results"
        self.original, self.copy = (Path(home, ".results/s.jsonl") for home in self.homes)
        self.record(self.start, job("a", "failed"))

    def record(self, *records):
        append(self.original, *records)
        copy_records_to_project(self.start, self.start.project)

    def cancel(self, node):
        records = read_records(self.homes)
        append_job_records(records, records.starts[0], [job(node, "cancelled")], pytest.fail)

    def outcomes(self):
        return {each.node: each.outcome for each in read_records(self.homes).jobs_of("r")}


@pytest.fixture
def sweep(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return Sweep(str(tmp_path))


def test_an_overwritten_copy_spares_the_original_and_is_mended(sweep):
    sweep.copy.write_text("oops")

    sweep.record(job("b", "succeeded"))

    assert sweep.outcomes() == {"a": "failed", "b": "succeeded"}
    assert sweep.copy.read_bytes() == sweep.original.read_bytes()


def test_new_records_are_appended_to_the_copy(sweep):
    with sweep.copy.open("rb") as opened:
        sweep.record(job("b", "succeeded"))

        assert opened.read() == sweep.original.read_bytes()


def test_a_copy_that_lags_does_not_count(sweep):
    append(sweep.original, job("a", "succeeded"))

    assert sweep.outcomes() == {"a": "succeeded"}


def test_the_log_and_listing_of_a_job_are_copied_before_its_run_ends(sweep):
    done = job("b", "succeeded")
    done = replace(done, made_from=replace(done.made_from, code="c0de"))
    names = "listings/c0de", "logs/s/output/b/1.0"
    for name in names:
        append(sweep.original.parent / name, done)

    copy_records_to_project(sweep.start, sweep.start.project, [done])

    assert all((sweep.copy.parent / name).exists() for name in names)


def test_cancellations_count_whether_made_in_a_clone_or_with_or_without_the_original(sweep):
    sweep.record(replace(sweep.start, ended_at=NOW))

    append(sweep.copy, job("a", "cancelled"))
    sweep.cancel("b")
    assert sweep.outcomes() == dict.fromkeys("ab", "cancelled")

    shutil.rmtree(sweep.homes[0])
    sweep.cancel("c")
    assert sweep.outcomes() == dict.fromkeys("abc", "cancelled")


@pytest.mark.process
def test_a_committed_copy_that_grows_does_not_make_the_code_dirty(sweep, tmp_path):
    git = "git init -q; git add -f .cluster-*; git -c user.name=a -c user.email=a@b commit -qm a"
    subprocess.run(git, shell=True, check=True, cwd=tmp_path)

    sweep.record(job("b", "succeeded"))

    assert not current_commit(str(tmp_path)).is_dirty


@pytest.mark.process
def test_a_new_copy_leaves_gits_tree_clean_and_git_clean_loses_no_result(sweep, tmp_path):
    def git(words):
        return subprocess.check_output(["git", *words.split()], cwd=tmp_path, text=True)

    git("init -q")
    assert git("status --porcelain -uall .cluster-results") == ""

    git("clean -fdx .cluster-results")
    assert (sweep.copy.exists(), sweep.outcomes()) == (False, {"a": "failed"})

    sweep.record(job("b", "succeeded"))
    assert (sweep.copy.exists(), git("status --porcelain -uall .cluster-results")) == (True, "")


def test_a_copy_that_git_can_see_stays_visible(sweep):
    ignore = Path(sweep.homes[1], ".gitignore")
    ignore.unlink()

    sweep.record(job("b", "succeeded"))

    assert not ignore.exists()


def test_a_project_that_is_gone_is_reported_and_not_created_again(sweep, tmp_path):
    gone = Sweep(str(tmp_path / "gone"))

    warning = copy_records_to_project(gone.start, gone.start.project)

    assert all(home in warning for home in gone.homes)
    assert not (tmp_path / "gone").exists()


@pytest.mark.parametrize("outcome", ["succeeded", "cancelled"])
def test_an_older_copy_neither_erases_an_acceptance_nor_brings_one_back(sweep, outcome):
    plain = job("a", outcome)
    accepted = plain.with_acceptances((Acceptance(at=NOW, code="new"),))
    sweep.record(plain, replace(sweep.start, ended_at=NOW))

    for latest in accepted, plain:
        older = sweep.copy.read_bytes()
        sweep.record(latest)
        newer = sweep.copy.read_bytes()
        sweep.copy.write_bytes(older)

        assert read_records(sweep.homes).jobs_of("r") == [latest]
        sweep.copy.write_bytes(newer)
