"""Processing a folder: each task gets its own files, and runs again only if those change."""

import json
import os
from collections import Counter

import pytest

import cluster_reconciler
from cluster_reconciler import Group
from cluster_reconciler.messages.matrix import MatrixFiles
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.schedulers.alice import alice_on
from tests.kits.schedulers.box import UID
from tests.kits.schedulers.fixtures import no_settings_of_the_user
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.variants import proofs
from tests.kits.waiting import until

__all__ = ["no_settings_of_the_user"]

pytestmark = pytest.mark.timeout(300)

NAMES = "a b.txt", 'it\'s "$HOME".txt', "gone.txt"
EMBED = """
import json, os, sys
texts = {name: open("texts/" + name).read() for name in os.listdir("texts")}
json.dump({"value": sys.argv[1], "texts": texts, "try": os.urandom(8).hex()}, open("out", "w"))
"""
KEYS = """
matrix = {{ text = {{ files = "texts/*.txt"{shards} }} }}
copy = "."
command = 'python3 embed.py "$text"'
outputs = ["out"]
"""
FILES, SHARDS = KEYS.format(shards=""), KEYS.format(shards=", shards = 4")
MERGE = """
[groups.merge]
after = ["worker"]
copy = "."
command = "awk 1 outputs/*/out > all"
restart = "never"
outputs = ["all"]
"""


@pytest.fixture
def folder(user, monkeypatch):
    """The project's folder, which does not hold the user's state directory."""
    (project := user.folder / "project").mkdir()
    monkeypatch.chdir(project)
    return project


def write_project(folder, names=NAMES):
    (folder / "texts").mkdir(exist_ok=True)
    (folder / "embed.py").write_text(EMBED)
    for name in names:
        (folder / "texts" / name).write_text(name)


def merged(folder):
    return [*map(json.loads, (folder / "outputs/merge-0/all").read_text().splitlines())]


def tries_by_file(folder):
    """Check that the merge has each present file once, and return which try has processed it."""
    tasks = merged(folder)
    found = Counter(item for task in tasks for item in task["texts"].items())
    assert found == Counter((file.name, file.read_text()) for file in folder.glob("texts/*.txt"))
    return {name: task["try"] for task in tasks for name in task["texts"]}


def assert_only_changed_files_run_again(folder, run):
    # given a processed folder
    run("up")
    before = tries_by_file(folder)
    assert {task["value"]: [*task["texts"]] for task in merged(folder)} == {
        f"texts/{name}": [name] for name in NAMES
    }

    # when one file is edited, one added and one removed
    (folder / "texts/a b.txt").write_text("edited")
    (folder / "texts/new.txt").write_text("new")
    (folder / "texts/gone.txt").unlink()
    run("up --stale")

    # then two tasks have run, and the merge has the results of the present files
    after = tries_by_file(folder)
    assert {name for name in after if after[name] != before.get(name)} == {"a b.txt", "new.txt"}


@pytest.mark.process
def test_local_tasks_run_again_only_for_edited_and_new_files(user, folder):
    write_project(folder)
    (folder / "cluster.toml").write_text(f"[groups.worker]{FILES}{MERGE}")

    assert_only_changed_files_run_again(folder, user)

    assert "stale" not in user("results")
    (folder / "texts/new.txt").write_text("newer")
    assert user("results").count("stale: texts/new.txt has changed") == 1
    (folder / "texts/new.txt").rename(folder / "texts/renamed.txt")
    shown = user("results")
    assert "stale: texts/new.txt was removed" in shown
    assert "worker has no task yet for texts/renamed.txt" in shown


@pytest.mark.server
@pytest.mark.parametrize("more", ["reuse = true\nparallel = 1", *proofs("")])
def test_tasks_on_an_ssh_host_get_only_their_files_from_a_linked_folder(
    user, folder, tmp_path, more
):
    (tmp_path / "elsewhere").mkdir()
    (folder / "texts").symlink_to(tmp_path / "elsewhere")
    write_project(folder)
    with Lab(tmp_path / "lab", QUICK) as lab:
        table = f"[providers.ssh]\nhosts = ['{lab.host().name}']\nssh_config = '{lab.config}'"
        group = f"[groups.worker]\nprovider = 'ssh'{FILES}{more}"
        (folder / "cluster.toml").write_text(f"{table}\n{group}{MERGE}")

        assert_only_changed_files_run_again(folder, user)


