"""Where kept outputs go if another result is in their place."""

from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.results.records.reader import Records
from cluster_reconciler.actors.runs.resume.keeping import ReuseCandidate
from cluster_reconciler.actors.runs.resume.kept_files import (
    ReusedFilesInstaller,
    copy_to_moved_project,
)
from cluster_reconciler.decider import Life
from cluster_reconciler.executors import origins
from cluster_reconciler.messages.lives import Move
from cluster_reconciler.messages.records import JobRecord


def fetched(folder, fetch, year):
    """Fill a folder with a file that names its fetch, and return the job's record."""
    folder.mkdir(parents=True)
    (folder / "out").write_text(fetch)
    at = datetime(year, 1, 1, tzinfo=UTC)
    node = folder.name
    origin = origins.Origin(ids=(fetch,), run="x", run_id=1, node=node, attempt=1, fetched_at=at)
    origins.write(str(folder), origin)
    return JobRecord(
        id=fetch, run="x", group="t", node=node, outcome="succeeded", outputs=node, fetch=fetch
    )


def versions(folder):
    """Return the fetches in a folder and in `earlier/`, whose labels must match their files."""
    found = {
        path: origins.read(path).ids[0] for path in origins.output_folder_versions(str(folder))
    }
    assert all((folder / path / "out").read_text() == fetch for path, fetch in found.items())
    return [*found.values()]


def place(home, *offers):
    loaded = SimpleNamespace(file="", shape=SimpleNamespace(run_id=1))
    homes = {offer.job.id: str(home) for offer in offers}
    return ReusedFilesInstaller(loaded, Records([], [], homes)).install_job_files(offers)


def take_over(job, old, new):
    copy_to_moved_project(Life(fetched_to=f"{old}/t-0"), Move(str(old), str(new)))


def resume(job, old, new):
    assert place(old, ReuseCandidate(job, str(new), job)) == []


@pytest.mark.parametrize("start", [take_over, resume])
@pytest.mark.parametrize(("year", "order"), [(2001, ["kept", "other"]), (2003, ["other", "kept"])])
def test_the_older_of_two_results_for_one_place_moves_to_earlier_once(tmp_path, start, year, order):
    job = fetched(tmp_path / "old/t-0", "kept", 2002)
    fetched(tmp_path / "new/t-0", "other", year)

    for _ in range(2):
        start(job, tmp_path / "old", tmp_path / "new")

    assert versions(tmp_path / "new/t-0") == order
    assert versions(tmp_path / "old/t-0") == ["kept"]


def test_unfinished_work_stays_where_it_is_if_a_newer_result_has_its_place(tmp_path):
    job = fetched(tmp_path / "old/t-0", "kept", 2002)
    job = replace(job, outcome="failed", checkpoint="t-0")
    fetched(tmp_path / "new/t-0", "other", 2003)

    [stuck] = place(tmp_path / "old", ReuseCandidate(job, str(tmp_path / "new"), job))

    assert stuck.home == str(tmp_path / "old")
    assert versions(tmp_path / "new/t-0")[0] == "other"


def test_a_renumbered_job_keeps_its_own_files_if_another_takes_its_old_place(tmp_path):
    jobs = {
        "t-1": fetched(tmp_path / "t-0", "a", 2002),
        "t-2": fetched(tmp_path / "t-1", "b", 2001),
    }
    offers = [
        ReuseCandidate(replace(job, node=node, outputs=node), str(tmp_path), job)
        for node, job in jobs.items()
    ]

    place(tmp_path, *offers)

    assert (versions(tmp_path / "t-1"), versions(tmp_path / "t-2")) == (["a", "b"], ["b"])
