"""A node's life on real processes: its start, and all the ways in which it ends."""

import os
import signal
from datetime import timedelta

import pytest

from cluster_reconciler.executors.node.machine import descendants
from cluster_reconciler.executors.provider import ProviderError, Stream
from cluster_reconciler.executors.providers.process.processes import read_process_identity
from tests.kits.process.process_kit import SLEEP, STUBBORN, command_line
from tests.kits.waiting import NEVER, until

pytestmark = pytest.mark.process


CHECKING, STARTING = "boot_checking", "swactor_starting"


def test_destroying_a_local_node_after_a_normal_run_removes_its_folder_and_keeps_its_logs(ground):
    # Given a lease
    node, provider = ground.create(), ground.provider
    assert provider.find_bootstrap(node.identity) is None

    # When it is bootstrapped
    command = STUBBORN + "echo one; echo two >&2; echo three; " + SLEEP
    ground.bootstrap(node, command, verify_commands=("test -w .", "true"))

    # Then it passes its stages in order, prints its lines, and joins
    node.wait_joined()
    until(lambda: (len(node.lines), len(node.stages)) == (4, 3), "all lines and stages")
    assert node.stages == ["boot_checking", "swactor_starting", "waiting_for_swactor_join"]
    assert [number for stream, number, _ in node.lines if stream is Stream.STDOUT] == [1, 2, 3]
    assert [line for line in node.lines if line[0] is Stream.STDERR] == [(Stream.STDERR, 1, "two")]
    assert provider.find_bootstrap(node.identity) == node.session_id

    # And it lives on after the hand-over, until it is cancelled
    provider.accept_convergence(node.identity, node.session_id, "n-0/1")
    node.wait_processes(2)
    for _ in range(2):
        provider.cancel_bootstrap(node.identity, node.session_id)
        assert node.processes() == []

    # And it can be destroyed twice, its logs are kept, and no loss is reported
    assert [ground.destroy(node), ground.destroy(node)] == [True, True]
    assert (node.directory.exists(), node.losses, node.failures) == (False, [], [])
    [kept] = ground.kept()
    assert (kept / "stderr.log").read_text().splitlines() == [
        "two",
        "[keeper] killed 0.3 s after TERM; if it needs longer, raise stop_time",
    ]
    assert "one\n" in (kept / "stdout.log").read_text()


def test_describe_node_returns_the_folders_and_process_ids_of_a_local_node(ground):
    node, provider = ground.create(), ground.provider
    ground.bootstrap(node, SLEEP)
    node.wait_joined()

    pids = node.pids()
    assert sorted(pids) == ["agent", "command", "keeper", "shim"]
    found = {part: read_process_identity(pid) for part, pid in pids.items()}
    assert provider.describe_node(node.identity) == {
        "directory": str(node.directory),
        "logs_when_ended": str(provider.ended_dir),
        **{n: f"boot {p.boot_id}, pid {p.pid}, started {p.started}" for n, p in found.items()},
    }


def test_a_node_with_an_empty_command_runs_no_user_process_but_still_joins_the_cluster(ground):
    node = ground.start("", args=("not", "a", "command"))
    node.wait_joined()
    assert sorted(node.pids()) == ["agent", "keeper", "shim"]
    assert ground.destroy(node)


def test_a_command_gets_its_arguments_environment_and_directory(ground):
    node = ground.create(attempt=3)
    own = [f'"$CLUSTER_RECONCILER_{name}"' for name in ("RUN", "NODE", "ATTEMPT", "LEASE")]
    own += [f'"$CLUSTER_RECONCILER_{name}"' for name in ("GROUP", "INDEX", "RUN_NAME")]
    printed = f'"$PWD" "$GREETING" {" ".join(own)} "$@"'
    command = f"sh -c 'printf \"%s\\n\" {printed}; sleep 1000' sh"
    ground.bootstrap(node, command, {"GREETING": "hello  you"}, args=("a b", "$HOME", "it's"))
    node.wait_said("it's")
    own = f"{node.directory}/work", "hello  you", "7", "n-0", "3", str(node.directory)
    assert node.said == [*own, "n", "0", "7", "a b", "$HOME", "it's"]


