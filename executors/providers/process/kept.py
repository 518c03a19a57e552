"""Finds the keeper of a node that may outlive its reconciler, and connects to it.

`start.json` is written after the keeper's process has begun, and before it is sent anything.  So
whenever the reconciler is killed, either the file names that process or no command will run.
"""

import errno
import os
import signal
import socket
import time
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.node.keeper.connections import SOCKET
from cluster_reconciler.executors.node.keeper.life import STATE_FILE
from cluster_reconciler.executors.node.keeper.logs import write_file
from cluster_reconciler.executors.node.machine import boot_id, child_pids, open_descriptor
from cluster_reconciler.executors.node.protocol import VERSION, Spec, State
from cluster_reconciler.executors.node.reasons import ANOTHER_BOOT, keeper_gone_message
from cluster_reconciler.executors.providers.common.reporter import end_from_state
from cluster_reconciler.executors.providers.process.files import read_regular_file, remove_tree
from cluster_reconciler.executors.providers.process.processes import (
    ProcessIdentity,
    read_process_identity,
)
from cluster_reconciler.executors.providers.process.spawning import KeeperProcess
from cluster_reconciler.messages.uncoded import split_reason

START_FILE = "start.json"
LISTEN_SECONDS = 10.0
"""The seconds to wait for a node's newly started supervisor (keeper) to open its socket."""


class StartSettings(Struct, frozen=True):
    """The settings that a local node was started with, such as its address and `stop_time`.  They
    are saved so that a later reconciler can take the node over or stop it.
    """

    boot_digest: str
    address: str
    stop_time: float
    life: int | None = None

    @classmethod
    def of(cls, spec: Spec, boot_digest: str, address: str) -> StartSettings:
        """Extract from a node's spec what a later reconciler needs to take the node over.  The
        whole spec cannot be stored, because it has secrets.
        """
        if (life := spec.get("life")) is not None:
            return cls(life["digest"], address, spec["stop_time"], life["number"])
        return cls(boot_digest, address, spec["stop_time"])


class KeeperStartRecord(Struct, frozen=True):
    """The record in `start.json` of which process supervises a local node, and how it was started.

    Later releases read old records, so new fields need defaults.
    """

    protocol: int
    process: ProcessIdentity
    """The process of the node's supervisor (keeper), or of a wrapper that exits together with it.
    """
    has_namespace: bool
    order: StartSettings

    def is_running(self) -> bool:
        """Return whether the node's supervisor process is still alive.  Raises OSError if that
        cannot be checked now.
        """
        if boot_id() not in ("", self.process.boot_id):
            return False
        try:
            fields = Path(f"/proc/{self.process.pid}/stat").read_bytes().rpartition(b")")[2].split()
        except FileNotFoundError, ProcessLookupError, PermissionError:
            return False
        return bool(fields) and fields[0] not in b"ZX" and int(fields[19]) == self.process.started

    def why_incompatible(self, wanted: StartSettings) -> str | None:
        """Return why this reconciler cannot take over the running node, such as settings that
        differ from `wanted`, or None if it can.
        """
        if self.protocol > VERSION:
            return "it was started by a later release"
        if self.order.address != wanted.address:
            return f"it was started with the address {self.order.address}"
        if self.order != replace(wanted, life=self.order.life):
            return ANOTHER_BOOT
        return None


def write_start_record(folder: Path, keeper: KeeperProcess, order: StartSettings) -> None:
    """Record the node's supervisor process and start settings in `start.json`.  Raises OSError.

    The file is not synced, because a crash of the machine would end that process anyway.
    """
    keeper.identity = process = keeper.identity or read_process_identity(keeper.process.pid)
    if process is None:
        return  # The keeper has exited already, and its session will report why.
    start = KeeperStartRecord(VERSION, process, keeper.has_namespace, order)
    write_file(f"{folder}/{START_FILE}", msgspec.json.encode(start), os.O_TRUNC)


def read_start_record(folder: Path) -> KeeperStartRecord | None:
    """Read from `start.json` which process supervises the node.  Return None if that file is
    missing or damaged.

    Raises OSError if this process has run out of descriptors or memory.
    """
    return _read_json_file(f"{folder}/{START_FILE}", KeeperStartRecord)


def read_saved_keeper_state(folder: Path) -> State | None:
    """Read the state that the node's supervisor last saved, or return None if it is missing or
    damaged.

    Raises OSError if this process has run out of descriptors or memory.
    """
    return _read_json_file(folder / STATE_FILE, State)


