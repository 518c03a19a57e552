"""The node directories of one machine.  Each is the only record of its node.

    ROOT/host.json        which host it belongs to; see `identity.py`
    ROOT/lock             locked while a directory is taken, so two reconcilers cannot get the same
    ROOT/NAME/place.json  its tags and slot
    ROOT/NAME/start.json  which start its keeper belongs to
    ROOT/NAME/held        locked by each agent that wants the directory
    ROOT/NAME/until.json  how long it stays taken after its last agent has left
    ROOT/NAME/busy        locked while files are unpacked or removed
    ROOT/NAME/work        its working folder, or a link to that; see `stable_paths.py`
    ROOT/NAME/task-N/     a task that uses this machine; see `task_directories.py`
    ROOT/next-NODE/       a directory without a node: it keeps the slot from one attempt to the next
    ROOT/ended/NAME/      the logs of a node that has failed
    ROOT/kept/NAME/       a working folder whose outputs were not fetched; only a person removes it
    ROOT/kept/.NAME       the `place.json` that it had
    ROOT/expiring/        other files that jobs have created; see `expiring.py`

A directory is alive while an agent holds it or its keeper runs.  The kernel knows both, so a crash
or a reboot frees the slot without anybody's help.  A directory with the record of a life (see
`keeper/life.py`) is alive until it is removed, because its next life, its result and its outputs
need it.  The record of its current task counts too.  A dead directory stays taken while its run may
be taken over, because its node would then start there again.

A job that has ended releases its slot before its outputs are downloaded.  Its record then has
`NO_SLOT` and does not count, which earlier releases also read as using no capacity.
"""

from __future__ import annotations

import fcntl
import itertools
import os
import signal
import socket
import struct
import time
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property, partial

