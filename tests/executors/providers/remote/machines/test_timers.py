"""Rented machines destroy themselves when their reconciler stays away, and only then."""

import re
import subprocess
from contextlib import ExitStack, closing
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster_reconciler import ClusterShape, EventKind, Group, MachinesProvider
from cluster_reconciler.executors.node.keeper.timer import NO_LIMIT, ORDERS
from cluster_reconciler.executors.providers.remote.agent import link
from cluster_reconciler.executors.providers.remote.agent.links import LinkPool
from cluster_reconciler.executors.providers.remote.machines import logins, timers
from cluster_reconciler.executors.providers.remote.machines.timers import SelfDestructTimers
from cluster_reconciler.executors.renting import Alone
from cluster_reconciler.messages.money import UNTIL_SPENT, Budget
from tests.kits.clocks import SteppedClock
from tests.kits.clouds import timer_kit
from tests.kits.clouds.rack import Rack
from tests.kits.clouds.shutdown_timers import await_timer_check, expire_timers, seconds_left
from tests.kits.clouds.timer_kit import Cloud, hand_over
from tests.kits.ssh.ssh_kit import first, restarts, states
from tests.kits.waiting import DEADLINE_S, until

HOUR = 3600
UNTIL_TOLD = "until [ -e /run/end ]; do sleep 0.1; done"


def shape(command=UNTIL_TOLD, budget=None, **keys):
    group = Group("w", provider="cloud", command=command, **{"stop_time": 1, **keys})
    return ClusterShape(run_id=1, groups=[group], budget=budget)


def await_left(box, seconds, tolerance=15):
    until(lambda: abs((seconds_left(box) or 0) - seconds) < tolerance, f"{seconds} s are left")


def outlives_its_deadline(box):
    box.advance(seconds_left(box) - 1)
    until(lambda: seconds_left(box) > 2, "its timer is renewed")
    box.advance(2)
    await_timer_check(box)
    return box.is_on


def runs(box):
    return bool(box.run("grep -ls '/run/en[d]' /proc/[0-9]*/cmdline", check=False))


