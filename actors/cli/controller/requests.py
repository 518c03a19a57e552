"""The first message of each stream, and the answers.  Paths are the laptop's, and absolute."""

import json
from typing import Any, TypeVar

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.cli.controller.link import Link, Stream
from cluster_reconciler.actors.control import errors

T = TypeVar("T")
MARK = "cluster-reconciler-controller:"
"""Begins the host's first line.  What comes before it is from a login script."""
EXIT, INTERRUPT, READER_GONE = 0, b"\x03", b"\x04"
"""For a `Verb`, the host sends pairs: 1 or 2 with text for that stream, or `EXIT` with the code.
The laptop sends lines that answer a question, `INTERRUPT` or `READER_GONE`."""


class _Request(Struct, frozen=True, tag=True):
    pass


class Begin(_Request, frozen=True):
    """The first of a connection.  It has no answer."""

    host: str
    directory: str
    project: str
    """The file that makes the directory part of a project, if there is one."""


class Secrets(_Request, frozen=True):
    """It has no answer."""

    variables: dict[str, str]
    files: dict[str, bytes]
    written: dict[str, str]
    """For those of the files whose path in the shape file is not relative: that path."""
    keys: dict[str, str]
    """The variables in which a cloud's library looks for its key."""


class Hold(_Request, frozen=True):
    """Lock these parts of the mirror.  Each answer names one that is waited for, the last none."""

    paths: list[str]


class Mirror(_Request, frozen=True):
    """A tree follows, whose top has the last name of this path."""

    path: str
    is_data: bool


class Verb(_Request, frozen=True):
    """Run a command line."""

    words: list[str]
    options: dict[str, Any] = {}
    """They replace those of the words."""
    paths: dict[str, str | list[str]] = {}
    """So do these, as paths in the mirror."""
    command: dict[str, Any] | None = None
    """The shape of `run`."""
    terminals: list[bool] = []
    """For each standard stream, whether it is one.  `forward` sets this and the rest."""
    environment: dict[str, str] = {}
    encoding: str = ""
    local_runs: list[int] = []
    """The ids of the laptop's own runs, whose machines `gc` must leave alone."""


class Runs(_Request, frozen=True):
    """The answer is a list of `RunInfo`."""

    ended: bool = False


class Look(_Request, frozen=True):
    """The answer is a `Found`.  Without `names`, only a run that is surely of `file` counts."""

    file: str
    names: tuple[str, ...]
    outputs: tuple[str, ...]


class Send(_Request, frozen=True):
    """The files of a `Result` follow."""

    folder: str


class Ask(_Request, frozen=True):
    """A request of the control protocol.  Without one, the answer is a `Chosen`."""

    run: str | None
    request: bytes = b""


class Serve(_Request, frozen=True):
    """Start the dashboard.  The answer is its address."""

    run: str | None


class Visit(_Request, frozen=True):
    """A connection to that dashboard follows."""


Request = Begin | Secrets | Hold | Mirror | Verb | Runs | Look | Send | Ask | Serve | Visit


class Result(Struct, frozen=True):
    """A folder of outputs on the host."""

    folder: str
    key: str
    origin: dict[str, Any] | None


class Found(Struct, frozen=True):
    """`is_up` was read first, so without a run there will be no more results."""

    is_up: bool
    results: list[Result]
    worked_ago: float
    """Seconds since the end of the last run in which a job has succeeded."""


class Chosen(Struct, frozen=True):
    """The run that a command means."""

    name: str
    file: str
    has_ended: bool


class Reply(Struct, frozen=True):
    """A value, or the text and the class of a ControlError."""

    value: Any = None
    error: str = ""
    kind: str = ""


def send(stream: Stream, message: object) -> None:
    """With `json`, which also carries names that are not UTF-8.  Raises Broken."""
    stream.write(json.dumps(msgspec.to_builtins(message)).encode())


def begin(link: Link, request: Request) -> Stream:
    """Raises Broken."""
    send(stream := link.open(), request)
    return stream


def reply_in(stream: Stream, kind: type[T]) -> T:
    """A value of this type.  Raises ControlError and Broken."""
    reply = msgspec.convert(json.loads(stream.read()), Reply)
    if reply.error:
        known = errors.NotUp, errors.RequestRefused, errors.NoAnswer, errors.NodeError
        raise {one.__name__: one for one in known}.get(reply.kind, errors.ControlError)(reply.error)
    return msgspec.convert(reply.value, kind)


def ask(link: Link, request: Request, kind: type[T]) -> T:
    """See `reply_in`."""
    with begin(link, request) as stream:
        return reply_in(stream, kind)
