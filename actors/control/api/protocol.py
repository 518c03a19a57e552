"""What goes over a run's socket, as lines of JSON: a `Hello`, one request, one answer.

The server speaks first.  So a client that gives up on a paused reconciler has sent nothing that
could be carried out later.  The answer to `Open` carries a descriptor.
"""

import os
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.control.api.host_reports import HostList
from cluster_reconciler.actors.control.api.reports import Quote, RunPlan, RunStatus
from cluster_reconciler.executors import inside
from cluster_reconciler.executors.fleet import Cordon
from cluster_reconciler.executors.redaction import handed_over

VERSION = 1
"""Goes up only for a change that the other side would misread.  New fields need none."""
NOT_UNDERSTOOD = "the reconciler does not understand the request"
"""How every release begins its answer to a request of a later one."""


class Hello(Struct, frozen=True):
    """The server's first line."""

    version: int


class _Message(Struct, frozen=True, tag_field="type", tag=str.lower):
    pass


class Status(_Message, frozen=True):
    """`details`: also ask the providers."""

    details: bool = True


class Plan(_Message, frozen=True):
    """Compare the file at this absolute path with the run."""

    file: str


class Apply(_Message, frozen=True):
    """With the token of a plan, it is refused if that plan is out of date."""

    file: str
    token: str | None = None
    keep: bool = False
    """From now on the run goes on when its jobs have ended."""


class Scale(_Message, frozen=True):
    """Set the counts of groups."""

    counts: dict[str, int]


class Price(_Message, frozen=True):
    """What `Scale` would cost.  The answer is a `Quote`, or `Done` if there is nothing to say."""

    counts: dict[str, int]


class Restart(_Message, frozen=True):
    """Replace these nodes or groups, a few at a time."""

    names: tuple[str, ...]


class Rerun(_Message, frozen=True):
    """Run the failed jobs among these nodes or groups again.  No names: all of them.

    It is no field of `Restart`, which an older reconciler would carry out for all the nodes.
    """

    names: tuple[str, ...] = ()


class Again(_Message, frozen=True):
    """Use this file and the edited code, and run the jobs of a run that `is_warm` again."""

    file: str
    only_failed: bool
    variables: str
    """A digest of those that the file refers to, as the caller has them."""


class Stop(_Message, frozen=True):
    """Take these nodes or groups out."""

    names: tuple[str, ...]


class Start(_Message, frozen=True):
    """Undo `Stop`."""

    names: tuple[str, ...]


class Down(_Message, frozen=True):
    """Begin to end the run."""

    abandon_outputs: bool = False
    replaces: bool = False
    """A reconciler whose drain is stuck may end without an answer.  The caller starts the next."""
    only_idle: bool = False
    """It is refused unless the run `is_warm`."""


class Resolve(_Message, frozen=True):
    """Which nodes does the name of this node or group stand for?  The answer is `Members`."""

    name: str


class Open(_Message, frozen=True):
    """Begin an exec session.  `Done` comes with its own socket, which carries the streams."""

    node: str
    request: inside.Request | inside.Sync


class Hosts(_Message, frozen=True):
    """The answer is a `HostList`."""


class MarkHosts(_Message, frozen=True):
    """Set the mark of these hosts, or remove it.  `force`: their nodes leave at once."""

    hosts: tuple[str, ...]
    mark: Cordon | None
    force: bool = False


class HandOver(_Message, frozen=True):
    """On a controller: what the laptop has read for the references of the run's file."""

    secrets: handed_over.Secrets


class Members(_Message, frozen=True):
    """`idle`: the state of each further node, which is not meant to have a machine now."""

    nodes: tuple[str, ...]
    idle: dict[str, str] = {}


class Done(_Message, frozen=True):
    """The request is accepted.  `lines` are for the user."""

    lines: tuple[str, ...] = ()


class Failed(_Message, frozen=True):
    """`refused`: the fault is the request's, and nothing has changed."""

    error: str
    refused: bool = True


_Look = Status | Plan | Price | Resolve | Open | Hosts
_Change = Apply | Again | Scale | Restart | Rerun | Stop | Start
Request = _Look | _Change | Down | MarkHosts | HandOver
Answer = RunStatus | RunPlan | Quote | Members | HostList | Done | Failed


@contextmanager
def socket_path(folder: Path) -> Iterator[str]:
    """A name of the folder's socket that fits into an address, which has 104 bytes on macOS."""
    with ExitStack() as held:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        held.callback(os.close, descriptor)
        if len(os.fsencode(path := str(folder / "socket"))) < 100:
            yield path
        elif sys.platform == "linux":
            yield f"/proc/self/fd/{descriptor}/socket"
        else:  # A link in a private folder.  TMPDIR may be too long itself.
            short = held.enter_context(TemporaryDirectory(dir="/tmp"))
            os.symlink(folder.absolute(), f"{short}/run")
            yield f"{short}/run/socket"


def is_own(peer: socket.socket) -> bool:
    """Whether the other end is this user's.  Except on Linux, the folder's mode must do."""
    if not hasattr(socket, "SO_PEERCRED"):
        return True
    _, uid, _ = struct.unpack("iII", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return bool(uid == os.geteuid())


def send(peer: socket.socket, message: Struct, seconds: float) -> None:
    """Raises OSError."""
    peer.settimeout(seconds)
    peer.sendall(msgspec.json.encode(message) + b"\n")


def receive(peer: socket.socket, seconds: float, size_max: int = 2**31) -> bytearray:
    """One line.  Raises OSError, also TimeoutError."""
    line, deadline = bytearray(), monotonic() + seconds
    while not line.endswith(b"\n"):
        peer.settimeout(max(0.001, deadline - monotonic()))
        line += (part := peer.recv(65536))
        if not part or len(line) > size_max:
            raise ConnectionError("the line is cut off or too long")
    return line


def disconnect(peer: socket.socket) -> None:
    """Also wakes the thread that waits on it."""
    with suppress(OSError):
        peer.shutdown(socket.SHUT_RDWR)
