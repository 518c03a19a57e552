"""The folder of one run.  It exists from before the first machine until the last one has ended.

Only the reconciler writes to it, while it holds `lock`.  Other processes may add the empty marker
files `down` (shut down), `hurry` (do not wait for unreachable hosts) and `untold` (the results are
not yet reported).
"""

import fcntl
import json
import os
import shutil
import socket
import struct
import time
from collections.abc import Container, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import lru_cache
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.reports import (
    RunStatus,
)
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.projects import (
    canonical_path,
    declared_name,
    find_moved_shape_file,
    inode_of,
    project_root_of,
)
from cluster_reconciler.actors.store import version as store_version
from cluster_reconciler.executors.node.machine import boot_id, refresh_nfs_cache
from cluster_reconciler.executors.node.trust import make_private_folder
from cluster_reconciler.executors.outages import UncheckedHost
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.state_dir import (
    RUNS,
    default_state_dir,
    foreign_state_refusal,
)
from cluster_reconciler.executors.support.synced import sync_folder, write_atomically
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs
lazy from cluster_reconciler.actors.runs.control.run_dir import passes
lazy from cluster_reconciler.actors.runs.control.run_dir.passes import SlurmQueueState

VERSION = 6
"""The format in which `run.json` is written.  All earlier formats are read too."""
ENDED_RUNS = "ended-runs"
"""The name of the archive folder, next to `runs`, to which a run moves when it ends."""
HANDOVER_S = 15.0
HEARTBEAT_TIMEOUT_S = 120.0
"""A reconciler on another host is presumed dead once it has not updated the run's lock file for
this many seconds.
"""
_PID_BYTES = 20
"""The width of the pid field at the start of a run's lock file.

Older releases read only this field.  It is followed by the lock holder's pid again, its host name,
its boot id and its Slurm job.
"""


_NOT_RECORDED = UncheckedHost(
    "the reconciler recorded no final check for leftover machines (earlier releases never do); "
    "`gc FILE` looks for machines",
    is_doubtful=False,
)


class RunRecord(Struct, frozen=True):
    """The content of `run.json`, which lets `ps`, `down` and `gc` work without a reconciler or a
    shape file.
    """

    version: int
    name: str
    run_id: int
    file: str
    """The shape file that was applied last, or empty if a Python program made the shape."""
    first_file: str
    """The shape file with which the run was started."""
    background: bool
    unattended: float
    started_at: datetime
    places: tuple[str, ...]
    """The location of each provider's machines, such as the local provider's state directory.

    Two runs with the same run id count as separate runs if they share no location.
    """
    files: dict[str, Any]
    """The parsed contents of the run's first and latest shape files as they were applied, by path.
    """
    providers: dict[str, Any]
    """The settings of the providers that hold the run's machines."""
    environment: dict[str, str] = {}
    """The environment variables, such as `DOCKER_HOST`, that select the run's Docker engine."""
    drain_seconds: float = 120.0
    left: tuple[str, ...] = ()
    error: str | None = None
    """The reason why the last try to end the run failed."""
    directory: str = ""
    """The directory in which the run was started."""
    owner: str = ""
    """The path of the shape file that the run belongs to.  It is empty in records from version
    0.2.0, where `first_file` is used instead.
    """
    typed: str = ""
    """The path of the run's shape file with symbolic links left unresolved, so that the run is
    still found after a link is pointed at a newer copy of the project.
    """
    inode: int = 0
    """The inode of the directory that holds the run's shape file, used to detect that the directory
    was replaced.
    """
    program: str = ""
    """Identifies the Python program that manages the run, by the path of its state file or else by
    its directory.  It is empty for a run started from the command line.
    """
    keep: bool = False
    """Whether the run stays up after its jobs have ended."""
    is_command: bool = False
    """Whether the `run` subcommand generated the shape file, so that no project owns the run."""
    keeps_trying: bool = False
    """Whether the reconciler has failed to remove some machines at the end of the run, and is still
    retrying.  The field `left` lists those machines.
    """
    is_detached: bool = False
    """Whether the reconciler was launched in the background by a command such as `up -d`.  If so,
    `down` may restart it when it keeps failing to remove machines.
    """
    machines_last: float | None = None
    """The seconds after which the run's machines stop or end without a reconciler."""
    unchecked: tuple[UncheckedHost, ...] = (_NOT_RECORDED,)
    """The hosts and providers that could not be checked for leftover machines when the run ended.
    """
    kept_outputs: tuple[str, ...] = ()
    """The working folders whose outputs were never fetched, each as HOST:PATH."""
    outputs_last: float | None = None
    """The seconds for which Kubernetes pods keep unfetched outputs if the reconciler is gone.

    The time starts when the pods stop their commands.  If groups differ, this is the shortest time.
    """
    unattended_jobs: UnattendedJobs = UnattendedJobs.TIMED
    """What started jobs do without a reconciler.  It is stored as `_JOB_FLAGS`."""
    commands: tuple[str, ...] = ()
    """Each group's command, with secrets masked.  These are stored separately because the shape
    file's contents are erased when the run is archived.
    """
    default_provider: str = ""
    """The value of `--provider`."""
    unused: tuple[str, ...] = ()
    """The providers that no group of this run has ever used, and that are therefore left alone."""
    ended_services: tuple[str, ...] = ()
    """The nodes that were stopped when the jobs ended, and start again when a job does."""
    pass_name: str = ""
    """The name of the Slurm jobs that run the reconciler, if any."""
    scheduled: bool = False
    """Whether such a job was shown to work on this cluster."""
    pass_interval: float = 0.0
    """The seconds of `poll_interval`, for clients that ask Slurm between two such jobs."""

    @property
    def label(self) -> str:
        """Return the run's name, or its number if it has no name."""
        return self.name or str(self.run_id)

    @property
    def finishes_jobs(self) -> bool:
        """Return whether started jobs run to their end without a reconciler."""
        return self.unattended_jobs.finishes

    @property
    def nodes_outlive_reconciler(self) -> bool:
        """Return whether nodes may keep running after the reconciler exits."""
        return bool(self.unattended) or self.finishes_jobs

    @property
    def may_have_nodes(self) -> bool:
        """Return whether the run may have nodes for the next reconciler to take over."""
        return self.nodes_outlive_reconciler or self.background


