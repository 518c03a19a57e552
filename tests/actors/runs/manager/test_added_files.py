"""A data file that is added to `copy` makes results stale, and other added files do not."""

import re
from pathlib import Path

import pytest

from cluster_reconciler import Group, up
from cluster_reconciler.actors.results.records import job_records
from cluster_reconciler.executors.origins import RESULTS
from cluster_reconciler.executors.sources.listings import NOT_COUNTED, compare_file_hashes
from cluster_reconciler.messages.records import Settings

JOB = '[groups.t]\ncommand = "cat data/*.csv > all"\ncopy = "."\noutputs = ["all"]\n'
STALE = "data/c.csv was added"


@pytest.fixture(autouse=True)
def _ignored_state_folder(tmp_path):
    (tmp_path / ".gitignore").write_text("/state*")


def write(*paths):
    for path in map(Path, paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(path.stem)


@pytest.mark.process
def test_every_subcommand_names_an_added_data_file_and_up_stale_reads_it(user):
    write("data/a.csv", "data/b.csv")
    Path("cluster.toml").write_text(JOB)
    user("up -d --keep")
    user("wait")

    write("data/c.csv", "data/plot.py")

    assert STALE in user("status")
    user("apply --yes")
    assert f"stale: {STALE}" in user("results")
    user("down")
    assert STALE in user("status")
    assert STALE in user("plan --stale")
    assert f"1 stale job ({STALE})" in user("up --stale")
    assert Path("outputs/t-0/all").read_text() == "abc"
    assert "would run 0 of 1 job" in user("plan --stale")


@pytest.mark.process
def test_an_added_file_can_be_accepted_and_the_next_one_counts_again(user):
    write("data/a.csv")
    Path("cluster.toml").write_text(JOB)
    user("up")

    write("data/c.csv")
    assert re.search("added +data/c.csv", user("accept --yes"))
    assert "would run 0 of 1 job" in user("plan --stale")

    write("data/d.csv")
    assert "stale: data/d.csv was added" in user("results")


@pytest.mark.process
def test_a_result_of_an_earlier_release_stays_up_to_date(user, monkeypatch):
    write("data/a.csv")
    Path("cluster.toml").write_text(JOB)
    with monkeypatch.context() as earlier:
        earlier.setattr(job_records, "_settings_at_start", lambda *_: Settings())
        user("up")

    write("data/c.csv")

    assert "would run 0 of 1 job" in user("plan --stale")
    assert "added to the code since: data/c.csv" in user("results")


@pytest.mark.process
def test_the_output_of_a_later_step_in_a_workdir_is_not_added_data(user):
    write("data/a.csv", "plots/old.png")
    step = 'command = "touch plots/new.png"\nworkdir = "."\noutputs = ["plots/new.png"]'
    Path("cluster.toml").write_text(f'{JOB}[groups.plot]\nafter = ["t"]\n{step}')

    user("up")

    assert "would run 0 of 2 jobs" in user("plan --stale")


@pytest.mark.process
@pytest.mark.usefixtures("user")
def test_a_job_from_python_is_repeated_with_the_added_file():
    group = Group("t", command="cat data/*.csv > all", copy=".", outputs=["all"])
    for name in "ab":
        write(f"data/{name}.csv")
        up(group, name="mine", resume="stale").wait()

    assert [path.read_text() for path in Path("outputs").glob("**/t-0/all")] == ["ab"]


@pytest.mark.parametrize(
    ("had", "added", "counts"),
    [
        ("data/a.csv", "data/b.csv", True),
        ("data/a.jpg", "data/b.JPG", True),
        ("data/part-0", "data/part-1", True),
        ("data/train/cat/1.png", "data/train/dog/1.png", True),
        ("data/train/cat/1.png", "data/test/cat/1.png", True),
        ("data/cat/1.png", "data/overview.png", False),
        ("data/cat/1.png data/notes/a.txt", "data/notes/1.png", False),
        ("data/a.csv", "data/old/a.csv", False),
        ("data/a.csv", "tables/a.csv", False),
        ("data/a.csv", "data/notes.txt", False),
        ("a.csv", "b.csv", False),
        ("lib/a.py", "lib/b.py", False),
        ("notes/a.ipynb", "notes/b.ipynb", False),
        ("data/a.csv data/a.csv~", "data/b.csv~", False),
        ("data/a.csv", "data/._b.csv", False),
        ("data/.gitkeep", "data/b.gitkeep", False),
        (".github/a.yml", ".github/b.yml", False),
        (f"other/t-0/a.pt other/{RESULTS}/20260101T000000Z-ab.jsonl", "other/t-1/a.pt", False),
    ],
)
def test_an_added_file_is_data_if_it_joins_similar_files(had, added, counts):
    old = dict.fromkeys(had.split(), "1")

    files = compare_file_hashes(old, old | {added: "2"}, is_code=True)

    assert files.added_data == (added,) * counts


def test_a_new_file_beside_a_shape_file_is_not_data():
    old = {"runs/a.toml": NOT_COUNTED}

    assert not compare_file_hashes(old, old | {"runs/b.toml": "2"}, is_code=True).added_data
