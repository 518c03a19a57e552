"""Leases as directories: creates, lists and removes them.

A lease's directory has its identity (`identity.json`, written before anything runs), the node's
working directory `work`, its logs, and the pids of its processes.
"""

import contextlib
import errno
import hashlib
import os
import re
import threading
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path
from time import monotonic

import msgspec
from msgspec import Struct

from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.node.containment import KILL_S
from cluster_reconciler.executors.node.files import is_worth_keeping, left_behind, owes_outputs
from cluster_reconciler.executors.node.machine import boot_id, names_in, own_pid, remove_flat
from cluster_reconciler.executors.node.stable_paths import LINK, find_work, move_back
from cluster_reconciler.executors.node.trees.delivery import CODE, INPUTS, brought
from cluster_reconciler.executors.node.trust import make_private
from cluster_reconciler.executors.providers.process.ended import EndedLogs
from cluster_reconciler.executors.providers.process.files import (
    is_folder,
    read_regular_file,
    refuse_mounts,
    regain,
    remove_tree,
)
from cluster_reconciler.executors.providers.process.processes import (
    PARTS,
    PROCESSES_FILE,
    Hardware,
    ProcessIdentity,
    hardware,
    identify,
    is_this_machine,
    kill_lease,
    machine_name,
)
from cluster_reconciler.executors.providers.run_lock import RunFileLock, lock_run
from cluster_reconciler.executors.providers.state_dir import UNFETCHED
from cluster_reconciler.executors.synced import write_synced
from cluster_reconciler.messages import AttemptIdentity, RunId

SLUG_MAX = 60
MANY_FILES = 500
MACHINE_FACTS_S = 5.0
"""The seconds for which this machine's name and hardware details are cached.  They are written into
each new node directory.
"""


class LeaseIdentity(Struct, frozen=True):
    """The contents of `identity.json`, which says which node a local directory belongs to and which
    process created it.
    """

    identity: AttemptIdentity
    owner: ProcessIdentity
    """The reconciler process that created the node's directory."""
    created_at: datetime
    options: dict[str, str] = {}
    instance: str = ""
    """The id of the provider object that created the node's directory.  One process may have
    several providers.
    """
    machine: str = ""
    """The name of the machine that created the node's directory, since several may share a home
    folder.  Version 0.1.0 left it empty.
    """
    digest: str = ""
    """The hash of the node configuration for which the directory was created.  Version 0.1.0 left
    it empty.
    """
    hardware: Hardware = Hardware()

    @property
    def is_elsewhere(self) -> bool:
        """Return whether the node belongs to another machine that shares this state directory.  Its
        processes cannot be checked from here.
        """
        return self.owner.boot_id != boot_id() and not is_this_machine(self.machine, self.hardware)


@lru_cache(maxsize=4096)
def _path_of(state_dir: Path, identity: AttemptIdentity) -> Path:
    digest = hashlib.sha256(identity.node.encode("utf-8", "surrogatepass")).hexdigest()[:12]
    slug = re.sub(r"[^A-Za-z0-9_.-]", "_", identity.node)[:SLUG_MAX].strip(".") or "node"
    return state_dir / f"run-{identity.run_id}" / f"{slug}-{digest}-{identity.attempt}"


def _remove_empty_work(path: Path) -> bool:
    """Delete the working folder in the node directory `path` if it is empty, and return whether it
    was deleted.
    """
    with contextlib.suppress(OSError):
        os.rmdir(f"{path}/work")
        return True
    return False


def _remove_small_work(path: Path) -> bool:
    """Delete the working folder in `path` if it has only a few files and no folder, and return
    whether it was deleted.
    """
    names = names_in(f"{path}/work")
    return len(names) < MANY_FILES and remove_flat(f"{path}/work", names)


def _may_have_results(path: Path) -> bool:
    """Return whether the node in `path` owes outputs, or has made files that no output covers.

    Otherwise its working folder is neither worth keeping nor worth a warning.
    """
    regain(path / "work")
    return owes_outputs(str(path)) or bool(left_behind(str(path), f"{path}/work", 1))


def _got_many_files(path: Path) -> bool:
    """Return whether so many files were copied to the node in `path` that `rm` is worth a start."""
    with contextlib.suppress(OSError):
        return any(len(brought(str(path), kind)) >= MANY_FILES for kind in (CODE, INPUTS))
    return False


