"""`up -d`, and what holds when its reconciler ends."""

import os
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler import (
    Cluster,
    NotReady,
    ProcessProvider,
    collect_garbage,
    connect,
    list_runs,
    up,
)
from cluster_reconciler.actors.runs.control.client import connection
from cluster_reconciler.actors.runs.control.client.launch import PROGRAM
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.runs.control.run_dir.folder import runs_dir
from cluster_reconciler.actors.runs.manager import leaving_answer as answer
from cluster_reconciler.actors.runs.manager.leaving import words
from cluster_reconciler.actors.runs.manager.leaving.facts import unattended_behaviour_of
from cluster_reconciler.actors.runs.manager.run_identity import run_folder_of_file
from cluster_reconciler.actors.runs.manager.stored_run import StoredRun
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.decider.leaving import NodeProgress, outlook_if_user_leaves
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from tests.kits.waiting import DEADLINE_S, until


@pytest.mark.process
def test_two_concurrent_detached_up_commands_both_succeed_and_create_a_single_run(user):
    def start(_):
        return subprocess.run(
            [*PROGRAM, "up", "-d"], capture_output=True, timeout=DEADLINE_S, check=False
        )

    with ThreadPoolExecutor() as threads:
        assert [done.returncode for done in threads.map(start, "ab")] == [0, 0]
    (run,) = user.json("ps")["runs"]
    assert (run["name"], run["running"], run["unattended"]) == ("job", 2, 3600)
    assert os.getsid(run["pid"]) == run["pid"]
    user.commands(2)


@pytest.mark.process
def test_up_command_on_a_live_background_run_suggests_the_apply_command_only_if_the_file_was_edited(
    user,
):
    user("up -d")
    assert "apply" not in user("up -d")

    user.write(count=3)

    assert "`apply cluster.toml`" in user("up -d")
    user.commands(2)


@pytest.mark.process
def test_two_concurrent_requests_to_shut_down_a_run_both_succeed(user):
    user("up -d")

    with ThreadPoolExecutor() as threads:
        assert all(threads.map(lambda run: run.down().drained, [connect(), connect()]))
    until(lambda: not user.processes() and not [*runs_dir().iterdir()])


@pytest.mark.process
def test_a_new_reconciler_keeps_the_nodes_and_logs_of_a_run_that_was_changed_while_running(user):
    # given a run that differs from the file of its start
    user("up -d")
    user.write("new.toml", word="b")
    for line in ("apply new.toml -y", "scale w=3", "stop w-1"):
        user(line)
    before = user.commands(2)

    # when it is killed, no node is shown as running
    user.kill()
    status = user.json("status", 1)
    assert {node["state"] for node in status["nodes"]} <= {"unknown", "stopped"}
    assert 3500 < status["run"]["unattended_left"] < 3600
    assert "takes over" in user("scale w=1", 1)
    assert user("logs w-0") == "up b\n"

    # then the next one keeps all, also after TERM
    assert "2 kept" in user("up -d")
    os.kill(list_runs()[0].pid, signal.SIGTERM)
    until(lambda: not connect().status(details=False).converged)
    assert "still in effect" in user("up -d")
    assert user.commands(2) == before
    assert user("logs w-0") == "up b\n"
    assert user("events").count("has started as process") == 3

    # and an edit of the file counts more
    user.kill()
    user.write(count=1, word="b")
    user("up -d")
    assert user.commands(1) < before


@pytest.mark.process
def test_up_command_refuses_to_take_over_an_unnamed_run_with_a_different_shape_file(user):
    user.write(top="")
    user.write("other.toml", top="")
    user("up -d")

    assert "belongs to" in user("up -d other.toml", 2)
    user.kill()
    assert "belongs to" in user("up -d other.toml", 2)
    user.commands(2)


@pytest.mark.process
def test_down_command_stops_nodes_even_if_the_shape_file_is_missing_and_the_state_file_is_damaged(
    user,
):
    user.write(top="")
    user("up -d")
    user.kill()
    user.commands(2)

    os.remove("cluster.toml")
    find_run(None).store.write_text("damaged")

    assert "nothing is left" in user("down 1")
    assert (user.commands(0), list_runs()) == (set(), ())


@pytest.mark.process
def test_up_with_the_service_flag_finishes_a_shutdown_that_an_earlier_down_command_could_not_complete(
    user, monkeypatch
):
    user("up -d")
    os.kill(list_runs()[0].pid, signal.SIGSTOP)
    monkeypatch.setattr(connection, "HELLO_TIMEOUT_S", 0.2)
    assert "not answering" in user("ps")
    assert "kill -CONT" in user("down", 1)
    monkeypatch.setattr(connection, "HELLO_TIMEOUT_S", DEADLINE_S)
    user.kill()

    subprocess.run([*PROGRAM, "up", "--service"], timeout=DEADLINE_S, check=True)
    assert (user.commands(0), list_runs()) == (set(), ())


@pytest.mark.process
def test_a_background_run_that_fails_to_start_is_reported_and_not_stored(user):
    assert "--trace: " in user("up -d --trace nowhere/t", 2)
    assert "nothing there" in user.json("up -d none.toml", 2)["error"]
    assert "there is no run" in user("status", 2)