def test_a_running_node_is_unaffected_by_a_second_start_call_or_a_cancel_call_with_the_wrong_id(
    ground,
):
    node = ground.start()
    node.wait_joined()
    before = node.pids()
    with pytest.raises(ProviderError, match="is still running"):
        ground.bootstrap(node)
    ground.provider.cancel_bootstrap(node.identity, 99)
    assert node.pids() == before
    assert all(read_process_identity(pid) for pid in before.values())


def test_a_local_nodes_failure_is_reported_again_when_its_startup_status_is_queried(
    ground,
):
    node = ground.start("exit 3")
    reason = node.wait_lost()
    until(lambda: node.failures == [reason], "the failure")
    assert ground.provider.find_bootstrap(node.identity) == node.session_id
    assert (node.failures, node.losses) == ([reason] * 2, [reason] * 2)


def settled(ground, node):
    """The node's one reason; nothing of it runs any more."""
    reason = node.wait_lost()
    until(lambda: node.failures, "a failed bootstrap")
    node.wait_gone()
    assert ground.destroy(node)
    assert (node.losses, node.failures) == ([reason], [reason])
    return reason


JOB = 'if it is meant to end, set restart = "on-failure"'
EMPTY = "a node starts in an empty folder, unless its group has `copy` or `workdir`"
LONG = f"for i in 1 2 3 4 5 6; do printf '%s\\n' {'y' * 50_000}; done; exit 9"


@pytest.mark.parametrize(
    ("command", "env", "reason"),
    [
        # The two streams are read one after the other, so either may come last.
        ("seq 1 9; exec sh -c 'echo last >&2; exit 3'", {}, " | 9"),
        (
            "exit 3",
            {},
            "exited with code 3: `exit 3` printed nothing; its command: 'exit 3'; it printed nothing",
        ),
        (
            "no-such-command",
            {},
            "exited with code 127: /bin/sh: 1: no-such-command: ",
        ),
        ("true", {"A=B": "x", "NUL": "a\0b"}, "exited with code 127: "),
        pytest.param(LONG, {}, "exited with code 9: yyy", id="long"),
        (
            'echo "$0: cannot open $PWD/worker.py: No such file" >&2; exit 2',
            {},
            f"cannot open worker.py: No such file; {EMPTY}; its command: ",
        ),
        (r"printf ' 10%%\r 90%%\rout of memory' >&2; exit 1", {}, "code 1: out of memory; "),
        (r"printf 'a long bar\r\033[K\033[31mno\033[0m\r\n'; exit 1", {}, "code 1: no; "),
        ("seq 30000 | tr '\n' '\r'; exit 1", {}, "code 1: 30000; "),
        ("python3 -c 'from collections import Gone'", {}, "another version of Python"),
        ("echo \"No module named 'imp'\"; exit 1", {}, "another version of Python"),
        (
            "echo 'cannot import name a (/lib/python3.9/site-packages/b.py)'; exit 1",
            {},
            "b.py); its command: ",
        ),
        ("kill -40 $$", {}, "was ended by signal 40; "),
        ("./worker.sh", {}, f"; {EMPTY}; its command: "),
        ("cd /; ./worker.sh", {}, "not found; its command: "),
        (f"echo {'so ' * 99} that is why; exit 1", {}, "so so that is why; its command: "),
        (
            "sleep 1000 &",
            {},
            f"code 0: the command must stay in the foreground; {JOB}; its command: 'sleep 1000 &'",
        ),
    ],
)
def test_an_exited_command_is_reported_with_a_short_descriptive_reason(
    ground, command, env, reason
):
    node = ground.start(command, env=env)
    told = settled(ground, node)
    assert reason in told
    assert len(told) < 4000
    assert node.stages[:2] == [CHECKING, STARTING]


def test_a_failed_verify_command_is_reported_with_its_output(ground):
    node = ground.start("echo never", verify_commands=("true", "echo no disk >&2; exit 4"))
    assert settled(ground, node) == (
        "`verify` exited with code 4: no disk; its command: 'echo no disk >&2; exit 4'; "
        "its last output: no disk"
    )
    assert (node.stages, node.said) == ([CHECKING], [])


