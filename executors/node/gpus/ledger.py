"""Records which node holds which GPU of this machine.  All runs of one user share this ledger,
whatever their providers.

    LEDGER/UUID       the latest `GpuClaim` on that device
    LEDGER/UUID.next  the `GpuReservation` of the group that gets it next; valid while locked
    LEDGER/UUID.lock  locked while either is compared and replaced
    FOLDER/gpus.json  the UUIDs of the node in that folder

A claim need not be released.  It counts while the process that made it has its file locked, or
while its node is there: a keeper, a process, the record of a life, or a container.  So a crash
leaks nothing.  UUIDs are unique everywhere, so hosts may share the ledger with their home folder.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import socket
import time
from contextlib import ExitStack, contextmanager, suppress

from cluster_reconciler.executors.node.directories import awaits_takeover, lock_within
from cluster_reconciler.executors.node.gpus.nvidia_smi import (
    UUID,
    run_nvidia_smi_locally,
    survey_gpus,
)
from cluster_reconciler.executors.node.keeper.life import LIFE_FILE, read_life_record
from cluster_reconciler.executors.node.keeper.logs import (
    encode_json_line,
    write_atomically,
    write_file,
)
from cluster_reconciler.executors.node.machine import is_locked, pids_by_marked_folder, read_file

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Iterator, Sequence

    from cluster_reconciler.executors.node.gpus.records import (
        Ask,
        GpuClaim,
        GpuHolder,
        GpuReservation,
        GpuSurvey,
    )

VISIBLE, GPUS_FILE, LABEL = "CUDA_VISIBLE_DEVICES", "gpus.json", "cluster-reconciler-gpus"
"""The names under which a node's assigned GPUs are recorded.

