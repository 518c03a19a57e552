"""Figures and idleness from a provider's readings, with a fake clock."""

import threading
from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli.running.tables import (
    single_node_status_lines,
    status_lines,
)
from cluster_reconciler.actors.reports.status import NodeUsage
from cluster_reconciler.actors.runs.control.api.reports import RunInfo, RunStatus
from cluster_reconciler.actors.runs.manager.status_view import _node_view
from cluster_reconciler.actors.runtime.monitors import usage
from cluster_reconciler.actors.runtime.monitors.usage import RunUsageMonitor
from cluster_reconciler.decider.life import Life
from cluster_reconciler.executors.usage import GpuReading, Reading
from cluster_reconciler.messages import Lifecycle
from tests.kits.background import SteppedRunner
from tests.kits.runtime.cluster_kit import started
from tests.kits.waiting import DEADLINE_S

IDLE_GPU, BUSY_GPU = GpuReading(0, 2 * 10**9), GpuReading(30, 10**9)


@pytest.fixture(scope="module")
def running():
    with started() as cluster:
        return cluster.status(), cluster.internals.view.nodes()


class Meter:
    """A provider with the node `g-0`, and the clock."""

    def __init__(self, status, nodes):
        self.status, self.nodes = status, dict(nodes)
        self.now = self.cpu_seconds = self.cores = 0.0
        self.gpus, self.calls, self.fault = (), 0, None
        self.price("known")

    def price(self, prices):
        self.machine_prices = prices
        kind = self.status.nodes[0].provider
        self.background = SteppedRunner()
        self.usage = RunUsageMonitor({kind: self}, lambda: self.nodes, lambda: self.now)
        self.sampler = self.usage.samplers[kind]

    def measure_nodes(self, identities):
        self.calls += 1
        if self.fault:
            return self.fault(identities)
        return dict.fromkeys(identities, Reading(self.now, self.cpu_seconds, 10**9, self.gpus))

    def run(self, seconds, *, is_watched=False):
        for _ in range(seconds):
            self.now, self.cpu_seconds = self.now + 1, self.cpu_seconds + self.cores
            if is_watched:
                self.usage.record_status_view()
            with self.background.guarded("the measurement"):
                self.sampler.measure_due_nodes()
        return self.node()

    def node(self, **changes):
        nodes = (replace(self.status.nodes[0], **changes),)
        return self.usage.with_usage(replace(self.status, nodes=nodes)).nodes[0]

    def become(self, lifecycle):
        node = self.nodes["g-0"]
        spec = node.record.desired
        spec = replace(spec, boot=replace(spec.boot, lifecycle=lifecycle))
        self.nodes["g-0"] = replace(node, record=replace(node.record, desired=spec))

    def begin_life(self, number, *, is_setup=False):
        life = Life(number, is_setup=is_setup, may_run=True)
        self.nodes["g-0"] = replace(self.nodes["g-0"], life=life)


@pytest.fixture
def meter(running, monkeypatch):
    monkeypatch.setattr(usage.time, "thread_time", lambda: 0.0)
    return Meter(*running)


def test_cpu_usage_of_a_new_node_appears_after_two_readings(meter):
    meter.cores, meter.gpus = 2.5, (IDLE_GPU, BUSY_GPU)

    assert meter.run(1).usage == NodeUsage(None, 10**9, 15.0, 3 * 10**9)
    assert meter.run(1).usage == NodeUsage(2.5, 10**9, 15.0, 3 * 10**9)


@pytest.mark.parametrize(("age", "cpu"), [(4.0, 0.5), (3600.0, None)])
def test_cpu_usage_needs_only_one_reading_for_a_recently_started_command(meter, age, cpu):
    meter.fault = lambda identities: dict.fromkeys(identities, Reading(1.0, 2.0, age=age))

    assert meter.run(1).usage.cpu == cpu


@pytest.mark.parametrize(
    ("prices", "cores", "gpus", "is_idle"),
    [
        ("known", 0.01, (), True),
        ("unknown", 0.01, (), True),
        ("known", 0.5, (), False),
        ("free", 0.0, (), False),
        ("free", 4.0, (IDLE_GPU,), True),
        ("known", 0.0, (IDLE_GPU,) * 7 + (BUSY_GPU,), False),
        ("known", 0.0, (IDLE_GPU, GpuReading()), False),
    ],
)
def test_a_paid_or_gpu_node_is_flagged_as_idle_after_five_minutes_of_low_usage(
    meter, prices, cores, gpus, is_idle
):
    meter.price(prices)
    meter.cores, meter.gpus = cores, gpus

    assert not meter.run(290).is_idle
    assert meter.run(60).is_idle == is_idle


