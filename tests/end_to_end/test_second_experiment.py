"""A user's second and third day with a sweep of six settings."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.cli import output

pytestmark = pytest.mark.process

TRAIN = """
import json, os, sys
from util import loss_of

lr, seed = float(sys.argv[1]), int(sys.argv[2])
with open(os.environ["TRAININGS"], "a") as file:
    print(lr, seed, file=file)
json.dump({"lr": lr, "seed": seed}, open("model.json", "w"))
json.dump({"loss": loss_of(lr, seed)}, open("metrics.json", "w"))
"""
EVALUATE = """
import glob

print("{verb}", len(glob.glob("outputs/trial-*/model.json")), file=open("report.txt", "w"))
"""
SHAPE = """
name = "{name}"

[groups.trial]
matrix.lr = {rates}
matrix.seed = [1, 2]
matrix.optimizer = ["adamw_with_amsgrad"]
matrix.weight_decay = [0.00031622776601683794]
matrix.schedule = ["cosine_with_restarts"]
matrix.batch_size = [128]
copy = "."
env.TRAININGS = "{trainings}"
command = "python3 -B train.py $lr $seed $optimizer $weight_decay $schedule $batch_size"
restart = "never"
outputs = ["model.json"]
summary = "metrics.json"

[groups.eval]
after = ["trial"]
copy = "."
command = "python3 evaluate.py"
restart = "never"
outputs = ["report.txt"]
"""


def git(line):
    identity = "-c user.name=user -c user.email=user@example.org"
    subprocess.run(f"git {identity} {line}", shell=True, check=True, capture_output=True)


@pytest.fixture
def trainings(user, monkeypatch):
    """Make a project whose `util.py` is not in Git, and return a count of its trainings."""
    log = user.folder / "trainings"
    (project := user.folder / "project").mkdir()
    monkeypatch.chdir(project)
    Path("train.py").write_text(TRAIN)
    Path("evaluate.py").write_text(EVALUATE.format(verb="counted"))
    Path(".gitignore").write_text("outputs/\n")
    for name, rates in (("a", [0.1, 0.2]), ("b", [0.3])):
        Path(f"{name}.toml").write_text(SHAPE.format(name=name, rates=rates, trainings=log))
    git("init")
    git("add .")
    git("commit -m first")
    Path("util.py").write_text("def loss_of(lr, seed):\n    return lr + seed / 1000\n")
    return lambda: len(log.read_text().splitlines())


def test_a_new_evaluation_a_second_sweep_and_a_cleanup_repeat_no_training(user, trainings):
    # given a first sweep
    user("up a.toml")
    assert trainings() == 4

    # when only the evaluation is edited and rerun
    Path("evaluate.py").write_text(EVALUATE.format(verb="scored"))
    assert "--rerun" in user("plan a.toml --stale")
    user("up a.toml --rerun eval")

    # then it is new, and nothing was trained
    assert Path("outputs/eval-0/report.txt").read_text() == "scored 4\n"
    assert trainings() == 4

    # when a second sweep takes the same folders, and the disk is cleaned
    assert "outputs_to" in user("up b.toml")
    user("gc --disk --yes")

    # then the first sweep's winner is still found
    (winner,) = user.json("results a lr=0.1 --sort loss --top 1")["rows"]
    model = Path(winner["folder"], "model.json").absolute()
    assert json.loads(model.read_text()) == {"lr": 0.1, "seed": 1}
    assert trainings() == 6

    # and its origin trains the same model in a fresh clone
    origin = user.json(f"origin {model}")
    git("clone . ../clone")
    os.chdir("../clone")
    command = ["sh", "-c", " && ".join([*origin["restore"], origin["command"]])]
    subprocess.run(command, env=os.environ | origin["env"] | origin["values"], check=True)
    assert Path("model.json").read_text() == model.read_text()


def test_a_second_sweep_in_its_own_folder_evaluates_only_its_own_models(user, trainings):
    # given a project that does not ignore the outputs of its first sweep, of four models
    Path(".gitignore").write_text("")
    user("up a.toml")

    # when a sweep of two is kept apart from those
    second = Path("b.toml")
    second.write_text(second.read_text().replace("copy =", 'outputs_to = "outputs/b"\ncopy ='))
    said = " ".join(user("up b.toml").split())

    assert Path("outputs/b/eval-0/report.txt").read_text() == "counted 2\n"
    assert 'results in "outputs" are copied as code' in said

    # and following the notice leaves the first sweep's results up to date
    assert 'add "/outputs/" to copy_exclude' in said
    text, excluding = second.read_text(), 'copy_exclude = ["/outputs/"]\ncopy ='
    second.write_text(text.replace("copy =", excluding, 1))
    assert re.findall(r"groups\.(\w+)\.copy: notice", user("validate b.toml")) == ["eval"]
    second.write_text(text.replace("copy =", excluding))
    assert "notice" not in user("validate a.toml b.toml")
    assert "would run 0 of" in user("plan --stale a.toml")


def test_copied_results_get_a_notice_if_only_one_group_of_a_providers_copy_excludes_them(user):
    Path("outputs/.results").mkdir(parents=True)
    Path("outputs/.results/start.jsonl").touch()
    job = 'provider = "here"\ncommand = "true"\noutputs = ["x"]\noutputs_to = "second"\n'
    Path("c.toml").write_text(
        '[providers.here]\nkind = "process"\ncopy = "."\n'
        f'[groups.a]\n{job}[groups.b]\n{job}copy_exclude = ["/outputs/"]\n'
    )
    Path(".gitignore").write_text("")

    assert "are copied as code" in " ".join(user("validate c.toml").split())


@pytest.mark.parametrize("command", ["status a", "results a --sort loss --top 3"])
def test_a_narrow_terminal_shows_the_settings_that_differ_beside_a_step_without_any(
    user, trainings, monkeypatch, command
):
    shape = Path("a.toml")
    shape.write_text(
        shape.read_text().replace('["report.txt"]', '["report.txt"]\nsummary = "m.json"')
    )
    user("up a.toml")
    monkeypatch.setenv("COLUMNS", "60")
    monkeypatch.setattr(output, "_is_capable_terminal", lambda _: True)

    user(command)

    table = user.out[user.out.lower().index("node ") :].splitlines()
    assert table[0].split()[1:3] == ["lr", "seed"] and "batch_size" not in table[0]
    assert max(map(len, table[:4])) <= 60 and "hidden: " in user.out
