"""A rental's end date is a wall time, and an expired rental's disk is kept for a while."""

from contextlib import contextmanager
from math import inf
from time import time
from unittest.mock import Mock

import pytest

from cluster_reconciler import Cluster, ClusterShape, Group, JobsFailed, VastProvider
from cluster_reconciler.executors.machines import Traits
from cluster_reconciler.executors.providers.remote.agent.link import Unreachable
from cluster_reconciler.executors.providers.remote.machines.expiry import CommandEndResolver
from cluster_reconciler.executors.providers.vast.instances import InstanceConverter
from cluster_reconciler.messages import EndCause, LifeEnd
from tests.kits.clouds.fake_vast import offer
from tests.kits.clouds.vast_kit import environment, project_at_vast
from tests.kits.waiting import DEADLINE_S, until

HOUR, DAY = 3600, 86400
STOP_FILES = "find /root /var/lib /tmp -name stop_at"
RESUMES = (
    "test -e model && exec echo resumed >>model; echo began >model; "
    "trap 'echo saved >>model; exit 1' TERM; echo began; until test -e /run/end; do sleep 0.1; done"
)
"""A job that saves its work when it is stopped, and succeeds if it finds that work."""


def running_machine(**dates):
    row = {"id": 1, "actual_status": "running", **dates}
    return InstanceConverter("key", 600, 60).to_machines([row])[0]


@pytest.mark.parametrize(("ends_in", "left"), [(DAY, DAY), (-5, 0)], ids=["ahead", "just passed"])
def test_the_end_date_of_a_rental_is_its_wall_time(ends_in, left):
    now = time()

    machine = running_machine(start_date=now - HOUR, end_date=now + ends_in)

    assert machine.time_left == pytest.approx(left, abs=30)
    assert machine.wall_time == pytest.approx(HOUR + ends_in)


@pytest.mark.parametrize("date", [None, 0, 1, -1, True, "soon", float("nan"), 1e300, 1.8e12])
def test_an_absent_or_absurd_end_date_is_no_wall_time(date):
    machine = running_machine(end_date=date)

    assert (machine.alive, machine.time_left, machine.wall_time) == (True, None, None)


@pytest.mark.parametrize(
    ("starts_in", "ends_in"),
    [(0, 3000 * DAY), (-10, -20), (-2 * DAY, -DAY)],
    ids=["far", "before the start", "not enforced"],
)
def test_an_end_date_that_will_not_stop_the_machine_is_no_wall_time(starts_in, ends_in):
    now = time()

    machine = running_machine(start_date=now + starts_in, end_date=now + ends_in)

    assert (machine.alive, machine.time_left) == (True, None)


@pytest.fixture
def project(tmp_path, monkeypatch):
    for name, value in environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    offers = [offer(0), offer(1)]
    with project_at_vast(tmp_path, speed=20, load=0.3, lag=0.2, offers=offers) as made:
        yield made


def start_job(project, keys="restart = 'on-failure'\nretries = 0"):
    """Run `up`, and return the job's rental."""
    project.write(
        f"image = 'pytorch/pytorch'\ncommand = '''{RESUMES}'''\noutputs = ['model']\n{keys}",
        "unattended = '5m'",
    )
    project.up()
    project.until(lambda: "| began" in project.said(), "the job runs")
    project.until(lambda: "running at" in project.said(), "it counts as running")
    return project.fake.running()[0]


def exit_code(project):
    project.until(lambda: project.process.poll() is not None, "`up` ends")
    assert not project.fake.existing()
    return project.process.returncode


def model(project):
    return (project.folder / "outputs/worker-0/model").read_text().split()


@contextmanager
def running_job(project, **keys):
    """Yield a cluster in this process, which lists its machines often, and its job's rental."""
    outputs = {"outputs": ["model"], "outputs_to": project.folder / "outputs"}
    group = Group(
        "worker", provider="vast", image="pytorch/pytorch", command=RESUMES, **outputs, **keys
    )
    provider = VastProvider(unattended=HOUR, **project.fake.settings())
    shape = ClusterShape(groups=[group])
    with Cluster.start(shape, providers=[provider], lease_check=0.3) as cluster:
        until(lambda: cluster.status().nodes and cluster.status().nodes[0].ready, "the job runs")
        yield cluster, project.fake.running()[0]


