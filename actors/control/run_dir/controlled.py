"""This machine's records of the runs that it has started on a controller.

Locks do not span machines, so these records keep a second reconciler from starting.  One is written
before the start, and is open until its run has ended and the outputs are home.  A closed one only
leads `logs` and `status` to that host, for as long as ended runs are kept.
"""

import fcntl
import json
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from zlib import adler32, crc32

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.executors.providers.state_dir import default_state_dir

CLOSED_S = 7 * 24 * 3600
OF_THE_LAPTOP: set[int] = set()
"""On a controller: the ids of the runs that the caller's own machine keeps."""
MIRROR_LOCKS = ExitStack()
"""On a controller: they keep the project as it is until the reconciler has read it."""


class Controlled(Struct, frozen=True):
    """A shape file or a `run`, and what its later subcommands need without reading it."""

    host: str
    python: str = ""
    file: str = ""
    """Empty for `run`."""
    directory: str = ""
    names: tuple[str, ...] = ()
    """The latest first.  A file starts another run when its name is changed."""
    run_ids: tuple[int, ...] = ()
    """As this machine computes them.  They are the host's too if the file has `owner`."""
    outputs: tuple[str, ...] = ()
    variables: tuple[str, ...] = ()
    secret_files: dict[str, str] = {}
    """Each with the path that is written in the shape file, unless that is relative."""
    extras: tuple[str, ...] = ("dashboard", "metrics")
    plug_ins: tuple[str, ...] = ()
    clouds: tuple[str, ...] = ()
    applied: tuple[str, ...] = ()
    """The shape files that the user has named.  The host cannot have another one read."""
    host_id: str = ""
    """Of the host's state directory, since a name may come to lead elsewhere."""
    is_open: bool = False
    saved_at: float = 0.0
    """When it was opened or closed."""

    @property
    def path(self) -> Path:
        """Where it is stored."""
        text = ascii(self.file or (self.names, self.directory)).encode()
        return default_state_dir() / "controllers" / f"{crc32(text):08x}{adler32(text):08x}.json"

    @property
    def name(self) -> str:
        """For `--run`."""
        return self.names[0] if self.names else ""

    def is_called(self, name: str) -> bool:
        """Also by the id that `ps --all` shows for one of its ended runs."""
        return name in self.names or name.rpartition("@")[0] in filter(None, self.names)

    def is_of(self, file: str) -> bool:
        """Also where `apply` has handed the run to a project that was moved."""
        return file == self.file or (file in self.applied and not os.path.exists(self.file))

    def save(self) -> None:
        """It outlasts a power cut when this returns.  Raises OSError."""
        from cluster_reconciler.executors.synced import sync_folder, write_synced  # noqa: PLC0415

        self.path.parent.mkdir(0o700, parents=True, exist_ok=True)
        text = json.dumps(msgspec.to_builtins(self))
        new = self.path.with_suffix(f".{os.getpid()}")
        write_synced(new, os.O_CREAT | os.O_TRUNC, text.encode())
        new.replace(self.path)
        sync_folder(self.path.parent, is_optional=True)

    @contextmanager
    def starting(self, host_id: str) -> Iterator[None]:
        """Opens the record, which nothing closes during the block.  Raises OSError, and
        RequestRefused if a start elsewhere has come first."""
        with locked(self.path.with_suffix(".lock"), fcntl.LOCK_SH):
            with locked(self.path.with_name("lock"), fcntl.LOCK_EX):
                name = "" if self.name in map(str, self.run_ids) else self.name
                if why := why_not_at(self.host, self.file, name):
                    raise RequestRefused(why)
                replace(self, host_id=host_id, is_open=True, saved_at=time.time()).save()
            yield

    def close_if(self, is_over: Callable[["Controlled"], bool]) -> None:
        """No start overlaps the question, which is asked of the record as it is stored now."""
        lock = locked(self.path.with_suffix(".lock"), fcntl.LOCK_EX | fcntl.LOCK_NB)
        with suppress(OSError), lock:
            for now in controlled_runs():
                if now.is_open and (now.path, now.host) == (self.path, self.host) and is_over(now):
                    replace(now, is_open=False, saved_at=time.time()).save()


@contextmanager
def locked(path: Path, mode: int) -> Iterator[None]:
    """With this mode of `flock`.  Raises OSError."""
    path.parent.mkdir(0o700, parents=True, exist_ok=True)
    with open(path, "a+b") as file:
        fcntl.flock(file, mode)
        yield


def controlled_runs() -> list[Controlled]:
    """The latest first."""
    found = []
    with suppress(Exception):  # There is no state directory, and so there are no records.
        for path in (default_state_dir() / "controllers").glob("*.json"):
            with suppress(OSError, ValueError):
                run = msgspec.convert(json.loads(path.read_bytes()), Controlled)
                if run.is_open or time.time() < run.saved_at + CLOSED_S:
                    found.append(run)
                else:
                    path.unlink()
    return sorted(found, key=lambda run: -run.saved_at)


def is_kept_elsewhere(run_id: int) -> bool:
    """Whether the other machine of the two may have a run of this id."""
    return run_id in OF_THE_LAPTOP or any(
        run_id in r.run_ids for r in controlled_runs() if r.is_open
    )


def why_not_at(host: str, file: str, name: str) -> str | None:
    """Why this file, by its `full_name`, must not start at this host, or without one here."""
    from shlex import quote  # noqa: PLC0415

    for run in controlled_runs():
        if run.is_open and run.host != host and (name in run.names or (file and file == run.file)):
            return (
                f"run {run.name} was started on the controller {run.host}, and a run cannot move; "
                f"end it with `down -r {quote(run.name)}`, which brings its outputs home, or if "
                f"that host is gone for good, forget it with `gc --forget {quote(run.host)}`"
            )
    return None