@pytest.mark.server
def test_tasks_on_slurm_run_again_only_for_edited_and_new_files(tmp_path):
    with alice_on("slurm", tmp_path) as alice:
        write_project(alice.folder)
        for path in alice.folder.rglob("*"):
            os.lchown(path, UID, UID)
        alice.write(f"[groups.worker]\nprovider = 'cluster'{FILES}{MERGE}")

        assert_only_changed_files_run_again(alice.folder, alice)


@pytest.mark.server
@pytest.mark.proof
def test_tasks_on_rented_machines_run_again_only_for_edited_and_new_files(tmp_path):
    def run(line):
        code, said = project.run(*line.split(), seconds=200)
        assert code == 0, said

    with project_at_vast(tmp_path, speed=20, load=0.1, lag=0.1) as project:
        write_project(project.folder)
        group = f"image = 'pytorch/pytorch'\nreuse = true\nparallel = 1{FILES}{MERGE}"
        project.write(group, "budget = { total = 5.00 }")

        assert_only_changed_files_run_again(project.folder, run)


@pytest.mark.process
@pytest.mark.parametrize("change", ["added", *proofs("edited", "removed")])
def test_a_changed_file_repeats_only_its_own_shard(user, folder, change):
    # given twelve files in four shards
    write_project(folder, [f"{number}.txt" for number in range(12)])
    (folder / "cluster.toml").write_text(f"[groups.worker]{SHARDS}{MERGE}")
    user("up")
    before = {task["value"]: task["try"] for task in merged(folder)}

    # when one file changes
    path = "texts/new.txt" if change == "added" else "texts/0.txt"
    if change == "removed":
        (folder / path).unlink()
    else:
        (folder / path).write_text("other")

    # then it is named, and one task runs
    assert f"{path} has changed" in user("up --stale")
    tries_by_file(folder)
    again = [task["value"] for task in merged(folder) if task["try"] != before[task["value"]]]
    assert again == [MatrixFiles("text", "/", "", 4).value_of(path)]


@pytest.mark.process
def test_a_local_task_gets_regular_files_that_it_may_change(user, folder):
    write_project(folder)
    (folder / "cluster.toml").write_text(
        "[groups.worker]\nmatrix = { text = { files = 'texts/*.txt', shards = 1 } }\n"
        "command = 'echo x >> texts/gone.txt; gzip texts/* && find texts -type f | wc -l > n'\n"
        "outputs = ['n']"
    )

    user("up")

    assert int((folder / "outputs/worker-0/n").read_text()) == len(NAMES)
    assert [(folder / "texts" / name).read_text() for name in NAMES] == [*NAMES]


@pytest.mark.process
def test_resuming_with_another_number_of_shards_merges_each_file_once(user, folder):
    write_project(folder, [f"{number}.txt" for number in range(6)])
    (folder / "cluster.toml").write_text(f"[groups.worker]{SHARDS.replace('= 4', '= 2')}{MERGE}")
    user("up")

    (folder / "cluster.toml").write_text(f"[groups.worker]{SHARDS.replace('= 4', '= 3')}{MERGE}")
    user("up --resume")

    assert len(tries_by_file(folder)) == 6


