"""The protocol on a run's socket, as JSON lines: a `ServerHello`, one request, and one answer.

The server sends its `ServerHello` first.  A client that times out on a paused reconciler has
therefore sent no request that could be carried out later.  The answer to `Open` carries a file
descriptor.
"""

import os
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from time import monotonic
lazy from tempfile import TemporaryDirectory

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.runs.control.api.host_reports import HostList
from cluster_reconciler.actors.runs.control.api.reports import NodeView, Quote, RunPlan, RunStatus
from cluster_reconciler.actors.runs.control.api.short_status import ShortStatus
from cluster_reconciler.actors.runs.control.api.variables import Variables
from cluster_reconciler.executors import inside
from cluster_reconciler.executors.fleet import Cordon
from cluster_reconciler.executors.redaction import handed_over

REQUEST_MAX = 1024 * 1024
"""The most bytes in a request."""
VERSION = 1
"""The protocol version.  Raise it only if the other side would misread a change; new fields do not
need a new version.
"""
NOT_UNDERSTOOD = "the reconciler does not understand the request"
"""The prefix of the error message for an unknown request.  It is the same in every release."""


class ServerHello(Struct, frozen=True):
    """The reconciler's first message to a client, which announces its protocol version."""

    version: int


class _Message(Struct, frozen=True, tag_field="type", tag=str.lower):
    pass


class Status(_Message, frozen=True):
    """Asks for the run's status.  With `details`, the reconciler also queries the providers."""

    details: bool = True
    verdicts: bool = False
    """Whether to find out which results are stale, even without `details`."""
    short: bool = False
    """Whether the answer may be a `ShortStatus`.  An older reconciler always lists all nodes."""
    variables: Variables | None = None
    """The client's environment.  With `details`, the answer names services with other values."""


class Plan(_Message, frozen=True):
    """A request for a dry run of `apply`.  `file` is the shape file's absolute path."""

    file: str
    variables: Variables | None = None
    """The client's environment.  The plan names the file's variables that differ from it."""


class Apply(_Message, frozen=True):
    """Asks to change the run to match a shape file.

    `token`, if given, comes from the answer to an earlier `Plan` request.  This request is refused
    if that plan does not cover what would happen now.
    """

    file: str
    token: str | None = None
    keep: bool = False
    """Whether the run should from now on stay up after its jobs have ended."""
    variables: Variables | None = None
    """The client's environment.  The answer names the file's variables that differ from it."""


class PlanNoRestart(Plan, frozen=True):
    """A request for a dry run of `apply --no-restart`."""


class ApplyNoRestart(Apply, frozen=True):
    """Asks to apply a shape file, but to let started jobs finish with their old code and settings.

    This is not a flag on `Apply`, because an older reconciler would ignore it and restart them.
    """


class Scale(_Message, frozen=True):
    """Asks to set the number of nodes in these groups."""

    counts: dict[str, int]


class Remove(_Message, frozen=True):
    """Asks to take these nodes out of their services.

    This is not a field of `Scale`, because an older reconciler would ignore it and destroy the
    nodes with the highest indexes.
    """

    names: tuple[str, ...]
    counts: dict[str, int]
    """The counts that the client expects their groups to have afterwards."""


class Price(_Message, frozen=True):
    """Asks what scaling would cost.  The answer is a `Quote`, or `Done` if there is no cost to
    show.
    """

    counts: dict[str, int]


class Restart(_Message, frozen=True):
    """Asks to restart these nodes or groups, a few nodes at a time."""

    names: tuple[str, ...]


class Replace(_Message, frozen=True):
    """Asks to restart these services on new machines, a few nodes at a time.

    This is not a flag on `Restart`, because an older reconciler would ignore the flag.
    """

    names: tuple[str, ...]


class PriceReplace(_Message, frozen=True):
    """Asks what it would cost to restart the named services on new machines.

    The answer is a `Quote`, or `Done` if there is no cost to show.
    """

    names: tuple[str, ...]


