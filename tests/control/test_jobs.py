"""Jobs on the command line, from the file to the results."""

import sys
from pathlib import Path

TRAINING = f"""
name = "train"
retry = {{ initial_delay = "20ms" }}

[groups.rank]
count = 3
copy = "."
setup = "ln -s {sys.executable} python"
command = "./python -IS train.py"
restart = "on-failure"
together = true
outputs = ["model.pt"]
"""
TRAIN = """
import os, sys
rank, life = os.environ["RANK"], os.environ["CLUSTER_RECONCILER_TRY"]
print("try", life, flush=True)
if (rank, life) == ("1", "1"):
    sys.exit("out of memory")
with open("model.pt", "w") as model:
    model.write(f"{rank} of {os.environ['WORLD_SIZE']}")
"""


def rows(text):
    return [line.split() for line in text.splitlines()]


def test_a_training_runs_to_its_end_and_its_results_stay_readable(user, monkeypatch):
    # given a gang of which one rank crashes once
    (project := user.folder / "project").mkdir()
    monkeypatch.chdir(project)
    Path("cluster.toml").write_text(TRAINING)
    Path("train.py").write_text(TRAIN)

    # when it is brought up, then its outputs come home, and nothing is left
    shown = rows(user("up"))
    assert Path("outputs/rank-2/model.pt").read_text() == "2 of 3"
    assert ["rank-1", "succeeded", "0", "outputs/rank-1"] in [r[:3] + r[4:] for r in shown]
    assert user.json("ps")["runs"] == []

    # and the ended run still answers
    assert "3 of 3 jobs succeeded" in user("wait")
    status = user.json("status")
    assert (status["run"]["state"], status["finished"]) == ("ended", True)
    assert "outputs/rank-1" in user("status rank-1")
    assert user("logs rank-1") == "try 2\n"
    assert user("logs rank-1 --previous") == "try 1\nout of memory\n"
    assert "fetched 1 file" in user("events")
