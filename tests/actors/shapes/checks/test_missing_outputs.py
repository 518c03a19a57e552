"""A start says that a job has no `outputs` if the job's files are at risk."""

import pytest

from cluster_reconciler.actors.shapes.faults import without_advice
from cluster_reconciler.actors.shapes.shape_file import load


@pytest.mark.parametrize(
    ("count", "keys", "is_shown"),
    [
        (1, "", False),
        (2, "", True),
        (100, "summary = 'metrics.json'", False),
        (101, "summary = 'metrics.json'", True),
        (101, "scalars.loss = 'loss {}'", True),
        (101, "outputs = []", False),
    ],
)
def test_a_sweep_gets_a_notice_without_metrics_or_with_more_tasks_than_a_host_keeps(
    tmp_path, count, keys, is_shown
):
    file = tmp_path / "cluster.toml"
    file.write_text(
        f"[groups.t]\ncommand = 'true'\nrestart = 'never'\ncopy = '.'\ncount = {count}\n{keys}"
    )

    shown = without_advice(load(str(file), starts=True).cautions)

    assert any("name its results" in notice.text for notice in shown) == is_shown