@pytest.mark.process
def test_nodes_stop_themselves_after_the_configured_time_without_a_reconciler(
    user,
):
    user.write(top='unattended = "500ms"')
    user("up -d")
    user.kill()
    user.commands(0)
    assert user.json("ps")["runs"][0]["unattended_left"] == 0
    user("down")
    assert "only in the node's own log files" in user("logs w-0")


@pytest.mark.process
def test_gc_command_removes_a_runs_machines_only_after_the_runs_stored_state_was_deleted(user):
    # given a run without a reconciler, and the cluster of a program
    user("up -d")
    user.kill()
    user.write("own.toml", top="run_id = 5", count=1)
    with Cluster.start(load("own.toml").loaded.shape, providers=[ProcessProvider()]) as cluster:
        cluster.wait_converged(DEADLINE_S)
        assert user.json("gc --yes")["machines"] == []

        shutil.rmtree(runs_dir())
        assert [one.node for one in collect_garbage().machines] == ["w-0", "w-1"]
        user.commands(3)
        assert user("gc --yes").count("removed") == 2
        user.commands(1)
        assert cluster.status().nodes[0].restarts == 0


@pytest.mark.parametrize("in_file", [True, False])
def test_the_setting_to_finish_jobs_without_a_reconciler_is_saved_with_the_run_and_passed_to_providers(
    user, in_file
):
    path = Path("cluster.toml")
    path.write_text('unattended = "finish"\n' * in_file + path.read_text())
    stored = StoredRun(run_folder_of_file(loaded := load(str(path)).loaded))

    _, start = stored.prepare_start(loaded, None if in_file else "finish", print, background=True)

    record = stored.folder.record()
    assert (record.finishes_jobs, record.unattended) == (True, 3600)
    for each in (start, stored.config_for_cleanup()):
        with closing(each.make_provider("process")) as provider:
            assert (provider.finishes_jobs, provider.unattended.total_seconds()) == (True, 3600)
    stored.undo_failed_start()


@pytest.mark.parametrize(
    ("top", "kind", "keys", "fate"),
    [
        ('unattended = "1h"', "ssh", "", "be stopped after 1h"),
        ('unattended = "1h"', "kubernetes", "outputs = ['a']", "1h and lose all unfetched outputs"),
        ('unattended = "9h"', "ssh", "time_limit = '9h'", "finish (without retries)"),
        ("", "ssh", "", "finish (without retries)"),
        ("", "process", "", "be stopped"),
        ("", "kubernetes", "outputs = ['a']", "finish (without retries)"),
    ],
)
def test_the_fate_of_a_job_that_is_left_follows_from_its_kind_and_settings(
    user, monkeypatch, top, kind, keys, fate
):
    monkeypatch.setenv("KUBECONFIG", str(user.folder / "no-kubeconfig"))
    tables = {"ssh": "hosts = ['lab1']", "kubernetes": "image = 'a'", "process": ""}
    job = f"provider = '{kind}'\nrestart = 'never'\n{keys}\n[providers.{kind}]\n{tables[kind]}"
    user.write(top=top, more=job)
    stored = StoredRun(run_folder_of_file(loaded := load("cluster.toml").loaded))
    start = stored.prepare_start(loaded, None, print, background=True)[1]

    # A local provider with the same times stands in, since the other kinds need their servers.
    local = replace(start, providers={"process": ProviderEntry("process", {})})
    with closing(local.make_provider("process")) as provider:
        terms = unattended_behaviour_of(
            start.shape.groups[-1], provider, start.providers[kind], None
        )

    (said,) = words.unattended_outcome_clauses(
        [words.UnattendedCase(["job"], terms, outlook_if_user_leaves(terms, NodeProgress.BEGUN))]
    )
    assert said.endswith(fate)
    stored.undo_failed_start()


@pytest.mark.process
def test_a_local_service_can_be_left_only_on_a_controller(user, monkeypatch):
    with Cluster.from_file("cluster.toml", serve=True) as cluster:
        cluster.wait_converged(DEADLINE_S)
        with pytest.raises(NotReady, match="must stay on while the run is up"):
            connect().wait_can_leave()

        monkeypatch.setattr(answer, "is_controller", lambda: True)

        assert connect().wait_can_leave().leaving.safe == "now"
        assert "you can leave now: the controller" in user("status")


@pytest.mark.process
def test_a_takeover_names_the_running_jobs_that_an_edit_restarts(user):
    # given
    job = 'command = "sleep 300"\nrestart = "on-failure"\n'
    shape = f'name = "job"\n[groups.a]\n{job}[groups.b]\n{job}'
    Path("cluster.toml").write_text(shape)
    user("up -d")
    until(lambda: {node.state for node in connect().status().nodes} == {"running"})
    user.kill()

    # when
    Path("cluster.toml").write_text(shape.replace("300", "301", 1))
    said = " ".join(user("up -d").split())

    # then
    assert "2 kept; the edit restarts 1 job that had begun: a-0 " in said


@pytest.mark.process
@pytest.mark.usefixtures("user")
def test_the_job_runs_when_the_function_up_returns():
    Path("cluster.toml").write_text('[groups.a]\ncommand = "sleep 300"\nrestart = "on-failure"')

    status = up().status()

    assert [node.state for node in status.nodes] == ["running"]
