"""Notices about tasks that run at the same time."""

import msgspec
import pytest

from cluster_reconciler import Cluster, ClusterShape, Group, ProcessProvider, ShapeRefused
from cluster_reconciler.actors.runs.shape_files import shape_file
from cluster_reconciler.actors.runs.shape_files.checks import overlap
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.executors.support.log import logger

SWEEP = "matrix.lr = [1, 2]\nworkdir = '.'"
MANY = "count = 200\nrestart = 'never'"
SHARED = "tasks run at the same time in one folder"
LOAD = "all 200 tasks start at once on this machine, which has 4 cores"


@pytest.fixture(autouse=True)
def four_cores(monkeypatch):
    monkeypatch.setattr(overlap, "_usable_core_count", lambda: 4)


def notices(tmp_path, keys):
    (file := tmp_path / "cluster.toml").write_text(
        f"[groups.t]\ncommand = 'train ${{lr:-1}}'\n{keys}\n"
    )
    loading = load(str(file))
    assert loading.faults == ()
    return [str(caution) for caution in loading.cautions]


@pytest.mark.parametrize(
    ("keys", "told"),
    [
        (SWEEP, SHARED),
        (f"{SWEEP}\nsummary = '$lr.json'", SHARED),
        (f"{SWEEP}\noutputs = ['$lr.json']", SHARED),
        (f"{SWEEP}\ncheckpoints = ['$lr.pt']", SHARED),
        (f"{SWEEP}\ncheckpoints = ['*.pt']", "continue from the checkpoints of another"),
        (f"{SWEEP}\noutputs = ['*.pt']", SHARED),
        ("count = 2\nrestart = 'never'\nworkdir = '.'", SHARED),
        ("open_matrix = true\nrestart = 'never'\nworkdir = '.'", SHARED),
        (MANY, f"{LOAD}; to let them take turns, set parallel = 4"),
    ],
)
def test_tasks_that_get_in_each_others_way_get_one_notice(tmp_path, keys, told):
    [text] = notices(tmp_path, keys)

    assert "notice: " in text and told in text


@pytest.mark.parametrize(
    "keys",
    [
        f"{SWEEP}\nparallel = 1",
        f"{SWEEP}\noutputs = ['model.pt']",
        f"{SWEEP}\nsummary = 'result.json'",
        f"{MANY}\nworkdir = '.'\noutputs = ['model.pt']",
        "matrix.lr = [1, 2]",
        "count = 200\nworkdir = '.'",
        "count = 9\nrestart = 'never'\ntogether = true\nworkdir = '.'",
        f"{MANY}\nparallel = 200",
        f"{MANY}\ngpu = 1",
    ],
)
def test_tasks_that_take_turns_or_are_meant_to_run_together_get_none(tmp_path, keys):
    assert notices(tmp_path, keys) == []


@pytest.mark.parametrize("saved", ["'last.pt'", "'*.log', 'ckpt'"])
def test_tasks_with_one_plain_checkpoint_path_are_refused_although_they_take_turns(tmp_path, saved):
    (file := tmp_path / "cluster.toml").write_text(
        f"[groups.t]\ncommand = 'train $lr'\n{SWEEP}\nparallel = 1\ncheckpoints = [{saved}]\n"
    )

    [hazard] = load(str(file)).cautions

    assert hazard.name == "shared-resource"
    assert "continue from the checkpoints of another" in str(hazard)


def test_a_program_cannot_pass_such_tasks_as_a_spec_that_no_check_has_seen(tmp_path):
    keys = {"matrix": {"lr": [1, 2]}, "checkpoints": ["last.pt"], "workdir": str(tmp_path)}
    group = Group("t", command="train $lr", parallel=1, **keys)
    by_hand = msgspec.structs.replace(group, group_id="u")

    with pytest.raises(ShapeRefused, match="continue from the checkpoints of another"):
        Cluster.start(ClusterShape(groups=[by_hand]), providers=[ProcessProvider()])


def test_the_notices_for_run_name_its_options(tmp_path, monkeypatch):
    monkeypatch.setattr(shape_file, "is_file_of_run", lambda _: True)

    assert "`--copy .` or `--parallel 1`" in notices(tmp_path, SWEEP)[0]
    assert "`--parallel 4`" in notices(tmp_path, MANY)[0]


@pytest.mark.filterwarnings("error")
def test_python_logs_the_notices_and_raises_no_warning(monkeypatch):
    said = []
    monkeypatch.setattr(logger, "warning", lambda text, *parts: said.append(text.format(*parts)))

    Group("t", command="train $seed", matrix={"seed": range(200)}, workdir=".")

    assert LOAD in said[0] and SHARED in said[1]
