"""Each task of a sweep in one `workdir` gets the file that it wrote."""

import csv
import json

import pytest

from cluster_reconciler import Cluster, ClusterShape, Group, ProcessProvider, ShapeRefused
from tests.kits.control.fixtures import user

__all__ = ["user"]

pytestmark = pytest.mark.process

TRAIN = "mkdir busy && echo $lr > model.pt && sleep 0.2 && rmdir busy"
KEYS = {"command": TRAIN, "workdir": ".", "outputs": ["model.pt"], "matrix": {"lr": [1, 2, 3]}}
FILE = "[groups.t]\nworkdir = '.'\noutputs = ['model.pt']\nmatrix.lr = [1, 2, 3]\n"
REFUSAL = "would all write 'model.pt'"


def models(user):
    return [path.read_text().strip() for path in sorted(user.folder.glob("outputs/*/model.pt"))]


def test_each_trial_of_run_has_its_own_model(user):
    said = user(f"run --matrix lr=1,2,3 --outputs model.pt -- sh -c '{TRAIN}'")

    assert models(user) == ["1", "2", "3"]
    assert "notice" not in said and "another task" not in said


def test_each_trial_has_its_own_metrics_from_one_json_file(user):
    command = json.dumps('echo "{\\"loss\\": ${lr}0}" > result.json; echo $lr > model.pt')
    (user.folder / "cluster.toml").write_text(f"{FILE}summary = 'result.json'\ncommand = {command}")

    user("up")

    user("results --csv")
    assert [row["loss"] for row in csv.DictReader(user.out.splitlines())] == ["10", "20", "30"]


def test_run_may_give_each_trial_a_subfolder_and_run_them_at_once(user):
    user("run --matrix lr=1,2 --parallel 2 --outputs runs -- install -D /dev/null 'runs/$lr/m'")

    assert (user.folder / "outputs/job-1/runs/2/m").exists()


def test_a_program_gets_turns_too(user):
    with Cluster.start(
        ClusterShape(groups=[Group("t", **KEYS)]), providers=[ProcessProvider()]
    ) as cluster:
        cluster.wait_finished(60)

    assert models(user) == ["1", "2", "3"]


def test_parallel_is_refused_for_a_new_run(user):
    assert "add `--copy .`" in user("run --matrix lr=1,2 --parallel 2 --outputs m -- a '$lr'", 2)
    (user.folder / "cluster.toml").write_text(f"{FILE}command = 'a $lr'\nparallel = 2")
    assert [user(verb, 2).count(REFUSAL) for verb in ("validate", "plan", "up")] == [1, 1, 1]

    group = Group("t", parallel=2, **KEYS)
    with pytest.raises(ShapeRefused, match=REFUSAL):
        Cluster.start(ClusterShape(groups=[group]), providers=[ProcessProvider()])


def test_apply_refuses_parallel_and_the_run_can_still_be_ended(user):
    file = user.folder / "cluster.toml"
    file.write_text(f"{FILE}command = 'echo $lr; exec sleep 300'\n")
    user("up -d")
    assert "'model.pt' in one workdir" in user("status")

    file.write_text(f"{file.read_text()}parallel = 2\n")

    assert REFUSAL in user("apply", 2)
    user("down")