class LeaseDirectories:
    """Creates, lists and removes the directories of local nodes (their leases) below one state
    directory.
    """

    def __init__(self, state_dir: Path, instance: str = "") -> None:
        self.state_dir = state_dir
        self.ended = EndedLogs(state_dir / "ended")
        self._instance = instance
        self._maker: tuple[float, ProcessIdentity, str, Hardware] | None = None
        self._unused: dict[AttemptIdentity, LeaseIdentity] = {}
        """The records of the new directories in which no command was started or stopped yet."""
        self._changing_runs = threading.Lock()
        """Keeps the removal of a run's last node from taking the directory of its next one."""

    def path(self, identity: AttemptIdentity) -> Path:
        """Return the directory for this attempt of the node.  Every node name maps to a safe,
        unique path.
        """
        return _path_of(self.state_dir, identity)

    def create(self, identity: AttemptIdentity, options: dict[str, str], digest: str) -> Path:
        """Create the node's directory and return its path.  Call this only if `read` finds no valid
        record there.
        """
        path = self.path(identity)
        (owner, machine, parts), now = self._made_by(), datetime.now(UTC)
        record = LeaseIdentity(
            identity, owner, now, options, self._instance, machine, digest, parts
        )
        try:
            is_new = self._make_folder(path)
            with contextlib.suppress(FileExistsError):
                os.mkdir(f"{path}/work", 0o700)
            self.write(path, record)
        except OSError:
            remove_tree(path)  # No listing would show half a lease.
            raise
        if is_new:
            self._unused[identity] = record
        return path

    def _make_folder(self, path: Path) -> bool:
        """Create the folder and those above it.  Return False if it may have existed before."""
        try:
            os.mkdir(path, 0o700)
        except OSError:
            make_private(self.state_dir)
            # One by one, because `parents=True` would ignore the mode.
            with self._changing_runs:
                for directory in (path.parent, path):
                    directory.mkdir(exist_ok=True, mode=0o700)
            return False
        return True

    def begin_use(self, identity: AttemptIdentity) -> LeaseIdentity | None:
        """Note that the node's directory is about to change.  Return its record if `create` has
        just made it, so that it has nothing else, and otherwise None.
        """
        record = self._unused.pop(identity, None)
        if record and os.path.lexists(f"{self.path(identity)}/identity.json"):
            return record
        return None

    def write(self, path: Path, record: LeaseIdentity) -> None:
        """Replace `identity.json` in the node directory `path`.  Raises OSError."""
        self._unused.pop(record.identity, None)
        temporary = f"{path}/identity.json.{os.getpid()}"
        write_synced(temporary, os.O_CREAT | os.O_TRUNC, msgspec.json.encode(record))
        os.replace(temporary, f"{path}/identity.json")

    def _made_by(self) -> tuple[ProcessIdentity, str, Hardware]:
        if self._maker is None or monotonic() >= self._maker[0]:
            owner = identify(own_pid())
            assert owner is not None, "this process is not alive"
            until = monotonic() + MACHINE_FACTS_S
            self._maker = until, owner, machine_name(), hardware(self.state_dir)
        return self._maker[1:]

    def has(self, path: Path) -> bool:
        """Return whether anything exists at this path.  If a node's command has made a parent
        folder inaccessible, its permissions are restored first.
        """
        if os.path.lexists(path):
            return True
        for directory in (self.state_dir, path.parent):
            regain(directory)
        return os.path.lexists(path)

    def read(self, path: Path) -> LeaseIdentity | None:
        """Read `identity.json` in the node directory `path`, or return None if it is missing or
        invalid.
        """
        try:
            text = read_regular_file(f"{path}/identity.json")
            record = msgspec.json.decode(text, type=LeaseIdentity)
        except Exception:  # noqa: BLE001 - a node may have written anything there
            return None
        # A link may lead to another lease.
        return record if self.path(record.identity) == path and not path.is_symlink() else None

    def processes(self, path: Path) -> dict[str, tuple[int, int]]:
        """Read the saved list of a node's processes from its directory `path`.

        The result maps each role, such as "keeper" for the supervisor, to a pid and a start time.
        It is empty if the file cannot be read.
        """
        try:
            text = read_regular_file(path / PROCESSES_FILE)
            recorded = msgspec.json.decode(text, type=dict[str, tuple[int, int]])
        except Exception:  # noqa: BLE001 - a node may have written anything there
            return {}
        return {part: recorded[part] for part in PARTS if part in recorded}

    def listing(self, run_id: RunId) -> list[tuple[Path, LeaseIdentity]]:
        """List the run's node directories, including those that other processes created.  Each
        comes with the record stored in it, which says whose directory it is.
        """
        run = self.state_dir / f"run-{run_id}"
        regain(run)
        try:
            entries = sorted(run.iterdir())
        except (FileNotFoundError, NotADirectoryError):
            return []
        records = ((path, self.read(path)) for path in entries)
        return [(path, record) for path, record in records if record is not None]

    def remove(self, path: Path) -> list[str]:
        """Delete a node's directory, after moving its logs to the archive if possible.

        Return a sample of the deleted files that the node's command had created, so that the caller
        can warn the user.

        The node counts as removed once its `identity.json` is deleted.  A failure before that point
        raises OSError.  A later one is only logged.
        """
        for directory in (path.parent, path):
            regain(directory)
        refuse_mounts(path)
        lost, names = list[str](), set[str]()
        is_large = False
        if is_folder(path):
            is_moved = os.path.islink(f"{path}/{LINK}")
            may_have_results = is_moved or (
                not _remove_empty_work(path) and _may_have_results(path)
            )
            if may_have_results and not self._spare_outputs(path):
                lost = left_behind(str(path), f"{path}/work")
            try:
                names = set(os.listdir(path))
                self.ended.keep(path, names)
            except OSError as error:
                logger.warning("the logs of {} cannot be kept: {}", path, error)
            # The identity first: after an interruption, the rest does not count as a lease.
            remove_tree(path / "identity.json")
            names.discard("identity.json")
            if "work" in names and _remove_small_work(path):
                names.remove("work")
            is_large = "work" in names and _got_many_files(path)
        is_gone = "work" not in names and remove_flat(path, names)
        if not (is_gone or remove_tree(path, is_large=is_large)):
            logger.warning("{}: its node is gone, but not all of its files can be removed", path)
        with contextlib.suppress(OSError), self._changing_runs:
            path.parent.rmdir()  # The run's directory, if this was its last lease.
        return lost

    def _spare_outputs(self, path: Path) -> bool:
        """Move the working folder to safety if it has unfetched results, and return whether it was
        moved.

        A warning says where it is.  Either way, the job's next attempt can then have the same
        working path.  Raises OSError.
        """
        if path.is_symlink():
            return False
        work, folder = Path(find_work(str(path))), self.state_dir / UNFETCHED
        if work.parent != path:
            refuse_mounts(work.parent)
        regain(work)
        if keeps := is_worth_keeping(str(path), str(work), str(folder)):
            # A full disk has no room for a new folder, but usually still allows a rename.
            name = f"{path.parent.name}-{path.name}-{os.urandom(4).hex()}"
            try:
                folder.mkdir(exist_ok=True, mode=0o700)
                aside = folder / name
            except OSError as error:
                if error.errno not in {errno.ENOSPC, errno.EDQUOT}:
                    raise
                aside = self.state_dir / f"{UNFETCHED}-{name}"
                if not work.is_symlink():
                    work.chmod(0o700)  # Others may be able to read `state_dir`.
            work.rename(aside)
            logger.warning(
                "{}: not all results were fetched, so its working folder is kept as {}; "
                "remove that when you have what you need",
                path.name.rsplit("-", 2)[0],
                aside,
            )
        move_back(str(path))
        return keeps

    def lock(self, run_id: RunId) -> RunFileLock:
        """Lock the run for this process.  Raises OSError, or RunHeld, which names the holder."""
        make_private(self.state_dir)
        lock = lock_run(self.state_dir, run_id)
        try:
            self._sweep(run_id)
        except BaseException:
            lock.close()
            raise
        return lock

    def _sweep(self, run_id: RunId) -> None:
        """Clear away the run's broken node directories, so that new nodes can use their names.  A
        killed reconciler can leave these behind.  The caller must hold the run's lock.

        A half-created directory is deleted, and a damaged one is moved to the folder `ended`.
        Processes that belong to it are killed, since nothing else would find them.
        """
        run = self.state_dir / f"run-{run_id}"
        regain(run)
        with contextlib.suppress(OSError):
            if os.path.lexists(run) and (run.is_symlink() or not run.is_dir()):
                self._put_aside(run, run.name)
                return
            for path in tuple(run.iterdir()):
                with contextlib.suppress(OSError):  # Go on with the others.
                    self._sweep_one(path)

    def _sweep_one(self, path: Path) -> None:
        regain(path)
        if self.read(path) is not None:
            return
        kill_lease(str(path), KILL_S)
        self._spare_outputs(path)
        if path.is_dir() and not os.path.lexists(path / "identity.json"):
            remove_tree(path)
        else:
            self._put_aside(path, f"{path.parent.name}-{path.name}")

    def _put_aside(self, path: Path, name: str) -> None:
        aside = self.ended.path_for(name)
        path.rename(aside)
        logger.warning("{} is no node's folder that can be read: put aside as {}", path, aside)