def seconds_until_planned_stop(rental):
    """Return infinity while the machine plans no stop."""
    text = rental.box.run(f"{STOP_FILES} | xargs -r cat", check=False)
    return float(text) - time() if text.strip() else inf


def await_planned_stop(rental, days):
    """Wait until the stop is planned for less than an hour before so many days from now."""
    until(lambda: 0 < days * DAY - seconds_until_planned_stop(rental) < HOUR, f"{days} days")


def reach_planned_stop(fake, rental):
    """Make the machine act as if all but the last minutes of its rental had passed."""
    fake.end_in(rental.id, 600)
    until(lambda: seconds_until_planned_stop(rental) < 600, "the machine knows the date")
    rental.box.run(f"echo {time()} | tee $({STOP_FILES})")


@pytest.mark.server
def test_a_job_is_stopped_and_fetched_before_the_end_date_and_resumes_on_another_offer(project):
    with running_job(project, restart="on-failure", retries=0) as (cluster, rental):
        events = cluster.events()
        # The search that found the offer would be weeks old by its end date.
        cluster.internals.providers[0]._leases.orders.market._demands.clear()

        reach_planned_stop(project.fake, rental)

        cluster.wait_finished(DEADLINE_S)
    assert model(project) == ["began", "saved", "resumed"]
    assert [one.offer["id"] for one in project.fake.rentals.values()] == [1000, 1001]
    assert any("min_duration), and resumes from its outputs" in event.text for event in events)


@pytest.mark.server
def test_a_job_that_never_restarts_fails_at_the_end_date_and_keeps_its_outputs(project):
    with running_job(project, restart="never") as (cluster, rental):
        reach_planned_stop(project.fake, rental)

        with pytest.raises(JobsFailed, match=r"min_duration\); raise that limit"):
            cluster.wait_finished(DEADLINE_S)
    assert (model(project), len(project.fake.rentals)) == (["began", "saved"], 1)


@pytest.mark.server
def test_the_stop_follows_an_end_date_that_the_host_extends_or_removes(project):
    with running_job(project, restart="never") as (_, rental):
        await_planned_stop(rental, days=30)

        project.fake.end_in(rental.id, 60 * DAY)
        await_planned_stop(rental, days=60)

        rental.end_date = 1e12
        until(lambda: seconds_until_planned_stop(rental) == inf, "no stop is planned")


def test_a_failed_command_keeps_its_result_if_its_rented_machine_no_longer_answers():
    # given a machine with a wall time, whose connection is down
    def unreachable(question):
        question.close()
        raise Unreachable("it does not answer")

    runner = Mock(links=Mock(run=unreachable))
    records = Mock(runner=runner, machines=Mock(traits=Traits()))
    record = Mock(is_connected=False, node=Mock(stops_at=DAY))
    end = LifeEnd(1, EndCause.EXIT, "exited with code 3", 3)

    assert CommandEndResolver(records, Mock(), None).result_given_wall_time(record, "1", end) == end


@pytest.mark.server
def test_an_expired_rental_keeps_its_result_until_its_host_extends_it(project):
    # given a job that has succeeded, and a rental that has expired, while no reconciler ran
    rental = start_job(project)
    project.kill()
    rental.box.run("touch /run/end")
    rental.box.run(
        "until find /root /var/lib /tmp -name life.json | xargs grep -q 'code.: *0'; "
        "do sleep 0.1; done"
    )
    project.fake.end_in(rental.id, 0)

    # when a reconciler returns, then it keeps the disk, and says how to get the files
    project.up()
    project.until(lambda: "`vastai copy`, and raise min_duration" in project.said(), "it warns")
    assert project.fake.existing() == [rental]

    # and it fetches them itself once the machine may start
    project.fake.end_in(rental.id, DAY)
    project.until(lambda: project.process.poll() is not None, "`up` ends", takes_s=15)
    assert (exit_code(project), model(project), len(project.fake.rentals)) == (0, ["began"], 1)


@pytest.mark.server
def test_a_job_leaves_an_expired_rental_after_its_fetch_timeout(project):
    rental = start_job(project, "restart = 'on-failure'\nfetch_timeout = '2s'")

    project.fake.end_in(rental.id, 0)

    project.until(lambda: project.said().count("| began") == 2, "the job runs elsewhere")
    project.until(lambda: rental.ended, "the expired rental is destroyed")
    assert "raise min_duration" in project.said()
