"""A job's results are fetched or kept, however many other files its working folder has."""

import pytest

from cluster_reconciler.executors.node.files import ALL_MADE, STRAYS_MAX
from cluster_reconciler.executors.providers.docker.scripts import lives
from cluster_reconciler.executors.sources import code
from cluster_reconciler.messages import LifeSpec
from tests.kits.docker.docker_kit import Lives
from tests.kits.variants import proofs

pytestmark = pytest.mark.server

TRAIN = "mkdir -p runs; echo 1 >runs/model.pt"


def unpack(count):
    return f"mkdir data; (cd data; seq {count} | xargs touch -t 200101010000)"


def run_job(node, folder, command, *, setup="", snapshot=""):
    """Run a job that fetches what it makes, and remove its node.  Return the names of the fetched
    files, and of those reported as missing.
    """
    if setup:
        life = LifeSpec(1, code=snapshot, is_setup=True)
        assert node.live(life, setup, lifecycle={"setup": setup}).end().is_success
    assert node.live(LifeSpec(2, code=snapshot), command).end().is_success
    missing = node.fetch(folder, ALL_MADE).missing
    node.destroy()
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}, missing


def test_only_the_results_are_fetched_after_a_setup_that_made_more_files_than_a_start_lists(
    make, tmp_path
):
    node, job = Lives(make()), f"{TRAIN}; touch -t 200101010000 runs/backdated"

    fetched, missing = run_job(node, tmp_path / "out", job, setup=unpack(lives.LISTED_MAX + 5000))

    assert (fetched, missing) == ({"runs/model.pt", "runs/backdated"}, ())
    assert not node.provider.kept_of(1)


@pytest.mark.parametrize("count", proofs(lives.LISTED_MAX + 5000))
def test_a_job_that_unpacks_too_many_files_gets_its_newest_and_keeps_its_container(
    make, tmp_path, count
):
    node = Lives(make())

    fetched, missing = run_job(node, tmp_path / "out", f"{unpack(count)}; {TRAIN}")

    assert "runs/model.pt" in fetched and len(fetched) == STRAYS_MAX
    assert missing and node.provider.kept_of(1)


def test_a_rewritten_file_is_fetched_from_the_part_of_a_copy_that_a_start_does_not_list(
    make, tmp_path, monkeypatch
):
    monkeypatch.setattr(lives, "LISTED_MAX", 20)
    (tmp_path / "app/data").mkdir(parents=True)
    for number in range(10, 50):
        (tmp_path / f"app/data/{number}").write_text("old")
    snapshot = code.snapshot(tmp_path / "app", tmp_path / "code")
    node = Lives(make())

    fetched, missing = run_job(node, tmp_path / "out", f"echo >data/49; {TRAIN}", snapshot=snapshot)

    assert (fetched, missing) == ({"data/49", "runs/model.pt"}, ())
    assert not node.provider.kept_of(1)


def test_a_renamed_folder_is_fetched_beside_thousands_of_other_files(make, tmp_path):
    node, setup = Lives(make()), f"{unpack(2500)}; {TRAIN}"

    fetched, missing = run_job(node, tmp_path / "out", "mv runs best", setup=setup)

    assert (fetched, missing) == ({"best/model.pt"}, ())


def test_a_container_is_kept_if_its_folder_is_too_large_to_search(make, tmp_path, monkeypatch):
    monkeypatch.setattr(lives, "SEARCHED_MAX", 20)
    node = Lives(make())

    fetched, missing = run_job(node, tmp_path / "out", f"echo >log; {TRAIN}", setup=unpack(30))

    assert (fetched, missing) == ({"log"}, (lives.UNSEARCHED,))
    assert node.provider.kept_of(1)
