"""The verbs of a second terminal, on real nodes."""

import io
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster_reconciler import RequestRefused, connect, list_runs
from cluster_reconciler.actors.runs.control.client.launch import PROGRAM
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.process


def test_node_changes_made_from_the_command_line_appear_in_the_status_and_the_logs(user):
    user("up -d")
    run = connect("job")
    followed = ThreadPoolExecutor().submit(list, run.logs("w", tail=0, follow=True))

    assert "3 of 3" in user("scale job --timeout 1m w=3")
    assert "w is scaled to 3, the file says 2" in user("status job")
    assert "no previous" in user("logs w-0 -p", 2)
    before = user.commands(3)
    user("restart -r job w-0")
    assert len(user.commands(3) - before) == 1
    assert user.json("logs w-0 -p")["attempt"] < user.json("logs w-0")["attempt"]
    assert "2 of 2 nodes are running, 1 stopped" in user("stop w-1")
    assert "2 of 2" in user("status") and " 2/2 " in user.out
    assert run.start("w-1").run.running == 3
    assert "w-0" not in user("events w-1")

    assert user.json("down")["drained"]
    assert [line.node for line in followed.result(DEADLINE_S)] == ["w-2", "w-0", "w-1"]


def test_the_status_of_a_node_shows_its_process_details_only_when_verbose(user):
    user("up -d")

    assert "127.0.0.1" in user("status w-0") and "up a" in user.out
    assert "boot " not in user.out and "boot " in user("status w-0 -v")


def test_wrong_arguments_for_a_running_run_give_a_json_error(user):
    user("up -d")

    for wrong in (
        "scale x=1",
        "scale w",
        "scale w=1 w=2",
        "scale w=9999999",
        "stop",
        "stop x",
        "logs x",
        "events x",
        "down w-0",
    ):
        assert user.json(wrong, 2)["type"] == "error"


def test_subcommands_print_json_for_a_converged_run(user):
    user("up -d")

    for line in ("wait", "apply -y", "start w-1", "status w"):
        assert user.json(line)["converged"]
    assert user.json("events -n 1")["type"] == "run_event"


def test_apply_command_without_a_terminal_exits_2_and_asks_for_the_yes_flag(user):
    user("up -d")
    user.write(count=3, top='name = "job"\nunattended = "2h"')

    assert "it or the files that it names have changed" in user("status")
    assert "add --yes" in user("apply", 2) and "needs `restart --reconciler`" in user.out


def test_apply_command_refuses_a_plan_made_before_the_run_was_scaled(user):
    user("up -d")
    run = connect()
    user.write(count=3)
    plan = run.plan("cluster.toml")

    run.scale({"w": 1})

    with pytest.raises(RequestRefused, match="was modified after"):
        run.apply(plan)


def test_apply_command_asks_for_confirmation_before_undoing_a_manual_scale(user, monkeypatch):
    user("up -d")
    user.write(count=3, top='name = "job"\nunattended = "2h"')
    connect().scale({"w": 1})
    typed = io.StringIO("n\ny\n")
    typed.isatty = lambda: True
    monkeypatch.setattr("sys.stdin", typed)

    assert "this undoes `scale`" in user("apply", 2)
    assert "3 of 3" in user("apply")


def test_apply_command_reports_a_stalled_rolling_update_and_keeps_the_other_nodes(user):
    user.write(count=3)
    user("up -d")

    user.write(count=3, command="exit 3", more="max_unavailable = 1")

    assert "stalled" in user("apply -y", 4)
    user.commands(2)


def test_up_command_in_detached_mode_exits_4_when_a_node_keeps_failing_the_same_way(user):
    user.write(count=1, command="echo no such model >&2; exit 3")
    assert "5 times the same way" in user("up -d", 4)
    assert "code 3" in user("status w-0", 0) and "no such model" in user.out
    assert "exit code:       3" in user.out and user.json("status")["nodes"][0]["exit_code"] == 3
    assert {(e.exit_code, e.host) for e in connect().events() if e.kind == "failed"} == {
        (3, "localhost")
    }
    assert "no such model" in user("logs --previous")
    assert "waiting for w-0" in user("wait --timeout 0", 4)


def test_editing_a_watched_shape_file_keeps_the_node_count_set_by_the_scale_command(
    user,
):
    with subprocess.Popen([*PROGRAM, "up", "--watch", "-q"]) as up:
        try:
            until(lambda: [run.state for run in list_runs()] == ["running"])
            assert user.json("scale w=1")["run"]["unattended"] == 0
            user.write("new.toml")
            assert "--watch" in user("apply new.toml -y", 2)
            user.write(word="b")
            until(lambda: "up b" in user("logs w-0"))
            assert "1 of 1" in user("wait")
            user("down")
            assert up.wait(DEADLINE_S) == 0
        finally:
            up.kill()


def test_two_runs_that_share_a_run_id_can_be_managed_separately(
    user,
):
    for name in "ab":
        user.write(f"{name}.toml", top=f'providers.process.state_dir = "{name}"', count=1)
        user(f"up -d {name}.toml")
    assert "several runs" in user("down 1", 2)
    assert "no changes" in user("apply a.toml")
    user(f"down {list_runs()[0].id}")
    assert "1 of 1" in user("wait")
