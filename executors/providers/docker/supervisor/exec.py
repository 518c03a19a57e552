"""Exec sessions in a container.  A thread serves each client; see `scripts/exec.py`."""

import itertools
import os
import posixpath
import re
import secrets
import socket
import tarfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from http.client import HTTPException

from cluster_reconciler.executors.inside import Connect, Read, Request, Run, Write
from cluster_reconciler.executors.node.copies import CONTENTS, PARTIAL, name_of
from cluster_reconciler.executors.node.exec.client import Client, Ended
from cluster_reconciler.executors.node.exec.main import not_listening
from cluster_reconciler.executors.node.frames import NODE_ENDED, FrameKind
from cluster_reconciler.executors.node.protocol import Spec
from cluster_reconciler.executors.node.trees.listing import BadStream
from cluster_reconciler.executors.node.trees.tar import TarStream
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.exec import NO_MACHINE, Setting, check
from cluster_reconciler.executors.providers.docker import containers
from cluster_reconciler.executors.providers.docker.disk import PIECE_BYTES, Disk
from cluster_reconciler.executors.providers.docker.engine.api import Engine
from cluster_reconciler.executors.providers.docker.engine.connection import ANSWER_S
from cluster_reconciler.executors.providers.docker.scripts import exec as exec_scripts
from cluster_reconciler.executors.providers.docker.supervisor.exec_reaper import Reaper
from cluster_reconciler.executors.providers.docker.supervisor.outputs import LINK_MODE
from cluster_reconciler.messages import AttemptIdentity

_STOPPED = "its container has stopped"
_HARMLESS = re.compile(r"changed as we read it|removed before we read it")
"""The warnings of GNU tar about files that change while they are read.  They make tar exit with 1,
but are normal when copying from a running node.
"""


