"""A host finds its own folder, whatever it is called and whoever shares its home."""

import json
import os

import pytest

from cluster_reconciler.executors.node import identity
from cluster_reconciler.executors.providers.process import processes
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.ssh.outage_kit import rename
from tests.kits.ssh.ssh_kit import assert_clean, await_commands, restarts, workers
from tests.kits.waiting import DEADLINE_S

FIRST = {"name": "gpu", "boot": "1", "network": "n", "machine": 7, "hardware": "aa"}


@pytest.fixture
def folder_of(tmp_path, monkeypatch):
    def found(alias="h0", places=(), **facts):
        monkeypatch.setattr(identity, "_host_facts", lambda _: FIRST | facts | {"aliases": [alias]})
        return os.path.basename(identity.host_folder(str(tmp_path), alias, places))

    return found


@pytest.mark.parametrize(
    ("later", "folder"),
    [
        ({"name": "other"}, "host-gpu"),
        ({"name": "other", "hardware": ""}, "host-gpu"),
        ({"boot": "2", "alias": "10.0.0.7"}, "host-gpu"),
        ({"boot": "2", "name": "other"}, "host-gpu"),
        ({"boot": "2", "machine": 8}, "host-gpu"),  # It has no disk.
        ({"boot": "2", "hardware": "bb"}, "host-gpu"),  # It has a new network card.
        ({"boot": "2", "alias": "h1", "hardware": "bb"}, "host-gpu-2"),  # A copy of its image.
        ({"boot": "2", "alias": "h1", "hardware": "bb", "machine": 8}, "host-gpu-2"),
        ({"network": "m", "alias": "h1", "hardware": ""}, "host-gpu-2"),  # A container.
        ({"boot": "2", "name": "login2", "hardware": "bb"}, "host-login2"),  # One alias for two.
    ],
)
def test_a_renamed_host_keeps_its_state_folder_but_a_cloned_host_gets_a_new_folder(
    folder_of, later, folder
):
    assert folder_of() == "host-gpu"

    assert [folder_of(**later), folder_of(**later), folder_of()] == [folder, folder, "host-gpu"]


def test_a_host_finds_the_state_folder_that_an_older_release_created_for_it(folder_of, tmp_path):
    for name, boot in ("a", "0"), ("b", "0"), ("c", "1"), ("d", "0"):
        (place := tmp_path / f"host-{name}/cr-{name}").mkdir(parents=True)
        (place / "start.json").write_text(json.dumps({"boot": boot}))

    assert folder_of("h0", name="a", boot="2", hardware="0a") == "host-a"
    assert folder_of("h1", ["cr-b"], boot="3", hardware="0b") == "host-b"
    assert folder_of("h2", boot="1", hardware="0c") == "host-c"
    assert folder_of("h3", boot="4", hardware="0d") == "host-gpu"


def test_a_host_keeps_its_state_folder_even_if_the_folders_metadata_is_corrupt(folder_of, tmp_path):
    (tmp_path / folder_of() / "host.json").write_text("[")

    assert [folder_of(), folder_of(name="other")] == ["host-gpu"] * 2


@pytest.mark.parametrize(
    ("name", "address", "is_shared", "is_own"),
    [("old (1)", "aa", True, True), ("gpu (1)", "bb", True, False), ("gpu (1)", "bb", False, True)],
)
def test_machines_that_share_a_disk_are_told_apart_by_hardware_address(
    monkeypatch, name, address, is_shared, is_own
):
    monkeypatch.setattr(processes, "machine_name", lambda: "gpu (1)")
    monkeypatch.setattr(processes, "hardware_address", lambda: "aa")

    assert processes.is_this_machine(name, processes.HardwareIdentity(address, is_shared)) is is_own


@pytest.mark.server
def test_two_hosts_with_the_same_hostname_keep_their_nodes_when_one_is_renamed(
    lab, start, tmp_path
):
    hosts = [lab.isolated_host(), lab.isolated_host()]
    settings = {"store": tmp_path / "run.json", "unattended": 600, "state_dir": tmp_path / "home"}
    first = start(workers(2), **settings)
    first.wait_converged(DEADLINE_S)
    first.close(drain=False)
    await_commands(hosts, [1, 1])
    before = [host.processes("sleep") for host in hosts]

    rename(lab, hosts[1], "other")
    cluster = start(workers(2), **settings)

    cluster.wait_converged(DEADLINE_S)
    assert ([host.processes("sleep") for host in hosts], restarts(cluster)) == (before, 0)
    cluster.close()
    assert_clean(hosts)
    assert (cluster.unchecked(), [*tmp_path.glob("home/*/cr-*")]) == ((), [])
