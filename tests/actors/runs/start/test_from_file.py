"""An unserved `Cluster.from_file` has the guards of `up`."""

from pathlib import Path

import pytest

from cluster_reconciler import BudgetSpent, Cluster
from cluster_reconciler.actors.runs.start import program_run
from tests.kits.control.customer import JOB, shop
from tests.kits.waiting import DEADLINE_S, until

__all__ = ["shop"]

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("user")]


@pytest.mark.parametrize(("resume", "has_notes"), [(False, True), (True, True), (False, False)])
def test_a_stored_cluster_repeats_no_job_after_its_folder_is_renamed(
    monkeypatch, resume, has_notes
):
    # given one finished and one running task
    top = Path.cwd()
    wait = f"until [ $x = 1 ] || [ -e {top}/go ]; do sleep 0.05; done"
    (top / "old").mkdir()
    (top / "old/cluster.toml").write_text(
        f'name = "job"\nunattended = "10m"\n[groups.t]\nmatrix.x = [1, 2]\nrestart = "never"\n'
        f'command = "echo $x >>{top}/ran; {wait}; echo $x >out"\noutputs = ["out"]\n'
    )
    monkeypatch.chdir(top / "old")
    with Cluster.from_file("cluster.toml", store=Path("run.json")) as first:
        until(lambda: any(node.result for node in first.status().nodes))
        until(lambda: len((top / "ran").read_text().split()) == 2)
        first.close(drain=False)
    if not has_notes:  # Release 0.5.0 did not note the file.
        Path("run.json.logs/runs/run/program.json").write_text("{}")

    # when
    (top / "old").rename(top / "new")
    (top / "go").touch()
    with Cluster.from_file("cluster.toml", store=Path("run.json"), resume=resume) as second:
        second.wait_finished(DEADLINE_S)

    # then
    assert sorted((top / "ran").read_text().split()) == ["1", "2"]
    assert sorted(out.read_text() for out in top.glob("new/outputs/t-*/out")) == ["1\n", "2\n"]
    assert not (top / "old").exists()


@pytest.mark.parametrize("was_served", [False, True])
def test_a_budget_that_was_used_up_is_named_in_a_warning(shop, monkeypatch, was_served):
    said = []
    monkeypatch.setattr(program_run, "log_warning", said.append)
    shop.write(JOB, count=1, budget="total = 2")
    shop.knobs(price=3600)
    with Cluster.from_file("cluster.toml", serve=was_served) as first, pytest.raises(BudgetSpent):
        first.wait_finished(DEADLINE_S)

    def warnings_of_a_start():
        said.clear()
        Cluster.from_file("cluster.toml").close()
        return [text for text in said if "budget" in text]

    (warning,) = warnings_of_a_start()
    shop.write(JOB, count=1, budget="total = 3")

    assert "of $2.00 spent, and this start would spend that again" in warning
    assert warnings_of_a_start() == []
