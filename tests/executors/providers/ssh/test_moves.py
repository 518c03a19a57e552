"""How nodes leave a host that is emptied, removed or unable to take them."""

import os
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster_reconciler import connect
from cluster_reconciler.actors.runs.control.client import hosts as control
from cluster_reconciler.actors.runs.control.client import waiting
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.executors.node.gpus import ledger
from cluster_reconciler.executors.providers.gpus.sites import GpuSurveyCache
from cluster_reconciler.executors.providers.ssh.provider import nodes_that_fit
from cluster_reconciler.messages import AttemptIdentity, DesiredNodeShape
from tests.kits.cli.timeouts import timing_out
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.process.process_kit import paths_under
from tests.kits.ssh.outage_kit import workers, write_project
from tests.kits.ssh.ssh_kit import await_commands
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

# ruff: noqa: F811  # `user` is a fixture

FULL = """ForceCommand ulimit -f 200; eval "$SSH_ORIGINAL_COMMAND\""""
"""A host on which no large file can be written."""
COUNTS = "basename ~ >> starts; exec sleep 1000"


def remove_host(user, name):
    file = user.folder / "cluster.toml"
    file.write_text(file.read_text().replace(f"'{name}', ", ""))


def starts(host):
    try:
        paths = (path for path in paths_under(host.home, "starts") if "expiring" not in path.parts)
        return [path.read_text().split() for path in paths]
    except FileNotFoundError:  # The node's folder is being removed.
        return None


@pytest.mark.parametrize(
    ("gpu", "slots", "fit"),
    [("", 1, 1), ("", 0, 0), ("A100", None, 2), ("A100", 1, 1), ("2", None, 1), ("L4", None, 0)],
)
def test_the_number_of_nodes_that_can_move_to_a_host_is_limited_by_its_free_slots_and_gpus(
    monkeypatch, tmp_path, gpu, slots, fit
):
    rows = [f"GPU-{n}, {n}, 81920, 4, Disabled, Default, [N/A], NVIDIA A100" for n in range(2)]
    monkeypatch.setattr(
        ledger, "run_nvidia_smi_locally", lambda query: "" if "apps" in query else "\n".join(rows)
    )
    monkeypatch.setenv("HOME", str(tmp_path))
    site = SimpleNamespace(name="h1", list_gpus=ledger.GpuLedger().survey)
    wanted = DesiredNodeShape(options={"gpu": gpu, "enable": "gpu"})
    specs = shape(replace(group("g", 3), shape=wanted)).expand()
    nodes = {AttemptIdentity(1, name, 1): spec for name, spec in specs.items()}

    found = nodes_that_fit(nodes, lambda *_: [(site, slots)], GpuSurveyCache())

    assert [*found] == ["g-0", "g-1"][:fit]


@pytest.mark.server
def test_when_a_two_node_job_loses_a_host_the_other_node_restarts_on_its_own_host_and_keeps_its_files(
    user, lab
):
    hosts = [lab.host() for _ in range(3)]
    gang = {"count": 2, "together": True, "restart": "never", "command": COUNTS, "outputs": []}
    write_project(user.folder, lab, {"rank": gang})
    user("up -d")
    await_commands(hosts, [1, 1, 0])

    remove_host(user, "h0")
    said = user("apply --yes")

    assert "1 replaced, 1 restarted" in said and "restarted on the same machine" in said
    after = [[], [["h1", "h1"]], [["h2"]]]
    until(lambda: [*map(starts, hosts)] == after, "it goes on")


@pytest.mark.server
def test_a_job_moves_from_a_host_that_was_removed_while_no_reconciler_ran(user, lab):
    hosts = [lab.host(), lab.host()]
    job = {"count": 1, "restart": "never", "command": COUNTS, "outputs": ["starts"]}
    write_project(user.folder, lab, {"job": job})
    user("up -d")
    await_commands(hosts, [1, 0])
    user.kill()

    remove_host(user, "h0")
    user("up -d")

    until(lambda: [*map(starts, hosts)] == [[], [["h0", "h1"]]], "it goes on")


@pytest.mark.server
@pytest.mark.parametrize(
    "keys",
    [
        {"restart": "never"},
        pytest.param({"restart_on": "same-machine"}, marks=pytest.mark.proof),
        pytest.param({}, marks=pytest.mark.proof),
    ],
)
def test_a_node_moves_to_another_host_when_its_code_cannot_be_copied(user, lab, keys):
    hosts = [lab.host(FULL), lab.host()]
    (user.folder / "app").mkdir()
    (user.folder / "app/large").write_bytes(os.urandom(1_000_000))
    write_project(user.folder, lab, {"w": {"count": 1, "command": COUNTS, "copy": "app", **keys}})

    user("up -d")

    await_commands(hosts, [0, 1])
    assert user("events").count("cannot be copied") == 1


@pytest.mark.proof
def test_a_job_fails_if_its_code_cannot_be_copied_to_any_host(user, lab):
    lab.host(FULL), lab.host(FULL)
    (user.folder / "app").mkdir()
    (user.folder / "app/large").write_bytes(os.urandom(1_000_000))
    job = {"count": 1, "command": COUNTS, "copy": "app", "restart": "never"}
    write_project(user.folder, lab, {"job": job})

    assert "h1: the folder cannot be copied" in user("up", 5)


@pytest.mark.proof
def test_draining_a_host_times_out_if_the_moved_service_does_not_start_again(user, lab):
    lab.host(), lab.host()
    command = 'test "$(basename ~)" = h0 && echo up && exec sleep 1000'
    write_project(user.folder, lab, {"w": workers(1, command=command)})
    user("up -d")

    with timing_out(control, after=lambda: not connect().hosts().hosts[0].nodes):
        said = user(f"hosts drain h0 --timeout {NEVER_S}s", 4)

    assert "w-0 has left h0, but does not run again" in said


@pytest.mark.proof
def test_up_command_that_times_out_waiting_for_a_drained_host_suggests_resuming_the_host(
    user, lab, monkeypatch
):
    monkeypatch.setattr(control, "NO_CAPACITY_TIMEOUT_S", 0.2)
    lab.host()
    write_project(user.folder, lab, {"w": workers(1)})
    user("up -d")

    assert "no capacity for w-0" in user("hosts drain --force h0", 4)

    with timing_out(waiting, after=lambda: "h0 is drained" in str(connect().status().nodes)):
        assert "h0 is drained; `hosts resume h0`" in user(f"up -d --timeout {NEVER_S}s", 4)
    assert "capacity" not in user("hosts resume h0")
    assert connect().wait(DEADLINE_S).converged
