"""What `results` shows after the user has edited a table, or has corrected the clock."""

import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from cluster_reconciler.actors.runs.control.run_dir import archive, archiving
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, runs_dir

TWO_DAYS_NS = 2 * 86400 * 10**9
TABLE = """
[groups.t]
matrix = "rows.csv"
copy = "."
command = "echo $lr > out"
outputs = ["out"]
"""


@pytest.fixture(autouse=True)
def _project(user, monkeypatch):
    (project := user.folder / "project").mkdir()
    monkeypatch.chdir(project)
    Path("cluster.toml").write_text(TABLE)
    Path("rows.csv").write_text("lr\n1\n2\n")


@pytest.mark.process
def test_closing_a_table_changes_nothing_and_an_edited_cell_outdates_only_its_row(user):
    Path(".~lock.rows.csv#").write_text("open")
    user("up")

    Path(".~lock.rows.csv#").unlink()
    Path("rows.csv").write_text("lr\n2\n1\n")
    assert "stale" not in user("results")

    Path("rows.csv").unlink()
    assert "no longer" not in user("results")

    Path("rows.csv").write_text("lr\n1\n3\n")
    shown = user("results")
    assert shown.count("stale: its row is no longer in rows.csv") == 1
    assert "t has no task yet for lr=3;" in shown

    assert "--stale runs 1 of 2 jobs" in user("up --stale")
    assert "stale" not in user("results") + user("results --all")

    Path("rows.csv").write_text("lr\n3\n")
    user("up --stale")
    assert "stale" not in user("results")


@pytest.mark.process
def test_an_edited_cell_also_shows_while_the_run_is_up(user):
    user("up -d --keep")
    assert "stale" not in user("wait")

    Path("rows.csv").write_text("lr\n1\n30\n")

    shown = user("results")
    assert shown.count("stale: its row is no longer in rows.csv") == 1
    assert "t has no task yet for lr=30;" in shown
    user("down")


@pytest.mark.process
def test_results_of_a_live_run_warn_while_its_table_cannot_be_read(user):
    user("up -d --keep")
    user("wait")

    Path("rows.csv").write_text("lr\n1\n30\n", "utf-16")
    assert "not checked against rows.csv, which cannot be read (a file that is not UTF-8" in user(
        "results"
    )

    Path("rows.csv").unlink()
    assert "not checked against rows.csv, which cannot be read (no such file)" in user("results")

    Path("rows.csv").write_text("lr\n1\n2\n")
    assert "not checked" not in user("results")
    user("down")


@pytest.mark.process
def test_explorers_file_among_a_matrix_of_files_leaves_the_later_step_current(user):
    Path("cluster.toml").write_text(
        '[groups.t]\nmatrix.x = { files = "texts/*" }\ncommand = "cp $x out"\noutputs = ["out"]\n'
        '[groups.sum]\nafter = ["t"]\nrestart = "never"\ncommand = "true"\n'
    )
    Path("texts").mkdir()
    Path("texts/a").touch()
    user("up")

    Path("texts/Thumbs.db").touch()
    assert "stale" not in user("results --all")

    Path("texts/b").touch()
    assert "t has no task yet for texts/b;" in user("results --all")


@pytest.mark.process
def test_a_removed_output_counts_although_a_file_manager_uses_its_name(user):
    Path("cluster.toml").write_text(
        "[groups.t]\ncommand = 'echo 1 >thumbs.db'\nrestart = 'never'\noutputs = ['thumbs.db']"
    )
    user("up")

    Path("outputs/t-0/thumbs.db").unlink()

    assert "its outputs are gone" in user("results")


def test_runs_keep_their_order_and_their_own_times_after_the_clock_was_set_back(monkeypatch):
    now = time.time_ns()
    ends = {"fast": now + TWO_DAYS_NS, "right": now, "slow": now - 10 * TWO_DAYS_NS}

    for name, end in ends.items():
        monkeypatch.setattr(archiving, "time", SimpleNamespace(time_ns=lambda end=end: end))
        (folder := RunFolder(runs_dir() / name)).path.mkdir(parents=True)
        archiving.archive_run_folder(folder)

    found = [
        (archive.run_id_from_folder(run), archive.ended_at(run)) for run in archive.ended_runs()
    ]
    assert found == [(name, ends[name] / 1e9) for name in ("slow", "right", "fast")]


@pytest.mark.process
def test_results_shows_the_last_start_although_an_earlier_one_is_archived_in_the_future(user):
    user("up")
    Path("rows.csv").write_text("lr\nsecond\n")
    user("up")

    first = archive.ended_runs()[-1]
    name = f"{time.time_ns() + TWO_DAYS_NS}.{archive.run_id_from_folder(first)}"
    first.path.rename(first.path.with_name(name))

    shown = user("results")
    assert "second" in shown and shown.count("succeeded") == 1