_JOB_FLAGS = "finishes_jobs", "finishes_by_default"
"""The keys of `run.json` that say whether jobs finish, and whether they do so only by default."""


@lru_cache(maxsize=1)
def _parse_run_json(text: bytes) -> object:
    """Parse `run.json` of any format into the fields of `RunRecord`.

    This is cached, because the file is read often and can be large.
    """
    content = json.loads(text)
    # Releases up to 0.11.0 nested formats 2 to 6 inside a dummy record of format 1.
    if isinstance(content, dict) and content.get("version") == 1:
        content = content.get("record", content)
    if isinstance(content, dict):
        finishes, by_default = map(content.get, _JOB_FLAGS)
        jobs = UnattendedJobs.FINISH_BY_DEFAULT if by_default else UnattendedJobs.FINISH
        content["unattended_jobs"] = jobs if finishes else UnattendedJobs.TIMED
    return content


def _encode_run_json(record: RunRecord) -> bytes:
    """Return the content of `run.json` in the format `VERSION`."""
    content = msgspec.to_builtins(replace(record, version=VERSION))
    by_default = content.pop("unattended_jobs") == UnattendedJobs.FINISH_BY_DEFAULT
    content.update(zip(_JOB_FLAGS, (record.finishes_jobs, by_default), strict=True))
    return json.dumps(content).encode()


