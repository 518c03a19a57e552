"""What nvidia-smi says, and who holds a device."""

import errno
import fcntl
import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from cluster_reconciler.executors.node.gpus import ledger as gpus
from cluster_reconciler.executors.node.gpus import nvidia_smi
from cluster_reconciler.executors.node.gpus.ledger import GpuLedger
from cluster_reconciler.executors.providers.gpus.choice import gpu_environment
from cluster_reconciler.executors.providers.gpus.sites import GpuSurveyCache


def claim(folder, key=None):
    folder.mkdir(exist_ok=True)
    return {"key": key or folder.name, "title": folder.name, "home": str(folder), "engine": None}


def holders():
    return [one["holder"] and one["holder"]["title"] for one in GpuLedger().survey()["devices"]]


@pytest.mark.process
def test_a_gpu_counts_as_used_by_someone_else_if_it_has_a_foreign_process_or_allocated_memory(
    machine,
):
    machine.set(0, processes=[{"pid": 7, "process_name": "/opt/a, b/python"}])
    machine.set(1, **{"memory.used": 3000})
    machine.set(2, **{"memory.used": 3000, "display_active": "Enabled"})
    machine.set(3, **{"memory.used": "[N/A]", "memory.total": "[N/A]", "name": "NVIDIA GB10"})

    survey = GpuLedger().survey()

    users = [one["user"] for one in survey["devices"]]
    assert users == ["process 7 (python)", "3000 MiB in use", "", ""]
    assert gpu_environment(machine.uuids[2:], survey)["CUDA_VISIBLE_DEVICES"] == "2,3"


@pytest.mark.process
@pytest.mark.parametrize(
    ("change", "faults"),
    [
        ({"mig.mode.current": "Enabled"}, ["split by MIG", "", "", ""]),
        ({"memory.used": "[GPU is lost]"}, ["broken: GPU is lost", "", "", ""]),
        ({"compute_mode": "Prohibited"}, ["in the compute mode Prohibited", "", "", ""]),
        ({"has_fallen_off": True}, ["", "", ""]),
    ],
)
def test_cuda_visible_devices_uses_uuids_when_another_gpu_is_unusable(machine, change, faults):
    machine.set(0, **change)

    survey = GpuLedger().survey()

    assert [one["fault"] for one in survey["devices"]] == faults
    assert gpu_environment(machine.uuids[1:2], survey)["CUDA_VISIBLE_DEVICES"] == machine.uuids[1]


@pytest.mark.process
def test_gpu_discovery_works_with_a_driver_that_predates_mig(machine):
    machine.set(unknown_fields=["mig.mode.current"])

    assert [one["uuid"] for one in GpuLedger().survey()["devices"]] == machine.uuids


@pytest.mark.process
def test_a_hanging_nvidia_smi_is_reported_as_a_temporary_fault(machine, monkeypatch):
    monkeypatch.setattr(nvidia_smi, "TIMEOUT_S", 0.05)
    machine.set(fault="hang")

    survey = GpuLedger().survey()

    assert ("gave no answer" in survey["fault"], survey["lasts"]) == (True, False)


@pytest.mark.process
def test_concurrent_claims_on_the_same_gpus_have_a_single_winner(machine, tmp_path):
    def take(number):
        return ledgers[number].claim_gpus(
            claim(tmp_path / f"n{number}"), machine.uuids[number % 2 : 3]
        )

    ledgers = [GpuLedger() for _ in range(8)]
    with ThreadPoolExecutor(8) as pool:
        taken = [*pool.map(take, range(8))]

    assert taken.count(True) == 1
    assert set(holders()) == {f"n{taken.index(True)}", None}
    ledgers[taken.index(True)].release_locks(f"n{taken.index(True)}")


@pytest.mark.process
def test_a_gpu_stays_reserved_only_while_the_node_that_reserved_it_exists(machine, tmp_path):
    ledger, folders = GpuLedger(), [tmp_path / name for name in ("keeper", "life", "stray", "none")]
    for folder, uuid in zip(folders, machine.uuids, strict=True):
        assert ledger.claim_gpus(claim(folder), [uuid])
        ledger.release_locks(folder.name)
    (folders[1] / "life.json").touch()
    mark = {"CLUSTER_RECONCILER_LEASE": str(folders[2])}

    with (
        (folders[0] / "lock").open("w") as lock,
        subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE, env=mark),
    ):
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert holders() == ["keeper", "life", "stray", None]
        assert not ledger.claim_gpus(
            claim(tmp_path / "next attempt", key="keeper"), machine.uuids[:1]
        )
    (folders[1] / "gpus.json").unlink()  # As when a later run has the same folder.

    assert holders() == [None] * 4


def answers(display="Disabled", index="0", process=""):
    row = f"GPU-a, {index}, 16303, 600, {display}, Default, [N/A], NVIDIA L4\n"
    return lambda query: row * 2 if query.startswith("--query-gpu") else f"GPU-a, 7, {process}"