`VISIBLE` is an environment variable and `GPUS_FILE` is a file.  `LABEL` is a container label with
comma-separated UUIDs.
"""
LOCK_S, ENGINE_S = 2.0, 1.0
"""The timeouts in seconds for locking a GPU's claim file and for querying the container engine.
They are short, because no other request is served during the wait.
"""


class GpuLedger:
    """Tracks which node uses each GPU of this machine (a claim) and which group gets it next (a
    reservation), in files that all of this user's runs share.

    Calls for the same key must not overlap.  Methods raise OSError.
    """

    def __init__(self) -> None:
        self._held: dict[str, list[int]] = {}

    def survey(self, ask: Ask | None = None) -> GpuSurvey:
        """List the machine's GPUs, and for each one who is using it and who has reserved it next.
        This may block for a minute.

        By default, `nvidia-smi` is run locally.  To list another machine's GPUs, pass a function
        `ask` that runs it there.
        """
        survey = survey_gpus(ask or run_nvidia_smi_locally)
        ledger = _ledger_folder()
        survey["limit"] = None if ask else os.environ.get(VISIBLE)
        for device in survey["devices"]:
            device["holder"] = _find_holder(ledger, device["uuid"])
            device["turn"] = _read_reservation(ledger, device["uuid"])
            if not device["holder"]:
                device["left_by"] = _find_finished_job(ledger, device["uuid"])
        return survey

    def claim_gpus(self, claim: GpuClaim, uuids: Sequence[str]) -> bool:
        """Claim all these GPUs for a node, or none, and return whether that succeeded.  GPUs that
        the same node already holds count as free.
        """
        ledger = _ledger_folder()

        def are_available() -> bool:
            """Return whether the requesting node may take every one of the GPUs `uuids`."""
            return all(may_claim_gpu(_find_holder(ledger, uuid, claim), claim) for uuid in uuids)

        try:
            with _lock_gpus(ledger, uuids):
                if not are_available():
                    return False
                self._write_and_lock(claim, [os.path.join(ledger, uuid) for uuid in uuids])
                _save_gpus_in_node_folder(claim, uuids)
        except OSError:
            # A node that already exists keeps its GPUs, even if the claim cannot be written to a
            # full or read-only disk.
            if not (are_available() and all(_node_exists(claim, uuid) for uuid in uuids)):
                raise
        return True

    def reserve_gpus(self, reservation: GpuReservation, uuids: Sequence[str]) -> None:
        """Reserve the GPUs `uuids` for a group of nodes that is waiting for them, so that it gets
        them when they become free.

        The reservation replaces the group's previous one, and lasts until `release_locks`.  A GPU
        is skipped if another group reserved it earlier.
        """
        ledger = _ledger_folder()
        with _lock_gpus(ledger, uuids):
            reservations = {uuid: _read_reservation(ledger, uuid) or reservation for uuid in uuids}
            later = [
                uuid
                for uuid, other in reservations.items()
                if not is_ahead_in_queue(other, reservation)
            ]
            self._write_and_lock(
                reservation, [os.path.join(ledger, f"{uuid}.next") for uuid in later]
            )

    def _write_and_lock(self, entry: GpuClaim | GpuReservation, paths: Sequence[str]) -> None:
        """Write the GPU claim or reservation to each of the files, and keep them locked.

        A file that already has this content is not rewritten, so renewing a claim works on a full
        disk.
        """
        deadline, locks = time.monotonic() + LOCK_S, []
        self.release_locks(entry["key"])
        with ExitStack() as undo:
            for path in paths:
                is_written = _read_json(path) == entry and not is_locked(path)
                file = path if is_written else f"{path}.new"
                if not is_written:
                    write_file(file, encode_json_line(entry), os.O_TRUNC)
                locks.append(lock_within(file, deadline - time.monotonic()))
                undo.callback(os.close, locks[-1])
                os.replace(file, path)
            undo.pop_all()
        self._held[entry["key"]] = locks

    def release_gpus(self, key: str, uuids: Sequence[str]) -> None:
        """Let other nodes use the GPUs `uuids` while their owner, the node identified by `key`, is
        idle.  The owner must acquire them again before it next runs.
        """
        self.release_locks(key)
        ledger = _ledger_folder()
        with _lock_gpus(ledger, uuids):
            for uuid in uuids:
                claim = _read_claim(ledger, uuid)
                if claim and claim["key"] == key:
                    os.unlink(os.path.join(ledger, uuid))

    def release_gpus_of_folder(self, folder: str) -> None:
        """Free the GPUs of the ended job in `folder`, although the folder stays."""
        ledger, uuids = _ledger_folder(), assigned_gpu_uuids(folder)
        for claim in [_read_claim(ledger, uuid) for uuid in uuids]:
            if claim and claim["home"] == folder:
                self.release_gpus(claim["key"], uuids)
        with suppress(FileNotFoundError):
            os.unlink(os.path.join(folder, GPUS_FILE))

    def forget(self, key: str) -> None:
        """Withdraw all GPU claims of the node `key`, which no longer exists."""
        ledger = _ledger_folder()
        claims = {name: _read_claim(ledger, name) for name in os.listdir(ledger) if "." not in name}
        self.release_gpus(
            key, [uuid for uuid, claim in claims.items() if claim and claim["key"] == key]
        )

    def release_locks(self, key: str) -> None:
        """Release this process's locks on the GPUs that it took or reserved under `key`.

        A reservation (a place in line for a GPU) ends with its lock.  But a GPU that was assigned
        to a node stays assigned for as long as that node exists.
        """
        for descriptor in self._held.pop(key, ()):
            os.close(descriptor)


def may_claim_gpu(holder: GpuHolder | None, claim: GpuClaim) -> bool:
    """Return whether the node that asks for a GPU with `claim` may have it.

    `holder` is the GPU's current owner, or None if it is free.  A node may take its own GPU again.
    If it has restarted in a new directory or container, the old one must be gone first.
    """
    if holder is None:
        return True
    return holder["key"] == claim["key"] and (
        holder["home"] == claim["home"] or not holder["is_there"]
    )


def is_ahead_in_queue(reservation: GpuReservation, other: GpuReservation) -> bool:
    """Return whether `reservation` is ahead of `other` in the queue for a GPU.

    The older one goes first.  A group of nodes never waits behind its own reservation.
    """
    is_earlier = (reservation["since"], reservation["key"]) < (other["since"], other["key"])
    return is_earlier and reservation["key"] != other["key"]


def assigned_gpu_uuids(folder: str) -> list[str]:
    """Return the UUIDs of the GPUs that were assigned to the node in this folder."""
    stored = _read_json(os.path.join(folder, GPUS_FILE))
    return [uuid for uuid in stored if _is_uuid(uuid)] if isinstance(stored, list) else []


def gpu_uuids_in_labels(labels: dict[str, str], *, runs: bool) -> list[str]:
    """Return the UUIDs of the GPUs that a container occupies, according to its `labels`.

    If the container is stopped (`runs` is false), the list is normally empty.  The exception is a
    container that is labelled as reusable, since its command may start in it again.
    """
    holds = runs or "cluster-reconciler-lives" in labels
    return [*filter(_is_uuid, labels.get(LABEL, "").split(","))] if holds else []


def _is_uuid(text: object) -> bool:
    return isinstance(text, str) and bool(re.fullmatch(UUID, text))


def _ledger_folder() -> str:
    """Return the path of the folder that records which node holds which GPU.

    XDG_STATE_HOME often differs between interactive and non-interactive logins, so it is used only
    if the home folder is not writable.
    """
    home, base = os.path.expanduser("~"), os.environ.get("XDG_STATE_HOME")
    if not base or os.access(home, os.W_OK):
        base = os.path.join(home, ".local", "state")
    return os.path.join(base, "cluster-reconciler", "gpus")


def _save_gpus_in_node_folder(claim: GpuClaim, uuids: Sequence[str]) -> None:
    """Write the UUIDs of a node's GPUs to a file in its folder, unless the node is a container."""
    home = claim["home"]
    if claim["engine"] is None and os.path.isdir(home) and assigned_gpu_uuids(home) != list(uuids):
        write_atomically(os.path.join(home, GPUS_FILE), encode_json_line(list(uuids)))


