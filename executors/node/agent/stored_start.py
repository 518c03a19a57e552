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
from cluster_reconciler.executors.node.keeper.life import (
    LIFE_FILE,
    STATE_FILE,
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
    UNWRITABLE,
    VARIABLE,
    Presence,
    machine_code,
)
from cluster_reconciler.executors.node.keeper.timer import hold_result
from cluster_reconciler.executors.node.keeper.wall_time import last_stop, plan_stop
from cluster_reconciler.executors.node.machine import (
    boot_id,
    catch_up,
    inherited_variables,
    is_locked,
)
from cluster_reconciler.executors.node.task_directories import forget_setup
from cluster_reconciler.executors.node.trees.shared_code import deliver_deferred
from cluster_reconciler.executors.node.workdirs import use_workdir
from cluster_reconciler.executors.node.written import note_before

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
    """Prepare a node's directory for running the command in `request`.  Return the configuration
    for the process that will supervise the command.
    """
    name = request["name"]
    spec = request["spec"]
    is_setup = request["is_setup"]
    folder = directories.folder(name)
    spec.update(folder=folder, is_setup=is_setup)
    add_machine(spec, directories)
    add_gang_hosts(spec)
    directories.write(name, START_FILE, request["start"])
    recipe = spec.get("recipe", "")
    logs = [path for paths in spec["sources"].values() for path in paths]

    def note(*, is_setup: bool = False) -> None:
        note_before(folder, directories.work(name), request["outputs"], recipe, is_setup=is_setup)
        note_start(folder, request["outputs"], is_setup=is_setup, logs=logs)

    note(is_setup=is_setup or "setup" in spec)
    if is_setup:
        forget_setup(folder)
    elif request.get("result_waits"):
        hold_result(request["result_waits"])
    OF_KEEPER.after_setup = note
    OF_KEEPER.has_outputs = partial(has_unfetched, folder, directories.work(name))
    return spec  # type: ignore[no-any-return]


def add_machine(spec: Spec, directories: NodeDirectories) -> None:
    """Add this machine's variables, and its Python and folder for environments, to the spec."""
    spec["env"] = {**inherited_variables(), **spec["env"]}
    if "environment" in spec:
        spec["environment"]["state_dir"] = os.path.dirname(directories.root)
        spec["environment"]["python"] = _base_python()


def _base_python() -> str:
    """Return the Python from which this machine builds environments.

    If this process is not the login's `python3`, that one is too old, or the user has named another
    in the provider's `python`.  Otherwise the node's own PATH and shell choose.
    """
    import shutil  # noqa: PLC0415  # slow

    return "python3" if shutil.which("python3") == sys.executable else sys.executable


def prepare(directories: NodeDirectories, name: str, tags: dict[str, str]) -> None:
    """Create the directory of a node that still waits in a scheduler's queue.  Raises OSError."""
    directories.claim(name, tags, None)
    directories.release(name)
    write_atomically(os.path.join(directories.folder(name), DUE), b"")


def store(folder: str, data: bytes) -> None:
    """Save the start request `data` in the folder of a node whose scheduler job is still queued.
    The job can then start the node even if no reconciler is running.

    Does nothing if the job has already started.  Raises OSError.
    """
    if not has_begun(folder):
        write_atomically(os.path.join(folder, SHARED_FILE), b"")
        write_atomically(os.path.join(folder, STORED), data, sync=True)


def has_begun(folder: str) -> bool:
    """Return whether the node's `folder` shows any sign that its scheduler job has left the queue
    and started.
    """
    signs = {TAKEN, BYPASSED, LIFE_FILE}
    with suppress(OSError):  # A shared disk may list a name that it still remembers as missing.
        if signs.intersection(os.listdir(folder)):
            return True
    return any(os.path.lexists(os.path.join(folder, name)) for name in signs)


def _unlink(folder: str) -> bool:
    with suppress(FileNotFoundError):
        os.unlink(os.path.join(folder, STORED))
        return True
    return False