JOB, GANG = Lifecycle(restart="never"), Lifecycle(together=True)


@pytest.mark.parametrize(
    ("lifecycle", "cores", "prints", "silent_for", "is_idle"),
    [
        (JOB, 0.0, False, 600, True),
        (GANG, 0.0, False, 600, True),
        (JOB, 1.0, False, 600, False),
        (JOB, 0.0, True, 60, False),
        (Lifecycle(), 0.0, False, None, False),
    ],
)
def test_a_job_on_a_free_of_charge_machine_counts_as_idle_if_it_prints_nothing_and_uses_no_cpu(
    meter, lifecycle, cores, prints, silent_for, is_idle
):
    meter.price("free")
    meter.become(lifecycle)
    meter.cores = cores
    meter.run(10)

    for minute in range(10):
        if prints or not minute:
            meter.usage.record_output("g-0")
        node = meter.run(60)

    assert (_node_view(node).usage.silent_for, node.is_idle) == (silent_for, is_idle)


def test_output_from_one_node_keeps_a_whole_gang_scheduled_job_from_counting_as_idle(meter):
    meter.price("free")
    meter.become(GANG)
    first = meter.nodes["g-0"]
    meter.nodes["g-1"] = replace(first, record=replace(first.record, logical_node_id="g-1"))
    both = meter.status.nodes[0], replace(meter.status.nodes[0], node="g-1")

    def idle():
        return [
            one.is_idle for one in meter.usage.with_usage(replace(meter.status, nodes=both)).nodes
        ]

    meter.run(400)
    assert idle() == [True, True]
    meter.usage.record_output("g-1")
    assert idle() == [False, False]


def test_the_status_says_for_how_long_a_job_has_been_silent(meter):
    meter.price("free")
    meter.become(JOB)

    def text():
        node, run = _node_view(meter.run(781)), RunInfo("train", "train", "", "running", 1)
        status = RunStatus(run, node.started_at, nodes=(node,))
        return " ".join(
            " ".join([*status_lines(status), *single_node_status_lines(status)]).split()
        )

    assert text().count("CPU idle for 12m, no output for 13m") == 2
    meter.cores = 1.0
    busy = text()
    assert "MEMORY SILENT" in busy
    assert "silent: 26m" in busy
    assert "idle" not in busy


def test_cpu_activity_resets_a_nodes_idle_time(meter):
    assert meter.run(400).is_idle

    meter.cores = 1.0
    assert meter.run(20).usage == NodeUsage(1.0, 10**9)

    meter.cores = 0.0
    assert meter.run(80).usage.idle_for == timedelta(minutes=1)


@pytest.mark.parametrize("known", [{}, {"cpu_seconds": 1.0, "computes": True}])
def test_a_node_is_not_reported_as_idle_when_its_cpu_usage_is_unknown_or_unreliable(meter, known):
    meter.fault = lambda identities: dict.fromkeys(identities, Reading(meter.now, **known))

    assert meter.run(400).usage.idle_for is None


def test_a_node_does_not_count_as_idle_during_its_setup_command(meter):
    meter.gpus = (IDLE_GPU,)
    meter.begin_life(1, is_setup=True)

    assert meter.run(900).usage == NodeUsage(0.0, 10**9, 0.0, 2 * 10**9)

    meter.begin_life(2)
    assert not meter.run(290).is_idle


def test_resource_usage_is_hidden_once_a_node_is_unreachable_or_its_command_has_ended(meter):
    meter.begin_life(1)
    attempt = meter.run(400).attempt

    assert meter.node().is_idle
    assert meter.node(unreachable=True).usage is None
    assert meter.node(attempt=attempt + 1).usage is None
    meter.begin_life(2)
    assert meter.node().usage is None
    meter.nodes["g-0"] = replace(meter.nodes["g-0"], life=Life(2))  # Its outputs are fetched.
    assert meter.run(400).usage is None


def test_a_nodes_cpu_usage_is_unknown_after_its_cpu_time_counter_goes_backwards(meter):
    meter.cpu_seconds = 100.0
    meter.run(400)

    meter.cpu_seconds = 0.0

    assert meter.run(20).usage == NodeUsage(None, 10**9)


