"""The folder of one run.  It exists from before the first machine until the last one has ended.

Only the reconciler writes to it, while it holds `lock`.  Others may add the empty files `down`,
`hurry` and `untold`.
"""

import fcntl
import json
import os
import shutil
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TypeVar

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.costs import stored_spend
from cluster_reconciler.actors.control.api.jobs import with_counts
from cluster_reconciler.actors.control.api.reports import (
    NodeView,
    RunInfo,
    RunState,
    RunStatus,
    SpendView,
)
from cluster_reconciler.actors.control.run_dir.moved_outputs import with_moves
from cluster_reconciler.actors.control.run_dir.projects import (
    declared_name,
    full_name,
    inode_of,
    project_of,
)
from cluster_reconciler.executors.node.machine import boot_id
from cluster_reconciler.executors.outages import Unchecked
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.synced import sync_folder
from cluster_reconciler.messages.codes import WaitKind

VERSION = 3
"""The latest of `run.json`.  From 2 on it stands inside a cover: see `_covered`.  3 has
`finishes_jobs`, without which an earlier release would stop the jobs that it takes over."""
ENDED_RUNS = "ended-runs"
"""The folder beside that of the runs, to which a run moves at its end."""
HANDOVER_S = 15.0
SILENT_S = 120.0
"""A reconciler of another host counts as dead when it has not touched its lock for so long."""
_PID_BYTES = 20
"""Earlier releases read so much of the lock.  The holder's pid, host and boot follow."""


_NOT_RECORDED = Unchecked(
    "its reconciler has recorded no last look at the providers, which earlier releases do not; "
    "`gc FILE` looks for machines",
    is_doubtful=False,
)


class Record(Struct, frozen=True):
    """`run.json`: what `ps`, `down` and `gc` need when neither reconciler nor shape file exists."""

    version: int
    name: str
    run_id: int
    file: str
    """The one that was used last.  Empty if a Python program has made the shape."""
    first_file: str
    """The one of the start."""
    background: bool
    unattended: float
    started_at: datetime
    places: tuple[str, ...]
    """Where its machines are.  Runs of one number that share none of these are different runs."""
    files: dict[str, Any]
    """The content of these two files when they were used, by path."""
    providers: dict[str, Any]
    """The settings of the providers that have its machines."""
    environment: dict[str, str] = {}
    """The variables that choose the Docker engine."""
    drain_seconds: float = 120.0
    left: tuple[str, ...] = ()
    error: str | None = None
    """Why the last try to end the run has failed."""
    directory: str = ""
    """The current directory of the start."""
    owner: str = ""
    """The file whose project has the run.  Empty in records of version 0.2.0: `first_file`."""
    typed: str = ""
    """`owner` as it was given, perhaps through a link that later leads to a newer version."""
    inode: int = 0
    """That of the owner's directory."""
    program: str = ""
    """Set if a Python program keeps the run: its store, or else its directory."""
    keep: bool = False
    """The run goes on when its jobs have ended."""
    is_command: bool = False
    """`run` has made its file, so it is no project's run."""
    keeps_trying: bool = False
    """The reconciler that has written `left` goes on until those machines are gone."""
    is_detached: bool = False
    """With `keeps_trying`: a later `down` replaces that reconciler."""
    machines_last: float | None = None
    """The seconds after which its machines destroy themselves without a reconciler."""
    unchecked: tuple[Unchecked, ...] = (_NOT_RECORDED,)
    """What its drain could not look at."""
    kept_outputs: tuple[str, ...] = ()
    """See `DownReport`."""
    outputs_last: float | None = None
    """The seconds after `unattended` at which the first pod ends with its outputs."""
    finishes_jobs: bool = False
    """`unattended = "finish"`.  The field `unattended` is then the time of all but the jobs."""
    commands: tuple[str, ...] = ()
    """See `RunInfo`.  They stay when the run's end removes `files`."""

    @property
    def leaves_nodes(self) -> bool:
        """Whether nodes may run on after the end of its reconciler."""
        return bool(self.unattended) or self.finishes_jobs


