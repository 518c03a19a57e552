"""A step gets the table of the jobs before it, and picks the winner."""

import json
import os

import pytest

from cluster_reconciler import Cluster, ClusterShape, Group, ProcessProvider
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.waiting import until

pytestmark = pytest.mark.timeout(300)

TRIAL = """
[groups.trial]
matrix.lr = [1, 2, 3]
command = "echo $lr > model; echo train 0.$lr val 0.$((9 - lr)); {then}"
scalars = {{ loss = "train {{}}" }}
outputs = ["model"]
{more}
"""
FINAL = """
[groups.final]
after = ["trial"]
results_file = "trials.json"
command = "{before}python3 pick.py"
outputs = ["picked"]
restart = "on-failure"
{more}
"""
PICK = """
import json, os
table = json.load(open("trials.json"))
best = min((row for row in table["rows"] if row["folder"]), key=lambda row: row["loss"])
model = open(best["folder"] + "/model").read().strip()
json.dump({"table": table, "model": model, "id": os.urandom(8).hex()}, open("picked", "w"))
"""
COPY = 'copy = "."'


@pytest.fixture
def folder(user, monkeypatch):
    """The project's folder, which does not hold the user's state directory."""
    (project := user.folder / "project").mkdir()
    (project / "pick.py").write_text(PICK)
    monkeypatch.chdir(project)
    return project


def write(folder, *, top="", trial="", then="true", final=COPY, before=""):
    groups = TRIAL.format(more=trial, then=then) + FINAL.format(more=final, before=before)
    (folder / "cluster.toml").write_text(top + groups)


def edit(folder, old, new):
    file = folder / "cluster.toml"
    file.write_text(file.read_text().replace(old, new))


def picked(folder):
    return json.loads((folder / "outputs/final-0/picked").read_text())


def cells(table):
    return [(row["lr"], row["state"], row["loss"], row["folder"]) for row in table["rows"]]


def losses(user):
    return [row["loss"] for row in user.json("results trial")["rows"]]


@pytest.mark.process
def test_a_corrected_pattern_repeats_just_the_step_with_the_rows_of_the_earlier_run(user, folder):
    # given a step that has got the table of `results`, in place of the project's file of that name
    write(folder)
    (folder / "trials.json").write_text("mine")
    user("up")
    first, shown = picked(folder), user.json("results trial")
    for table_row, row in zip(first["table"]["rows"], shown["rows"], strict=True):
        assert table_row.pop("loss.min") == table_row.pop("loss.max") == row["loss"]
    for key in "columns", "numbers":
        first["table"][key].remove("loss.min")
        first["table"][key].remove("loss.max")
    for row in shown["rows"]:
        row["folder"] = os.path.relpath(row["folder"], folder)
    assert (first["table"], first["model"]) == (shown, "1")
    assert "would run 0 of 4" in user("plan --stale")

    # when the pattern is corrected
    edit(folder, "train {}", "val {}")

    # then the step is stale, and only `--stale` repeats it
    assert "after trial, which has another table" in user("results final")
    assert "would run 0 of 4" in user("plan --resume")
    assert "would run 1 of 4" in user("plan --stale")
    user("up --stale")
    assert picked(folder)["model"] == "3"
    assert [row["loss"] for row in picked(folder)["table"]["rows"]] == [0.8, 0.7, 0.6]
    assert "would run 0 of 4" in user("plan --stale")
    assert user.json("results final")["stale"] == []
    assert (folder / "trials.json").read_text() == "mine"


@pytest.mark.process
def test_a_cancelled_trial_has_numbers_but_no_folder_after_a_kill_and_a_resume(user, folder):
    # given a killed run, whose best trial is cancelled after the takeover
    write(folder, then="[ $lr != 1 ] || exec sleep 300")
    user("up -d")
    until(lambda: losses(user) == [0.1, 0.2, 0.3])
    user.kill()
    user("up -d")
    user("cancel trial-0")
    user("wait")
    rows = [
        ("1", "cancelled", 0.1, None),
        ("2", "succeeded", 0.2, "outputs/trial-1"),
        ("3", "succeeded", 0.3, "outputs/trial-2"),
    ]
    assert cells(picked(folder)["table"]) == rows
    user("down")
    assert "would run 0 of" in user("plan --stale")

    # when the sweep gains a row
    edit(folder, "[1, 2, 3]", "[1, 2, 3, 4]")
    user("up --resume")

    # then the step gets the old rows too
    assert cells(picked(folder)["table"]) == [*rows, ("4", "succeeded", 0.4, "outputs/trial-3")]
    assert "would run 0 of" in user("plan --stale")