class RunOwner(Struct, frozen=True):
    """The fields of `run.json` that say which project owns the run.

    They can be read even if a newer release wrote the file.
    """

    name: str = ""
    file: str = ""
    first_file: str = ""
    directory: str = ""
    owner: str = ""
    typed: str = ""
    inode: int = 0
    is_command: bool = False
    default_provider: str = ""

    @property
    def own_file(self) -> str:
        """Return the path of the shape file that determines which project the run belongs to.

        Return "" for a run that a Python program defined without a file.
        """
        return self.owner or self.first_file or self.file

    @property
    def project(self) -> str:
        """Return the folder of the user's shape file, or else that in which the run was started."""
        return os.path.dirname(self.file) if self.file and not self.is_command else self.directory

    @property
    def is_project_replaced(self) -> bool:
        """Return whether an unrelated project now occupies the path that this run was started from.

        That is assumed if the directory has a new inode, and its shape file declares a different
        run name.
        """
        file = Path(self.own_file)
        is_new = bool(self.inode) and inode_of(file.parent) not in {0, self.inode}
        return is_new and declared_name(file) != self.name

    def has_moved_to(self, directory: Path) -> bool:
        """Return whether the folder with the run's shape file has been renamed to `directory`."""
        if self.inode != inode_of(directory):
            return False
        return (
            find_moved_shape_file(Path(self.own_file), self.inode, self.name, directory) is not None
        )

    @property
    def files(self) -> set[Path]:
        """Return the shape file paths by which this run can be looked up.

        There may be several, for example after `apply` with a different file.  There are none if
        the run was defined in Python, or if an unrelated project now occupies its directory.
        """
        if self.is_project_replaced:
            return set()
        linked = self.typed and canonical_path(self.typed)
        return {Path(file) for file in (self.own_file, self.file, linked) if file}

    @property
    def directories(self) -> set[Path]:
        """Return the directories from which a subcommand may find this run without being given its
        name.

        These are the directories of its shape files, and the roots of their projects.  For a run
        outside any project, the directory where it was started counts too.
        """
        parents = {file.parent for file in self.files}
        projects = {*filter(None, map(project_root_of, parents))}
        counts = self.directory and not projects and not self.is_project_replaced
        return parents | projects | ({Path(self.directory)} if counts else set())


class _StatusHead(Struct):
    """The part of `status.json` that names the run and its shape file."""

    run: RunOwner


class _RunFileVersion(Struct):
    """The format version of `run.json` or the state file, read without the other fields."""

    version: int


class _LockHolder(Struct, frozen=True):
    """The contents of a run's lock file, which identify the process that took the lock.

    `host` and `boot` (the kernel's boot id) are empty if an older release wrote the file.
    """

    pid: int
    host: str = ""
    boot: str = ""
    job: str = ""
    """The id of the Slurm job that was submitted to run this process, if any."""

    @classmethod
    def read(cls, descriptor: int) -> _LockHolder:
        data = os.pread(descriptor, 512, 0)
        pid = data[:_PID_BYTES].strip()
        words = data[_PID_BYTES:].decode(errors="replace").split("\n")
        # The file holds the pid twice, then the host, boot id and Slurm job.  An earlier release
        # overwrites only the first pid, so if the pids differ, the rest describes a previous
        # holder.
        place = words[1:4] if words[0].encode() == pid else []
        return cls(int(pid) if pid.isdigit() else 0, *place)

    def to_bytes(self) -> bytes:
        first = f"{self.pid:<{_PID_BYTES - 1}}\n"
        return f"{first}{self.pid}\n{self.host}\n{self.boot}\n{self.job}\n".encode(errors="replace")

    def may_hold_remotely(self, descriptor: int) -> bool:
        """Return whether the process named in the lock file may still hold the lock from another
        host, even though it appears free here.

        Some shared file systems do not show locks across hosts.  So a holder on another host is
        presumed alive if the lock file, open as `descriptor`, was touched recently.
        """
        # The same boot id means this host, even in a container or under a new name.
        if self.host in {"", socket.gethostname()} or self.boot == boot_id():
            return False
        return abs(time.time() - os.fstat(descriptor).st_mtime) < HEARTBEAT_TIMEOUT_S


def _lock_posix(descriptor: int, kind: int) -> None:
    """Take a POSIX lock on a whole file, or raise BlockingIOError.  Do nothing except on Linux.

    Unlike a lock from `lockf`, it lasts when the process closes another descriptor of the file.
    """
    if command := getattr(fcntl, "F_OFD_SETLK", None):
        fcntl.fcntl(descriptor, command, struct.pack("hhqqi4x", kind, os.SEEK_SET, 0, 0, 0))


