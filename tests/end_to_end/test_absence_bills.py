"""What an absence costs with default settings, by the simulators' ledgers, against the quote.

Run with `-s` to see the figures in docs/reference/costs.md.
"""

import json
import os
import re
from contextlib import suppress
from pathlib import Path

import pytest

from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.executors.node.keeper.timer import ORDERS
from tests.kits.cli.reconciler_clock import ReconcilerClock
from tests.kits.clouds.rack import BoxIsOff
from tests.kits.clouds.rented_job import (
    HOUR,
    JOB,
    OUTPUTS,
    SPOT,
    STOP_S,
    await_job_end,
    clock,
    cloud,
    end_reconciler,
    model,
)
from tests.kits.clouds.shutdown_timers import await_timer_check, expire_timers, seconds_left
from tests.kits.control.customer import shop
from tests.kits.variants import proofs
from tests.kits.waiting import until

__all__ = ["clock", "cloud", "shop"]
NIGHT, HOLIDAY = 9 * HOUR, 14 * 24 * HOUR


def words(text):
    return " ".join(text.split())


def amount(pattern, text):
    found = re.search(pattern.replace("$", r"\$([\d.]+\d)"), text)
    return float(found[1]) if found else None


class Absence:
    """A job whose user has read the quote, seen the job start, and switched the computer off."""

    def __init__(self, cloud, clock, keys, top=""):
        self._cloud, self._clock = cloud, clock
        cloud.write(top, JOB + OUTPUTS + keys)
        code, said = cloud.project.run("up", "-d")
        assert code == 0, said
        self.quote, self._box = words(said), cloud.machines()[0].box
        until(lambda: "began" in cloud.project.run("logs")[1], "the job runs")
        until(lambda: len(self._box.read(ORDERS).split()) == 8, "the timer has been renewed")
        end_reconciler(cloud.project)
        self._left_at, self._before, self._job_runs = self._box.paused_uptime, cloud.cost(), True
        self.most = amount("an absence costs at most $", self.quote)
        self.disk_per_day = amount("once it has stopped, its disk costs $ a day until", self.quote)

    def finish_job(self):
        self._box.run("echo 0 >/run/code")
        self._await_job_end()

    def _await_job_end(self):
        with suppress(BoxIsOff):  # With its budget spent, it stops as soon as the job has ended.
            await_job_end(self._box)
        self._job_runs = False
        await_timer_check(self._box)

    def bill_after(self, seconds):
        """Step the clocks from one deadline to the next, and return what the absence has cost."""
        box, end = self._box, self._left_at + seconds
        if self._job_runs:
            orders = box.read(ORDERS).split()
            stop_at = min(int(orders[1]), int(orders[4])) - STOP_S
            if stop_at < end:
                self._clock.advance(stop_at - box.paused_uptime)
                self._await_job_end()
        left = seconds_left(box)
        if not self._job_runs and left is not None and box.paused_uptime + left < end:
            expire_timers([box], self._is_off, within=left + 2, clock=self._clock)
        self._clock.advance(end - box.paused_uptime)
        await_timer_check(box)
        return self._cloud.cost() - self._before

    def _is_off(self):
        return self._cloud.is_stopped() or not self._cloud.left()

    def quoted_for(self, seconds):
        return self.most + (self.disk_per_day or 0.0) * seconds / (24 * HOUR)


@pytest.mark.server
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("cloud", "market", "job"),
    [
        ("vast", "on demand", "hung"),
        ("ec2", "spot", "finished"),
        *proofs(("vast", "on demand", "finished"), ("ec2", "spot", "hung")),
        *proofs(("vast", "spot", "hung"), ("vast", "spot", "finished")),
        *proofs(("ec2", "on demand", "hung"), ("ec2", "on demand", "finished")),
    ],
    indirect=["cloud"],
)
def test_an_absence_costs_no_more_than_the_quote_says(cloud, clock, market, job):
    # given a job with no limits
    kind, project = type(cloud).__name__, cloud.project
    can_stop = (kind, market) != ("Ec2", "spot")
    absence = Absence(cloud, clock, SPOT * (market == "spot"))
    assert (absence.disk_per_day is not None) == can_stop, absence.quote

    # when it hangs, or ends after an hour, and the user stays away
    hourly = absence.bill_after(HOUR)
    if job == "finished":
        absence.finish_job()
    night, has_result = absence.bill_after(NIGHT), bool(cloud.left())
    holiday = absence.bill_after(HOLIDAY)

    # then
    print(
        f"\nbill: {kind}, {market}, {job}: ${hourly:.2f} an hour, ${night:.2f} after 9 hours, "
        f"${holiday:.2f} after 2 weeks; quoted ${absence.most:.2f} and "
        f"${absence.disk_per_day or 0:.3f} a day"
    )
    assert has_result
    assert hourly < night < holiday <= absence.quoted_for(HOLIDAY)
    assert night <= absence.quoted_for(NIGHT)
    if job == "hung":
        assert holiday > 71 * hourly
    elif can_stop:
        assert night < 1.5 * hourly
    assert cloud.is_stopped() if can_stop else not cloud.left()
    if can_stop:
        assert_named_until_fetched(cloud)
        assert model(cloud)[:2] == (["ran"] if job == "finished" else ["ran", "saved"])
    else:
        assert "should have destroyed themselves by now" in words(project.run("ps")[1])


