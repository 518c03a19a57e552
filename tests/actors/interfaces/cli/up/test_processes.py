"""`up` on real processes of this machine.  However it ends, no process and no lease is left.

That a single signal drains is in `test_watch_processes.py`.
"""

import fcntl
import json
import os
import signal
from pathlib import Path

import pytest

from tests.kits.cli.process_kit import up

pytestmark = [pytest.mark.process, pytest.mark.real_start]


__all__ = ["up"]

STUBBORN = """\
run_id = 3
[[groups]]
group_id = "w"
role = "w"
count = 2
provider = "process"
[groups.boot]
start_swactor_command = "trap '' TERM; while :; do sleep 1; done"
"""


@pytest.fixture
def example(repository):
    return repository / "examples" / "local.toml"


def assert_nothing_left(running):
    running.await_nothing_left()
    assert running.leases() == []


def test_up_with_the_once_and_json_flags_prints_a_single_report_with_every_node_ready(example, up):
    running = up(example, "--once", "--json", "--timeout", "50s")
    assert running.wait() == 0, running.errors
    document = json.loads(running.out)
    assert running.out.count("\n") == 1
    assert [(node["node"], node["ready"]) for node in document["nodes"]] == [
        (name, True) for name in ("web-0", "web-1", "worker-0", "worker-1", "worker-2")
    ]
    assert (document["converged"], document["drained"], document["left"]) == (True, True, [])
    assert_nothing_left(running)


def test_a_second_ctrl_c_kills_nodes_that_ignore_sigterm(tmp_path, up):
    shape = tmp_path / "stubborn.toml"
    shape.write_text(STUBBORN + 'stop_time = "1h"\n')
    running = up(shape)
    running.wait_for("converged: 2 of 2 nodes are running")
    running.send(signal.SIGINT)
    running.wait_for("Ctrl-C: stopping")
    running.insist(signal.SIGINT)
    assert running.wait() == 1
    assert "2 machines left, or perhaps left:" in running.errors
    running.await_nothing_left()

    shape.write_text(STUBBORN.replace("trap '' TERM; ", ""))
    again = up(shape, "--once")
    assert again.wait() == 0, again.errors
    assert_nothing_left(again)


def test_up_command_drains_and_exits_1_when_stdout_is_on_a_full_disk(example, up):
    with Path("/dev/full").open("wb") as full:
        running = up(example, out=full)
    assert running.wait() == 1
    running.wait_for("cannot write to stdout: No space left on device", "drained: nothing is")
    assert_nothing_left(running)


def test_a_stderr_that_nobody_reads_holds_up_neither_the_cluster_nor_the_drain(example, up):
    # given a small pipe, which the first lines of the log fill
    read_end, write_end = os.pipe()
    fcntl.fcntl(write_end, fcntl.F_SETPIPE_SZ, 4096)
    running = up(example, "-vvv", err=write_end)
    os.close(write_end)
    try:
        for node in ("web-0", "web-1", "worker-0", "worker-1", "worker-2"):
            running.wait_for(f"{node} running")
        running.send(signal.SIGTERM)
        assert running.wait() == 143
    finally:
        os.close(read_end)
    assert_nothing_left(running)


FAILING = STUBBORN.replace("trap '' TERM; while :; do sleep 1; done", "{}") + (
    "[retry]\ninitial_delay = '50ms'\n"
)


@pytest.mark.parametrize(
    ("command", "env", "cause"),
    [
        ("echo no torch >&2; exit 3", "", "exited with code 3: no torch"),
        ("exec sleep 99", "env = {K = 'env:NO_SUCH'}", "is not set where the reconciler runs"),
    ],
)
def test_up_with_the_once_flag_gives_up_on_a_node_that_keeps_failing_the_same_way(
    tmp_path, up, command, env, cause
):
    shape = tmp_path / "failing.toml"
    named = FAILING.replace("run_id = 3", 'name = "training"').replace("[retry]", f"{env}\n[retry]")
    shape.write_text(named.replace("{}", command))
    running = up(shape, "--once")
    assert running.wait() == 4
    assert f"{shape}: run training, 2 nodes\n" in running.errors
    assert cause in running.errors
    assert "\nit failed 5 times the same way, so `up --once` does not" in running.errors
    assert "  failed  " in running.out
    assert_nothing_left(running)


def test_up_command_terminates_by_sigint_after_ctrl_c_so_that_shell_loops_stop(example, up):
    running = up(example)
    running.wait_for("converged: ")
    running.send(signal.SIGINT)
    running.wait()
    assert running.process.returncode == -signal.SIGINT


def test_up_with_the_watch_flag_prints_one_converged_message_for_each_version_of_the_shape_file(
    tmp_path, up
):
    text = '[groups.w]\ncommand = "echo up; exec sleep 300"\nready.output = "up"\ncount = '
    (tmp_path / "f.toml").write_text(f"{text}1")
    running = up("f.toml", "--watch")
    running.wait_for("is converged")

    (tmp_path / "f.toml").write_text(f"{text}2")
    running.wait_for("2 is converged")
    running.send(signal.SIGTERM)

    assert running.wait() == 143
    lines = [line[9:] for line in running.out.splitlines() if "is converged" in line]
    assert lines == [f"cluster generation {number} is converged" for number in (1, 2)]
