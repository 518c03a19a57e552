"""Reads and writes a container's files through the engine.

That needs no program in the image, and works in a container that has stopped.
"""

import base64
import io
import json
import re
import tarfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import datetime
from email.utils import parsedate_to_datetime
from http.client import HTTPException, HTTPResponse
from os import fsencode
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote

from msgspec import Struct

from cluster_reconciler.executors.node.keeper.streams import READ_BYTES
from cluster_reconciler.executors.providers.docker.engine.api import (
    WORK_S,
    Engine,
    EngineRefused,
    FrameParser,
    Json,
    NoEngineAnswer,
    read_response,
    send_engine_request,
    start_exec,
)
from cluster_reconciler.executors.providers.docker.scripts.node import KEPT

PIECE_BYTES = 256 * 1024
_DONE = b"\0done"


class ContainerStateFile(Struct, frozen=True):
    """The content, modification time and age of a small state file that was read from a
    container.
    """

    data: bytes
    changed: float
    """The file's modification time, by the engine's clock."""
    age: float


class ContainerDisk:
    """Accesses one container's files through the API of Docker or Podman.  It is thread-safe, and
    its methods raise NoEngineAnswer or EngineRefused.
    """

    def __init__(self, engine: Engine, container: Json) -> None:
        self.engine, self.container = engine, container
        self.folder: str = (container["Config"].get("WorkingDir") or "").rstrip("/") or "/"
        """The container's working folder."""
        self._url = f"/containers/{container['Id']}"

    def mounts(self) -> dict[str, str]:
        """Return the type of each mount, by its path in the container."""
        mounts = self.container.get("Mounts") or ()
        return {mount["Destination"].rstrip("/"): mount["Type"] for mount in mounts}

    def has_own_shm(self) -> bool:
        """Return whether /dev/shm belongs to this container alone, so that `shm_size` is
        its limit."""
        is_mounted = any(re.fullmatch("/dev(/shm(/.*)?)?", path) for path in self.mounts())
        ipc = self.container["HostConfig"].get("IpcMode") or "private"
        return ipc in {"private", "shareable"} and not is_mounted

    def mounts_in_folder(self) -> list[str]:
        """Return the relative paths of the mounts below the working folder."""
        top = self.folder.rstrip("/") + "/"
        return [path.removeprefix(top) for path in self.mounts() if path.startswith(top)]

    def stat(self, path: str) -> Json | None:
        """Return the metadata of a path in the container, or None if it is missing.  Links are not
        followed.
        """
        try:
            with self.get(path, "HEAD") as response:
                return _file_stat_from_header(response) if response else None
        except EngineRefused:
            # The answer to HEAD has no error text, so repeat the request with GET.
            with self.get(path) as response:
                return _file_stat_from_header(response) if response else None

    @contextmanager
    def get(self, path: str, method: str = "GET") -> Iterator[HTTPResponse | None]:
        """Yield a tar stream of the container's file or folder `path`, or None if it is missing.

        The stream's top member has the last component of `path` as its name.
        """
        request = f"{method} {self._url}/archive?path={quote(fsencode(path))}"
        with self.engine.connection() as connection:
            try:
                with _translate_connection_errors():
                    response = send_engine_request(connection, request, None, WORK_S)
            except EngineRefused as refused:
                if refused.status != 404 and "not a directory" not in str(refused):
                    raise
                yield None
                return
            with response:
                yield response

    def read_state_file(self, name: str) -> ContainerStateFile | None:
        """Read the file `name` from the container's persistent state folder (`KEPT`), or return
        None if it is missing.
        """
        asked = time.time()
        with self.get(f"{KEPT}/{name}") as response, _translate_connection_errors():
            if response is None:
                return None
            with tarfile.open(fileobj=io.BytesIO(response.read())) as tar:
                file = tar.extractfile(tar.getmembers()[0])
                data = file.read() if file else b""
            changed = datetime.fromisoformat(_file_stat_from_header(response)["mtime"]).timestamp()
            return ContainerStateFile(
                data, changed, max(0.0, _engine_time(response, asked) - changed)
            )

    def write_state_files(self, notes: Mapping[str, bytes]) -> None:
        """Write these files, given by name, to the container's persistent state folder (`KEPT`).
        Any user in the container may change them.
        """

        def add_state_files_to_tar(tar: tarfile.TarFile) -> None:
            """Add the state folder and the files in `notes` to the archive to upload."""
            tar.addfile(tar_member(KEPT[1:], 0o777, tarfile.DIRTYPE))
            for name, data in notes.items():
                member = tar_member(f"{KEPT[1:]}/{name}", 0o666)
                member.size = len(data)
                tar.addfile(member, io.BytesIO(data))

        self.put("/", add_state_files_to_tar)

    def make_world_writable_folder(self, path: str) -> None:
        """Make a folder in which any user of the container may create files."""
        self.put("/", lambda tar: tar.addfile(tar_member(path[1:], 0o1777, tarfile.DIRTYPE)))

    def put(
        self,
        folder: str,
        fill: Callable[[tarfile.TarFile], None],
        goes_on: Callable[[], None] = lambda: None,
    ) -> None:
        """Upload the files that `fill` adds to a tar archive into `folder` in the container.

        `goes_on` is called before each piece is sent, and may raise to abort.
        """
        url = f"{self._url}/archive?noOverwriteDirNonDir=1&path={quote(fsencode(folder))}"
        with self.engine.connection() as connection:
            http = connection.http

            def write(data: bytes) -> None:
                """Send the next part of the tar archive to Docker or Podman, as one HTTP chunk."""
                goes_on()
                with _translate_connection_errors():
                    try:
                        http.send(b"%x\r\n%b\r\n" % (len(data), data))
                    except ConnectionError:
                        # Docker closes the connection when it rejects an upload.  If Docker sent a
                        # reason first, `read_response` raises an error with that reason.
                        read_response(connection).close()
                        raise

            with _translate_connection_errors():
                connection.socket.settimeout(WORK_S)
                http.putrequest("PUT", connection.api + url)
                http.putheader("Content-Type", "application/x-tar")
                http.putheader("Transfer-Encoding", "chunked")
                http.endheaders()
            target: Any = SimpleNamespace(write=lambda data: write(data) if data else None)
            try:
                with tarfile.open(fileobj=target, mode="w|", bufsize=PIECE_BYTES) as tar:
                    fill(tar)
            finally:
                # After an error, the tar stream writes once more when it is garbage-collected.
                # Discard that write: `len` accepts the data and sends nothing.
                target.write = len
            with _translate_connection_errors():
                with suppress(ConnectionError):
                    http.send(b"0\r\n\r\n")
                read_response(connection).close()

    def run(self, code: str, seconds: float = WORK_S, *, user: str = "") -> bytes | None:
        """Run shell code in the container's working folder, and return its output.  Return None if
        the shell did not reach the end of the code.  `user` replaces the container's user.
        """
        exec_id = self.engine.new_exec(self.container["Id"], user=user)
        frames, printed = FrameParser(), bytearray()
        with self.engine.connection() as connection, _translate_connection_errors():
            start_exec(connection, exec_id, seconds).close()
            text = f"{{ {code}\nprintf '\\000done'; exit; }} 2>/dev/null\n"
            with suppress(ConnectionError):
                connection.socket.sendall(fsencode(text))
                while not printed.endswith(_DONE) and (data := connection.socket.recv(READ_BYTES)):
                    printed += b"".join(frame for _, frame in frames.feed(data))
        return bytes(printed.removesuffix(_DONE)) if printed.endswith(_DONE) else None


