"""The requests that a laptop sends to its controller, and the replies.

Each stream starts with one request.  All paths are absolute paths on the laptop.
"""

import json
from typing import Any

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.interfaces.controller.link import ControllerLink, LinkStream
from cluster_reconciler.actors.runs.control import errors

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
    """The first message from the user's machine to a controller host.

    It tells the controller which directory the user is working in.  No reply is sent.
    """

    host: str
    directory: str
    project: str
    """The path of the shape file for the user's working directory, or empty if there is none."""


class Secrets(_Request, frozen=True):
    """A one-way message that passes a run's secrets to the remote host that manages the run."""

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
    """A request to lock the controller host's copies of `paths`, so that no other command changes
    them meanwhile.

    While the controller waits for a lock, it replies with the path that is busy.  Once it holds all
    the locks, it replies with an empty string.
    """

    paths: list[str]


class Mirror(_Request, frozen=True):
    """Tells the remote host that an upload of the file or folder `path` follows this message."""

    path: str
    is_data: bool


class Verb(_Request, frozen=True):
    """Asks the remote host that manages runs to execute a subcommand, such as `status`."""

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

    `relay.forward_subcommand` fills this in when it sends the request, along with `environment`,
    `encoding` and `local_runs`.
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
    """A request to the controller host to check whether a run is active, and which output folders
    exist.  The reply is a `RunOutputsReply`.

    A run matches if its shape file is `file`, or if its name is in `names`.  To be safe, a run
    whose name cannot be read yet matches every name.
    """

    file: str
    names: tuple[str, ...]
    outputs: tuple[str, ...]


class Send(_Request, frozen=True):
    """Asks the controller to send one folder of job outputs to the user's machine."""

    folder: str


class SendRecords(_Request, frozen=True):
    """Asks the remote host for the files in `home/.results/` that are new or have grown.

    `sizes` gives the size of each local copy, by file name.
    """

    home: str
    sizes: dict[str, int]
    project: str = ""
    """The project's folder, for a run without outputs, as in `TakeRecords`."""


class AskLive(_Request, frozen=True):
    """Asks the controller to list or read its copy of a running job's summary files.

    The copy is the folder `home/.live/name`.  `question` says what to list or read, in the format
    of `RemoteLiveSource`.  Without a `name`, the reply has the metadata of all such copies.
    """

    home: str
    name: str = ""
    question: dict[str, Any] = {}


class Take(_Request, frozen=True):
    """Tells the controller that the upload of one folder of job outputs follows."""

    result: OutputFolder


class TakeRecords(_Request, frozen=True):
    """Tells the controller that an upload of job records from the user's machine follows.

    The records go to `.results/` in the outputs folder `home`.  The first reply has the sizes of
    the files that are already there.
    """

    home: str
    project: str = ""
    """The project's folder.  It is set only for a run without outputs, whose records go to the
    controller's own state directory.
    """


class Lacking(_Request, frozen=True):
    """Asks the controller which outputs and checkpoints it still needs to resume `run`.

    `homes` are the folders that hold the job records, and `file` is the name of the project's
    shape file.  The reply has two lists: the ids of the records whose outputs are missing, and
    `ID/FOLDER` for each missing copy of checkpoints.
    """

    run: str
    homes: tuple[str, ...]
    project: str
    file: str


class Ask(_Request, frozen=True):
    """Asks the controller host to relay the encoded `request` to the reconciler of `run`.

    An empty `request` only looks up the run's name, its shape file, and whether it has ended.
    """

    run: str | None
    request: bytes = b""


class Serve(_Request, frozen=True):
    """Asks the controller to start the dashboard.  The reply is the dashboard's address."""

    run: str | None


class Visit(_Request, frozen=True):
    """Asks the remote host for a tunnel to its dashboard, over the stream that carries this
    request.
    """


Request = (
    Begin
    | Secrets
    | Hold
    | Mirror
    | Verb
    | Runs
    | Look
    | Send
    | SendRecords
    | AskLive
    | Take
    | TakeRecords
    | Lacking
    | Ask
    | Serve
    | Visit
)


class OutputFolder(Struct, frozen=True):
    """A folder of job outputs that is available for download from the controller host."""

    folder: str
    key: str
    origin: dict[str, Any] | None


class RunOutputsReply(Struct, frozen=True):
    """The controller host's reply that says whether a run is active, and lists its output folders.

    If `is_up` is false, the list is final: it was made after the run was seen to have ended.
    """

    is_up: bool
    results: list[OutputFolder]
    worked_ago: float
    """How many seconds ago the controller's latest run with a successful job ended.  This helps to
    detect results that the user has not seen yet.
    """


class SelectedRun(Struct, frozen=True):
    """The remote host's reply that says which run the user's subcommand refers to."""

    name: str
    file: str
    has_ended: bool
    start: str = ""
    """The id of the start in the run's records, if it has any."""
    default_provider: str = ""


class HostReply(Struct, frozen=True):
    """The reply to a request: either a value, or the message and class name of a ControlError."""

    value: Any = None
    error: str = ""
    kind: str = ""


def send_json(stream: LinkStream, message: object) -> None:
    """Send the message as JSON.  Raises Broken if the stream is closed.

    The `json` module is used because it can also encode file names that are not UTF-8.
    """
    stream.write(json.dumps(msgspec.to_builtins(message)).encode())


def open_request(link: ControllerLink, request: Request) -> LinkStream:
    """Open a stream, send the request on it, and return the stream.  Raises Broken."""
    stream = link.open()
    send_json(stream, request)
    return stream


def read_reply[T](stream: LinkStream, kind: type[T]) -> T:
    """Read the next reply, and return its value as `kind`.

    Raises ControlError if the reply is an error, and Broken if the stream is closed.
    """
    reply = msgspec.convert(json.loads(stream.read()), HostReply)
    if reply.error:
        known = errors.NotUp, errors.RequestRefused, errors.NoAnswer, errors.NodeError
        by_name = {error.__name__: error for error in known}
        raise by_name.get(reply.kind, errors.ControlError)(reply.error)
    return msgspec.convert(reply.value, kind)


def ask[T](link: ControllerLink, request: Request, kind: type[T]) -> T:
    """Send a request to the remote host at the other end of `link`, and return its reply as a
    `kind`.

    Raises ControlError if the request fails, and Broken if the connection is lost.
    """
    with open_request(link, request) as stream:
        return read_reply(stream, kind)