def delete_keeper_files(folder: Path) -> None:
    """Delete the socket and state files of a node's exited supervisor, so that they are not
    mistaken for those of the next one.

    Raises OSError.
    """
    if os.path.lexists(f"{folder}/{START_FILE}"):
        for name in (SOCKET, STATE_FILE, START_FILE):
            remove_tree(folder / name)


def has_command_exited(folder: Path) -> bool:
    """Return whether the node's saved state shows that its command exited by itself."""
    end = end_from_state(read_saved_keeper_state(folder) or {})
    return end is not None and end.exit_code is not None


def why_node_ended(folder: Path, start: KeeperStartRecord) -> str:
    """Return why the node in `folder` has ended.  Call this only after its supervisor has
    exited.
    """
    if end := end_from_state(read_saved_keeper_state(folder) or {}):
        return split_reason(end.reason).cause
    has_booted = start.process.boot_id != boot_id()
    if has_booted or _has_keeper_files(folder):
        return keeper_gone_message(has_booted=has_booted)
    return "its command was never started"


def connect_to_keeper(folder: Path, start: KeeperStartRecord) -> KeeperProcess | None:
    """Reconnect to the process that supervises the local node in `folder`, and return a handle for
    it.  `start` identifies the process.

    Return None if the process exited without starting a command.  Any other unreachable process
    still gets a handle, whose connection is closed, so that callers need no special case.  Raises
    OSError.
    """
    process, deadline = _AdoptedProcess(start), time.monotonic() + LISTEN_SECONDS
    process.wake()
    connection = None
    while start.is_running():
        connection = _connect_keeper_socket(folder)
        if connection is not None or time.monotonic() >= deadline:
            break
        time.sleep(0.01)
    if connection is None:
        if not start.is_running() and not _has_keeper_files(folder):
            return None
        connection, other_end = socket.socketpair()
        other_end.close()
    keeper = KeeperProcess(process, connection, None, start.has_namespace)
    if process.poll() is not None:
        # The keeper has already exited, so its pid might now belong to an unrelated process.  Close
        # the pidfd, which could refer to that process.
        keeper.close_pidfd()
    return keeper


class _AdoptedProcess:
    """A handle for a node supervisor that an earlier reconciler started.  It is not a child of this
    process, so its exit code is not known.
    """

    def __init__(self, start: KeeperStartRecord) -> None:
        self.pid = start.process.pid
        self._start = start

    def poll(self) -> int | None:
        """Return None while the keeper may be running, and then 0, as its exit code is unknown."""
        with suppress(OSError):
            return None if self._start.is_running() else 0
        return None

    def wait(self) -> int:
        """Return 0 at once.  The process is not our child, so it cannot be waited for or reaped."""
        return 0

    def kill(self) -> None:
        """Send SIGKILL to the keeper that an earlier reconciler started, if it still runs."""
        with suppress(OSError):
            if self._start.is_running():
                os.kill(self.pid, signal.SIGKILL)

    def wake(self) -> None:
        """Send SIGCONT to the node's supervisor process, which accepts no connections while it is
        suspended.
        """
        with suppress(OSError):
            if self._start.is_running():
                for pid in (self.pid, *child_pids(self.pid)):
                    os.kill(pid, signal.SIGCONT)


def _has_keeper_files(folder: Path) -> bool:
    """Return whether a keeper has left its socket or its saved status in the node's `folder`."""
    return any(os.path.lexists(folder / name) for name in (SOCKET, STATE_FILE))


def _connect_keeper_socket(folder: Path) -> socket.socket | None:
    """Connect to the Unix socket of the node's supervisor in `folder`, or return None if that
    fails.

    The socket is addressed through a file descriptor of the folder, because a socket's path is
    limited to 108 bytes.
    """
    with open_descriptor(folder, os.O_PATH | os.O_DIRECTORY) as descriptor:
        connection = socket.socket(socket.AF_UNIX)
        connection.setblocking(False)
        if connection.connect_ex(f"/proc/self/fd/{descriptor}/{SOCKET}") == 0:
            return connection
        connection.close()
        return None


def _read_json_file[T](path: Path | str, kind: type[T]) -> T | None:
    """Decode a JSON file as the type `kind`, or return None if it is unreadable or invalid.

    Raises OSError if this process has run out of descriptors or memory.
    """
    try:
        return msgspec.json.decode(read_regular_file(path), type=kind)
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):
            raise
        return None
    except ValueError, msgspec.MsgspecError, RecursionError:
        return None
