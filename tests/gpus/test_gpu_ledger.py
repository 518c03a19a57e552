"""What nvidia-smi says, and who holds a device."""

import fcntl
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster_reconciler.executors.node import nvidia_smi
from cluster_reconciler.executors.node.gpus import Ledger
from cluster_reconciler.executors.providers.common.gpu_choice import variables


def claim(folder, key=None):
    folder.mkdir(exist_ok=True)
    return {"key": key or folder.name, "title": folder.name, "home": str(folder), "engine": None}


def holders():
    return [one["holder"] and one["holder"]["title"] for one in Ledger().survey()["devices"]]


def test_the_use_of_a_device_shows_in_its_processes_or_its_memory(machine):
    machine.set(0, processes=[{"pid": 7, "process_name": "/opt/a, b/python"}])
    machine.set(1, **{"memory.used": 3000})
    machine.set(2, **{"memory.used": 3000, "display_active": "Enabled"})
    machine.set(3, **{"memory.used": "[N/A]", "memory.total": "[N/A]", "name": "NVIDIA GB10"})

    survey = Ledger().survey()

    users = [one["user"] for one in survey["devices"]]
    assert users == ["process 7 (python)", "3000 MiB in use", "", ""]
    assert variables(machine.uuids[2:], survey)["CUDA_VISIBLE_DEVICES"] == "2,3"


@pytest.mark.parametrize(
    ("change", "faults"),
    [
        ({"mig.mode.current": "Enabled"}, ["split by MIG", "", "", ""]),
        ({"memory.used": "[GPU is lost]"}, ["broken: GPU is lost", "", "", ""]),
        ({"compute_mode": "Prohibited"}, ["in the compute mode Prohibited", "", "", ""]),
        ({"has_fallen_off": True}, ["", "", ""]),
    ],
)
def test_beside_an_unusable_device_the_others_are_named_by_uuid(machine, change, faults):
    machine.set(0, **change)

    survey = Ledger().survey()

    assert [one["fault"] for one in survey["devices"]] == faults
    assert variables(machine.uuids[1:2], survey)["CUDA_VISIBLE_DEVICES"] == machine.uuids[1]


def test_a_driver_from_before_mig_is_read(machine):
    machine.set(unknown_fields=["mig.mode.current"])

    assert [one["uuid"] for one in Ledger().survey()["devices"]] == machine.uuids


def test_a_hang_is_a_fault_that_may_pass(machine, monkeypatch):
    monkeypatch.setattr(nvidia_smi, "ANSWER_S", 0.05)
    machine.set(fault="hang")

    survey = Ledger().survey()

    assert ("has not answered" in survey["fault"], survey["lasts"]) == (True, False)


def test_of_many_who_ask_at_once_one_gets_the_devices(machine, tmp_path):
    def take(number):
        return ledgers[number].take(claim(tmp_path / f"n{number}"), machine.uuids[number % 2 : 3])

    ledgers = [Ledger() for _ in range(8)]
    with ThreadPoolExecutor(8) as pool:
        taken = [*pool.map(take, range(8))]

    assert taken.count(True) == 1
    assert set(holders()) == {f"n{taken.index(True)}", None}
    ledgers[taken.index(True)].let_go(f"n{taken.index(True)}")


def test_a_claim_counts_exactly_while_its_node_is_there(machine, tmp_path):
    ledger, folders = Ledger(), [tmp_path / name for name in ("keeper", "life", "stray", "none")]
    for folder, uuid in zip(folders, machine.uuids, strict=True):
        assert ledger.take(claim(folder), [uuid])
        ledger.let_go(folder.name)
    (folders[1] / "life.json").touch()
    mark = {"CLUSTER_RECONCILER_LEASE": str(folders[2])}

    with (
        (folders[0] / "lock").open("w") as lock,
        subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE, env=mark),
    ):
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert holders() == ["keeper", "life", "stray", None]
        assert not ledger.take(claim(tmp_path / "next attempt", key="keeper"), machine.uuids[:1])
    (folders[1] / "gpus.json").unlink()  # As when a later run has the same folder.

    assert holders() == [None] * 4


def test_a_damaged_claim_holds_nothing(bench, machine):
    (ledger := bench.home / ".local/state/cluster-reconciler/gpus").mkdir(parents=True)
    for uuid, text in zip(machine.uuids, ("", "[1]", '{"key": 1}', "\0"), strict=True):
        (ledger / uuid).write_text(text)

    assert holders() == [None] * 4