def tar_member(name: str, mode: int, kind: bytes = tarfile.REGTYPE) -> tarfile.TarInfo:
    """Build a tar member with the current time, for `ContainerDisk.put`."""
    member = tarfile.TarInfo(name)
    member.mode, member.type, member.mtime = mode, kind, int(time.time())
    return member


def read_body_chunks(response: HTTPResponse) -> Iterator[bytes]:
    """Yield the body of a response in pieces.  Raises NoEngineAnswer if the connection breaks."""
    with _translate_connection_errors():
        while data := response.read(PIECE_BYTES):
            yield data


def _file_stat_from_header(response: HTTPResponse) -> Json:
    """Decode the metadata of a container's file from the header of Docker's `response`."""
    encoded = response.headers["X-Docker-Container-Path-Stat"]
    return dict(json.loads(base64.urlsafe_b64decode(encoded)))


def _engine_time(response: HTTPResponse, asked: float) -> float:
    """Estimate the current time on the Docker host, from the Date header of its `response`.
    `asked` is the local time at which the request was sent.

    The header has only whole seconds.  So the more precise local clock is used, and is corrected
    only as far as it contradicts the header.
    """
    now = time.time()
    if not (date := response.headers["Date"]):
        return now
    reported = parsedate_to_datetime(date).timestamp()
    return min(max(now, reported), reported + 1 + now - asked)


@contextmanager
def _translate_connection_errors() -> Iterator[None]:
    """Re-raise socket, HTTP and tar errors in the `with` block as `NoEngineAnswer`, which says that
    the connection to Docker broke.
    """
    try:
        yield
    except (OSError, HTTPException, tarfile.TarError) as error:
        raise NoEngineAnswer(f"the connection to the Docker engine broke: {error}") from error