def holder_of_one():
    return GpuLedger().survey(answers())["devices"][0]["holder"]


@pytest.mark.parametrize(
    ("display", "process", "is_used"),
    [
        ("Disabled", "264, /usr/libexec/gnome-remote-desktop-daemon", False),
        ("Disabled", "28, nvidia-cuda-mps-server", False),
        ("Enabled", "90, /usr/bin/nautilus", False),
        ("Enabled", "300, python3", True),
        ("Enabled", "[N/A], train", True),
        ("Disabled", "90, train", True),
    ],
)
def test_desktop_processes_and_an_idle_mps_server_do_not_mark_a_gpu_as_used(
    display, process, is_used
):
    (device,) = nvidia_smi.survey_gpus(answers(display, process=process))["devices"]

    assert bool(device["user"]) == is_used


def test_a_failure_to_list_a_hosts_gpus_counts_as_temporary_only_if_listing_them_worked_before():
    site, surveys = mock.Mock(), GpuSurveyCache()
    nonsense = nvidia_smi.survey_gpus(answers(index="9" * 5000))
    site.list_gpus.side_effect = [ValueError("odd"), nvidia_smi.survey_gpus(answers()), nonsense]

    def query_fault():
        surveys.invalidate(site)
        found = surveys.query([site], 30)[site.name]
        return found["fault"].partition(":")[0], found["lasts"]

    assert [query_fault(), query_fault(), query_fault()] == [
        ("its GPUs cannot be listed", True), ("", False), ("nvidia-smi lists no GPU", False),
    ]  # fmt: skip
    assert surveys.last_known_survey(site)["devices"]


@pytest.mark.usefixtures("bench")
@pytest.mark.parametrize(("failing", "is_there"), [("write_file", False), ("lock_within", True)])
def test_on_a_full_disk_a_node_can_renew_its_gpu_reservation_but_a_new_reservation_fails(
    tmp_path, monkeypatch, failing, is_there
):
    ledger, own = GpuLedger(), claim(tmp_path / "node")
    assert ledger.claim_gpus(own, ["GPU-a"])
    ledger.release_locks("node")
    if is_there:
        (tmp_path / "node/life.json").touch()
    monkeypatch.setattr(gpus, failing, mock.Mock(side_effect=OSError(errno.ENOSPC, "full")))

    assert ledger.claim_gpus(own, ["GPU-a"])
    assert holder_of_one()["title"] == "node"
    with pytest.raises(OSError, match="full"):
        ledger.claim_gpus(claim(tmp_path / "new"), ["GPU-b"])
    ledger.release_locks("node")


@pytest.mark.usefixtures("bench")
def test_a_containers_gpu_stays_reserved_while_the_docker_engine_is_unreachable(tmp_path):
    ledger, made = GpuLedger(), {**claim(tmp_path / "node"), "engine": str(tmp_path / "away")}

    def leave(**more):
        assert ledger.claim_gpus({**made, **more}, ["GPU-a"])
        ledger.release_locks("node")
        return holder_of_one()

    assert leave(is_made=False) is None
    assert leave(is_made=True)["state"] == "no engine"
    assert not ledger.claim_gpus(claim(tmp_path / "other"), ["GPU-a"])
    ledger.forget("node")
    assert holder_of_one() is None


@pytest.mark.usefixtures("bench")
@pytest.mark.parametrize(
    ("last", "cause", "code", "holds"),
    [
        ("try", "orphaned", None, False), ("try", "exit", 1, False), ("try", "stopped", None, True),
        ("success", "exit", 0, False), ("success", "exit", 1, True), (None, "exit", 0, True),
    ],
)  # fmt: skip
def test_without_a_reconciler_an_exited_node_keeps_its_gpus_reserved_only_if_it_may_be_restarted(
    tmp_path, last, cause, code, holds
):
    ledger, own = GpuLedger(), {**claim(tmp_path / "node"), "run": "a b"}
    assert ledger.claim_gpus({**own, "last": last} if last else own, ["GPU-a"])
    record = {"number": 1, "digest": "", "boot": "", "end": {"cause": cause, "code": code}}
    (tmp_path / "node/life.json").write_text(json.dumps(record))
    assert holder_of_one()["way_out"] == ""

    ledger.release_locks("node")

    assert (holder_of_one() or {}).get("way_out") == ("down -r 'a b'" if holds else None)


@pytest.mark.process
def test_a_corrupt_gpu_claim_file_leaves_the_gpu_free(bench, machine):
    (ledger := bench.home / ".local/state/cluster-reconciler/gpus").mkdir(parents=True)
    for uuid, text in zip(machine.uuids, ("", "[1]", '{"key": 1}', "\0"), strict=True):
        (ledger / uuid).write_text(text)

    assert holders() == [None] * 4
