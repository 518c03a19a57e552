"""Which node holds which GPU of this machine.  All runs and kinds of one user share this ledger.

    LEDGER/UUID       the latest `Claim` on that device
    LEDGER/UUID.lock  locked while the claim is compared and replaced
    FOLDER/gpus.json  the UUIDs of the node in that folder

A claim need not be released.  It counts while the process that made it has its file locked, or
while its node is there: a keeper, a process, the record of a life, or a container.  So a crash
leaks nothing.  UUIDs are unique everywhere, so hosts may share the ledger with their home folder.
"""

from __future__ import annotations

import fcntl
import json
import os
import socket
import time
from contextlib import ExitStack, suppress
from typing import Any, Sequence, TypedDict

from cluster_reconciler.executors.node.life import LIFE_FILE
from cluster_reconciler.executors.node.logs import encoded, write_file
from cluster_reconciler.executors.node.machine import marked
from cluster_reconciler.executors.node.nvidia_smi import Ask, ask_here, read
from cluster_reconciler.executors.node.places import awaits_takeover

VISIBLE, GPUS_FILE, LABEL = "CUDA_VISIBLE_DEVICES", "gpus.json", "cluster-reconciler-gpus"
"""The label of a container has its UUIDs, with commas between them."""
LOCK_S, ENGINE_S = 2.0, 1.0
"""An agent answers nothing meanwhile."""


class Claim(TypedDict):
    """Who wants devices, and how others can tell that it still exists."""

    key: str
    """The same for all attempts of one node, so that the next one gets the same devices."""
    title: str
    """For people, such as "train-0 of run sweep"."""
    home: str
    """The node's folder, or the name of its container."""
    engine: str | None
    """For a container: the path of its engine's socket, or "" if that is on another machine."""


class Holder(TypedDict):
    """A claim that counts."""

    key: str
    title: str
    home: str
    is_there: bool
    """False: the device is only reserved for it."""


class Device(TypedDict):
    """One GPU."""

    uuid: str
    index: int
    name: str
    memory: int
    """In MiB.  0: unknown."""
    fault: str
    """Why nobody can have it.  It follows the word "is"."""
    user: str
    """What shows that somebody computes on it.  That may be its holder."""
    holder: Holder | None


class Survey(TypedDict):
    """The GPUs of a machine at one moment."""

    devices: list[Device]
    fault: str
    """Why there are none."""
    lasts: bool
    """Whether that stays so until somebody acts."""
    limit: str | None
    """`VISIBLE` of the reconciler, or of its login."""
    is_plain: bool
    """Whether CUDA, in the order of the PCI bus, gives each device the index that it has here."""


class Ledger:
    """Not safe for threads, except `survey`.  Methods raise OSError."""

    def __init__(self) -> None:
        self._held: dict[str, list[int]] = {}

    def survey(self, ask: Ask | None = None) -> Survey:
        """It may block for a minute.  `ask` is for the devices of another machine."""
        found, ledger = read(ask or ask_here), _ledger()
        found["limit"] = None if ask else os.environ.get(VISIBLE)
        for device in found["devices"]:
            device["holder"] = _holder(ledger, device["uuid"])
        return found

    def take(self, claim: Claim, uuids: Sequence[str]) -> bool:
        """Claim and hold all these devices, or none.  A node may take its own again."""
        ledger = _ledger()
        os.makedirs(ledger, 0o700, exist_ok=True)
        with ExitStack() as locks, ExitStack() as undo:
            end = time.monotonic() + LOCK_S
            for uuid in sorted(uuids):
                locks.callback(os.close, _lock(os.path.join(ledger, f"{uuid}.lock"), end))
            if not all(is_open_to(_holder(ledger, uuid, claim), claim) for uuid in uuids):
                return False
            held = []
            for path in (os.path.join(ledger, uuid) for uuid in uuids):
                write_file(f"{path}.new", encoded(claim), os.O_TRUNC)
                held.append(_lock(f"{path}.new", end))
                undo.callback(os.close, held[-1])
                os.replace(f"{path}.new", path)
            if claim["engine"] is None and os.path.isdir(claim["home"]):
                path = os.path.join(claim["home"], GPUS_FILE)
                write_file(f"{path}.new", encoded(list(uuids)), os.O_TRUNC)
                os.replace(f"{path}.new", path)
            undo.pop_all()
        self.let_go(claim["key"])
        self._held[claim["key"]] = held
        return True

    def lend(self, key: str, uuids: Sequence[str]) -> None:
        """Withdraw the claims of a node that stays, and runs nothing until it has them again."""
        self.let_go(key)
        for path in (os.path.join(_ledger(), uuid) for uuid in uuids):
            lock = _lock(f"{path}.lock", time.monotonic() + LOCK_S)
            try:
                if isinstance(claim := _json_in(path), dict) and claim.get("key") == key:
                    os.unlink(path)
            finally:
                os.close(lock)

    def let_go(self, key: str) -> None:
        """From now on the claim counts only while its node is there."""
        for descriptor in self._held.pop(key, ()):
            os.close(descriptor)


