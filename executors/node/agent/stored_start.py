"""Stores a start request on a shared disk, so that a queued machine can start by itself.

    FOLDER/stored-start.due       the folder was made for such a start
    FOLDER/stored-start           the program whose `main` is below, and the request for the start
    FOLDER/stored-start.taken     the same, once the machine has renamed it
    FOLDER/stored-start.bypassed  a reconciler has reached the machine, which may have another disk

The machine takes the file, or else a reconciler withdraws it.  Each is one atomic step, also on
NFS, so no lock is needed between the hosts.  The node's variables are not in the file, because they
contain secrets.  The scheduler passes them to the job.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import time
from contextlib import suppress
from functools import partial

from cluster_reconciler.executors.node.directories import (
    BUSY,
    RECORD_FILE,
    START_FILE,
    NodeDirectories,
)
from cluster_reconciler.executors.node.files import has_unfetched, note_start
from cluster_reconciler.executors.node.keeper.gang import add_gang_hosts
from cluster_reconciler.executors.node.keeper.keeper import STATE_FILE
from cluster_reconciler.executors.node.keeper.life import (
    LIFE_FILE,
    begin,
    fence,
    finish,
    new_end,
    read_life,
)
from cluster_reconciler.executors.node.keeper.logs import replace_file, write_atomically
from cluster_reconciler.executors.node.keeper.main import keep
from cluster_reconciler.executors.node.keeper.presence import (
    OF_KEEPER,
    SHARED_FILE,
    VARIABLE,
    Presence,
    machine_code,
)
from cluster_reconciler.executors.node.keeper.timer import hold_result
from cluster_reconciler.executors.node.keeper.wall_time import last_stop, plan_stop
from cluster_reconciler.executors.node.machine import boot_id, inherited_variables, is_locked
from cluster_reconciler.executors.node.task_directories import forget_setup
from cluster_reconciler.executors.node.trees.shared_code import deliver_deferred
from cluster_reconciler.executors.node.workdirs import use_workdir

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, NoReturn

    from cluster_reconciler.executors.node.protocol import Spec

STORED = "stored-start"
DUE, TAKEN, BYPASSED = (f"{STORED}.{word}" for word in ("due", "taken", "bypassed"))
STARTING_S = 60.0
"""The seconds that a machine has to launch its command after it has picked up the start request
from the shared disk.  After that, the start counts as failed.
"""


def prepare_keeper(directories: NodeDirectories, request: dict[str, Any]) -> Spec:
    """Write the files that must exist before a node's supervisor (keeper) starts, and return the
    keeper's configuration.

    The request may come from the reconciler directly, or from a file on a shared disk.
    """
    name = request["name"]
    spec = request["spec"]
    is_setup = request["is_setup"]
    login = inherited_variables()
    folder = directories.folder(name)
    spec.update(folder=folder, env={**login, **spec["env"]}, is_setup=is_setup)
    add_gang_hosts(spec)
    directories.write(name, START_FILE, request["start"])
    logs = [path for paths in spec["sources"].values() for path in paths]
    note = partial(note_start, folder, request["outputs"], logs=logs)
    note(is_setup=is_setup or "setup" in spec)
    if is_setup:
        forget_setup(folder)
    elif request.get("result_waits"):
        hold_result(request["result_waits"])
    OF_KEEPER.after_setup = note
    OF_KEEPER.has_outputs = partial(has_unfetched, folder, directories.work(name))
    return spec  # type: ignore[no-any-return]


def prepare(directories: NodeDirectories, name: str, tags: dict[str, str]) -> None:
    """Create the directory of a node that still waits in a scheduler's queue.  Raises OSError."""
    directories.claim(name, tags, None)
    directories.release(name)
    write_atomically(os.path.join(directories.folder(name), DUE), b"")


def store(folder: str, data: bytes) -> None:
    """Save a queued node's start request, `data`, in its folder, so that the node can start without
    a reconciler.

    Do nothing if the node's machine has already started.  Raises OSError.
    """
    if not has_begun(folder):
        write_atomically(os.path.join(folder, SHARED_FILE), b"")
        write_atomically(os.path.join(folder, STORED), data, sync=True)


def has_begun(folder: str) -> bool:
    """Return whether a queued node's machine may have started to use the node's `folder`."""
    return any(os.path.lexists(os.path.join(folder, name)) for name in (TAKEN, BYPASSED, LIFE_FILE))


def _unlink(folder: str) -> bool:
    with suppress(FileNotFoundError):
        os.unlink(os.path.join(folder, STORED))
        return True
    return False