@pytest.mark.parametrize(
    "fault",
    [
        lambda _identities: {},
        lambda _identities: 1 / 0,
        lambda _identities: None,
        lambda identities: dict.fromkeys(identities, Reading(1.0, memory="much")),
        lambda identities: dict.fromkeys(identities, Reading(1.0, float("nan"))),
    ],
)
def test_a_nodes_resource_usage_is_unknown_while_the_provider_fails_to_measure_it(meter, fault):
    meter.run(400)

    meter.fault = fault
    assert meter.run(20).usage is None

    meter.fault = None
    assert meter.run(40).usage.cpu == 0.0


def test_status_hides_stale_resource_usage_instead_of_waiting_for_a_hanging_provider(meter):
    asked, released = threading.Event(), threading.Event()
    meter.run(19)
    meter.fault = lambda _identities: (asked.set(), released.wait(), {})[-1]
    (thread := threading.Thread(target=meter.run, args=[1])).start()
    try:
        assert asked.wait(DEADLINE_S)
        assert meter.node().usage is not None

        meter.now += usage.STALE_S + 1

        assert meter.node().usage is None
    finally:
        released.set()
        thread.join()


@pytest.mark.parametrize(
    ("prices", "is_watched", "calls"),
    [("free", False, 10), ("known", False, 30), ("free", True, 120)],
)
def test_resource_usage_is_polled_more_often_when_nodes_cost_money_or_a_user_is_viewing_the_status(
    meter, prices, is_watched, calls
):
    meter.price(prices)
    meter.run(2)

    meter.run(600, is_watched=is_watched)

    assert meter.calls - 2 == calls


def test_polling_of_resource_usage_slows_down_to_limit_its_own_cpu_load(meter, monkeypatch):
    monkeypatch.setattr(usage.time, "thread_time", lambda: meter.calls * 0.25)

    meter.run(1000)

    assert meter.calls * 0.25 <= 1000 * usage.SHARE


@pytest.mark.parametrize(
    ("are_jobs", "advice"),
    [
        ([True], "or end it with `cancel g-0`"),
        ([True, True], "or end them with `cancel NODE`"),
        ([True, False], "end a job with `cancel NODE`, and free another node with `stop NODE`"),
    ],
)
def test_the_advice_for_an_idle_job_is_cancel(meter, are_jobs, advice):
    meter.cores, meter.gpus = 0.02, (IDLE_GPU,)
    meter.run(760)
    idle = _node_view(meter.node(price=0.4))
    nodes = [replace(idle, node=f"g-{n}", is_job=is_job) for n, is_job in enumerate(are_jobs)]
    run = RunInfo("train", "train", "", "running", 1, wanted=2, running=2)

    lines = status_lines(RunStatus(run, idle.started_at, nodes=tuple(nodes)))

    assert advice in "\n".join(lines)


def test_the_status_says_what_an_idle_node_costs_and_what_to_do(meter):
    meter.cores, meter.gpus = 0.02, (IDLE_GPU,)
    meter.run(760)
    idle = _node_view(meter.node(price=0.4, details={"gpus": "0 (NVIDIA A100-SXM4-80GB)"}))
    busy = replace(idle, node="g-1", is_idle=False, usage=replace(idle.usage, cpu=7.5, gpu=97.0))
    run = RunInfo("train", "train", "", "running", 1, wanted=2, running=2)
    status = RunStatus(run, idle.started_at, nodes=(busy, idle))

    lines = list(status_lines(status))

    assert "idle: g-0 ($0.40 per hour); check `logs g-0`, or free it with `stop g-0`" in lines
    assert [" ".join(line.split()) for line in lines[-4:]] == [
        "NODE STATE RESTARTS AGE HOST CPU MEMORY GPUS WAITS FOR",
        f"g-0 running 0 1s {idle.host or '-'} 2% 1.0 GB 0: 0%",
        "GPU idle for 12m, at $0.40 per hour",
        f"g-1 running 0 1s {idle.host or '-'} 750% 1.0 GB 0: 97%",
    ]
    assert max(map(len, lines[-4:])) <= 80
    alone = {
        " ".join(line.split()) for line in single_node_status_lines(replace(status, nodes=(idle,)))
    }
    assert {"cpu: 2% of a core", "memory: 1.0 GB", "gpu use: 0%", "gpu memory: 2.0 GB"} <= alone