def _read_claim(ledger: str, uuid: str) -> GpuClaim | None:
    """Read which node last took the GPU `uuid`, from the folder of GPU records `ledger`.  Return
    None if the record is missing or damaged.
    """
    claim = _read_json(os.path.join(ledger, uuid))
    is_whole = isinstance(claim, dict) and claim.keys() >= {"key", "title", "home", "engine"}
    return claim if is_whole else None


def _read_reservation(ledger: str, uuid: str) -> GpuReservation | None:
    """Read which waiting group gets the GPU `uuid` next, from the folder of GPU records `ledger`.
    Return None unless there is a valid record that a process keeps locked.
    """
    path = os.path.join(ledger, f"{uuid}.next")
    reservation = _read_json(path) if is_locked(path) else None
    is_whole = isinstance(reservation, dict) and reservation.keys() >= {"key", "title", "since"}
    return reservation if is_whole else None


def _find_holder(ledger: str, uuid: str, asking: GpuClaim | None = None) -> GpuHolder | None:
    """Look up which node is using the GPU `uuid` in the folder of GPU records, `ledger`.  Return
    None if the GPU is free.

    A node that wants the GPU can pass its request as `asking`.  The GPU then also counts as free if
    that same node has it.
    """
    path = os.path.join(ledger, uuid)
    # Test the lock on the GPU's claim file first, and only then whether the node exists.  The claim
    # stays locked until the node exists, so this order cannot miss a node that is being created.
    is_held, claim = is_locked(path), _read_claim(ledger, uuid)
    if not claim or (asking and (claim["key"], claim["home"]) == (asking["key"], asking["home"])):
        return None
    is_there = _node_exists(claim, uuid, is_held=is_held)
    in_folder = claim["engine"] is None
    is_awaited = in_folder and awaits_takeover(claim["home"]) and not _has_finished(claim)
    if not (is_held or is_awaited or is_there is not False):
        return None
    holder: GpuHolder = {
        "key": claim["key"],
        "title": claim["title"],
        "home": claim["home"],
        "is_there": is_there is not False,
        "state": "stays",
        "way_out": "",
    }
    run = claim.get("run") and shlex.quote(claim["run"])
    # A reconciler that manages the node locks the GPU's claim (`is_held`) or `held_file`.  Check
    # both, because only `held_file` is locked just after a takeover.
    held_file = os.path.join(claim["home"], "held")
    if not (is_held or (in_folder and is_locked(held_file, even_shared=True))):
        # Neither is locked, so no reconciler manages the node.
        if is_there is None:
            return {**holder, "state": "no engine", "way_out": f"rm {shlex.quote(path)}"}
        return {**holder, "state": "unattended", "way_out": f"down -r {run}" if run else ""}
    if claim.get("is_blocked"):
        group = claim["title"].partition(" ")[0].rpartition("-")[0]
        return {**holder, "state": "blocked", "way_out": f"stop -r {run} {group}" if run else ""}
    return {**holder, "state": "ends"} if claim.get("is_job") else holder