from cluster_reconciler.executors.node.containment import KILL_S
from cluster_reconciler.executors.node.expiring import EXPIRING, enforce_limits, move_to_store
from cluster_reconciler.executors.node.files import (
    NAMED_MAX,
    files_outside_outputs,
    has_unfetched_results,
    is_worth_keeping,
    unlisted_files,
)
from cluster_reconciler.executors.node.identity import HOST_FILE, host_folder
from cluster_reconciler.executors.node.keeper.connections import SOCKET
from cluster_reconciler.executors.node.keeper.life import LIFE_FILE, STATE_FILE
from cluster_reconciler.executors.node.keeper.logs import encode_json_line, write_atomically
from cluster_reconciler.executors.node.machine import (
    is_locked,
    pids_by_marked_folder,
    read_json_object,
    send_signal,
)
from cluster_reconciler.executors.node.spare_inputs import (
    remove_spare_inputs,
    spare_inputs,
)
from cluster_reconciler.executors.node.stable_paths import (
    find_work_folder,
    move_back_from_stable_path,
)
from cluster_reconciler.executors.node.task_directories import (
    current_task_in,
    machine_folder_of_task,
    reset_after_task,
)
from cluster_reconciler.executors.node.trees.delivery import is_folder, path_and_parents
from cluster_reconciler.executors.node.trees.headroom import headroom
from cluster_reconciler.executors.node.trust import (
    VARIABLE,
    make_private_folder,
    secure_state_folder,
    why_stored_file_untrusted,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Callable, Collection, Iterator

    from cluster_reconciler.executors.node.protocol import NodeDirectoryInfo

    Recycle = Callable[[Collection[str]], object]

RECORD_FILE, START_FILE, ENDED, KEPT = "place.json", "start.json", "ended", "kept"
UNTIL_FILE, NEXT, BUSY = "until.json", "next-", "busy"
HANDOVER_S = 15.0
"""The seconds for which a restarting node's GPUs stay reserved after a new reconciler has taken
over the run, so that the node can claim them again.
"""
NO_SLOT = -1
"""The slot of an ended job whose directory stays only until its outputs are downloaded."""
ENDED_MAX = 20
LOCK_S = 2.0
"""The timeout in seconds for the lock that guards a host's node directories.  It is short, because
no other request is served during the wait.
"""
KEPT_S = 7 * 24 * 3600
"""The age in seconds at which the directories and saved logs of ended nodes are deleted."""


class NodeDirectories:
    """All node directories of this user on this machine.  Methods raise OSError."""

    def __init__(self, state_dir: str | None, alias: str = "", known: Collection[str] = ()) -> None:
        """Prepare to manage this host's node directories, which are in a subfolder of `state_dir`.

        `state_dir` may be on a disk that several hosts share, so the right subfolder has to be
        identified.  The hints for that are `alias`, the host name that the reconciler connected to,
        and `known`, the names of node directories that the subfolder should contain.
        """
        self._find_root = partial(host_folder, state_folder(state_dir), alias, known)
        self._default_folder = "" if state_dir else state_folder(None)
        """The state directory, unless the shape file has named it."""
        self._named_folder = state_folder(state_dir) if state_dir else ""
        self._held: dict[str, int] = {}
        self._lock_s = LOCK_S

    @cached_property
    def root(self) -> str:
        """Return this host's own subfolder of the state directory.  Each host needs its own,
        because several hosts may share a home directory.
        """
        return self._find_root()

    def make_root(self, name: str = "") -> None:
        """Create the folder that holds the node directories, before the node `name` is added.

        Raises OSError if that fails, or if another user controls the folder.
        """
        if not (refusal := self.ownership_error(name)):
            make_private_folder(self.root)
            # Check again, because another user may have created the folder first.
            refusal = self.ownership_error(name)
        if refusal:
            raise PermissionError(refusal)

    def ownership_error(self, name: str = "") -> str:
        """Return an error message if another user controls the node's folder, or else "".

        A `state_dir` that the user has set is trusted, so only the folders below it are checked.
        Their permissions are left unchanged, because a colleague's nodes may run in them.
        """
        if base := self._default_folder:
            why, repair = secure_state_folder(base)
            way_out = "set the provider's `state_dir` to choose a folder on purpose"
            way_out = f"{repair}, or {way_out}" if repair else way_out
            return why and f"the state directory {base} is not used, because {why}; {way_out}"
        # For a node that has already started, do not check who owns the root folder.  Earlier
        # releases allowed another user's root folder, and their nodes must stay reachable.
        above = [] if name and self.has_started_command(name) else [self._unresolved_root()]
        for folder in (*above, self.folder(name)):
            if why := why_stored_file_untrusted(self._named_folder, folder):
                return (
                    f"{folder} is not used, because {why}, and its files can run programs as you; "
                    "set the provider's `state_dir` to a folder that only you use or, if you trust "
                    f"this one, list it in {VARIABLE} on that host"
                )
        return ""

    def _unresolved_root(self) -> str:
        """Return the path of the folder that holds the node directories, with symlinks kept.

        The symlinks stay unresolved so that their owners can be checked.
        """
        return self.root

    def aliases(self) -> list[str]:
        """Return the names by which reconcilers have connected to this host."""
        return list(self.read("", HOST_FILE).get("aliases", ()))

    def folder(self, name: str) -> str:
        """Return the path of the node directory `name`."""
        return os.path.join(self.root, name)

    def working_folder(self, name: str) -> str:
        """Return the path of the working folder in which the node's commands start."""
        return os.path.join(self.root, name, "work")

    def current_task_directory(self, name: str) -> str:
        """Return "NAME/TASK", the directory of the current task on the reusable machine `name`.

        Return just `name` if the machine has no task.
        """
        task_directory = current_task_in(self.folder(name))
        return name if task_directory is None else f"{name}/{task_directory}"

    def has_started_command(self, name: str) -> bool:
        """Return whether a command or setup script has been started in the node directory
        `name`.
        """
        return os.path.lexists(os.path.join(self.root, name, LIFE_FILE))

    def age(self, name: str) -> float:
        """Return the seconds since the node directory was created, or 0 if it does not exist."""
        with suppress(OSError):
            made = os.stat(
                os.path.join(self.root, machine_folder_of_task(name), RECORD_FILE)
            ).st_mtime
            return max(0.0, time.time() - made)
        return 0.0

    def has_keeper(self, name: str) -> bool:
        """Return whether the node `name` has a running supervisor process.

        This checks the supervisor's lock file, so it also detects one that is still starting and
        does not accept connections yet.
        """
        return is_locked(os.path.join(self.root, name, "lock"), even_shared=True)

    def read(self, name: str, file: str) -> dict[str, Any]:
        """Read a JSON file in the node directory.  Return an empty dict if it is missing or
        damaged.
        """
        return read_json_object(self.folder(name), file)

    def write(self, name: str, file: str, record: object) -> None:
        """Replace a JSON file in the node directory atomically."""
        write_atomically(os.path.join(self.root, name, file), encode_json_line(record))

    def listing(self) -> dict[str, NodeDirectoryInfo]:
        """Return a description of each node directory on this host, keyed by the directory's
        name.
        """
        if not os.path.isdir(self.root):
            return {}
        with ExitStack() as stack:
            # Continue without the lock if locking fails.  At worst, a dead node is listed as alive.
            with suppress(OSError):
                stack.enter_context(self._lock_root())
            return self._list_without_locking()

    def claim(
        self, name: str, tags: dict[str, str], slots: int | None, takes: str | None = None
    ) -> int | None:
        """Create and lock the node directory `name`.  Return the node's index on this host (its
        slot), or None if the host is full.

        Args:
            slots: how many nodes the host may run.  With None there is no limit, and this node does
                not count against the limits of other runs.
            takes: an earlier directory whose slot to inherit.  It is deleted if it existed only to
                reserve the slot.
        """
        self.make_root(name)
        with self._lock_root():
            existing = self._directory_info(name)
            earlier = takes if takes and self._directory_info(takes) else name
            kept = existing["slot"] if existing and existing["taken"] else NO_SLOT
            slot = self._choose_slot(slots, earlier) if kept == NO_SLOT else kept
            if slot is None:
                return None
            if kept == NO_SLOT:
                os.makedirs(self.folder(name), 0o700, exist_ok=True)
                tags = {**existing["tags"], **tags} if existing else tags
                record = {"tags": tags, "slot": slot, "counts": slots is not None}
                self.write(name, RECORD_FILE, record)
            self.hold(name)
            if takes and takes.startswith(NEXT):
                self.drop_placeholder(takes)
            return slot

    def held_slot(self, name: str) -> int | None:
        """Return the node's index among the nodes on this host (its slot).  Return None if this
        process has not locked the node's directory, or the node has released its slot.
        """
        entry = self._directory_info(name) if name in self._held else None
        return entry["slot"] if entry and entry["slot"] != NO_SLOT else None

    def may_release_slot(self, name: str) -> bool:
        """Return whether the job `name` has left no process, and its slot's previous job has left
        no directory.  Without the second rule, slow downloads would fill the disk.
        """
        has_ended = self.read(name, STATE_FILE).get("clean") and not self.has_keeper(name)
        if not has_ended or self.current_task_directory(name) != name:
            return False
        slot = self.read(name, RECORD_FILE).get("slot", NO_SLOT)
        return all(record["former_slot"] != slot for record in self._released_records())

    def release_slot(self, name: str, size: int) -> bool:
        """Let another node have the slot of the ended job `name`, whose files take `size` bytes.
        The directory stays, and a further start there must claim a slot again.

        Return False instead if such directories would take too much of the disk, or if
        `may_release_slot` no longer holds.
        """
        with self._lock_root():
            record = self.read(name, RECORD_FILE)
            if (slot := record.get("slot", NO_SLOT)) == NO_SLOT:
                return True
            awaiting = size + sum(other["size"] for other in self._released_records())
            if awaiting > headroom(self.root, awaiting) or not self.may_release_slot(name):
                return False
            released = {"slot": NO_SLOT, "former_slot": slot, "counts": False, "size": size}
            self.write(name, RECORD_FILE, {**record, **released})
        return True

    def _released_records(self) -> list[dict[str, Any]]:
        records = (self.read(name, RECORD_FILE) for name in os.listdir(self.root))
        return [record for record in records if "former_slot" in record]

    def _choose_slot(self, slots: int | None, earlier: str) -> int | None:
        """Pick an unused index (a slot) for a new node on this host.  Return None if the host
        already runs its limit of `slots` nodes.

        A restarting node keeps the slot of its previous directory, `earlier`, if possible.  If that
        slot is still reserved, the node gets it even on a full host.
        """
        entries = self._list_without_locking()
        before = entries.pop(earlier, None)
        used = {entry["slot"]: entry["counts"] for entry in entries.values() if entry["taken"]}
        has_capacity = slots is None or sum(used.values()) < slots
        if before and before["slot"] not in (NO_SLOT, *used):
            is_within = slots is not None and before["counts"] and before["slot"] < slots
            if has_capacity or (before["taken"] and is_within):
                return before["slot"]
        return next(n for n in itertools.count() if n not in used) if has_capacity else None

    def hold(self, name: str) -> None:
        """Lock the node's directory, so that other processes see it as in use while this process
        runs.
        """
        lock = _open_and_lock(os.path.join(self.root, name, "held"), fcntl.LOCK_SH)
        self.release(name)
        self._held[name] = lock
        if name.startswith(NEXT) and _is_reserved(self.folder(name)):
            self.write(name, UNTIL_FILE, {"at": time.time() + HANDOVER_S})
        else:
            with suppress(FileNotFoundError):
                os.unlink(os.path.join(self.root, name, UNTIL_FILE))

    def drop_placeholder(self, name: str) -> None:
        """Cancel a restarting node's reservation on this host, by deleting its placeholder
        directory `name`.  Ordinary node directories are left alone.
        """
        if name.startswith(NEXT):
            self.release(name)
            _remove_tree(self.folder(name))

    def reserve_after_exit(self, seconds: float) -> None:
        """Prepare for this process to exit: mark the node directories that it has locked as in use
        for another `seconds` seconds.
        """
        if not seconds:
            return
        for name in self._held:
            with suppress(OSError):
                self.write(name, UNTIL_FILE, {"at": time.time() + seconds})

    def release(self, name: str) -> None:
        """Release this process's lock on the node directory, if it has one."""
        if name in self._held:
            os.close(self._held.pop(name))

    def connect(self, name: str) -> socket.socket | None:
        """Connect to the node's supervisor (keeper), or return None if none is running."""
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(1.0)
        try:
            # Connect by a relative path, because a socket's path is limited to 108 bytes.
            os.chdir(self.folder(name))
            connection.connect(SOCKET)
        except OSError as error:
            connection.close()
            if isinstance(error, (FileNotFoundError, ConnectionRefusedError)):
                return None
            raise
        finally:
            os.chdir("/")
        return connection

    def stop(self, name: str, stop_time: float, *, has_term: bool) -> None:
        """Stop all processes of the node, and block until they have exited.

        `stop_time` is the grace period to use if the node's folder records none.  `has_term` means
        that the node was already asked to stop.
        """
        kill_at = time.monotonic() + self.read(name, START_FILE).get("stop_time", stop_time) + 2.0
        while (keeper := self.connect(name)) or (
            self.has_started_command(name) and self.has_keeper(name)
        ):
            if time.monotonic() > kill_at + KILL_S:
                raise OSError("the node's keeper process could not be stopped")
            # Wait and retry if the keeper holds its lock but accepts no connection.  It is then
            # starting or exiting.
            if keeper is None:
                time.sleep(0.005)
                continue
            has_term = True
            with keeper, suppress(OSError):
                _signal_keeper(
                    keeper, signal.SIGKILL if time.monotonic() > kill_at else signal.SIGCONT
                )
                keeper.sendall(encode_json_line({"t": "stop"}))
                keeper.recv(1)
        if not self.read(name, STATE_FILE).get("clean"):
            # If the node's folder is gone, assume that its processes have already received SIGTERM.
            # The keeper sends that signal when the folder is deleted.
            has_term |= not os.path.isdir(self.folder(name))
            _kill_marked_processes(self.folder(name), kill_at, has_term=has_term)

    def remove(
        self, name: str, *, keep: bool = True, node: str = "", recycle: Recycle = lambda _: None
    ) -> dict[str, Any]:
        """Delete the directory of the stopped node `name`.

        The logs of a failed node are saved first.  Unless `keep` is false, so is a working folder
        with unfetched outputs, or else the unlisted files of the job that the user knows as `node`.
        `recycle(paths)` may take the files at or below `paths`, which are about to be deleted.

        The result may have these keys.  "kept" is the path to which the working folder was moved,
        and "expiring" that of the unlisted files.  "made" and "lost" name some of the unlisted
        files that were kept or deleted.
        """
        folder, user = self.folder(name), self.current_task_directory(name)
        answer: dict[str, Any] = {}
        with suppress(OSError):
            self._save_logs_if_failed(user)
        with suppress(FileNotFoundError), self.lock_files(name):
            work = find_work_folder(folder)
            if keep and is_worth_keeping(self.folder(user), work, self.folder(KEPT)):
                answer["made"] = files_outside_outputs(self.folder(user), work)
                recycle(unchanged := spare_inputs(self.folder(user), work, folder))
                answer["kept"] = self._preserve_files(name, partial(os.rename, work))
                remove_spare_inputs(answer["kept"], unchanged)
            else:
                store, within = self.folder(EXPIRING), [""] if keep else []
                answer = set_aside_unlisted_files(
                    self.folder(user), work, store, node or name, within
                )
                recycle([""])
            move_back_from_stable_path(folder)
            # The node is listed for as long as `RECORD_FILE` exists.  Delete that file last, so
            # that the node stays listed if its working folder cannot be deleted.
            _remove_tree(self.working_folder(name))
            os.unlink(os.path.join(folder, RECORD_FILE))
        # The working folder can lie outside `folder`.  Move it back, so that it is deleted too.
        # The block above has not done this if `RECORD_FILE` was missing.
        move_back_from_stable_path(folder)
        _remove_tree(folder)
        with suppress(OSError):
            self._remove_expired()
        return answer

    def remove_task_directory(
        self, name: str, *, keep: bool, node: str = "", recycle: Recycle = lambda _: None
    ) -> dict[str, Any]:
        """Clean up after the stopped task `name`, leaving its machine ready for the next task.

        This removes the task's directory, and the files that the task added to the machine's
        working folder.  With `keep`, they are moved aside as by `remove`, which returns the same
        dict.
        """
        folder, work = self.folder(name), self.working_folder(machine_folder_of_task(name))
        answer: dict[str, Any] = {}

        def preserve_or_delete_files(paths: list[str]) -> None:
            """Move the task's files aside if they may be unfetched results, or else delete them."""
            spare = set()
            if keep and paths and is_worth_keeping(folder, work, self.folder(KEPT)):
                answer["made"] = files_outside_outputs(folder, work)
                spare = spare_inputs(folder, work, folder)
                answer["kept"] = self._preserve_files(name, os.mkdir)
            else:
                real, store = find_work_folder(os.path.dirname(folder)), self.folder(EXPIRING)
                answer.update(
                    set_aside_unlisted_files(
                        folder, real, store, node or name, paths if keep else []
                    )
                )
                recycle(paths)
            for path in paths:
                full = os.path.join(work, path)
                if "kept" in answer:
                    kept = os.path.join(answer["kept"], path)
                    os.makedirs(os.path.dirname(kept), exist_ok=True)
                    os.rename(full, kept)
                elif os.path.lexists(full):
                    (_remove_tree if is_folder(full) else os.unlink)(full)
            if spare:
                remove_spare_inputs(answer["kept"], spare)

        if os.path.islink(self.working_folder(name)):
            with self.lock_files(name):
                reset_after_task(folder, preserve_or_delete_files)
        with suppress(OSError):
            self._save_logs_if_failed(name)
        _remove_tree(folder)
        with suppress(OSError):
            self._remove_expired()
        return answer

    def _save_logs_if_failed(self, name: str) -> None:
        """Move a failed node's log files out of its directory, so that they outlast it."""
        folder, ended = self.folder(name), os.path.join(self.root, ENDED, name.replace("/", "."))
        state = self.read(name, STATE_FILE)
        if state.get("reason") and state.get("end", {}).get("code") != 0:
            os.makedirs(ended, 0o700, exist_ok=True)
            for log in (file for file in os.listdir(folder) if file.endswith(".log")):
                os.replace(os.path.join(folder, log), os.path.join(ended, log))

    def _preserve_files(self, name: str, make: Callable[[str], None]) -> str:
        """Preserve the unfetched files of the node `name` in a new folder under `kept/`, and return
        its path.

        This picks an unused path, and `make(path)` must move the files there.  They cannot stay in
        the node's directory, because a later run may reuse that directory.
        """
        os.makedirs(self.folder(KEPT), 0o700, exist_ok=True)
        stem = os.path.join(self.root, KEPT, name.replace("/", "."))
        names = itertools.chain([stem], (f"{stem}-{n}" for n in itertools.count(2)))
        path = next(itertools.filterfalse(os.path.lexists, names))
        make(path)
        with suppress(OSError):
            record = self.read(machine_folder_of_task(name), RECORD_FILE)
            self.write(KEPT, f".{os.path.basename(path)}", record)
        return path

    def kept_folders(self) -> dict[str, dict[str, str]]:
        """Return the working folders that were preserved because they may hold unfetched results.
        Each folder's path maps to the tags of its former node.
        """
        folder = self.folder(KEPT)
        names = sorted(os.listdir(folder)) if os.path.isdir(folder) else []
        return {
            os.path.join(folder, name): self.read(KEPT, f".{name}").get("tags", {})
            for name in names
            if not name.startswith(".")
        }

    def _remove_expired(self) -> None:
        """Remove expired node directories, and the oldest logs of failed nodes."""
        cutoff = time.time() - KEPT_S
        others = (
            child for child in os.scandir(self.root) if child.name not in {ENDED, KEPT, EXPIRING}
        )
        if any(child.is_dir() and child.stat().st_mtime < cutoff for child in others):
            for name, entry in self.listing().items():
                is_old = not entry["taken"] and os.stat(self.folder(name)).st_mtime < cutoff
                if is_old and not has_unfetched_results(
                    self.folder(name), self.working_folder(name)
                ):
                    move_back_from_stable_path(self.folder(name))
                    _remove_tree(self.folder(name))
        ended = sorted(
            (child.stat().st_mtime, child.path) for child in os.scandir(self.folder(ENDED))
        )
        for index, (changed, path) in enumerate(reversed(ended)):
            if index >= ENDED_MAX or changed < cutoff:
                _remove_tree(path)

    @contextmanager
    def lock_files(self, name: str) -> Iterator[None]:
        """Lock the node's files against other uploads and removals, waiting if necessary.

        Raises FileNotFoundError if the node directory is gone.
        """
        name = machine_folder_of_task(name)
        with open(_open_and_lock(os.path.join(self.root, name, BUSY), fcntl.LOCK_EX), "rb", 0):
            os.stat(os.path.join(self.root, name, RECORD_FILE))
            yield

    @contextmanager
    def _lock_root(self) -> Iterator[None]:
        """Hold the lock on this host's set of node directories.  Raises OSError on a timeout."""
        try:
            lock = lock_within(os.path.join(self.root, "lock"), self._lock_s)
        except OSError:
            # Shorten the timeout after a failure, so that the waits of many requests do not add up.
            self._lock_s = 0.05
            raise
        self._lock_s = LOCK_S
        with open(lock, "rb", 0):
            yield

    def _list_without_locking(self) -> dict[str, NodeDirectoryInfo]:
        """Describe each node directory by name, without taking the lock on the set of them."""
        entries = ((name, self._directory_info(name)) for name in os.listdir(self.root))
        return {name: entry for name, entry in entries if entry is not None}

    def _directory_info(self, name: str) -> NodeDirectoryInfo | None:
        """Return a node directory's tags, slot and use, or None if it has no valid record."""
        record = self.read(name, RECORD_FILE)
        if not (isinstance(record.get("tags"), dict) and isinstance(record.get("slot"), int)):
            return None
        is_alive = self._may_be_in_use(name)
        return {
            "tags": record["tags"],
            "slot": record["slot"],
            "counts": record.get("counts", True),
            "alive": is_alive,
            "taken": is_alive or _is_reserved(self.folder(name)),
        }

    def _may_be_in_use(self, name: str) -> bool:
        """Return whether the node directory is in use, or True if that cannot be checked.

        It is in use if it is locked, has a running keeper, or records the start of a command.
        """
        if name in self._held or self.has_started_command(name):
            return True
        # A pool's machine records each task's command in that task's directory, so check the
        # current task's directory too.
        if self.has_started_command(self.current_task_directory(name)):
            return True
        path = os.path.join(self.root, name, "held")
        # Open the file for writing if possible, because NFS needs that for an exclusive lock.
        mode = "r+b" if os.access(path, os.W_OK) else "rb"
        try:
            with suppress(FileNotFoundError), open(path, mode) as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            keeper = self.connect(name)
        except OSError:
            # Another process has locked the node's directory, or the check itself has failed.  In
            # both cases, assume that the node is alive.
            return True
        if keeper is not None:
            keeper.close()
        return keeper is not None


def state_folder(state_dir: str | None) -> str:
    """Return the path of the state directory on this machine."""
    base = os.environ.get("XDG_STATE_HOME") or "~/.local/state"
    return os.path.expanduser(state_dir or os.path.join(base, "cluster-reconciler"))


def placeholder_name(name: str) -> str:
    """Return the name of the placeholder directory that holds a node's slot on the host while the
    node restarts.

    `name` is the node's current directory.  It changes with each restart, but the result does not.
    """
    return NEXT + name.rpartition("-")[2]


def awaits_takeover(folder: str) -> bool:
    """Return whether the node in `folder` is still reserved.  When a reconciler goes away, its
    nodes stay reserved for a while, so that a new reconciler can continue the run.
    """
    root, name = os.path.split(folder)
    return _is_reserved(folder) or _is_reserved(os.path.join(root, placeholder_name(name)))


def _is_reserved(folder: str) -> bool:
    """Return whether this node directory is still reserved, according to the expiry time that is
    stored in it.
    """
    until = read_json_object(folder, UNTIL_FILE).get("at")
    return isinstance(until, float) and time.time() < until


def lock_within(path: str, seconds: float) -> int:
    """Lock the file exclusively and return its descriptor.  Raises OSError after `seconds`."""
    end = time.monotonic() + seconds
    while True:
        with suppress(BlockingIOError):
            return _open_and_lock(path, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if time.monotonic() > end:
            raise OSError(
                f"another process holds the lock {path}; find it with `lslocks`, and end it"
            )
        time.sleep(0.005)


def _open_and_lock(path: str, how: int) -> int:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(descriptor, how)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _signal_keeper(keeper: socket.socket, number: int) -> None:
    """Send signal `number` to the process at the other end of the Unix socket `keeper`, which is a
    node's supervisor.

    The kernel is asked for that process's pid, because a saved pid might have been reused.  This
    does nothing except on Linux.
    """
    # `socket.SO_PEERCRED` raises AttributeError on systems other than Linux.
    with suppress(AttributeError):
        pid = struct.unpack("3i", keeper.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]
        if pid > 0:
            os.kill(pid, number)


def _kill_marked_processes(folder: str, kill_at: float, *, has_term: bool) -> None:
    """Stop a node's processes without the help of its supervisor, which may be dead or unreachable.
    They are found by an environment variable that names the node's `folder`.

    They get SIGTERM, unless `has_term` says that it was already sent, and then SIGKILL at the
    monotonic time `kill_at`.  Raises OSError if any survive.
    """
    deadline = max(kill_at, time.monotonic()) + KILL_S
    while pids := pids_by_marked_folder([folder]).get(folder):
        if time.monotonic() > deadline:
            raise OSError(f"some processes of the node could not be killed: {pids}")
        is_late = time.monotonic() > kill_at
        if is_late or not has_term:
            for pid in pids:
                send_signal(pid, signal.SIGKILL if is_late else signal.SIGTERM)
                send_signal(pid, signal.SIGCONT)
        has_term = True
        time.sleep(0.05)


def set_aside_unlisted_files(
    folder: str, work: str, store: str, node: str, within: Collection[str]
) -> dict[str, Any]:
    """Move a stopped job's unlisted files from `work`, which is about to be cleared, to `store`.

    Only files at or below the paths `within` move.  Return the result of `NodeDirectories.remove`.
    """
    if not ((lost := files_outside_outputs(folder, work)) and within):
        enforce_limits(store)
        return {"lost": lost}
    tops, files = set(within), unlisted_files(folder, work)
    files = [file for file in files if not tops.isdisjoint(("", *path_and_parents(file[0])))]
    place, made = move_to_store(store, node, work, files)
    lost = files_outside_outputs(folder, work)
    return {"expiring": place, "made": made[:NAMED_MAX], "lost": lost}


def _remove_tree(path: str) -> None:
    """Delete a folder recursively, including read-only subfolders.  Links are not followed."""
    if os.path.isdir(path) and not os.path.islink(path):
        os.chmod(path, 0o700)
        for above, folders, _ in os.walk(path):
            for inner in (os.path.join(above, name) for name in folders):
                with suppress(OSError):
                    if not os.path.islink(inner):
                        os.chmod(inner, 0o700)
        import shutil  # noqa: PLC0415 - each keeper would carry it, and three libraries

        shutil.rmtree(path)