def withdraw(folder: str, life: int) -> dict[str, Any]:
    """Keep a queued node from starting by itself, by deleting its stored start request.  Later
    requests are refused too if their sequence number is `life` or lower.

    In the returned dict, `fault` describes a disk error, if one occurred.  `is_unused` is true if
    no machine has used the folder.  If the command has ever started, the keys `life` and `digest`
    have the sequence number and the settings' hash of the latest start.
    """
    fault = ""
    try:
        _unlink(folder)  # First, because that also works above a quota.
        fence(folder, life)
    except OSError as error:
        fault = f"{folder} cannot be written: {error.strerror}"
    record = read_life(folder)
    latest_life = {"life": record["number"], "digest": record["digest"]} if record else {}
    is_claimed = os.path.exists(os.path.join(folder, RECORD_FILE))
    return {"is_unused": is_claimed and not has_begun(folder), "fault": fault, **latest_life}


def bypass(folder: str) -> bool:
    """Delete the file that lets a queued node start by itself, and return whether the file existed.

    Call this on the cluster's login host, once the reconciler has reached the node's machine
    directly.  A marker file records that.

    The machine would have consumed the file at startup.  So if the file still existed, the machine
    cannot see `folder`.
    """
    replace_file(os.path.join(folder, BYPASSED), b"")
    return _unlink(folder)


def corrected(folder: str, outcome: dict[str, Any]) -> dict[str, Any]:
    """Correct a report from `shared_directories.outcome` for a node that was queued to start by
    itself.

    Such a node's folder is created in advance.  If its machine turned out to use another disk, the
    returned report says that the folder does not exist.  If the machine has only just picked up its
    start request, the report says that the node is active.
    """

    def has(name: str) -> bool:
        return os.path.lexists(os.path.join(folder, name))

    is_elsewhere = has(BYPASSED) and not (has(TAKEN) or has(LIFE_FILE))
    return {
        **outcome,
        "exists": outcome["exists"] and not is_elsewhere,
        "is_quiet": outcome["is_quiet"] and (has(STATE_FILE) or not has(TAKEN)),
        "has_stored_start": has(DUE),
    }


def is_starting(folder: str) -> bool:
    """Return whether this machine is already launching the node's command from the start request
    stored in `folder`.

    Call this when a reconciler is about to start the command itself.  A request that has not been
    picked up yet is deleted, so that the command does not start twice.
    """
    if _unlink(folder):
        _begin_allocation(folder)
    with suppress(FileNotFoundError):
        age = time.time() - os.stat(os.path.join(folder, TAKEN)).st_ctime
        is_recent = age < STARTING_S or is_locked(os.path.join(folder, BUSY))
        return is_recent and not os.path.lexists(os.path.join(folder, LIFE_FILE))
    return False


def _begin_allocation(folder: str) -> None:
    """Reset the file timestamp from which the machine's age is computed, so that the age excludes
    the time in the scheduler's queue.
    """
    with suppress(OSError):
        os.utime(os.path.join(folder, RECORD_FILE))


def main() -> NoReturn:
    """Start a node's command from a request that was stored while the node was queued, and
    supervise the command.

    Standard input has three lines: the request, its `env` and `secrets`, and the end of the
    machine's wall time in seconds since 1970.
    """
    request, private, ends = sys.stdin.buffer.read().split(b"\n")[:3]
    request, private = json.loads(request), json.loads(private)
    directories, spec = NodeDirectories(None), request["spec"]
    directories.root = request["root"]
    folder = directories.folder(request["name"])
    if directories.has_lived(request["name"]):
        os._exit(0)
    _begin_allocation(folder)
    with suppress(ValueError):  # The machine has no wall time.
        plan_stop(folder, last_stop(float(ends) - time.time(), spec["stop_time"]))
    address = {"CLUSTER_RECONCILER_ADDRESS": socket.gethostname()}
    spec.update(env={**address, **spec["env"], **private["env"]}, secrets=private["secrets"])
    request["start"]["boot"] = boot_id()
    Presence.address = os.environ.pop(VARIABLE, "")
    devnull = os.open(os.devnull, os.O_RDWR)
    for stream in (0, 1):
        os.dup2(devnull, stream)
    try:
        if "workdir" in spec:
            use_workdir(folder, spec["workdir"], spec["in_place"])
        with directories.in_use(request["name"]):
            deliver_deferred(folder, directories.work(request["name"]))
            os.utime(os.path.join(folder, TAKEN))  # The delivery may have taken long.
        spec = prepare_keeper(directories, request)
    except OSError as error:
        end = new_end(spec["life"]["number"], "start", f"the command cannot be started: {error}")
        if begin(folder, spec["life"]) is None:
            finish(folder, end)
        OF_KEEPER.give_back(0.0, machine_code(end))
    else:
        keep(spec, b"")
    os._exit(0)