def _find_finished_job(ledger: str, uuid: str) -> str:
    """Return the key of the finished job whose folder still lists the free GPU `uuid`, or ""."""
    claim = _read_claim(ledger, uuid)
    is_listed = claim and _has_finished(claim) and uuid in assigned_gpu_uuids(claim["home"])
    return claim["key"] if claim and is_listed else ""


def _node_exists(claim: GpuClaim, uuid: str, *, is_held: bool = False) -> bool | None:
    """Return whether the node that took the GPU `uuid`, as recorded in `claim`, still exists.
    `is_held` says that some process has that record locked.

    Return None if the node is a container and its engine, such as Docker, does not answer.  The
    container may well be running in that case.
    """
    if (engine := claim["engine"]) is not None:
        is_there = _container_holds_gpu(engine, claim["home"], uuid)
        return is_there if claim.get("is_made") else bool(is_there)
    folder = claim["home"]
    # A later run can reuse the node's folder for a node with other GPUs.  If the folder no longer
    # lists this GPU, the node that claimed the GPU is gone.
    if uuid not in assigned_gpu_uuids(folder):
        return False
    # A locked claim (`is_held`) can mean that the node's keeper is starting.  Do not call
    # `is_locked` then: it briefly takes the keeper's lock, which could make the start fail.
    if is_held or (os.path.lexists(os.path.join(folder, LIFE_FILE)) and not _has_finished(claim)):
        return True
    return is_locked(os.path.join(folder, "lock")) or bool(pids_by_marked_folder([folder]))


def _has_finished(claim: GpuClaim) -> bool:
    """Return whether the node that holds GPUs under `claim` has finished for good, and so no longer
    needs them.
    """
    with suppress(OSError, LookupError, TypeError):
        life = read_life_record(claim["home"]) if "last" in claim else None
        end = life["end"] if life else None
        if end:
            if claim["last"] == "success":
                return (end["cause"], end["code"]) == ("exit", 0)
            return end["cause"] in {"exit", "check", "time_limit", "orphaned"}
    return False


def _container_holds_gpu(engine: str, container: str, uuid: str) -> bool | None:
    if not engine:
        # `engine`, the path of Docker's socket, is empty if Docker runs on another machine, where
        # we cannot query it.  False is safe: runs that use that Docker check its container labels
        # for busy GPUs themselves.
        return False
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(ENGINE_S)
            connection.connect(engine)
            connection.sendall(f"GET /containers/{container}/json HTTP/1.0\r\n\r\n".encode())
            with connection.makefile("rb") as answer:
                head, _, body = answer.read().partition(b"\r\n\r\n")
        if head.split()[1] == b"404":
            return False
        details = json.loads(body)
        return uuid in gpu_uuids_in_labels(
            details["Config"]["Labels"] or {}, runs=details["State"]["Running"]
        )
    except (OSError, ValueError, LookupError):
        return None


def _read_json(path: str) -> Any:  # noqa: ANN401 - a node may have written anything there
    with suppress(ValueError):
        return json.loads(read_file(path, 65536))
    return None


@contextmanager
def _lock_gpus(ledger: str, uuids: Sequence[str]) -> Iterator[None]:
    """Keep other processes from changing who holds these GPUs during the `with` block.  `ledger` is
    the folder that records the holders.
    """
    os.makedirs(ledger, 0o700, exist_ok=True)
    end = time.monotonic() + LOCK_S
    with ExitStack() as locks:
        for uuid in sorted(uuids):
            path = os.path.join(ledger, f"{uuid}.lock")
            locks.callback(os.close, lock_within(path, end - time.monotonic()))
        yield
