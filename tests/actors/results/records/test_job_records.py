"""Which changes of a job that has succeeded still bear on its record."""

from datetime import UTC, datetime
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.results.records import job_records
from cluster_reconciler.actors.results.records.format import StartRecord
from cluster_reconciler.actors.results.records.job_records import JobRecords
from cluster_reconciler.executors.origins import Origin
from tests.kits.decider.lives_kit import World, grid, job

NOW = datetime.now(UTC)


class Recorded:
    """A job that has succeeded, and its records."""

    def __init__(self):
        self.world = World(job())
        self.world.exit("g-0")
        self.driver = self.world.cluster._driver
        self.node = self.driver.state.nodes["g-0"]
        origin = Origin(ids=(), run="r", run_id=7, node="g-0", attempt=1, fetched_at=NOW)
        start = StartRecord(id="s", run="r", began_at=NOW)
        self.records = JobRecords(
            start, self.driver.desired, Mock(return_value=origin), lambda at: at
        )
        self.observe((self.node, None))
        assert self.record.outcome == "succeeded"

    def observe(self, *nodes, is_over=False):
        self.records.update_from_nodes(nodes, self.driver.desired, self.world.now, is_over=is_over)

    @property
    def record(self):
        [record] = self.records.latest.values()
        return record


@pytest.fixture
def done():
    return Recorded()


def test_a_success_is_not_worked_out_again_for_its_machine_or_at_the_end_of_the_run(done):
    with patch.object(
        job_records, "_with_output_paths", wraps=job_records._with_output_paths
    ) as work:
        done.observe((replace(done.node), None))
        done.observe(is_over=True)

    assert not work.called


def test_a_cost_that_is_known_only_after_the_success_is_recorded(done):
    done.observe((done.node, 1.5))

    assert done.record.cost == 1.5


def test_an_edit_of_the_command_withdraws_the_recorded_success(done):
    done.world.change(job(command="other"))

    done.observe()

    assert done.record.outcome != "succeeded"


def test_records_share_what_they_were_made_from_only_if_it_is_equal(done):
    first = done.record
    same, other = replace(first.made_from), replace(first.made_from, code="other")

    done.records.set_latest_record(replace(first, id="b", node="g-1", made_from=same))
    done.records.set_latest_record(replace(first, id="c", node="g-2", made_from=other))

    _, second, third = done.records.latest.values()
    assert second.made_from is first.made_from and third.made_from == other


class Sweep:
    """A matrix whose rows are replaced, and its records."""

    def __init__(self):
        self.world = World(grid("first", retries=0))
        self.driver = self.world.cluster._driver
        origin = Origin(ids=(), run="r", run_id=7, node="g-0", attempt=1, fetched_at=NOW)
        start = StartRecord(id="s", run="r", began_at=NOW)
        self.records = JobRecords(
            start, self.driver.desired, Mock(return_value=origin), lambda at: at
        )
        self._seen = {}

    def observe(self, *, is_over=False):
        """Pass on the changed nodes, and return the names of those that were judged."""
        nodes = dict(self.driver.state.nodes)
        changed = [(node, None) for name, node in nodes.items() if self._seen.get(name) != node]
        self._seen = nodes
        with patch.object(
            job_records, "job_accounts_at_shutdown", wraps=job_records.job_accounts_at_shutdown
        ) as judge:
            self.records.update_from_nodes(
                changed, self.driver.desired, self.world.now, is_over=is_over
            )
        return {node.record.logical_node_id for node in judge.call_args.args[0]}

    def run(self, *values, code=0):
        """Replace the rows, let the new tasks end, and return what the new shape had judged."""
        self.world.change(grid(*values, retries=0))
        judged = self.observe()
        self.world.exit(*self.world.running, code=code)
        self.observe()
        return judged

    @property
    def outcomes(self):
        return {record.values["x"]: record.outcome for record in self.records.latest.values()}


@pytest.mark.parametrize(("code", "outcome"), [(0, "succeeded"), (1, "failed")])
def test_new_rows_do_not_have_the_former_jobs_judged_again_and_their_records_stay(code, outcome):
    sweep = Sweep()
    for value in "abcde":
        sweep.run(value, code=code)

    judged = sweep.run("f", code=code)
    sweep.observe(is_over=True)

    assert judged == {"g-5", "g-6"}
    assert sweep.outcomes == dict.fromkeys("abcdef", outcome)


def test_a_former_row_that_returns_with_another_command_loses_its_success():
    sweep = Sweep()
    for value in "abc":
        sweep.run(value)

    sweep.world.change(grid("a", command="other"))
    sweep.observe()

    assert sweep.outcomes == {"a": "stopped", "b": "succeeded", "c": "succeeded"}


@pytest.mark.parametrize("between", [job(), job("other")], ids=["no matrix", "no group"])
@pytest.mark.parametrize("last_row", ["b", "c"])
def test_a_task_that_returns_under_another_name_keeps_its_new_result(between, last_row):
    sweep = Sweep()
    sweep.run("a", "b", code=1)
    sweep.world.change(between)
    sweep.observe()
    sweep.run("b")
    sweep.run(last_row)

    sweep.observe(is_over=True)

    record = sweep.records.latest["g", (("x", "b"),)]
    assert (record.node, record.outcome) == ("g-0", "succeeded")