class CheckInputs(_Message, frozen=True):
    """Asks which services use input files that have since changed.  The answer has the warnings."""


class Rerun(_Message, frozen=True):
    """Asks to rerun the failed jobs among the named nodes or groups.  If `names` is empty, all
    failed jobs are rerun.

    This is not a flag on `Restart`, because an older reconciler would ignore the flag and restart
    all the nodes.
    """

    names: tuple[str, ...] = ()


class Again(_Message, frozen=True):
    """A request to rerun the jobs of a finished run on the idle machines that it has kept.

    The jobs use the shape file and the source code as they are now.
    """

    file: str
    only_failed: bool
    variables: str
    """A hash of the environment variables that the shape file uses, as set in the user's shell.
    The reconciler uses it to notice that its own values differ.
    """
    afresh: tuple[str, ...] = ()
    """The jobs that run from scratch in spite of `only_failed`, such as those that are stale."""
    edited: tuple[str, ...] = ()
    """The jobs in `afresh` that the user has not selected with `--rerun`."""


class Stop(_Message, frozen=True):
    """Asks to stop these nodes or groups until a `Start` request."""

    names: tuple[str, ...]


class Cancel(_Message, frozen=True):
    """Asks to cancel the jobs with these names, groups or settings."""

    names: tuple[str, ...]


class Start(_Message, frozen=True):
    """Asks to start stopped nodes or groups again."""

    names: tuple[str, ...]


class AddRows(_Message, frozen=True):
    """Asks to add tasks to an open matrix.  The answer is `Names`, with each row's node."""

    group: str
    rows: tuple[dict[str, str], ...]


class CloseMatrix(_Message, frozen=True):
    """Says that an open matrix gets no more rows."""

    group: str


class CancelWaiting(_Message, frozen=True):
    """Asks to cancel each named job that has not begun.  The answer lists the cancelled jobs."""

    names: tuple[str, ...]


class Jobs(_Message, frozen=True):
    """A request for the status of the named jobs.  The answer is `JobViews`."""

    names: tuple[str, ...]


class JobViews(_Message, frozen=True):
    """The reply to a `Jobs` request, with the status of each requested job."""

    nodes: tuple[NodeView, ...]


class Names(_Message, frozen=True):
    """A reply that lists the names of the nodes that the request added or cancelled."""

    nodes: list[str]


class Down(_Message, frozen=True):
    """Asks the reconciler to begin ending the run."""

    abandon_outputs: bool = False
    replaces: bool = False
    """Whether the client will start a new reconciler if this one keeps failing to remove machines.
    The stuck reconciler may then exit without answering.
    """
    only_idle: bool = False
    """Whether to refuse the request unless the run's jobs have ended and its machines are idle."""


class PlanExit(_Message, frozen=True):
    """Asks the reconciler for the arguments with which to start its replacement.

    The answer is a `Successor`.  The request is refused unless a takeover with the current shape
    file would keep all nodes.
    """


class Successor(_Message, frozen=True):
    """The shape file and `up` options with which to start a replacement reconciler.

    This is the answer to `PlanExit`.
    """

    pid: int
    """The process that has answered."""
    file: str
    options: tuple[str, ...]


class Exit(_Message, frozen=True):
    """Asks the reconciler to exit without stopping its nodes, so that a new one can take over."""

    pid: int


class Resolve(_Message, frozen=True):
    """Asks which nodes a node or group name refers to.  The answer is `Members`."""

    name: str


class Open(_Message, frozen=True):
    """Asks for a connection into a node, to run a command, copy files or forward a port.

    The answer carries the socket of that connection.
    """

    node: str
    request: inside.Request | inside.Sync


class Hosts(_Message, frozen=True):
    """Asks for the run's hosts.  The answer is a `HostList`."""