@pytest.mark.server
@pytest.mark.timeout(300)
@pytest.mark.parametrize("cloud", ["ec2"], indirect=True)
def test_ps_counts_down_and_says_when_a_machine_that_cannot_stop_loses_its_result(cloud, clock):
    Absence(cloud, clock, SPOT)
    (run,) = json.loads(cloud.project.run("ps", "--json")[1].splitlines()[0])["runs"]

    # when the reconciler last touched its lock 100 hours ago
    lock = RunFolder(Path(run["folder"])).lock
    left_at = lock.stat().st_mtime - 100 * HOUR
    os.utime(lock, (left_at, left_at))

    # then
    for verb in "ps", "status":
        said = words(cloud.project.run(verb)[1])
        assert "until they destroy themselves, in 44h at the latest" in said
        assert "a result that is not fetched is lost at most 72h after its job" in said
        assert "up to $" in said


def assert_named_until_fetched(cloud):
    name = f"worker-0 (machine {cloud.machines()[0].id}) stays rented until its result is fetched"
    for verb in "status", "ps":
        assert name in words(cloud.project.run(verb)[1]), verb
    cloud.project.up()
    cloud.project.until(lambda: name in words(cloud.project.said()), "`up` names the machine")
    until(lambda: cloud.machines()[0] not in cloud.left() and model_exists(cloud), "it is fetched")


def model_exists(cloud):
    return (cloud.project.folder / "outputs/worker-0/model").exists()


@pytest.mark.server
@pytest.mark.timeout(300)
@pytest.mark.parametrize("cloud", ["ec2", *proofs("vast")], indirect=True)
def test_a_stopped_disk_bills_beyond_the_total_as_the_quote_says(cloud, clock):
    absence = Absence(cloud, clock, "", top="budget = { total = 2.00 }")

    holiday = absence.bill_after(HOLIDAY)

    assert "when the budget is spent; an absence costs at most $2.00, plus stopped" in absence.quote
    assert "until the results are fetched, even beyond budget.total" in absence.quote
    assert 2.00 < holiday <= absence.quoted_for(HOLIDAY) + 0.02
    assert "(machine " in words(cloud.project.run("ps")[1])
    assert cloud.project.run("down")[0] == 0
    assert (model(cloud), cloud.left()) == (["ran", "saved"], [])


@pytest.mark.server
@pytest.mark.timeout(300)
@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
def test_ps_names_a_stopped_machine_that_a_running_reconciler_cannot_start(cloud, clock):
    project, absence = cloud.project, Absence(cloud, clock, "")
    absence.finish_job()
    absence.bill_after(NIGHT)
    (rental,) = cloud.machines()
    cloud.fake.gpus_taken.add(rental.id)
    clock.stay_awake()

    project.up()
    project.until(lambda: rental.status == "scheduling", "its start is asked for")

    def ps_two_minutes_later():
        # The wait counts from the machine's first answer, which may come after the first step.
        clock.advance(125)
        return words(project.run("ps")[1])

    shown = f"waits for stopped machines to start: worker-0 (machine {rental.id}) stays rented"
    project.until(lambda: shown in ps_two_minutes_later(), "`ps` names the machine")
    assert "is fetched; its disk costs $" in words(project.run("ps")[1])
    assert f"stopped machine {rental.id}" in words(project.run("status")[1])


@pytest.mark.server
@pytest.mark.timeout(300)
@pytest.mark.parametrize("cloud", proofs("vast"), indirect=True)
def test_a_machine_that_was_rented_with_a_timer_that_cannot_stop_is_quoted_for_its_wait(
    cloud, clock
):
    # given a machine with the timer that 0.11.0 gave by default
    absence = Absence(cloud, clock, "", top="unattended = '1h'")
    assert "leave `unattended` unset" in absence.quote

    # when its run is taken over with today's default
    cloud.write("", JOB + OUTPUTS)
    said = words(cloud.project.run("up", "-d")[1])
    status = words(cloud.project.run("status")[1])
    end_reconciler(cloud.project)
    absence.finish_job()

    # then
    fate = "would finish, but lose the result unless it is fetched within 72h"
    assert (fate in said, fate in status, "within 144h" in said) == (True, True, True), said
    absence.bill_after(71 * HOUR)
    assert cloud.left()
    assert absence.bill_after(HOLIDAY) <= amount("an absence costs at most $", said)
    assert not cloud.left()


@pytest.mark.process
def test_a_plug_in_without_a_timer_is_quoted_without_a_bound(user, shop, tmp_path):
    # given a machine at $0.50 an hour, which only a reconciler can remove
    shop.write('command = "sleep 300"\noutputs = ["model"]', count=1)
    quote, clock = words(user("up -d --yes")), ReconcilerClock(tmp_path / "clock")
    user.kill()

    def estimate():
        status = shop.command("status --json", PYTHONPATH=str(clock.folder))
        status.wait()
        return json.loads(status.out)["run"]["spend"]["total"]

    # when
    clock.advance(NIGHT)
    night = estimate()
    clock.advance(HOLIDAY - NIGHT)
    holiday = estimate()

    # then
    assert "never end by themselves, so nothing limits what an absence costs" in quote
    assert (night, holiday) == pytest.approx((4.50, 168.00), abs=0.05)
    assert "never end by themselves" in words(user("ps"))
    user("down")
    assert shop.machines == 0