class RunFolder:
    """Reads and writes the files in one run's state folder, which need not exist yet."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.store = path / "store.json"
        self.state_file = self.store
        """The file with the run's state.  A Python program may keep it elsewhere, while the notes
        about the run's records always lie beside `store`.
        """
        self.log = path / "reconciler.log"
        self.lock = path / "lock"
        self.posix_lock = path / "posix-lock"
        """A second lock file, for runs that move between hosts.  GPFS shows POSIX locks to other
        hosts, but not the `flock` on `lock`.
        """
        self._held: int | None = None
        self._held_posix: int | None = None

    def record(self) -> RunRecord | None:
        """Read `run.json`.  Return None if it is missing, damaged, or from a newer release."""
        record = self._read_json("run.json", RunRecord)
        return record if record and record.version <= VERSION else None

    def origin(self) -> RunOwner:
        """Read which shape file and directory the run was started from.

        The source is `run.json`, or `status.json` if that is damaged.  If neither can be read, all
        fields of the result are empty.
        """
        origin = self._read_json("run.json", RunOwner)
        if origin and (origin.own_file or origin.directory):
            return origin
        status = self._read_json("status.json", _StatusHead)
        return status.run if status else RunOwner()

    def newer_format_error(self) -> str | None:
        """Return an error message if the run's files are in a newer format than this release
        understands, or else None.

        The caller must not modify such a run.
        """
        for name, known in ("run.json", VERSION), (self.store.name, store_version.VERSION):
            stored = self._read_json(name, _RunFileVersion)
            if stored and stored.version > known:
                return store_version.format_too_new_message(self.path / name, stored.version, known)
        return None

    def _read_json[T](self, name: str, kind: type[T]) -> T | None:
        """Read a JSON file in the run's folder as a `kind`, or return None if that fails."""
        try:
            parse = _parse_run_json if name == "run.json" else json.loads
            return msgspec.convert(parse((self.path / name).read_bytes()), kind)
        except OSError, ValueError, RecursionError, msgspec.DecodeError:
            return None

    def _touch(self, name: str) -> None:
        """Create a file in the run's folder or update its timestamp, ignoring errors."""
        with suppress(OSError):
            (self.path / name).touch(0o600)

    def _unlink(self, name: str) -> None:
        """Delete a file in the run's folder, ignoring errors."""
        with suppress(OSError):
            (self.path / name).unlink()

    def pid(self) -> int | None:
        """Return the process id of the run's reconciler, or None if no reconciler is running.

        The result is 0 if the reconciler has locked the run but not written its id.  The process
        may be on another machine, so check `remote_reconciler_host` before sending it a signal.
        """
        holder = self._lock_holder()
        return holder.pid if holder else None

    def host(self) -> str | None:
        """Return the reconciler's host name, or None if none runs or its host is not recorded."""
        holder = self._lock_holder()
        return (holder.host or None) if holder else None

    def remote_reconciler_host(self) -> str | None:
        """Return the name of the host that the run's reconciler is on, or None if that is this
        host.

        The hosts can differ when several share one home directory, as the login nodes of a Slurm
        cluster do.
        """
        host = self.host()
        return host if host != socket.gethostname() else None

    def last_reconciler_host(self) -> str:
        """Return the host of the latest reconciler, even if that is dead, or "" if unknown."""
        with suppress(OSError), self.lock.open("rb") as file:
            return _LockHolder.read(file.fileno()).host
        return ""

    def _lock_holder(self) -> _LockHolder | None:
        """Return which process holds the run's lock, here or on another host, or None."""
        with suppress(OSError), self.lock.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                with suppress(FileNotFoundError), self.posix_lock.open("rb") as second:
                    _lock_posix(second.fileno(), fcntl.F_RDLCK)
            except BlockingIOError:
                return _LockHolder.read(file.fileno())
            if (holder := _LockHolder.read(file.fileno())).may_hold_remotely(file.fileno()):
                return holder
        return None

    def has_passes(self) -> bool:
        """Return whether the run is still active, and set up to run its reconciler as Slurm
        jobs.
        """
        record = self.record()
        return bool(record and record.pass_name) and self.path.parent.name != ENDED_RUNS

    def slurm_queue(self) -> SlurmQueueState | None:
        """Return the state of the run's Slurm jobs, or None if no reconciler job will run."""
        if not (self.has_passes() and (record := self.record())):
            return None
        queue = passes.cached_slurm_queue(
            self.path, record.pass_name, record.environment, record.pass_interval
        )
        return queue if queue.next_pass else None

    def is_up(self) -> bool:
        """Return whether a reconciler runs, or Slurm has one queued."""
        return self.pid() is not None or self.slurm_queue() is not None

    def request_lock_release(self) -> None:
        """Record that a subcommand is waiting for the reconciler on another host to exit."""
        self._touch("wanted")

    def is_lock_requested(self) -> bool:
        """Return whether a subcommand has just asked the reconciler to release the run's lock."""
        # Open the file instead of calling `stat`, because opening refreshes the NFS cache.
        with suppress(OSError), open(self.path / "wanted") as file:
            return abs(time.time() - os.fstat(file.fileno()).st_mtime) < HANDOVER_S
        return False

    def is_ending(self) -> bool:
        """Return whether `down` was requested."""
        # Refresh the NFS cache of the folder, because another host may have created the marker.
        refresh_nfs_cache(str(self.path))
        return os.path.exists(self.path / "down")

    def mark_ending(self) -> None:
        """Record that `down` was requested, so that the request survives a killed reconciler.

        A failure to write the marker, as on a full disk, is ignored.
        """
        self._touch("down")

    def skips_unreachable_hosts(self) -> bool:
        """Return whether this run's shutdown should skip unreachable hosts instead of waiting for
        them.

        An `up` command requests this when it cannot start until the shutdown is over.
        """
        return os.path.exists(self.path / "hurry")

    @contextmanager
    def skip_unreachable_hosts(self) -> Iterator[None]:
        """Create a marker file that tells the run's shutdown to skip unreachable hosts, and remove
        the file when the `with` block ends.

        `up` uses this while it waits for the old run to end so that it can start a new one.
        """
        self._touch("hurry")
        try:
            yield
        finally:
            self._unlink("hurry")

    def mark_reconciler_handover(self) -> None:
        """Create a marker file which says that this reconciler is exiting in order to be replaced.

        `down` or `restart --reconciler` has asked it to exit, and will start its successor.
        """
        self._touch("handed-over")

    def clear_handover_marker(self) -> None:
        """Remove the marker file which says that the reconciler is being replaced.

        Call this once the new reconciler has started, or will not start.
        """
        self._unlink("handed-over")

    def is_reconciler_being_replaced(self) -> bool:
        """Return whether a command is about to start a replacement for the reconciler."""
        with suppress(OSError):
            return 0 <= time.time() - (self.path / "handed-over").stat().st_mtime < HANDOVER_S
        return False

    def has_unseen_results(self) -> bool:
        """Return whether the run's results have yet to be reported to the user."""
        return os.path.exists(self.path / "untold")

    def mark_results_unseen(self) -> None:
        """Record that the user has not seen the run's results yet.  This is kept when the run is
        archived.
        """
        self._touch("untold")

    def mark_results_seen(self) -> None:
        """Record that the user has seen the run's results, so that the next `up` runs the jobs
        again instead of showing those results.
        """
        self._unlink("untold")

    def was_started_with_up_failed(self) -> bool:
        """Return whether this run was started with `up --failed`.  Only release 0.4.0 recorded
        that.
        """
        return os.path.exists(self.path / "continuation")

    # -- for the reconciler -----------------------------------------------------------------------

    def acquire(self, *, create: bool = True) -> bool:
        """Try to take the run's lock, and return whether that succeeded.

        It fails if another process holds the lock.  With `create`, the run's folder is created
        first if it is missing.  Raises OSError.
        """
        # Retry, because a client that calls `pid` holds the lock for a moment.
        for _ in range(25):
            if create:
                make_private_folder(self.path)
            descriptor = os.open(self.lock, os.O_RDWR | os.O_CREAT, 0o600)
            try:
                with suppress(BlockingIOError, FileNotFoundError):
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    if os.path.samestat(os.fstat(descriptor), self.lock.stat()):
                        if _LockHolder.read(descriptor).may_hold_remotely(descriptor):
                            return False
                        self.path.chmod(0o700)
                        self._take_posix_lock()
                        self._held = os.dup(descriptor)
                        self.write_lock_holder()
                        return True
            finally:
                os.close(descriptor)
            time.sleep(0.02)
        return False

    def _take_posix_lock(self) -> None:
        """Lock the run's second lock file if it exists.  Raises BlockingIOError if it is taken."""
        with suppress(FileNotFoundError), self.posix_lock.open("r+b") as file:
            _lock_posix(file.fileno(), fcntl.F_WRLCK)
            self._held_posix = os.dup(file.fileno())

    def add_posix_lock(self) -> None:
        """Lock the run with a POSIX lock on a second file, in addition to its `flock`.

        Once that file exists, every `acquire` must take both locks.
        """
        if self._held_posix is None:
            self._touch(self.posix_lock.name)
            self._take_posix_lock()

    def write_lock_holder(self, job: str = "") -> None:
        """Write this process and its Slurm `job` into the lock file, which this object holds."""
        assert self._held is not None, "the run's lock must be held"
        with suppress(OSError):
            before = os.fstat(self._held)
            holder = _LockHolder(os.getpid(), socket.gethostname(), boot_id(), job)
            os.pwrite(self._held, holder.to_bytes(), 0)
            # Restore the lock file's modification time, which marks when the nodes' `unattended`
            # time began.  That countdown must not be reset yet, because this reconciler may still
            # fail to start.
            os.utime(self._held, (before.st_atime, before.st_mtime))

    def release_lock_of_ended_job(self, ended_jobs: Container[str]) -> None:
        """Mark the run's lock as free, if the reconciler that held it ran in an ended Slurm job.

        Other hosts would otherwise presume that reconciler alive for HEARTBEAT_TIMEOUT_S.
        """
        with suppress(OSError), self.lock.open("r+b") as file:
            if _LockHolder.read(file.fileno()).job in ended_jobs:
                file.truncate(_PID_BYTES)

    @property
    def holds_lock(self) -> bool:
        """Return whether this object holds the run's lock."""
        return self._held is not None

    def record_heartbeat(self) -> None:
        """Record a heartbeat of the run's reconciler, by updating the lock file's modification
        time.
        """
        with suppress(OSError):
            os.utime(self.lock)

    def write(self, name: str, data: bytes, *, durable: bool = False) -> None:
        """Replace the named file in the run's folder atomically.  Raises OSError.

        With `durable`, the data is synced to disk first.
        """
        write_atomically(self.path / name, data, mode=0o600, sync=durable, make_folder=False)

    def write_record(self, record: RunRecord) -> None:
        """Replace `run.json` atomically, and sync it to disk.  Raises OSError."""
        self.write("run.json", _encode_run_json(record), durable=True)

    def write_results(self, results: RunStatus) -> None:
        """Write the final status to `results.json`, and sync it to disk.  Raises OSError."""
        self.write("results.json", msgspec.json.encode(results), durable=True)
        sync_folder(self.path, is_optional=True)

    def delete_results(self) -> None:
        """Delete the stored results, because the run continues or starts again."""
        self._unlink("results.json")

    def remove(self) -> None:
        """Delete the folder.  It is renamed first, so that no reader sees it half deleted."""
        with suppress(OSError):
            self.path.rename(self.path.with_name(f".gone-{os.urandom(6).hex()}"))
        for folder in [*self.path.parent.glob(".gone-*")]:
            shutil.rmtree(folder, ignore_errors=True)

    def release(self) -> None:
        """Release the run's lock if this object holds it."""
        if self._held is not None:
            # Erase the host name from the lock file.  Otherwise other hosts would treat the run as
            # locked until `HEARTBEAT_TIMEOUT_S` has passed.
            with suppress(OSError):
                before = os.fstat(self._held)
                os.ftruncate(self._held, _PID_BYTES)
                os.utime(self._held, (before.st_atime, before.st_mtime))
            if self._held_posix is not None:
                os.close(self._held_posix)
            os.close(self._held)
            self._held = self._held_posix = None