def _covered(record: Record) -> dict[str, object]:
    """Version 0.2.0 would set a newer store aside and destroy machines with unfetched outputs, and
    its `up` overwrites a record of a higher version.  So it is shown a background run of another
    name and without a file, which its `up`, `down` and `gc` all leave alone."""
    cover = Record(
        1,
        f"{record.name or record.run_id} (needs upgrade)",
        record.run_id,
        file="a newer release of cluster-reconciler",
        first_file=record.first_file,
        background=True,
        unattended=record.unattended,
        started_at=record.started_at,
        places=record.places,
        files={},
        providers={},
    )
    return {**msgspec.to_builtins(cover), "record": msgspec.to_builtins(record)}


class Origin(Struct, frozen=True):
    """Whose run it is.  This much is also read from a record of a newer format."""

    name: str = ""
    file: str = ""
    first_file: str = ""
    directory: str = ""
    owner: str = ""
    typed: str = ""
    inode: int = 0
    is_command: bool = False

    @property
    def own_file(self) -> str:
        """The file of the project that has the run.  Empty if a Python program made the shape."""
        return self.owner or self.first_file or self.file

    @property
    def is_displaced(self) -> bool:
        """Whether a project with another name has taken the path of this run's project."""
        file = Path(self.own_file)
        is_new = bool(self.inode) and inode_of(file.parent) not in {0, self.inode}
        return is_new and declared_name(file) != self.name

    @property
    def files(self) -> set[Path]:
        """Those that stand for this run.  There is none if a Python program has made the shape."""
        if self.is_displaced:
            return set()
        linked = self.typed and full_name(self.typed)
        return {Path(file) for file in (self.own_file, self.file, linked) if file}

    @property
    def directories(self) -> set[Path]:
        """Those of its files, and their projects.  The one where it was started counts only if
        the run is part of no project."""
        parents = {file.parent for file in self.files}
        projects = {*filter(None, map(project_of, parents))}
        counts = self.directory and not projects and not self.is_displaced
        return parents | projects | ({Path(self.directory)} if counts else set())


class _StatusHead(Struct):
    run: Origin


class _Versioned(Struct):
    version: int


class _Holder(Struct, frozen=True):
    """What the lock file says.  Earlier releases name no host."""

    pid: int
    host: str = ""
    boot: str = ""

    @classmethod
    def of(cls, descriptor: int) -> "_Holder":
        data = os.pread(descriptor, 512, 0)
        pid = data[:_PID_BYTES].strip()
        words = data[_PID_BYTES:].decode(errors="replace").split("\n")
        # An earlier release overwrites only the first pid.
        place = words[1:3] if words[0].encode() == pid else []
        return cls(int(pid) if pid.isdigit() else 0, *place)

    def encoded(self) -> bytes:
        first = f"{self.pid:<{_PID_BYTES - 1}}\n"
        return f"{first}{self.pid}\n{self.host}\n{self.boot}\n".encode(errors="replace")

    def may_be_unseen(self, descriptor: int) -> bool:
        """Whether it lives although the lock is free: on some shared file systems, a lock holds
        only for the host that has taken it."""
        # The boot tells another host from a container of this one, or this one under a new name.
        if self.host in {"", socket.gethostname()} or self.boot == boot_id():
            return False
        return abs(time.time() - os.fstat(descriptor).st_mtime) < SILENT_S


T = TypeVar("T")


