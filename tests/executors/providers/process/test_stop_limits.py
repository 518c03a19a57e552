"""Timeouts that are shorter than a node's stop time."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from cluster_reconciler.executors.providers.common import stop_limits
from tests.kits.cli.process_kit import up  # noqa: F401
from tests.kits.cli.timeouts import command_line_after
from tests.kits.log_kit import logged
from tests.kits.variants import proofs
from tests.kits.waiting import NEVER

pytestmark = pytest.mark.process


DEAF = "trap 'echo TERM' TERM; echo up; while :; do sleep 1; done"
FILE = f'[groups.w]\ncommand = "{DEAF}"\nready.output = "up"\n'
STOP_CLOCK = """
from cluster_reconciler.actors.runtime import assembly, drain_time
from cluster_reconciler.actors.system.clock import SystemClock
from cluster_reconciler.executors.providers.common import stop_limits
from cluster_reconciler.executors.providers.process import sessions
now = 0.0
def step():
    global now
    now += sessions.POLL_SECONDS
    return now
sessions.monotonic = step
drain_time.monotonic = stop_limits.monotonic = lambda: now
assembly.SystemClock = lambda: SystemClock(monotonic=lambda: now)
"""
"""A clock for the run's timeouts that advances only while the provider polls a stopping node."""


@pytest.fixture
def once(up, tmp_path):  # noqa: F811
    def start(more, *words):
        (tmp_path / "c.toml").write_text(FILE + more)
        return up("c.toml", "--once", *words, program=command_line_after(STOP_CLOCK))

    return start


def test_a_stopping_command_gets_a_minimum_time_to_exit_even_if_its_grace_period_is_cut_to_zero(
    ground, monkeypatch
):
    monkeypatch.setattr(stop_limits, "DEFAULT_STOP_TIME", NEVER)
    node = ground.start(DEAF, stop_time=NEVER)
    node.wait_said("up")
    began = time.monotonic()

    with logged("WARNING") as lines, ThreadPoolExecutor() as threads:
        destroyed = threads.submit(ground.destroy, node)
        node.wait_said("TERM")
        ground.provider.limit_stop_time(timedelta(0), "a timeout")
        assert destroyed.result()

    assert time.monotonic() - began >= 1.5
    assert ["to stay within a timeout" in line for line in lines] == [True]
    assert not node.processes()


@pytest.mark.parametrize(
    ("more", "words", "setting"),
    [
        ("", ("--drain-timeout", "3s"), "the drain timeout"),
        *proofs(
            ("count = 2\n[limits.process]\nin_flight = 1", ("--drain-timeout", "6s"), "the drain")
        ),
        ("[retry]\noperation_timeout = 3\ncancel_timeout = 3", (), "operation_timeout"),
    ],
    ids=["drain", "rounds", "operation"],
)
def test_a_nodes_default_grace_period_is_shortened_to_fit_the_shutdown_or_operation_timeout(
    once, more, words, setting
):
    run = once(more, *words)

    assert run.wait() == 0
    assert f"after TERM, to stay within {setting}" in run.errors
    assert "the provider" not in run.errors


def test_a_node_whose_grace_period_exceeds_the_shutdown_timeout_is_killed_and_the_run_exits_with_1(
    once,
):
    run = once("stop_time = 3600", "--drain-timeout", "2s")

    assert run.wait() == 1
    assert re.search("w-0: killed while stopping, .* because the run ends", run.errors)
    assert not re.search("executor-|DEBUG|destroy_lease", run.errors)
    run.await_nothing_left()
