"""A takeover repeats no job and makes no result stale, whichever files a job gets and leaves."""

import signal

import pytest

from tests.compat.runs import Place, until

pytestmark = [pytest.mark.process, pytest.mark.real_start]

TASK = """
echo "$CLUSTER_RECONCILER_NODE" >>@PLACE@/ran
while [ -e "@PLACE@/$n.waits" ]; do sleep 0.1; done
echo "$n" >model.pt
echo '{"loss": 1}' >"loss-$n.json"
echo "$CLUSTER_RECONCILER_NODE" >>@PLACE@/ended
"""
TIMES = ("early", "between", "late", "queued-1", "queued-2")
"""When each task of a group ends: before the kill, without a reconciler, or after the takeover."""
COPY = 'copy = "app"\nparallel = 2\n'
GROUPS = {
    "unlisted": f'{COPY}command = "sh task.sh"',
    "prepared": f'{COPY}setup = "sh prepare.sh"\ncommand = "sh task.sh"\noutputs = ["*.pt"]',
    "inplace": 'workdir = "shared"\nparallel = 2\ncommand = "sh task.sh"\noutputs = ["loss-$n.json"]',
}
SHAPE = 'name = "plain"\nunattended = "1h"\n' + "".join(
    f"[groups.{name}]\nmatrix.n = {list(TIMES)}\n{keys}\n" for name, keys in GROUPS.items()
)
JOBS = sorted(f"{name}-{index}" for name in GROUPS for index in range(len(TIMES)))


@pytest.fixture
def place(tmp_path):
    with Place(tmp_path / "project") as place:
        place.write("cluster.toml", SHAPE)
        place.write("app/task.sh", TASK)
        place.write("shared/task.sh", TASK)
        place.write("app/prepare.sh", 'echo "$CLUSTER_RECONCILER_NODE" >>@PLACE@/prepared')
        yield place


def test_finished_running_and_queued_jobs_each_run_once_and_stay_current(place):
    # given a run of the last release, where each group has finished, running and queued jobs
    old, groups = place.use_release(), len(GROUPS)
    place.hold("between", "late")
    place.ask("up -d", build=old)

    def settled():
        status = place.one("status", "status")
        counts = status["run"]["succeeded"], status["run"]["running"], len(place.lines("ran"))
        return status if counts == (groups, 2 * groups, 3 * groups) else None

    place.kill(until(settled, "the first jobs of each group"), signal.SIGKILL)
    place.release("between")
    until(lambda: len(place.lines("ended")) == 2 * groups, "the ends without a reconciler")

    # when the installed build takes over
    place.ask("up -d")
    assert not place.one("apply --dry-run", "plan")["changed"]
    place.release("late")
    status = place.one("wait", "status")

    # then
    assert status["run"]["succeeded"] == len(JOBS)
    assert sorted(place.lines("ran")) == JOBS
    assert sorted(place.lines("prepared")) == [job for job in JOBS if job.startswith("prepared")]
    until(lambda: not place.one("ps", "runs")["runs"], "the run's end")
    plan = place.python("-m", "cluster_reconciler", "plan", "--stale")
    assert f"would run 0 of {len(JOBS)} jobs" in plan
    place.ask("up --stale")
    assert sorted(place.lines("ran")) == JOBS