class RunFolder:
    """The folder need not exist."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.store = path / "store.json"
        self.log = path / "reconciler.log"
        self.lock = path / "lock"
        self._held: int | None = None

    def record(self) -> Record | None:
        """None if it is missing or damaged, or if a newer version wrote it."""
        found = self._read("run.json", Record)
        return found if found and found.version <= VERSION else None

    def origin(self) -> Origin:
        """From the last status if the record is damaged.  Empty if nothing tells."""
        if (origin := self._read("run.json", Origin)) and (origin.own_file or origin.directory):
            return origin
        status = self._read("status.json", _StatusHead)
        return status.run if status else Origin()

    def why_too_new(self) -> str | None:
        """A message if a newer release has stored this run.  Then nothing may change it."""
        from cluster_reconciler.actors.store import file as store  # noqa: PLC0415  # slow

        for name, known in ("run.json", VERSION), (self.store.name, store.VERSION):
            if (found := self._read(name, _Versioned)) and found.version > known:
                return store.too_new(self.path / name, found.version, known)
        return None

    def _read(self, name: str, kind: type[T]) -> T | None:
        try:
            found = json.loads((self.path / name).read_bytes())
            if isinstance(found, dict) and found.get("version") == 1:
                found = found.get("record", found)
            return msgspec.convert(found, kind)
        except (OSError, ValueError, RecursionError, msgspec.DecodeError):
            return None

    def _status_in(self, name: str) -> RunStatus | None:
        with suppress(OSError, ValueError, msgspec.DecodeError):
            return msgspec.json.decode((self.path / name).read_bytes(), type=RunStatus)
        return None

    def _touch(self, name: str) -> None:
        with suppress(OSError):
            (self.path / name).touch(0o600)

    def _unlink(self, name: str) -> None:
        with suppress(OSError):
            (self.path / name).unlink()

    def pid(self) -> int | None:
        """The reconciler's.  None: none runs.  0: one runs, and has not written its pid.  Ask
        `other_host` before you signal it."""
        return holder.pid if (holder := self._holder()) else None

    def host(self) -> str | None:
        """Where the reconciler runs.  None: none does, or it has not said so."""
        return (holder.host or None) if (holder := self._holder()) else None

    def other_host(self) -> str | None:
        """`host`, unless it is this one.  Login nodes share their home folders."""
        return host if (host := self.host()) != socket.gethostname() else None

    def _holder(self) -> _Holder | None:
        with suppress(OSError), self.lock.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return _Holder.of(file.fileno())
            if (holder := _Holder.of(file.fileno())).may_be_unseen(file.fileno()):
                return holder
        return None

    def is_ending(self) -> bool:
        """Whether `down` was asked for."""
        return os.path.exists(self.path / "down")

    def mark_ending(self) -> None:
        """Make `down` outlast a kill.  Without room for the mark, the request alone must do."""
        self._touch("down")

    def is_hurried(self) -> bool:
        """Whether a new start waits for the end, which then waits for no silent host."""
        return os.path.exists(self.path / "hurry")

    @contextmanager
    def hurried(self) -> Iterator[None]:
        """For the time of such a wait."""
        self._touch("hurry")
        try:
            yield
        finally:
            self._unlink("hurry")

    def mark_handed_over(self) -> None:
        """The reconciler ends for a `down` that starts the next one."""
        self._touch("handed-over")

    def is_handed_over(self) -> bool:
        """Whether that was so lately that others leave the start to that `down`."""
        with suppress(OSError):
            return 0 <= time.time() - (self.path / "handed-over").stat().st_mtime < HANDOVER_S
        return False

    def is_untold(self) -> bool:
        """Whether the command that was to report the results has not got that far."""
        return os.path.exists(self.path / "untold")

    def mark_untold(self) -> None:
        """The mark moves to the archive with the results, and stays until `mark_told`."""
        self._touch("untold")

    def mark_told(self) -> None:
        """From now on, a start runs all jobs anew."""
        self._unlink("untold")

    def is_continuation(self) -> bool:
        """Whether `up --failed` has begun this run with the results of another."""
        return os.path.exists(self.path / "continuation")

    def mark_continuation(self) -> None:
        """The mark moves to the archive."""
        self._touch("continuation")

    def info(self) -> RunInfo:
        """What can be told without the reconciler's answer."""
        run = self._stored_info()
        if self.path.parent.name != ENDED_RUNS:
            return run
        key = run.id.rpartition(".")[2]
        return replace(run, id=key, state="ended", pid=None, unattended_left=None, left=0)

    def _stored_info(self) -> RunInfo:
        record, pid, key = self.record(), self.pid(), self.path.name
        is_newer = pid is None and self.why_too_new() is not None
        if record is None or is_newer:
            state: RunState = "damaged" if pid is None else "starting"
            origin, number = self.origin(), key.rpartition("-")[0]
            return RunInfo(
                origin.name or number,
                key,
                str(self.path),
                "needs upgrade" if is_newer else state,
                pid,
                int(number) if number.isdecimal() else None,
                origin.file,
            )
        left, alone = None, 0.0
        with suppress(OSError):
            alone = max(0.0, time.time() - self.lock.stat().st_mtime)
            left = max(0.0, record.unattended - alone) if pid is None else None
        spend = stored_spend(self.store, record.machines_last, alone) if pid is None else None
        if left and spend and spend.ends_in is not None and len(record.providers) == 1:
            left = min(left, spend.ends_in)  # All nodes end with their rented machines.
        state = "unattended" if pid is None else "stopping" if self.is_ending() else "starting"
        return RunInfo(
            record.name or str(record.run_id),
            key,
            str(self.path),
            state,
            pid,
            record.run_id,
            record.file,
            record.background,
            record.started_at,
            record.unattended,
            left,
            spend=spend,
            left=len(record.left),
            other_host=self.other_host(),
            finishes_jobs=record.finishes_jobs,
            commands=record.commands,
        )

    def stored_spend(self) -> SpendView | None:
        """As the store has it now, with or without a reconciler."""
        return self.info().spend or stored_spend(self.store, None, 0.0)

    def results(self, *, finds_outputs: bool = True) -> RunStatus | None:
        """The last status of a run with jobs or outputs, from the moment when its end begins.
        `finds_outputs`: look for those that a later run has moved, which is slow."""
        if (found := self._status_in("results.json")) is None:
            return None
        run = self.info()
        if run.state == "ended" and finds_outputs:
            found = with_moves(found)
        run = replace(run, wanted=found.run.wanted, spend=run.spend or found.run.spend)
        return replace(found, run=with_counts(run, found.nodes))

    def queued_nodes(self) -> list[NodeView]:
        """Those that had a machine in a scheduler's queue, by the status that was stored last."""
        nodes = last.nodes if (last := self._status_in("status.json")) else ()
        return [node for node in nodes if node.machine and node.wait_kind == WaitKind.QUEUE]

    def last_status(self) -> RunStatus:
        """The status as it was stored last.  No node counts as running, because nobody knows."""
        if results := self.results():
            return results
        if (last := self._status_in("status.json")) is None:
            return RunStatus(self.info(), datetime.now(UTC))
        info = self.info()
        unseen = "stopped" if info.state == "ended" else "unknown"
        nodes = tuple(
            node if node.state == "stopped" or node.result else node.at_rest(unseen)
            for node in last.nodes
        )
        if any(node.is_job for node in nodes) and self.pid() is None:
            from cluster_reconciler.actors.control.run_dir.results import (  # noqa: PLC0415  # slow
                with_stored_results,
            )

            nodes = with_stored_results(nodes, self.store)
        is_finished = last.finished and all(node.result for node in nodes if node.is_job)
        run = with_counts(replace(info, wanted=last.run.wanted), nodes)
        return RunStatus(
            run,
            datetime.now(UTC),
            last.generation,
            finished=is_finished,
            failure=last.failure,
            groups=tuple(replace(group, running=0) for group in last.groups),
            nodes=nodes,
            differences=last.differences,
            results_wait=last.results_wait,
            is_warm=last.is_warm and all(node.result for node in nodes if node.is_job),
        )

    # -- for the reconciler -----------------------------------------------------------------------

    def acquire(self, *, create: bool = True) -> bool:
        """Take the lock.  False: another process has it.  Raises OSError."""
        for _ in range(25):  # `pid` holds it for a moment.
            for folder in (self.path.parent.parent, self.path.parent, self.path) if create else ():
                folder.mkdir(0o700, parents=True, exist_ok=True)
            descriptor = os.open(self.lock, os.O_RDWR | os.O_CREAT, 0o600)
            try:
                with suppress(BlockingIOError, FileNotFoundError):
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    if os.path.samestat(before := os.fstat(descriptor), self.lock.stat()):
                        if _Holder.of(descriptor).may_be_unseen(descriptor):
                            return False
                        self.path.chmod(0o700)
                        with suppress(OSError):
                            holder = _Holder(os.getpid(), socket.gethostname(), boot_id())
                            os.write(descriptor, holder.encoded())
                            # A start that fails gives the nodes no more time.
                            os.utime(descriptor, (before.st_atime, before.st_mtime))
                        self._held = os.dup(descriptor)
                        return True
            finally:
                os.close(descriptor)
            time.sleep(0.02)
        return False

    @property
    def is_held(self) -> bool:
        """Whether this object has the lock."""
        return self._held is not None

    def beat(self) -> None:
        """Note that the nodes are attended now."""
        with suppress(OSError):
            os.utime(self.lock)

    def write(self, name: str, data: bytes, *, durable: bool = False) -> None:
        """Replace a file atomically.  Raises OSError."""
        with open(new := self.path / f".{name}", "wb", opener=private) as file:
            file.write(data)
            if durable:
                file.flush()
                os.fsync(file.fileno())
        new.replace(self.path / name)

    def write_record(self, record: Record) -> None:
        """Raises OSError."""
        content = msgspec.to_builtins(record) if record.version == 1 else _covered(record)
        self.write("run.json", json.dumps(content).encode(), durable=True)

    def write_results(self, results: RunStatus) -> None:
        """They outlast a power cut when this returns.  Raises OSError."""
        self.write("results.json", msgspec.json.encode(results), durable=True)
        sync_folder(self.path, is_optional=True)

    def forget_results(self) -> None:
        """The run goes on, or begins anew."""
        self._unlink("results.json")

    def remove(self) -> None:
        """Others see the whole folder or none."""
        with suppress(OSError):
            self.path.rename(self.path.with_name(f".gone-{os.urandom(6).hex()}"))
        for folder in [*self.path.parent.glob(".gone-*")]:
            shutil.rmtree(folder, ignore_errors=True)

    def release(self) -> None:
        """May be called again."""
        if self._held is not None:
            with suppress(OSError):  # Other hosts need not wait for `SILENT_S`.
                before = os.fstat(self._held)
                os.ftruncate(self._held, _PID_BYTES)
                os.utime(self._held, (before.st_atime, before.st_mtime))
            os.close(self._held)
            self._held = None


def private(path: str, flags: int) -> int:
    """An opener for files that only the user can read."""
    return os.open(path, flags, 0o600)


def runs_dir() -> Path:
    """Raises ProviderError if the user has no state directory."""
    return default_state_dir() / "runs"


def commands_dir() -> Path:
    """Where `run` writes its shape files.  Raises ProviderError."""
    return default_state_dir() / "commands"


def is_command(file: str) -> bool:
    """Whether `run` has written this shape file.  Raises ProviderError."""
    return Path(full_name(file)).is_relative_to(os.path.realpath(commands_dir()))


def run_folders() -> list[RunFolder]:
    """Of all runs of this user."""
    try:
        found = [RunFolder(path) for path in sorted(runs_dir().glob("[!.]*"))]
    except (OSError, ProviderError):
        return []
    return [
        folder
        for folder in found
        if any(map(os.path.exists, (folder.path / "run.json", folder.store)))
        or folder.pid() is not None
    ]


def folders_with_id(run_id: int) -> list[RunFolder]:
    """Runs at different providers may have the same id."""
    return [folder for folder in run_folders() if folder.path.name.startswith(f"{run_id}-")]
