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
from cluster_reconciler.executors.node.files import has_unfetched_results, mark_outputs_unfetched
from cluster_reconciler.executors.node.keeper.gang import set_gang_address_variables
from cluster_reconciler.executors.node.keeper.life import (
    LIFE_FILE,
    STATE_FILE,
    begin_life,
    block_starts_up_to,
    highest_blocked_start,
    new_end_record,
    read_life_record,
    record_end,
)
from cluster_reconciler.executors.node.keeper.logs import try_write_atomically, write_atomically
from cluster_reconciler.executors.node.keeper.main import supervise_node
from cluster_reconciler.executors.node.keeper.presence import (
    KEEPER_PRESENCE,
    SHARED_FILE,
    UNWRITABLE,
    VARIABLE,
    MachineKeepAlive,
    machine_exit_code,
)
from cluster_reconciler.executors.node.keeper.timer import protect_unfetched_results
from cluster_reconciler.executors.node.keeper.wall_time import (
    run_seconds_within_wall_time,
    schedule_wall_time_stop,
)
from cluster_reconciler.executors.node.machine import (
    boot_id,
    inherited_variables,
    is_locked,
    wait_until_visible,
)
from cluster_reconciler.executors.node.secret_values import unlisted_secrets
from cluster_reconciler.executors.node.setup_links import restore_links
from cluster_reconciler.executors.node.task_directories import forget_setup_file_list
from cluster_reconciler.executors.node.trees.shared_code import copy_deferred_code
from cluster_reconciler.executors.node.workdirs import use_workdir
from cluster_reconciler.executors.node.written import record_output_baseline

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
    add_machine_settings(spec, directories)
    set_gang_address_variables(spec)
    directories.write(name, START_FILE, request["start"])
    recipe = spec.get("recipe", "")
    logs = [path for paths in spec["sources"].values() for path in paths]

    def record_start(*, is_setup: bool = False) -> None:
        """Record the state of the files before the command starts, to tell later what it wrote."""
        if not is_setup:
            restore_links(folder)
        record_output_baseline(
            folder, directories.working_folder(name), request["outputs"], recipe, is_setup=is_setup
        )
        mark_outputs_unfetched(folder, request["outputs"], is_setup=is_setup, logs=logs)

    record_start(is_setup=is_setup or "setup" in spec)
    if is_setup:
        forget_setup_file_list(folder)
    elif request.get("result_waits"):
        protect_unfetched_results(request["result_waits"])
    KEEPER_PRESENCE.after_setup = record_start
    KEEPER_PRESENCE.has_outputs = partial(
        has_unfetched_results, folder, directories.working_folder(name)
    )
    return spec  # type: ignore[no-any-return]


def add_machine_settings(spec: Spec, directories: NodeDirectories) -> None:
    """Complete a keeper's `spec` with the settings that depend on this machine.

    These are the inherited environment variables, the secrets among them, and the Python and the
    folder with which Python environments are built.
    """
    inherited = inherited_variables()
    unlisted = (item for item in inherited.items() if item[0] not in spec["env"])
    spec["secrets"] = sorted({*spec["secrets"], *unlisted_secrets(unlisted)})
    spec["env"] = {**inherited, **spec["env"]}
    if "environment" in spec:
        spec["environment"]["state_dir"] = os.path.dirname(directories.root)
        spec["environment"]["python"] = _base_python()


def _base_python() -> str:
    """Return the Python interpreter from which this machine builds environments.

    Normally that is just "python3", so that the node's own PATH and shell choose it.  If this
    process runs on another interpreter, return that one: either `python3` is too old, or the user
    has set the provider's `python`.
    """
    import shutil  # noqa: PLC0415  # slow to import

    return "python3" if shutil.which("python3") == sys.executable else sys.executable


def create_queued_directory(directories: NodeDirectories, name: str, tags: dict[str, str]) -> None:
    """Create the directory of a node that still waits in a scheduler's queue.  Raises OSError."""
    directories.claim(name, tags, None)
    directories.release(name)
    write_atomically(os.path.join(directories.folder(name), DUE), b"")


def store_start_request(folder: str, data: bytes) -> None:
    """Save the start request `data` in the folder of a node whose scheduler job is still queued.
    The job can then start the node even if no reconciler is running.

    Does nothing if the job has already started.  Raises OSError.
    """
    if not has_left_scheduler_queue(folder):
        write_atomically(os.path.join(folder, SHARED_FILE), b"")
        write_atomically(os.path.join(folder, STORED), data, sync=True)


def has_left_scheduler_queue(folder: str) -> bool:
    """Return whether the node's `folder` shows any sign that its scheduler job has left the queue
    and started.
    """
    signs = {TAKEN, BYPASSED, LIFE_FILE}
    # Try `listdir` first, because on a network file system `lexists` can report a new file as
    # missing, from an outdated cache.
    with suppress(OSError):
        if signs.intersection(os.listdir(folder)):
            return True
    return any(os.path.lexists(os.path.join(folder, name)) for name in signs)


