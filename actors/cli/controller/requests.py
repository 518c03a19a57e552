"""The requests that a laptop sends to its controller, and the replies.

Each stream starts with one request.  All paths are absolute paths on the laptop.
"""

import json
from typing import Any, TypeVar

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.cli.controller.link import Link, Stream
from cluster_reconciler.actors.control import errors

T = TypeVar("T")
MARK = "cluster-reconciler-controller:"
"""The prefix of the first line that this program prints on a controller host.  It separates the
program's output from anything that login scripts print.
"""
EXIT, INTERRUPT, READER_GONE = 0, b"\x03", b"\x04"
"""The codes exchanged while a subcommand runs on the controller for the user's machine.

The controller sends `EXIT` with the exit code.  Before that, it sends 1 with text for stdout, or 2
with text for stderr.  The user's machine sends `INTERRUPT` for Ctrl-C, and `READER_GONE` when
nobody reads the output any more.  It also sends answers to prompts.
"""


class _Request(Struct, frozen=True, tag=True):
    pass


class Begin(_Request, frozen=True):
    """The first request to a controller, which gives the user's working directory and gets no
    reply.
    """

    host: str
    directory: str
    project: str
    """The path of the shape file for the user's working directory, or empty if there is none."""


class Secrets(_Request, frozen=True):
    """Passes the run's secrets to the controller.  It gets no reply."""

    variables: dict[str, str]
    files: dict[str, bytes]
    written: dict[str, str]
    """How the shape file spells each secret file's path, such as `{"/users/me/key": "~/key"}`.

    The controller needs the spelling because its `~` may be another folder.  The value is empty for
    a relative path.
    """
    keys: dict[str, str]
    """The environment variables that hold the API keys of cloud providers."""


class Hold(_Request, frozen=True):
    """Asks the controller host to lock its copies of these project paths, so that two commands do
    not change them at the same time.

    There may be several replies.  Each names a path whose lock another command still holds.  The
    last reply is an empty string, which means that all locks are acquired.
    """

    paths: list[str]


class Mirror(_Request, frozen=True):
    """Announces the upload of the file or folder at `path`, which follows on the same stream."""

    path: str
    is_data: bool


class Verb(_Request, frozen=True):
    """Asks the controller to run a subcommand."""

    words: list[str]
    options: dict[str, Any] = {}
    """Values for the subcommand's options, by name.  They override the command line in `words`."""
    paths: dict[str, str | list[str]] = {}
    """Option values that are paths on the user's machine, by option name.  The controller replaces
    each with the path of its uploaded copy.
    """
    command: dict[str, Any] | None = None
    """The shape that the `run` subcommand has built, or None for other subcommands."""
    terminals: list[bool] = []
    """Whether each of the user's stdin, stdout and stderr is a terminal.

    `relay.forward` fills this in when it sends the request, along with `environment`, `encoding`
    and `local_runs`.
    """
    environment: dict[str, str] = {}
    encoding: str = ""
    local_runs: list[int] = []
    """The ids of the runs that are managed on the user's own computer.  `gc` on the controller must
    not remove their machines.
    """


class Runs(_Request, frozen=True):
    """Asks for the controller's runs.  The reply is a list of `RunInfo`."""

    ended: bool = False


class Look(_Request, frozen=True):
    """Asks the controller host whether a run is active, and which output folders exist.

    The run is identified by its shape file, `file`, or by any of `names`.  A run whose record
    cannot be read yet might have any name, so it matches whenever `names` is given.  The reply is a
    `Found`.
    """

    file: str
    names: tuple[str, ...]
    outputs: tuple[str, ...]


class Send(_Request, frozen=True):
    """Asks the controller to send one folder of job outputs to the user's machine."""

    folder: str


class SendRecords(_Request, frozen=True):
    """Asks the controller for the files in `home/.results/` that are longer than in `sizes`."""

    home: str
    sizes: dict[str, int]


class Ask(_Request, frozen=True):
    """Passes an encoded control-protocol request to a run's reconciler.

    If `request` is empty, the reply is a `Chosen` that identifies the run.
    """

    run: str | None
    request: bytes = b""


class Serve(_Request, frozen=True):
    """Asks the controller to start the dashboard.  The reply is the dashboard's address."""

    run: str | None


class Visit(_Request, frozen=True):
    """Asks the controller to connect this stream to the dashboard's port."""


Request = (
    Begin | Secrets | Hold | Mirror | Verb | Runs | Look | Send | SendRecords | Ask | Serve | Visit
)


class Result(Struct, frozen=True):
    """A folder of job outputs that is available for download from the controller host."""

    folder: str
    key: str
    origin: dict[str, Any] | None


class Found(Struct, frozen=True):
    """The controller's report of whether a run is up, and of its output folders.

    The controller checks `is_up` before it lists the folders, so the list is complete for a run
    that has ended.
    """

    is_up: bool
    results: list[Result]
    worked_ago: float
    """How many seconds ago the controller's latest run with a successful job ended.  This helps to
    detect results that the user has not seen yet.
    """
    starts: tuple[str, ...] = ()
    """The ids of the starts of which the controller has job records in these output folders."""


class Chosen(Struct, frozen=True):
    """The run that the controller has selected for a subcommand."""

    name: str
    file: str
    has_ended: bool
    start: str = ""
    """The id of the start in the run's records, if it has any."""


class Reply(Struct, frozen=True):
    """The reply to a request: either a value, or the message and class name of a ControlError."""

    value: Any = None
    error: str = ""
    kind: str = ""


def send(stream: Stream, message: object) -> None:
    """Send the message as JSON.  Raises Broken if the stream is closed.

    The `json` module is used because it can also encode file names that are not UTF-8.
    """
    stream.write(json.dumps(msgspec.to_builtins(message)).encode())


def begin(link: Link, request: Request) -> Stream:
    """Open a stream, send the request on it, and return the stream.  Raises Broken."""
    stream = link.open()
    send(stream, request)
    return stream


def reply_in(stream: Stream, kind: type[T]) -> T:
    """Read the next reply, and return its value as `kind`.

    Raises ControlError if the reply is an error, and Broken if the stream is closed.
    """
    reply = msgspec.convert(json.loads(stream.read()), Reply)
    if reply.error:
        known = errors.NotUp, errors.RequestRefused, errors.NoAnswer, errors.NodeError
        by_name = {error.__name__: error for error in known}
        raise by_name.get(reply.kind, errors.ControlError)(reply.error)
    return msgspec.convert(reply.value, kind)


def ask(link: Link, request: Request, kind: type[T]) -> T:
    """Send a request, and return the value of its reply.  Raises ControlError and Broken."""
    with begin(link, request) as stream:
        return reply_in(stream, kind)