class ExecSessions:
    """Serves `exec`, `cp` and `port-forward` sessions in containers.  It is thread-safe."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._cancelled: dict[threading.Event, AttemptIdentity] = {}

    def open(
        self, identity: AttemptIdentity, container: str, spec: Spec | None, request: Request
    ) -> socket.socket:
        """Start a thread that serves an `exec`, `cp` or `port-forward` request in the container.
        Return the socket for talking to that thread.
        """
        check(request)
        try:
            ours, theirs = socket.socketpair()
            with ours, theirs:
                given = identity, container, Setting.of(spec), request, Client(ours.dup())
                threading.Thread(target=self._serve, args=given, name="exec", daemon=True).start()
                return theirs.dup()
        except (OSError, RuntimeError) as error:
            raise ProviderError(
                f"no connection can be made: {error}", advice="see `ulimit -a`"
            ) from error

    def end(self, identity: AttemptIdentity) -> None:
        """Cancel the node's `cp` transfers in progress, because they would delay its stop.  Other
        sessions end with the container's processes.
        """
        for event, other in self._cancelled.copy().items():
            if other == identity:
                event.set()

    def _serve(
        self,
        identity: AttemptIdentity,
        name: str,
        setting: Setting,
        request: Request,
        client: Client,
    ) -> None:
        cancelled = threading.Event()
        self._cancelled[cancelled] = identity
        try:
            if (container := self._engine.inspect(name)) is None:
                raise ProviderError(NO_MACHINE)
            with ExitStack() as stack:
                session = _ExecSession(Disk(self._engine, container), setting, client, cancelled)
                code = session.serve(request, stack)
            client.send(FrameKind.EXIT, bytes([code]))
        except Ended:
            client.fail(NODE_ENDED)
        except ProviderError as error:
            client.fail(str(error))
        except (OSError, HTTPException, RuntimeError) as error:
            client.fail(f"the connection to its container broke: {error}; see `status`")
        finally:
            del self._cancelled[cancelled]
            with client.connection, suppress(OSError):
                client.connection.shutdown(socket.SHUT_RDWR)  # This ends the thread of the input.


class _ExecSession:
    """Serves one `exec`, `cp` or `port-forward` request in a Docker container.

    Methods raise Ended, ProviderError, OSError or HTTPException.
    """

    def __init__(
        self, disk: Disk, setting: Setting, client: Client, cancelled: threading.Event
    ) -> None:
        self._disk, self._setting, self._client, self._cancelled = disk, setting, client, cancelled

    def serve(self, request: Request, stack: ExitStack) -> int:
        if not containers.runs(self._disk.container):
            if not isinstance(request, Read):
                raise ProviderError(_STOPPED, advice="`cp` can still copy from it")
            self._read_by_engine(self._full(request.path, None), os.fsdecode(request.path))
            return 0
        reaper = Reaper(self._disk, self._client, stack)
        match request:
            case Run():
                return self._run(reaper, request)
            case Connect(port):
                self._connect(reaper, port)
            case Read(path):
                self._read(reaper, path)
            case Write(path):
                self._write(reaper, path)
        return 0

    def _run(self, reaper: Reaper, run: Run) -> int:
        if note := self._setting.note:
            self._client.send(FrameKind.STDERR, note.encode())
        host_name = self._disk.container["Config"]["Hostname"]
        return reaper.run(exec_scripts.command(run, self._setting, host_name), run.terminal)

    def _connect(self, reaper: Reaper, port: int) -> None:
        code = reaper.run_quietly(exec_scripts.connect(port))[0]
        if code == exec_scripts.NO_PROGRAM:
            raise ProviderError(
                "its image has no python3, bash or nc, one of which must reach the port; "
                "add one, or publish the port with `ports`"
            )
        if code and not reaper.has_sent:
            raise ProviderError(not_listening(port))

    def _read(self, reaper: Reaper, path: bytes) -> None:
        full, shown = self._full(path, reaper), os.fsdecode(path)
        if not reaper.ask(exec_scripts.HAS_TAR):
            self._read_by_engine(full, shown)
            return
        code, stderr = reaper.run_quietly(exec_scripts.pack(full, shown))
        if code and not (code == 1 and _HARMLESS.search(stderr)):
            raise ProviderError(_cause(stderr, code))

    def _write(self, reaper: Reaper, path: bytes) -> None:
        """Copy a file or folder, which the client sends as a tar stream, to `path` in the
        container.

        The stream is unpacked into a temporary folder and then moved into place.  `reaper` runs the
        shell commands for this in the container.
        """
        top, pieces = _first_of(self._client.input())
        name, target = name_of(top.name), self._full(path, reaper)
        if is_inside := bool(reaper.ask(exec_scripts.is_folder(target))):
            above, destination = target, posixpath.join(target, name)
        else:
            destination = target.rstrip("/") if top.isdir() else target
            above = posixpath.dirname(destination)
            if not reaper.ask(exec_scripts.is_folder(above)):
                raise ProviderError(f"there is no folder {above}", advice="create it first")
        stage = posixpath.join(above, PARTIAL + secrets.token_hex(6))
        if fault := reaper.ask(exec_scripts.stage(stage)):
            raise ProviderError(f"{destination} cannot be written: {fault}")
        if not reaper.ask(exec_scripts.HAS_TAR):
            self._write_by_engine(stage, pieces, reaper.owner())
        else:
            code, stderr = reaper.run_quietly(exec_scripts.unpack(stage), pieces)
            if code:
                raise ProviderError(f"{destination} cannot be written: {_cause(stderr, code)}")
        staged = stage if name == CONTENTS else posixpath.join(stage, name)
        output = self._disk.run(exec_scripts.merge(staged, destination, follows_link=not is_inside))
        if output != b"":
            raise ProviderError(NODE_ENDED if output is None else os.fsdecode(output).strip())
        reaper.ask(exec_scripts.UNSTAGE)

    def _read_by_engine(self, path: str, shown: str) -> None:
        """Send the container's files at `path` to the client, using Docker's archive API.  This
        works even if the container has stopped or lacks tar.

        Docker blocks all other requests about the container meanwhile, so a client that stops
        reading is disconnected after a timeout.  `shown` is the path to use in error messages.
        """
        self._client.connection.settimeout(ANSWER_S)
        info = self._disk.stat(path)
        if info and info["mode"] & LINK_MODE:
            path = info["linkTarget"]
        if posixpath.normpath(path).lstrip("/").partition("/")[0] in {"proc", "sys"}:
            raise ProviderError(
                f"the engine cannot copy {shown}", advice="read it with `exec` and `cat`"
            )
        with self._disk.get(path) as response:
            if response is None:
                raise ProviderError(f"{shown}: No such file or directory")
            data = response.read(PIECE_BYTES)
            if not any(data):  # As for a name that is not UTF-8.
                raise ProviderError(f"the engine has sent nothing for {shown}", advice="rename it")
            while data:
                self._go_on()
                self._client.send(FrameKind.DATA, data)
                data = response.read(PIECE_BYTES)

    def _write_by_engine(
        self, folder: str, pieces: Iterator[bytes], owner: tuple[int, int]
    ) -> None:
        """Unpack a tar stream into the container's `folder`, using Docker's archive API.  The files
        get the uid and gid in `owner`.
        """
        stream = TarStream(pieces)

        def fill(tar: tarfile.TarFile) -> None:
            for member in stream.members():
                member.uid, member.gid = owner
                tar.addfile(member, stream if member.isreg() else None)

        self._client.connection.settimeout(ANSWER_S)
        try:
            self._disk.put(folder, fill, self._go_on)
        except BadStream as error:
            raise ProviderError(str(error)) from error

    def _go_on(self) -> None:
        if self._cancelled.is_set():
            raise ProviderError(NODE_ENDED)

    def _full(self, path: bytes, reaper: Reaper | None) -> str:
        text = os.fsdecode(path)
        if text.partition("/")[0] == "~":
            home = self._setting.env.get("HOME") or (reaper and reaper.ask(exec_scripts.HOME))
            if not home:
                raise ProviderError(_STOPPED, advice="write the path without `~`")
            text = home + text[1:]
        return posixpath.join(self._disk.folder, text)


def _cause(stderr: str, code: int) -> str:
    """Return tar's first error message, which names the file.  Its last one is only generic."""
    lines = [line for line in stderr.strip().split("\ntar: ") if "emoving leading" not in line]
    return lines[0].removeprefix("tar: ") if any(lines) else f"tar exited with code {code}"


def _first_of(pieces: Iterator[bytes]) -> tuple[tarfile.TarInfo, Iterator[bytes]]:
    """Peek at the first member of a tar stream.  Return it, and an iterator over the whole stream
    from its beginning.  Raises ProviderError.
    """
    seen: list[bytes] = []

    def noted() -> Iterator[bytes]:
        for piece in pieces:
            seen.append(piece)
            yield piece

    try:
        return next(TarStream(noted()).members()), itertools.chain(seen, pieces)
    except (BadStream, StopIteration) as error:
        raise ProviderError(f"the archive is empty or damaged: {error}") from error