@pytest.fixture
def cloud(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with Rack(tmp_path / "rack") as rack:
        rack.pauses_uptime = True
        yield Cloud(rack)


@pytest.fixture
def start(cloud, tmp_path):
    def started(wanted, **settings):
        cluster = timer_kit.start(cloud, wanted, tmp_path / "run.json", **settings)
        opened.callback(cluster.close, drain=False)
        return cluster

    with ExitStack() as opened:
        yield started


@pytest.mark.parametrize(
    ("unattended", "keys", "seconds"),
    [
        (0, {}, 15 * 60 + 1 + 300),
        (0, {"restart": "never", "time_limit": 9 * HOUR}, 15 * 60 + 1 + 300),
        (HOUR, {"time_limit": 9 * HOUR}, HOUR + 1 + 300),
        (HOUR, {"restart": "never", "time_limit": 9 * HOUR}, 9 * HOUR + 1 + HOUR + 1),
    ],
    ids=["a service", "a job in the foreground", "a service with a limit", "a background job"],
)
def test_an_abandoned_machines_lifetime_is_computed_from_the_configured_timeouts(
    unattended, keys, seconds
):
    provider = MachinesProvider(Cloud(), unattended=unattended)

    lasts = provider.ends_after(shape(**keys).expand()["w-0"])
    provider.close()

    assert lasts == timedelta(seconds=seconds)


class Stopping(Cloud):
    traits = replace(Cloud.traits, self_stop="poweroff")


@pytest.mark.parametrize(
    ("machines", "keys", "lasts", "keeps_disk", "after"),
    [
        (Stopping, {"time_limit": 9 * HOUR}, 9 * HOUR + 1 + 300, True, 300),
        (Stopping, {}, UNTIL_SPENT.total_seconds(), True, 300),
        (Stopping, {"options": {"spot": "true"}}, UNTIL_SPENT.total_seconds(), False, 72 * HOUR),
        (Cloud, {"time_limit": 9 * HOUR}, 81 * HOUR + 1, False, 72 * HOUR),
        (Cloud, {"time_limit": 9 * HOUR, "outputs": []}, 10 * HOUR + 2, False, HOUR + 1),
    ],
    ids=["a time limit", "only a budget", "spot", "no self_stop", "nothing to wait for"],
)
def test_a_provider_promises_to_keep_a_finished_jobs_disk_only_if_the_machine_can_power_itself_off(
    machines, keys, lasts, keeps_disk, after
):
    job = {"time_limit": keys.get("time_limit"), "outputs": keys.get("outputs", ["model"])}
    spec = shape(restart="never", **job).expand()["w-0"]
    spec = replace(spec, shape=replace(spec.shape, options=keys.get("options", {})))

    with closing(MachinesProvider(machines(), unattended=HOUR, finishes_jobs=True)) as provider:
        assert provider.ends_after(spec).total_seconds() == lasts
        assert provider.left_alone(spec) == Alone(True, keeps_disk, timedelta(seconds=after))


@pytest.mark.parametrize(
    ("budgets", "most", "least"),
    [([None], HOUR + 1 + 300, 300), ([100.5], 100, 100), ([None, 0], 59, 59), ([2.5, 0], 2, 2)],
    ids=["no budget", "a small one", "one that is spent without notice", "one that runs out"],
)
def test_a_newly_rented_machine_is_set_to_shut_down_before_the_budget_runs_out(
    paused_clock, budgets, most, least
):
    settings = link.LinkSettings("python3", None, None, 120, HOUR, ())
    with closing(LinkPool(settings, "cloud")) as links:
        timers = SelfDestructTimers(links, Cloud.traits)
        timers.spending = SimpleNamespace(seconds_left=iter(budgets).__next__)

        scripts = [timers.boot_script(shape().expand()["w-0"]) for _ in budgets]

    given = re.search(r"(\d+) (\d+) 'poweroff'", scripts[-1]).groups()
    assert tuple(map(int, given)) == pytest.approx((most, least), abs=1)


@pytest.mark.server
def test_a_machines_self_destruct_timer_can_be_renewed_and_still_fires_when_its_disk_is_full(
    cloud, start, tmp_path
):
    cluster = start(shape(), unattended=HOUR)
    cluster.wait_converged(DEADLINE_S)
    (box,) = cloud.boxes
    box.run("cat /dev/zero >~/all", check=False)
    cluster.close(drain=False)

    words = hand_over(tmp_path / "next", cloud, shape(), tmp_path / "run.json", unattended=2 * HOUR)
    with subprocess.Popen(words, cwd=Path(__file__).parents[5]) as reconciler:
        try:
            await_left(box, 2 * HOUR)
            assert outlives_its_deadline(box)
            assert runs(box)
        finally:
            reconciler.kill()

    expire_timers([box], lambda: cloud.self_destroyed == [box], within=2 * HOUR + 1)


@pytest.mark.server
def test_a_machine_that_nobody_logs_in_to_destroys_itself(cloud, start):
    cloud.lets_in = False
    cluster = start(shape(stop_time=0), unattended=HOUR)
    until(lambda: cloud.machines, "it is rented")

    cluster.close(drain=False)

    expire_timers(cloud.boxes, lambda: cloud.self_destroyed == cloud.boxes, within=HOUR + 300)


@pytest.mark.server
def test_the_shutdown_timer_is_renewed_during_setup_and_after_a_reboot(cloud, start):
    start(shape(setup=UNTIL_TOLD), unattended=HOUR, lost_after=120)
    until(lambda: cloud.boxes and runs(cloud.boxes[0]), "its setup runs")
    (box,) = cloud.boxes

    box.reboot()

    await_left(box, HOUR)
    box.advance(HOUR // 2)
    await_left(box, HOUR)
    assert cloud.boxes == [box]


@pytest.mark.server
def test_shutdown_deadlines_are_recomputed_when_the_budget_or_the_number_of_machines_changes(
    cloud, start, monkeypatch
):
    monkeypatch.setattr(timers, "SHORTEN_S", DEADLINE_S)
    budget = Budget(total=200.0 * HOUR)
    cluster = start(shape(budget=budget), unattended=300 * HOUR)
    cluster.wait_converged(DEADLINE_S)
    await_left(cloud.boxes[0], 200 * HOUR, tolerance=HOUR)

    cluster.update_desired(two := shape(budget=budget, count=2))
    until(lambda: len(cloud.boxes) == 2, "another is rented")
    assert seconds_left(cloud.boxes[0]) <= 100 * HOUR
    assert until(lambda: seconds_left(cloud.boxes[1]), "its timer runs") <= 100 * HOUR

    cluster.update_desired(replace(two, budget=Budget(total=1000.0 * HOUR)))
    for box in cloud.boxes:
        await_left(box, 300 * HOUR)


@pytest.mark.server
def test_at_the_budget_limit_outputs_are_fetched_before_the_shutdown_timer_fires(
    cloud, start, tmp_path, monkeypatch
):
    clock = SteppedClock()
    clock.drive_clusters(monkeypatch)
    budget = Budget(total=9.0 * HOUR, margin=timedelta(hours=4))
    keys = {"restart": "never", "outputs": ["port"], "outputs_to": str(tmp_path / "out")}
    command = f"echo $CLUSTER_RECONCILER_PORT_8000 >port; echo written; {UNTIL_TOLD}"
    cluster = start(shape(command, budget, **keys), unattended=100 * HOUR)
    first(cluster, EventKind.OUTPUT, "written")
    until(lambda: states(cluster) == ["running"], "the job runs")
    (box,) = cloud.boxes
    await_left(box, 9 * HOUR, tolerance=HOUR)

    box.advance(5 * HOUR)
    clock.advance(5 * HOUR)

    until(lambda: cloud.destroyed or cloud.self_destroyed, "the budget is spent")
    assert (cloud.self_destroyed, (tmp_path / "out/w-0/port").read_text()) == ([], "41022\n")


@pytest.mark.server
def test_without_a_reconciler_a_time_limited_job_postpones_its_machines_shutdown_until_it_has_ended(
    cloud, start
):
    cluster = start(shape(restart="never", time_limit=HOUR), unattended=2)
    until(lambda: cloud.boxes and runs(cloud.boxes[0]), "it runs")
    (box,) = cloud.boxes
    until(lambda: str(NO_LIMIT) in box.read(ORDERS), "the job may postpone the timer")

    cluster.close(drain=False)

    assert outlives_its_deadline(box)
    assert runs(box)
    box.run("touch /run/end")
    until(lambda: not runs(box), "the job ends")
    await_timer_check(box)
    assert seconds_left(box) >= 2
    expire_timers([box], lambda: cloud.self_destroyed == [box], within=10)


@pytest.mark.server
def test_a_job_on_an_unreachable_machine_reruns_only_after_that_machine_is_destroyed(
    clock, cloud, start
):
    cluster = start(shape(restart="on-failure", time_limit=100 * HOUR), unattended=HOUR)
    until(lambda: cloud.boxes and runs(cloud.boxes[0]), "it runs")

    cloud.boxes[0].plug(False)
    clock.advance_until(lambda: "be renewed" in str(cluster.status().warnings), step=link.PING_S)
    clock.advance(2 * HOUR)

    assert "w-0" in first(cluster, EventKind.WARNING, "its self-destruct timer cannot be renewed")
    until(lambda: len(cloud.boxes) == 2, "it is replaced long before its time limit")
    assert cloud.destroyed == cloud.boxes[:1]


@pytest.mark.server
def test_a_run_with_a_budget_plans_to_stop_earlier_to_leave_time_for_fetching_large_outputs(
    cloud, start, tmp_path, monkeypatch
):
    monkeypatch.setattr(timers, "MEASURE_S", 0.2)
    monkeypatch.setattr(timers, "FETCH_BYTES_PER_S", 1000)
    keys = {"restart": "never", "outputs": ["model"], "outputs_to": str(tmp_path / "out")}
    command = f"head -c 2000000 /dev/zero >model; {UNTIL_TOLD}"

    cluster = start(shape(command, Budget(total=10_000.0), **keys))

    def stops_in():
        return (cluster.status().spend.stops_in or timedelta(0)).total_seconds()

    until(lambda: 7600 < stops_in() < 7700, "the margin has 2000 s more")


@pytest.mark.server
def test_a_machine_is_powered_off_between_attempts_to_download_its_outputs(
    cloud, start, tmp_path, monkeypatch
):
    clock, must_stop = SteppedClock(), logins.StoppedMachineRestarter.decide_power_off

    def after_a_delay(self, record, **keys):
        """Let time pass only between the fetches that fail."""
        if blocker.is_file() and not self.should_stay_powered_off(record):
            clock.advance(logins.GAP_MAX_S)
        return must_stop(self, record, **keys)

    clock.pause()
    monkeypatch.setattr(logins, "monotonic", clock.monotonic)
    monkeypatch.setattr(logins.StoppedMachineRestarter, "decide_power_off", after_a_delay)
    cloud.keep_disks()
    blocker = tmp_path / "out"
    keys = {"restart": "on-failure", "outputs": ["model"], "outputs_to": f"{blocker}/a"}
    wanted = shape("echo 1 >>model", time_limit=HOUR, fetch_timeout=1, **keys)
    blocker.touch()

    cluster = start(wanted, finishes_jobs=True, lost_after=HOUR)

    assert "nothing has arrived from it" in first(cluster, EventKind.WARNING, "stopped machine")
    until(lambda: not cloud.boxes[0].is_on, "it is stopped")
    blocker.unlink()
    clock.advance(logins.TRY_S + 1)
    until(lambda: cloud.destroyed, "it is started, fetched from and destroyed")
    assert ((blocker / "a/w-0/model").read_text(), len(cloud.boxes)) == ("1\n", 1)


@pytest.mark.server
def test_a_failed_self_destruct_gives_a_warning_with_the_clouds_error_message(cloud, start):
    refused = "echo noise >&2; echo 'HTTP Error 401: Unauthorized' >&2; touch /run/tried; false"
    cloud.traits = replace(cloud.traits, self_destruct=refused)
    cluster = start(shape(), unattended=HOUR)
    until(lambda: cloud.boxes and runs(cloud.boxes[0]), "the command runs")
    (box,) = cloud.boxes

    box.run(f"until [ -e /run/tried ]; do echo 1 1 0 0:1:1 >{ORDERS}; sleep 0.1; done")

    warning = first(cluster, EventKind.WARNING, "timer has failed")
    assert "w-0" in warning and "(HTTP Error 401: Unauthorized)" in warning


@pytest.mark.server
def test_a_machine_without_a_running_shutdown_timer_gives_a_warning(monkeypatch, cloud, start):
    monkeypatch.setattr(timers, "TIMEOUT_S", 0)
    cloud.runs_script = False

    cluster = start(shape(), unattended=HOUR)

    warning = first(cluster, EventKind.WARNING, "no self-destruct timer runs")
    assert ("w-0" in warning, cloud.boxes[0].ip in warning, restarts(cluster)) == (True, True, 0)


@pytest.mark.parametrize(
    ("keys", "install", "seconds"),
    [
        ({"restart": "never", "time_limit": 600}, (), 601),
        ({"restart": "never", "time_limit": 600}, (".",), 601 + HOUR),
        ({"restart": "never"}, (".",), 0),
        ({"restart_on": "same-machine"}, (".",), 0),
    ],
    ids=["a job", "a job that installs", "no time limit", "a service"],
)
def test_the_longest_time_of_a_job_includes_the_install_of_its_packages(keys, install, seconds):
    spec = shape(**keys).expand()["w-0"]
    boot = replace(spec.boot, lifecycle=replace(spec.boot.lifecycle, install=install))

    assert timers.max_job_seconds(replace(spec, boot=boot)) == seconds