def withdraw(folder: str, life: int) -> dict[str, Any]:
    """Cancel the start of a queued node by deleting the start request saved in its `folder`.  From
    now on, start requests with a sequence number up to `life` are refused.

    The result has these keys:

    - "fault": an error message if the folder could not be written, or "".
    - "is_unused": True if the node's job never got as far as using the folder.
    - "life" and "digest": if a command has started, its sequence number and a hash of its settings.
    - "has_end": whether that command's end is recorded.
    """
    fault = ""
    try:
        _unlink(folder)  # First, because that also works above a quota.
        catch_up(folder)
        fence(folder, life)
    except OSError as error:
        fault = f"{folder} cannot be written: {error.strerror}"
    record = read_life(folder)
    latest_life = {"life": record["number"], "digest": record["digest"]} if record else {}
    is_claimed = os.path.exists(os.path.join(folder, RECORD_FILE))
    is_unused, has_end = is_claimed and not has_begun(folder), bool(record and record["end"])
    return {"is_unused": is_unused, "has_end": has_end, "fault": fault, **latest_life}


def bypass(folder: str) -> bool:
    """Withdraw the start request saved in a node's `folder`, and mark the node as no longer queued.

    Call this on the login host once the reconciler can reach the node's machine directly.

    Return whether the request was still there.  If so, the machine has no access to `folder`, or it
    would have taken the request when it started.
    """
    replace_file(os.path.join(folder, BYPASSED), b"")
    return _unlink(folder)


def corrected(folder: str, outcome: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of the node status `outcome`, corrected for a node that waited in a scheduler's
    queue.

    Such a node's `folder` is created in advance, so it can look like that of a finished node:

    - If the job ran on a host that cannot see the folder, "exists" becomes False.
    - If the job has started but saved no state yet, "is_quiet" (inactive) becomes False.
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
    """Return whether the node in `folder` is already starting by itself, from a request that was
    saved while its job was queued.

    Call this before starting the node for a reconciler.  As a side effect, it deletes a saved
    request that has not been used yet, so that the node cannot start twice.
    """
    try:
        if _unlink(folder):
            _begin_allocation(folder)
    except OSError as error:
        advice = "set state_dir to a folder that compute nodes can write"
        raise OSError(f"{folder} cannot be written: {error.strerror}; {advice}") from None
    with suppress(FileNotFoundError):
        age = time.time() - os.stat(os.path.join(folder, TAKEN)).st_ctime
        is_recent = age < STARTING_S or is_locked(os.path.join(folder, BUSY))
        return is_recent and not os.path.lexists(os.path.join(folder, LIFE_FILE))
    return False


def _begin_allocation(folder: str) -> None:
    """Start counting the machine's age from now, so that time in the scheduler's queue is left out.
    The age is measured from the mtime of a file in `folder`, which this touches.
    """
    with suppress(OSError):
        os.utime(os.path.join(folder, RECORD_FILE))


def main() -> NoReturn:
    """Start and supervise a node's command without a reconciler.  A queued job runs this when the
    scheduler starts it.

    Standard input has three lines:

    - The start request that the reconciler saved earlier, as JSON.
    - A JSON object with the node's "env" and "secrets".
    - The Unix time at which the scheduler will end the job.
    """
    request, private, ends = sys.stdin.buffer.read().split(b"\n")[:3]
    request, private = json.loads(request), json.loads(private)
    directories, spec = NodeDirectories(None), request["spec"]
    directories.root = request["root"]
    folder = directories.folder(request["name"])
    if directories.has_lived(request["name"]):
        os._exit(0)
    Presence.address = os.environ.pop(VARIABLE, "")
    if not os.path.lexists(os.path.join(folder, TAKEN)):  # The job could not rename its start.
        OF_KEEPER.give_back(0.0, UNWRITABLE)
        os._exit(0)
    _begin_allocation(folder)
    with suppress(ValueError):  # The machine has no wall time.
        plan_stop(folder, last_stop(float(ends) - time.time(), spec["stop_time"]))
    address = {"CLUSTER_RECONCILER_ADDRESS": socket.gethostname()}
    spec.update(env={**address, **spec["env"], **private["env"]}, secrets=private["secrets"])
    request["start"]["boot"] = boot_id()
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
