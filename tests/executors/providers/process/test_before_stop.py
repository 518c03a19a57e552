"""`before_stop` runs once before the signal, and whatever becomes of it, the stop goes on."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from cluster_reconciler import Cluster, ClusterShape, Group, ProcessProvider
from cluster_reconciler.executors.providers.common import node_spec
from cluster_reconciler.messages import BootSpec, LifeSpec, ShapeError
from cluster_reconciler.messages.boot import time_before_stop
from tests.kits.log_kit import logged
from tests.kits.process.lives import live, new
from tests.kits.process.process_kit import SLEEP, STUBBORN
from tests.kits.waiting import DEADLINE_S, NEVER, until

__all__ = ["new"]

SERVER = "trap 'echo TERM; exit' TERM; echo up; sleep 1000 & wait"


def started(ground, before_stop, command=SERVER, stop_time=NEVER, **boot):
    node = ground.start(command, before_stop=before_stop, stop_time=stop_time, **boot)
    node.wait_said("up")
    return node


@pytest.mark.process
def test_before_stop_hook_runs_before_sigterm_in_the_nodes_folder_and_environment(ground):
    line = "sleep 1000 & ls; rm mine; echo $CLUSTER_RECONCILER_NODE $KEY"
    secret = {"env": {"KEY": "env:K"}, "resolved": {"KEY": "s3cr3t-value"}}
    node = started(ground, line, f"touch mine; {SERVER}", **secret)

    with logged("WARNING") as warnings:
        assert ground.destroy(node)

    assert node.said == ["up", "mine", "n-0 ***", "TERM"]
    assert (node.processes(), warnings) == ([], [])


@pytest.mark.process
def test_a_failed_before_stop_hook_is_logged_and_the_stop_signal_is_still_sent(new):
    ground = new()
    command = SERVER.replace("TERM", "USR1")
    node = started(ground, "echo no luck >&2; exit 3", command, stop_signal="USR1")

    with logged("WARNING", "{message}") as warnings:
        assert ground.destroy(node)

    assert warnings == ["n-0: `before_stop` exited with code 3: no luck"]
    assert node.said == ["up", "USR1"]


@pytest.mark.process
def test_a_hanging_before_stop_hook_is_killed_in_time_to_send_the_stop_signal(monkeypatch, new):
    # Its share of the stop time is short here, and the command gets all the rest.
    monkeypatch.setattr(node_spec, "time_before_stop", lambda _boot: timedelta(seconds=0.1))
    ground = new()
    node = started(ground, f"trap '' TERM; {SLEEP}")

    with logged("WARNING", "{message}") as warnings:
        assert ground.destroy(node)

    late = "n-0: `before_stop` was killed after 0.1 s; if it needs longer, raise stop_time"
    assert warnings == [late]
    assert (node.said, node.processes()) == (["up", "TERM"], [])


@pytest.mark.parametrize(("stop_time", "limit"), [(600, 598), (10, 8), (4, 2), (1, 0.5)])
def test_the_before_stop_hooks_timeout_leaves_part_of_the_grace_period_for_the_main_command(
    stop_time, limit
):
    boot = BootSpec(stop_time=timedelta(seconds=stop_time))
    assert time_before_stop(boot) == timedelta(seconds=limit)


def test_a_before_stop_hook_is_rejected_if_the_grace_period_for_stopping_is_zero():
    with pytest.raises(ShapeError, match="before_stop runs within stop_time, which is 0"):
        ClusterShape(groups=[Group("g", command=SLEEP, before_stop="true", stop_time=0)]).expand()


@pytest.mark.process
@pytest.mark.parametrize("case", ["exit", "verify", "setup", "forced"])
def test_before_stop_hook_is_skipped_if_the_main_command_is_not_running_or_the_stop_is_forced(
    new, tmp_path, case
):
    ground, waits = new(), f"echo up; {SLEEP}"
    boot = {"before_stop": f"touch {tmp_path}/ran", "stop_time": NEVER}
    if case == "setup":
        node = live(ground, LifeSpec(1, is_setup=True), waits, **boot)
    else:
        command = "echo up; exit 1" if case == "exit" else waits
        node = ground.start(command, verify_commands=(waits,) * (case == "verify"), **boot)
    node.wait_said("up")

    if case == "exit":
        node.wait_lost()
    if case == "forced":
        ground.provider.close()
    else:
        assert ground.destroy(node)

    node.wait_gone()
    assert not (tmp_path / "ran").exists()


@pytest.mark.process
def test_a_forced_stop_kills_a_running_before_stop_hook(new):
    ground = new()
    node = started(ground, STUBBORN + SLEEP)
    with ThreadPoolExecutor() as threads:
        threads.submit(ground.destroy, node)
        node.wait_said("stubborn")

        ground.provider.close()

    node.wait_gone()


@pytest.mark.process
def test_sigterm_to_the_process_supervising_a_node_runs_the_before_stop_hook_first(
    new,
):
    node = started(new(), "echo before")

    os.kill(node.pids()["keeper"], signal.SIGTERM)

    node.wait_said("TERM")
    assert node.said == ["up", "before", "TERM"]


@pytest.mark.process
def test_status_shows_that_a_node_is_waiting_for_its_before_stop_hook(tmp_path):
    line = f"until [ -e {tmp_path}/go ]; do sleep 0.01; done"
    keys = {"command": f"echo up; {SLEEP}", "ready": {"output": "up"}, "stop_time": "1m"}
    shape = lambda count: ClusterShape(groups=[Group("g", count=count, before_stop=line, **keys)])
    with Cluster.start(shape(1), providers=[ProcessProvider(tmp_path / "state")]) as cluster:
        cluster.wait_converged(DEADLINE_S)

        cluster.update_desired(shape(0))

        waits = lambda: "".join(node.waits_for or "" for node in cluster.status().nodes)
        until(lambda: waits().startswith("its before_stop and the end of"), "the wait")
        (tmp_path / "go").touch()