def _delete_stored_start(folder: str) -> bool:
    """Delete the start request saved for a queued node, and return whether there was one."""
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
    - "is_unbegun": True if the job took its start, but the command has not begun and never will.
    - "life" and "digest": if a command has started, its sequence number and a hash of its settings.
    - "has_end": whether that command's end is recorded.
    """
    fault = ""
    try:
        # Delete the saved start request first.  Deleting works even if the disk quota is exceeded,
        # whereas `block_starts_up_to` writes a file and might fail.
        _delete_stored_start(folder)
        wait_until_visible(folder)
        block_starts_up_to(folder, life)
    except OSError as error:
        fault = f"{folder} cannot be written: {error.strerror}"
    record = read_life_record(folder)
    latest_life = {"life": record["number"], "digest": record["digest"]} if record else {}
    is_claimed = os.path.exists(os.path.join(folder, RECORD_FILE))
    is_unused, has_end = (
        is_claimed and not has_left_scheduler_queue(folder),
        bool(record and record["end"]),
    )
    is_blocked = is_claimed and not record and 0 < life <= highest_blocked_start(folder)
    return {
        "is_unused": is_unused,
        "is_unbegun": is_blocked and _is_taken_without_life(folder),
        "has_end": has_end,
        "fault": fault,
        **latest_life,
    }


def _is_taken_without_life(folder: str) -> bool:
    """Return whether the job has taken its start from `folder`, and has recorded no life there.

    Only a job that has taken it is known to use this disk.  A damaged record counts as a life.
    """
    with suppress(OSError):
        names = os.listdir(folder)
        return TAKEN in names and LIFE_FILE not in names
    return False


def bypass_stored_start(folder: str) -> bool:
    """Withdraw the start request saved in a node's `folder`, and mark the node as no longer queued.

    Call this on the login host once the reconciler can reach the node's machine directly.

    Return whether the request was still there.  If so, the machine has no access to `folder`, or it
    would have taken the request when it started.
    """
    try_write_atomically(os.path.join(folder, BYPASSED), b"")
    return _delete_stored_start(folder)


def correct_queued_outcome(folder: str, outcome: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of the node status `outcome`, corrected for a node that waited in a scheduler's
    queue.

    Such a node's `folder` is created in advance, so it can look like that of a finished node:

    - If the job ran on a host that cannot see the folder, "exists" becomes False.
    - If the job has started but saved no state yet, "is_quiet" (inactive) becomes False.
    """

    def has_file(name: str) -> bool:
        return os.path.lexists(os.path.join(folder, name))

    is_elsewhere = has_file(BYPASSED) and not (has_file(TAKEN) or has_file(LIFE_FILE))
    return {
        **outcome,
        "exists": outcome["exists"] and not is_elsewhere,
        "is_quiet": outcome["is_quiet"] and (has_file(STATE_FILE) or not has_file(TAKEN)),
        "has_stored_start": has_file(DUE),
    }


def take_over_start(folder: str) -> bool:
    """Delete the start request in `folder` unless the job has taken it, and return whether there
    was one to delete.

    Call this before starting the node for a reconciler, so that the node cannot start twice.
    """
    try:
        was_stored = _delete_stored_start(folder)
    except OSError as error:
        advice = "set state_dir to a folder that compute nodes can write"
        raise OSError(f"{folder} cannot be written: {error.strerror}; {advice}") from None
    if was_stored:
        _reset_machine_age(folder)
    return was_stored


def is_starting_by_itself(folder: str) -> bool:
    """Return whether the node in `folder` is already starting by itself, from a request that was
    saved while its job was queued.  Call `take_over_start` first.
    """
    with suppress(FileNotFoundError):
        age = time.time() - os.stat(os.path.join(folder, TAKEN)).st_ctime
        is_recent = age < STARTING_S or is_locked(os.path.join(folder, BUSY))
        return is_recent and not os.path.lexists(os.path.join(folder, LIFE_FILE))
    return False


def _reset_machine_age(folder: str) -> None:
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
    if directories.has_started_command(request["name"]):
        os._exit(0)
    MachineKeepAlive.address = os.environ.pop(VARIABLE, "")
    # The Slurm job's script should have renamed the start request to `TAKEN` by now.  If that file
    # is missing, the node's folder is not writable, so give up.
    if not os.path.lexists(os.path.join(folder, TAKEN)):
        KEEPER_PRESENCE.release_machine(0.0, UNWRITABLE)
        os._exit(0)
    _reset_machine_age(folder)
    # Schedule the command to stop before the machine's wall time ends.  Without a wall time, `ends`
    # is not a number, and the ValueError skips this step.
    with suppress(ValueError):
        schedule_wall_time_stop(
            folder, run_seconds_within_wall_time(float(ends) - time.time(), spec["stop_time"])
        )
    address = {"CLUSTER_RECONCILER_ADDRESS": socket.gethostname()}
    spec.update(env={**address, **spec["env"], **private["env"]}, secrets=private["secrets"])
    request["start"]["boot"] = boot_id()
    devnull = os.open(os.devnull, os.O_RDWR)
    for stream in (0, 1):
        os.dup2(devnull, stream)
    try:
        if "workdir" in spec:
            use_workdir(folder, spec["workdir"], spec["in_place"])
        with directories.lock_files(request["name"]):
            copy_deferred_code(folder, directories.working_folder(request["name"]))
            # Touch the `TAKEN` file to restart the startup timeout, since copying the code may have
            # taken long.  A reconciler stops waiting once that file is `STARTING_S` seconds old.
            os.utime(os.path.join(folder, TAKEN))
        spec = prepare_keeper(directories, request)
    except OSError as error:
        end = new_end_record(
            spec["life"]["number"], "start", f"the command cannot be started: {error}"
        )
        if begin_life(folder, spec["life"]) is None:
            record_end(folder, end)
        KEEPER_PRESENCE.release_machine(0.0, machine_exit_code(end))
    else:
        supervise_node(spec, b"")
    os._exit(0)
