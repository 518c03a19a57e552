"""Starts after a kill that could lose, double or end healthy nodes."""

import json

import pytest

from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.runs.manager.run_identity import run_folder_of_file
from cluster_reconciler.actors.runs.manager.stored_run import StoredRun
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from tests.kits.waiting import until


@pytest.mark.process
def test_manually_scaled_and_stopped_nodes_stay_that_way_when_one_of_the_runs_state_files_is_damaged(
    user,
):
    for line in ("up -d", "scale w=3", "stop w-1"):
        user(line)
    before, folder = user.commands(2), find_run(None)

    for name in ("store.json", "run.json"):
        until(
            lambda: (
                [n.state for n in StoredSource(folder).last_status().nodes][1:]
                == ["stopped", "unknown"]
            )
        )
        user.kill()
        (folder.path / name).write_text("damaged")
        user("up -d")

        assert user.commands(2) == before


def write_with_provider(user, name, folder):
    table = f'[providers.{name}]\nkind = "process"\nstate_dir = "{folder}"'
    user.write(word="env:KEY", more=f'provider = "{name}"\n{table}')


@pytest.fixture
def unattended_commands(user, monkeypatch):
    """Start two nodes, kill their reconciler, and return the processes of their commands."""
    monkeypatch.setenv("KEY", "sesame")
    write_with_provider(user, "old", "here")
    user("up -d --unattended 2h")
    before = user.commands(2)
    user.kill()
    return before


@pytest.mark.process
def test_up_command_refuses_to_take_over_a_run_if_doing_so_would_harm_its_running_nodes(
    user, monkeypatch, unattended_commands
):
    assert "would end the nodes" in user("up --once", 2)

    monkeypatch.delenv("KEY")
    assert "the nodes of w cannot be taken over" in user("up -d", 2)

    monkeypatch.setenv("KEY", "sesame")
    write_with_provider(user, "new", "here")
    assert "provider old was renamed" in user("up -d", 2)

    assert user.commands(2) == unattended_commands


@pytest.mark.process
def test_up_command_stops_the_old_nodes_after_a_provider_change_even_if_the_state_file_is_damaged(
    user, unattended_commands
):
    write_with_provider(user, "new", "there")
    find_run(None).store.write_text("damaged")

    assert "unattended was 2h, and is now 1h" in user("up -d")
    assert not user.commands(2) & unattended_commands


def test_a_new_reconciler_accepts_a_changed_token_for_a_plug_in_provider_but_refuses_a_changed_region(
    user,
):
    def start(token, region):
        table = f'[providers.c]\nkind = "a:B"\ntoken = "{token}"\nregion = "{region}"'
        user.write(more=f'provider = "c"\n{table}')
        loaded = load("cluster.toml", starts=True).loaded
        run = StoredRun(run_folder_of_file(loaded))
        try:
            run.prepare_start(loaded, None, print, background=False)
        finally:
            run.end(None, None)

    start("first-secret", "north")
    start("second-secret", "north")

    with pytest.raises(RequestRefused, match=r"providers\.c\.region has changed"):
        start("second-secret", "south")


@pytest.mark.process
def test_applying_a_fixed_command_restarts_a_crashed_node_without_waiting_for_its_retry_delay(user):
    file = user.folder / "cluster.toml"
    text = "[retry]\ninitial_delay = '1h'\nmax_delay = '1h'\n[groups.w]\ncommand = '{}'"
    file.write_text(text.format("exit 3"))
    user("up -d --timeout 1ms", 4)
    until(lambda: "its restart after a failure" in user("status"))

    file.write_text(text.format("exec sleep 300"))

    assert "1 of 1" in user("apply -y --timeout 1h")


@pytest.mark.process
def test_up_command_reports_a_node_of_another_host_in_a_shared_state_directory_and_leaves_it_alone(
    user,
):
    user.write(count=1)
    user("up -d --unattended 0")
    user.kill()
    until(lambda: not user.processes())
    [file] = user.folder.glob("state*/*/run-*/*/identity.json")
    record = json.loads(file.read_text())
    record["owner"]["boot_id"] = "another"
    file.write_text(json.dumps(record | {"machine": "lab2"}))

    assert "on lab2" in user("up -d --timeout 20s")

    user("down")
    assert file.exists()