class MarkHosts(_Message, frozen=True):
    """A request to take hosts out of use, or to put them back into use.

    `mark` is their new state: drained (move the nodes elsewhere), gone (the host is known to be
    off), or None (usable again).  With `force`, all nodes leave the hosts at once.
    """

    hosts: tuple[str, ...]
    mark: Cordon | None
    force: bool = False


class HandOver(_Message, frozen=True):
    """Passes secrets from the user's machine to a reconciler that runs on a controller host."""

    secrets: handed_over.Secrets


class Members(_Message, frozen=True):
    """The reconciler's reply when asked which nodes a node name or group name stands for.

    `nodes` lists those that should have a machine now.  `idle` maps each of the others to its
    state, such as "stopped".
    """

    nodes: tuple[str, ...]
    idle: dict[str, str] = {}


class Done(_Message, frozen=True):
    """The answer to an accepted request, with lines to show to the user."""

    lines: tuple[str, ...] = ()


class Failed(_Message, frozen=True):
    """The answer to a failed request.  `refused` means that it was invalid and changed nothing."""

    error: str
    refused: bool = True


_ReadRequest = (
    Status | Plan | PlanNoRestart | Price | PriceReplace | CheckInputs | Resolve | Open | Hosts
)
Order = Scale | Remove | Restart | Replace | Rerun | Stop | Cancel | Start
_Change = Apply | ApplyNoRestart | Again | Order
MatrixRequest = AddRows | CloseMatrix | CancelWaiting
ExitRequest = PlanExit | Exit
Request = _ReadRequest | Jobs | MatrixRequest | _Change | Down | MarkHosts | HandOver | ExitRequest
_Report = RunStatus | ShortStatus | RunPlan | Quote
Answer = _Report | Members | Names | JobViews | HostList | Successor | Done | Failed


@contextmanager
def socket_path(folder: Path) -> Iterator[str]:
    """Yield a path to the Unix socket in `folder` that is short enough to bind or connect to.

    Socket paths are limited to about 100 bytes.  A longer path is replaced by an alias, which is
    valid only inside the `with` block.
    """
    with ExitStack() as cleanup:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        cleanup.callback(os.close, descriptor)
        if len(os.fsencode(path := str(folder / "socket"))) < 100:
            yield path
        elif sys.platform == "linux":
            yield f"/proc/self/fd/{descriptor}/socket"
        else:
            # The path is too long for a Unix socket, so reach the folder through a short symlink.
            # Put the symlink under /tmp, because the path in TMPDIR might be too long as well.
            short = cleanup.enter_context(TemporaryDirectory(dir="/tmp"))
            os.symlink(folder.absolute(), f"{short}/run")
            yield f"{short}/run/socket"


def is_same_user(peer: socket.socket) -> bool:
    """Return whether the process at the other end of this Unix socket runs as the same user.

    On systems other than Linux, this always returns True.  There, only the permissions of the
    socket's directory keep other users out.
    """
    if not hasattr(socket, "SO_PEERCRED"):
        return True
    _, uid, _ = struct.unpack("iII", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return bool(uid == os.geteuid())


def send(peer: socket.socket, message: Struct, seconds: float) -> None:
    """Send the message as one JSON line within `seconds`.  Raises OSError."""
    peer.settimeout(seconds)
    peer.sendall(msgspec.json.encode(message) + b"\n")


def receive(peer: socket.socket, seconds: float, size_max: int = 2**31) -> bytearray:
    """Read one line within `seconds`.  Raises OSError, including TimeoutError."""
    line = bytearray()
    deadline = monotonic() + seconds
    while not line.endswith(b"\n"):
        peer.settimeout(max(0.001, deadline - monotonic()))
        part = peer.recv(65536)
        line += part
        if not part or len(line) > size_max:
            raise ConnectionError(
                "communication with the reconciler failed: a message on its control socket is "
                "cut off or too long"
            )
    return line


def disconnect(peer: socket.socket) -> None:
    """Shut the socket down, which also wakes any thread that is blocked on it."""
    with suppress(OSError):
        peer.shutdown(socket.SHUT_RDWR)