@pytest.mark.process
def test_a_takeover_keeps_the_rows_whose_files_are_away(user, folder):
    # given a killed reconciler, whose files and table are on a disk that is no longer mounted
    write_project(folder, ["a.txt"])
    (folder / "texts/rows.csv").write_text("lr\n1\n")
    waits = f"echo >> {user.folder}/$name; until test -e {user.folder}/go; do sleep 0.05; done"
    (folder / "cluster.toml").write_text(
        f"[groups.f]\nmatrix.t.files = 'texts/*.txt'\ncommand = 'name=f; {waits}'\n"
        f"[groups.r]\nmatrix = 'texts/rows.csv'\ncommand = 'name=r; {waits}'"
    )
    user("up -d")
    until(lambda: (user.folder / "f").exists() and (user.folder / "r").exists())
    user.kill()
    (folder / "texts").rename(folder / "away")

    # when another takes over
    (user.folder / "go").touch()
    said = user("up")

    # then both jobs end, and neither has started again
    assert "2 of 2 jobs succeeded" in said
    assert [(user.folder / name).read_text() for name in "fr"] == ["\n", "\n"]


@pytest.mark.process
def test_a_retry_that_lacks_a_new_file_of_its_shard_is_stale(user, folder):
    write_project(folder)
    (folder / "cluster.toml").write_text(
        "retry = { initial_delay = '10ms' }\n[groups.worker]\nrestart = 'on-failure'\n"
        "matrix = { text = { files = 'texts/*.txt', shards = 1 } }\n"
        f"command = 'test -e tried || ! touch tried {folder}/texts/late.txt'"
    )

    user("up")

    assert "stale: texts/late.txt has changed" in user("results")


@pytest.mark.proof
@pytest.mark.process
def test_tasks_that_were_queued_at_a_takeover_notice_later_edits(user, folder):
    # given a killed reconciler, with one task running and two waiting
    write_project(folder)
    waits = f"touch {user.folder}/began; until test -e {user.folder}/go; do sleep 0.05; done"
    keys = FILES.replace("'python3", f"'{waits}; python3")
    (folder / "cluster.toml").write_text(f"[groups.worker]\nparallel = 1{keys}")
    user("up -d")
    until((user.folder / "began").exists)
    user.kill()

    # when another finishes the run, and all files are edited
    (user.folder / "go").touch()
    user("up")
    assert "not checked" not in user("results")
    for name in NAMES:
        (folder / "texts" / name).write_text("edited")

    # then all results are stale
    assert user("results").count("stale: texts/") == 3


@pytest.mark.proof
@pytest.mark.process
def test_apply_adds_the_task_of_a_new_file_and_repeats_the_merge(user, folder):
    write_project(folder)
    (folder / "cluster.toml").write_text(f"[groups.worker]{FILES}{MERGE}")
    user("up -d --keep")
    user("wait")
    before = tries_by_file(folder)

    (folder / "texts/new.txt").write_text("new")
    (folder / "texts/gone.txt").unlink()
    assert "after worker, which has other tasks now" in user("status")
    assert "no task yet for texts/new.txt" in user("results")
    user("apply --yes")
    user("wait")

    after = tries_by_file(folder)
    assert {name for name in after if after[name] != before.get(name)} == {"new.txt"}
    user("down")


@pytest.mark.process
def test_a_new_row_of_a_table_in_the_copied_folder_repeats_no_other_row(user, folder):
    (folder / "rows.csv").write_text("lr\n1e-3\n")
    (folder / "cluster.toml").write_text(
        "[groups.t]\nmatrix = 'rows.csv'\ncopy = '.'\ncommand = 'echo $lr'\nrestart = 'never'"
    )
    user("up")

    (folder / "rows.csv").write_text("lr\n1e-3\n1e-4\n")

    assert "--stale runs 1 of 2 jobs" in user("up --stale")


@pytest.mark.process
def test_groups_from_python_run_again_only_for_edited_and_new_files(user, folder):
    def run(line):
        common = {"copy": ".", "restart": "never"}
        files = {"text": {"files": "texts/*.txt"}}
        embed, merge = 'python3 embed.py "$text"', "awk 1 outputs/*/out > all"
        groups = [
            Group("worker", matrix=files, command=embed, outputs="out", **common),
            Group("merge", after="worker", command=merge, outputs="all", **common),
        ]
        cluster_reconciler.up(groups, name="embed", resume="stale" in line and "stale").wait()

    write_project(folder)

    assert_only_changed_files_run_again(folder, run)