@pytest.mark.process
def test_a_retry_under_another_reconciler_is_recorded_with_the_table_that_it_finds(user, folder):
    # given a step whose first try waits, and will then fail
    gate = user.folder / "gate"
    waits = f"if mkdir tried; then until [ -e {gate} ]; do sleep 0.1; done; exit 1; fi; "
    write(folder, before=f"echo begun; {waits}")
    user("up -d")
    until(lambda: "begun" in user("logs final"))

    # when a reconciler with a corrected pattern takes over, and starts the second try
    user.kill()
    edit(folder, "train {}", "val {}")
    user("up -d")
    gate.touch()
    user("wait")

    # then the result from the old table is stale
    assert picked(folder)["model"] == "1"
    assert user.json("results final")["stale"] == ["final-0"]
    user("down")


@pytest.mark.process
@pytest.mark.parametrize(
    ("place", "spoil"),
    [
        (COPY, "echo [] > trials.json"),
        (COPY, "sed -i s/0.1/0.9/g trials.json"),
        ('workdir = "."', "echo [] > trials.json"),
        ('workdir = "."', "rm trials.json"),
    ],
)
def test_a_retry_finds_the_true_table_after_a_try_has_changed_it(user, folder, place, spoil):
    before = f"if mkdir ../tried; then {spoil}; exit 1; fi; "
    write(folder, final=f"{place}\nretries = 1", before=before)

    user("up")

    assert [row["loss"] for row in picked(folder)["table"]["rows"]] == [0.1, 0.2, 0.3]
    assert not os.path.lexists(folder / "trials.json")


@pytest.mark.process
def test_a_step_that_has_replaced_the_link_in_its_workdir_picks_no_winner_from_that(user, folder):
    before = "if mkdir ../tried; then sed -i s/0.1/0.9/g trials.json; exit 1; fi; "
    write(folder, final='workdir = "."\nretries = 1', before=before)

    assert "cannot replace the file" in user("up", code=5)

    assert not (folder / "picked").exists()
    assert (folder / "trials.json").is_file()


@pytest.mark.process
def test_a_step_in_the_projects_folder_leaves_no_table_and_overwrites_none(user, folder):
    # given the link that a killed run has left
    write(folder, final='workdir = "."')
    (folder / "trials.json").symlink_to(user.folder / "gone/step-tables/1-1-a.json")

    user("up")

    assert picked(folder)["model"] == "1"
    assert not os.path.lexists(folder / "trials.json")
    assert "would run 0 of 4" in user("plan --stale")

    # when a file of that name appears after the start
    write(folder, then=f"echo mine > {folder}/trials.json", final='workdir = "."\nretries = 0')

    # then the step fails, and the file stays
    assert "cannot replace the file" in user("up", code=5)
    assert (folder / "trials.json").read_text() == "mine\n"


@pytest.mark.process
def test_a_cluster_in_python_gives_its_step_the_numbers_of_a_summary(user, folder):
    trial = Group(
        "trial",
        matrix={"lr": [2, 1]},
        command="""echo $lr > model; echo "{\\"loss\\": 0.$lr}" > n.json""",
        summary="n.json",
        outputs=["model"],
    )
    keys = {"command": "python3 pick.py", "copy": ".", "outputs": ["picked"], "restart": "never"}
    final = Group("final", after="trial", results_file="trials.json", **keys)

    with Cluster.start(
        ClusterShape(groups=[trial, final]), providers=[ProcessProvider()]
    ) as cluster:
        cluster.wait_finished(60)
        assert cluster.results("final").stale == ()

    assert picked(folder)["model"] == "1"


@pytest.mark.server
def test_a_step_on_a_reused_ssh_host_of_a_list_gets_the_table(user, folder, tmp_path):
    with Lab(tmp_path / "lab", QUICK) as lab:
        table = f"[providers.ssh]\nhosts = ['{lab.host().name}']\nssh_config = '{lab.config}'"
        on_host = "provider = ['ssh']\nreuse = true\nparallel = 1"
        write(folder, top=table, trial=on_host, final=f"{COPY}\nmatrix.seed = [1, 2]\n{on_host}")

        user("up")

    assert cells(picked(folder)["table"]) == [
        (str(lr), "succeeded", lr / 10, f"outputs/trial-{lr - 1}") for lr in (1, 2, 3)
    ]
    assert picked(folder)["model"] == "1"
    assert "would run 0 of 5" in user("plan --stale")