def runs_dir() -> Path:
    """Return the directory that holds a folder for each run.

    Raises ProviderError if the location of this program's state files cannot be determined.
    """
    return default_state_dir() / RUNS


def generated_shapes_dir() -> Path:
    """Return the directory for the shape files that `run` generates.  Raises ProviderError."""
    return default_state_dir() / "commands"


def is_generated_shape_file(file: str) -> bool:
    """Return whether the `run` subcommand generated this shape file.  Raises ProviderError."""
    return Path(canonical_path(file)).is_relative_to(os.path.realpath(generated_shapes_dir()))


def active_run_folders() -> list[RunFolder]:
    """Return the folders of all this user's runs that have not ended.

    Raises RequestRefused if another user controls the state directory.  An empty list would wrongly
    suggest that no machines are running.
    """
    if refusal := foreign_state_refusal():
        raise RequestRefused(refusal)
    try:
        folders = [RunFolder(path) for path in sorted(runs_dir().glob("[!.]*"))]
    except OSError, ProviderError:
        return []
    return [
        folder
        for folder in folders
        if any(map(os.path.exists, (folder.path / "run.json", folder.store)))
        or folder.pid() is not None
    ]


def folders_with_id(run_id: int) -> list[RunFolder]:
    """Return the folders of all runs with this id.

    There can be several, because runs that use different providers may have the same id.
    """
    return [folder for folder in active_run_folders() if folder.path.name.startswith(f"{run_id}-")]