def test_a_hanging_verify_command_is_killed_at_its_timeout(ground, monkeypatch):
    monkeypatch.setattr(ground.provider, "_verify_timeout", timedelta(milliseconds=500))
    check = STUBBORN + "trap '' TERM; echo waiting for a disk; sleep 1000"
    reason = settled(ground, ground.start("echo never", verify_commands=(check,)))
    assert "did not end within 0.5 s" in reason
    assert "waiting for a disk" in reason


def test_all_output_of_a_verify_command_is_reported(ground):
    # More than one read of the pipe, and less than the queue for a slow reader holds.
    node = ground.start(verify_commands=("seq 1 10000",))
    until(lambda: len(node.said) == 10_000, "every line")
    assert node.said[-1] == "10000"


def test_a_running_node_leaves_the_cluster_and_reports_the_exit_code_when_its_command_exits(
    ground,
):
    node = ground.start("while [ ! -e go ]; do sleep 0.01; done; echo bye; exit 5")
    node.wait_joined()
    (node.directory / "work" / "go").touch()
    reason = settled(ground, node)
    assert reason.startswith("exited with code 5: bye; its command: ")
    until(lambda: node.left, "the end of its membership")
    assert reason in node.left[0]


def stubborn_node(ground, command=SLEEP):
    node = ground.start(STUBBORN + command)
    node.wait_said("stubborn")
    node.wait_joined()
    node.wait_processes(3)
    return node


@pytest.mark.parametrize(
    ("stopped", "killed"),
    [
        ([], ["command"]),
        ([], ["agent"]),
        ([], ["shim"]),
        (["shim"], ["agent", "shim"]),  # Neither can notice the other's end.
        (["agent"], ["shim"]),
    ],
    ids=str,
)
def test_killing_a_nodes_command_or_its_supervising_processes_ends_the_whole_node(
    ground, stopped, killed
):
    node = stubborn_node(ground)
    pids = node.pids()
    for part in stopped:
        os.kill(pids[part], signal.SIGSTOP)
    for pid in {pids[part] for part in killed}:
        os.kill(pid, signal.SIGKILL)
    reason = node.wait_lost()
    assert "SIGKILL" in reason
    assert "sleep 1000" in reason or reason == "its keeper was ended by SIGKILL"
    assert settled(ground, node) == reason


@pytest.mark.parametrize("stopped", ["nothing", "command", "agent", "shim"])
def test_destroying_a_local_node_kills_its_processes_even_if_they_ignore_sigterm_or_are_paused(
    ground, stopped
):
    node = stubborn_node(ground, "trap '' TERM; while :; do sleep 1; done")
    if stopped != "nothing":
        os.kill(node.pids()[stopped], signal.SIGSTOP)
    assert ground.destroy(node)
    assert (node.processes(), node.directory.exists(), node.losses) == ([], False, [])


def test_closing_the_provider_ends_a_node_even_if_its_wrapper_process_is_suspended_by_sigstop(
    ground,
):
    node = ground.start(stop_time=NEVER)
    node.wait_joined()
    os.kill(node.pids()["shim"], signal.SIGSTOP)
    ground.provider.close()
    assert node.processes() == []


def test_a_child_process_with_a_cleared_environment_ends_with_its_node(ground):
    """A process can clear its environment. It is then found as a descendant of the shim."""
    node = ground.start("(setsid env -i sleep 1000 &) ; " + SLEEP)
    node.wait_command()

    def sleeping():
        return {
            pid for pid in descendants(node.pids()["shim"]) if command_line(pid) == "sleep 1000"
        }

    until(lambda: len(sleeping()) == 2, "the command and its child")
    [hidden] = sleeping() - {node.pids()["command"]}
    assert hidden not in node.processes()

    os.kill(node.pids()["shim"], signal.SIGKILL)

    node.wait_lost()
    until(lambda: read_process_identity(hidden) is None, "the end of the child")
