"""This machine's records of the runs that it has started on a controller.

Locks do not span machines, so these records keep a second reconciler from starting.  A record is
written before its run starts, and stays open until the run has ended and its outputs are
downloaded.  A closed record only directs `logs` and `status` to the controller, for as long as
ended runs are kept.
"""

import fcntl
import json
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from zlib import adler32, crc32
lazy from shlex import quote

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.executors.node.trust import make_private_folder
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.support.synced import sync_folder, write_atomically

CLOSED_RETENTION_S = 7 * 24 * 3600
LAPTOP_RUN_IDS: set[int] = set()
"""The ids of the runs that are managed on the connected user's own machine.  This is filled only on
a controller host, so that `gc` there leaves those runs alone.
"""
MIRROR_LOCKS = ExitStack()
"""The file locks on the project files that were uploaded to the controller host.  They keep a
second upload from changing the files before the reconciler has read them.
"""


class RemoteRun(Struct, frozen=True):
    """The record that the user's machine keeps of a run that it started on a controller host.

    It holds what later subcommands need, so that they do not have to read the shape file.
    """

    host: str
    python: str = ""
    file: str = ""
    """The path of the shape file, or empty if the `run` subcommand started the run."""
    directory: str = ""
    names: tuple[str, ...] = ()
    """Every run name that this shape file has used, latest first.  Changing the name in the file
    starts a separate run.
    """
    run_ids: tuple[int, ...] = ()
    """The numeric ids of the run, kept so that this computer can recognise the run's machines.

    The ids are computed locally.  They match the controller's if the shape file sets `owner`.
    """
    outputs: tuple[str, ...] = ()
    variables: tuple[str, ...] = ()
    secret_files: dict[str, str] = {}
    """The secret files to send to the controller host.

    Each full path maps to its spelling in the shape file, as in `{"/users/me/key": "~/key"}`.  A
    relative spelling is stored as "".
    """
    extras: tuple[str, ...] = ("dashboard", "metrics")
    plug_ins: tuple[str, ...] = ()
    clouds: tuple[str, ...] = ()
    applied: tuple[str, ...] = ()
    """The paths of the shape files that the user has applied to this run.  For safety, no other
    local file is loaded at the controller host's request.
    """
    host_id: str = ""
    """The random id that the controller reported when the run started.  A different id later means
    that the host name now points to another machine or account.
    """
    is_open: bool = False
    saved_at: float = 0.0
    """The Unix time at which the run was recorded as started, or later as finished."""
    default_provider: str = ""
    """The value of `--provider`, with which the shape file must be read."""

    @property
    def path(self) -> Path:
        """Return the path of the local JSON file that describes this remote run."""
        text = ascii(self.file or (self.names, self.directory)).encode()
        return default_state_dir() / "controllers" / f"{crc32(text):08x}{adler32(text):08x}.json"

    @property
    def name(self) -> str:
        """Return the run's name, as `--run` accepts it.

        If the user has edited the name in the shape file, this is the most recently used name.
        """
        return self.names[0] if self.names else ""

    @property
    def project(self) -> str:
        """Return the folder of the shape file, or that in which `run` was called."""
        return os.path.dirname(self.file) or self.directory

    def matches_name(self, name: str) -> bool:
        """Return whether `name` is one of this run's names, ignoring any `@HASH` suffix from `ps
        --all`.
        """
        return name in self.names or name.rpartition("@")[0] in filter(None, self.names)

    def has_shape_file(self, file: str) -> bool:
        """Return whether this run was started from the shape file `file`.

        If the original shape file has been moved or deleted, also accept any file that the user has
        since passed to `apply`.
        """
        return file == self.file or (file in self.applied and not os.path.exists(self.file))

    def save(self) -> None:
        """Save this remote run's settings to a local file, atomically and durably.  Raises
        OSError.
        """
        make_private_folder(self.path.parent)
        text = json.dumps(msgspec.to_builtins(self))
        write_atomically(self.path, text.encode(), mode=0o600)
        sync_folder(self.path.parent, is_optional=True)

    @contextmanager
    def record_start(self, host_id: str) -> Iterator[None]:
        """Save the record of this run as active, and hold a lock while the `with` block starts the
        run.

        The lock stops other commands from marking the run as finished meanwhile.  Raises
        RequestRefused if the run is already active on another controller host, and OSError on a
        disk error.
        """
        with hold_file_lock(self.path.with_suffix(".lock"), fcntl.LOCK_SH):
            with hold_file_lock(self.path.with_name("lock"), fcntl.LOCK_EX):
                name = "" if self.name in map(str, self.run_ids) else self.name
                if why := controller_conflict_error(self.host, self.file, name):
                    raise RequestRefused(why)
                replace(self, host_id=host_id, is_open=True, saved_at=time.time()).save()
            yield

    def mark_finished_if(self, is_over: Callable[[RemoteRun], bool]) -> None:
        """Reload this remote run's record from disk, and save it as finished if `is_over(record)`
        returns true.

        This holds a lock, so the run cannot be started again between the check and the save.  If
        another command has that lock, nothing is done.
        """
        lock = hold_file_lock(self.path.with_suffix(".lock"), fcntl.LOCK_EX | fcntl.LOCK_NB)
        with suppress(OSError), lock:
            for now in runs_on_controllers():
                if now.is_open and (now.path, now.host) == (self.path, self.host) and is_over(now):
                    replace(now, is_open=False, saved_at=time.time()).save()


@contextmanager
def hold_file_lock(path: Path, mode: int) -> Iterator[None]:
    """Hold a `flock` of this mode on the file during the block.  Raises OSError."""
    make_private_folder(path.parent)
    with open(path, "a+b") as file:
        fcntl.flock(file, mode)
        yield


def runs_on_controllers() -> list[RemoteRun]:
    """Return the runs that this machine has started on remote hosts, latest first.

    The saved records of runs that ended long ago are deleted along the way.
    """
    records = []
    # Without a usable state directory, there are no records.
    with suppress(Exception):
        for path in (default_state_dir() / "controllers").glob("*.json"):
            with suppress(OSError, ValueError):
                run = msgspec.convert(json.loads(path.read_bytes()), RemoteRun)
                if run.is_open or time.time() < run.saved_at + CLOSED_RETENTION_S:
                    records.append(run)
                else:
                    path.unlink()
    return sorted(records, key=lambda run: -run.saved_at)


def is_managed_elsewhere(run_id: int) -> bool:
    """Return whether another machine may be managing an active run with this id.

    On the user's computer, that means a remote host.  On a remote host, it means the user's
    computer.
    """
    return run_id in LAPTOP_RUN_IDS or any(
        run_id in r.run_ids for r in runs_on_controllers() if r.is_open
    )


def controller_conflict_error(host: str, file: str, name: str) -> str | None:
    """Return an error message if a run cannot start on `host` because it is still active on another
    controller host.  Otherwise return None.

    The run is looked up by its `name` or by its shape `file`, which must be a path returned by
    `canonical_path`.  An empty `host` means this machine.
    """
    for run in runs_on_controllers():
        if run.is_open and run.host != host and (name in run.names or (file and file == run.file)):
            return (
                f"run {run.name} was started on the controller {run.host}, and a run cannot move; "
                f"end it with `down -r {quote(run.name)}`, which downloads its outputs, or if "
                f"that host is gone for good, forget it with `gc --forget {quote(run.host)}`"
            )
    return None
