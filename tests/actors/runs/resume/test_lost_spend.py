"""A run keeps its spend and its spent budget when its state file is damaged."""

from datetime import UTC, datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler import Budget, BudgetSpent, Cluster, ClusterShape, Group, StartFailed
from cluster_reconciler.actors.results.records.format import GroupRecord, StartRecord
from cluster_reconciler.actors.results.records.spend import with_recorded_spend
from cluster_reconciler.actors.results.records.writer import (
    RecordFile,
    read_start_record,
    save_start_record,
)
from cluster_reconciler.actors.store.file import Stored
from cluster_reconciler.messages.records import JobRecord
from tests.kits.decider.renting import RentingProvider
from tests.kits.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("user")]

STORE = Path("run.json")
JOB = Group("t", command="train", provider="memory", count=2, parallel=1, restart="never")


def start(provider, total, **options):
    shape = ClusterShape(groups=[JOB], budget=Budget(total=total))
    return Cluster.start(shape, providers=[provider], store=STORE, **options)


def renting():
    provider = RentingProvider()
    provider.prices = (36.0,)  # This is a cent a second.
    return provider


@pytest.mark.parametrize("resume", [True, False])
@pytest.mark.parametrize("exit_code", [0, 1])
def test_the_cost_of_an_ended_job_still_counts(exit_code, resume):
    provider = renting()
    cluster = start(provider, 100)
    until(lambda: provider.lives.running and provider.cost > 0.002)
    provider.prices = (0.001,)
    provider.exit(*provider.world.live, exit_code)
    until(lambda: len(provider.lives.started) == 2 and cluster.status().spend.per_hour < 1)
    before = cluster.status().spend.total
    cluster.internals.recorder.flush()
    cluster.close(drain=False)
    STORE.write_text("torn")

    with start(provider, 100, resume=resume) as cluster:
        assert cluster.status().spend.total == pytest.approx(before, abs=0.0002)


def test_a_run_that_was_cut_off_after_the_budgets_stop_rents_nothing():
    provider = renting()
    cluster = start(provider, 100)
    until(lambda: provider.lives.running)
    cluster.close(drain=False)
    provider.remove(*provider.world.live)
    (note,) = Path().rglob("*.start")
    beside = note.with_suffix("")
    save_start_record(beside, replace(read_start_record(beside), spent=90.0, is_spent=True))
    STORE.write_text("torn")

    with start(provider, 100, resume=True) as cluster, pytest.raises(BudgetSpent):
        cluster.wait_finished(DEADLINE_S)

    assert len(provider.ledger) == 1


def test_a_spent_budget_rents_again_only_with_a_higher_total():
    provider = renting()
    with start(provider, 0.002) as cluster, pytest.raises(BudgetSpent):
        cluster.wait_finished(DEADLINE_S)
    STORE.write_text("torn")

    with pytest.raises(StartFailed, match="continues counting"):
        start(provider, 0.002, resume=True)

    assert (len(provider.ledger), Path("run.json.refused-1").read_text()) == (1, "torn")
    with start(provider, 100, resume=True) as cluster:
        assert cluster.status().spend.total >= 0.0016
        until(lambda: len(provider.ledger) == 2)


@pytest.mark.parametrize(("left", "spent"), [(0, 12), (5, 12), (20, 20)])
def test_earlier_starts_of_the_same_run_count_too(tmp_path, left, spent):
    now = datetime.now(UTC)
    groups = (GroupRecord(name="t", outputs_to="outputs"),)
    common = {"project": str(tmp_path), "began_at": now, "groups": groups}
    killed = StartRecord(id="c", run="r", is_continuation=True, **common)
    for lines in (
        [StartRecord(id="a", run="r", ended_at=now, spent=10, **common)],
        [StartRecord(id="b", run="other", ended_at=now, spent=50, **common)],
        [killed, JobRecord(id="j", start="c", group="t", node="t-0", outcome="failed", cost=2)],
    ):
        file = RecordFile(f"{tmp_path}/outputs", lines[0].id)
        for line in lines:
            file.add(line)
        file.write()

    stored = with_recorded_spend(Stored(ClusterShape(groups=[JOB]), spent=left), killed)

    assert stored.spent == spent