def is_open_to(holder: Holder | None, claim: Claim) -> bool:
    """Whether the device has no holder but this attempt, or an earlier one that is gone."""
    if holder is None:
        return True
    return holder["key"] == claim["key"] and (
        holder["home"] == claim["home"] or not holder["is_there"]
    )


def uuids_in(folder: str) -> list[str]:
    """The devices that the node in this folder was given."""
    found = _json_in(os.path.join(folder, GPUS_FILE))
    return [one for one in found if _is_name(one)] if isinstance(found, list) else []


def uuids_of(labels: dict[str, str], *, runs: bool) -> list[str]:
    """The devices that a container holds.  One with lives keeps them while it is stopped."""
    holds = runs or "cluster-reconciler-lives" in labels
    return [*filter(_is_name, labels.get(LABEL, "").split(","))] if holds else []


def _is_name(text: object) -> bool:
    return isinstance(text, str) and text.startswith("GPU-") and "/" not in text


def _ledger() -> str:
    """XDG_STATE_HOME often differs between a terminal and a login without one, so it counts only
    for a user who cannot write to the home folder."""
    home, base = os.path.expanduser("~"), os.environ.get("XDG_STATE_HOME")
    if not base or os.access(home, os.W_OK):
        base = os.path.join(home, ".local", "state")
    return os.path.join(base, "cluster-reconciler", "gpus")


def _holder(ledger: str, uuid: str, asking: Claim | None = None) -> Holder | None:
    path = os.path.join(ledger, uuid)
    # In this order: a process lets go only when its node is there, or never will be.
    is_held, claim = _is_locked(path), _json_in(path)
    if not isinstance(claim, dict) or not claim.keys() >= Claim.__annotations__.keys():
        return None
    if asking and (claim["key"], claim["home"]) == (asking["key"], asking["home"]):
        return None
    if claim["engine"] is None:
        is_there = _is_in_folder(claim["home"], uuid, is_held=is_held)
        is_held = is_held or awaits_takeover(claim["home"])
    else:
        is_there = _is_in_engine(claim["engine"], claim["home"], uuid)
    if not (is_held or is_there):
        return None
    return {
        "key": claim["key"], "title": claim["title"], "home": claim["home"], "is_there": is_there,
    }  # fmt: skip


def _is_in_folder(folder: str, uuid: str, *, is_held: bool) -> bool:
    if uuid not in uuids_in(folder):  # A later run may use the same folder.
        return False
    # While it is held a keeper may be starting, which a look at its lock would disturb.
    if is_held or os.path.lexists(os.path.join(folder, LIFE_FILE)):
        return True
    return _is_locked(os.path.join(folder, "lock")) or bool(marked([folder]))


def _is_in_engine(engine: str, container: str, uuid: str) -> bool:
    if not engine:  # Those who use that engine read the labels of its containers.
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
        found = json.loads(body)
        return uuid in uuids_of(found["Config"]["Labels"] or {}, runs=found["State"]["Running"])
    except (FileNotFoundError, ConnectionRefusedError):
        return False  # When the engine is back, the node finds that its devices are gone.
    except (OSError, ValueError, LookupError):
        return True  # Nobody can tell.


def _json_in(path: str) -> Any:  # noqa: ANN401 - a node may have written anything there
    with suppress(OSError, ValueError), open(path, "rb", opener=_without_waiting) as file:
        return json.loads(file.read(65536) or b"")
    return None


def _without_waiting(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NONBLOCK)


def _is_locked(path: str) -> bool:
    try:
        with open(path, "rb", opener=_without_waiting) as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _lock(path: str, end: float) -> int:
    with ExitStack() as undo:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        undo.callback(os.close, descriptor)
        while True:
            with suppress(BlockingIOError):
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                undo.pop_all()
                return descriptor
            if time.monotonic() > end:
                raise OSError(f"another process holds {path}; find it with `lslocks`, and end it")
            time.sleep(0.005)
