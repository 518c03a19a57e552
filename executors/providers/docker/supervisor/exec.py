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
from cluster_reconciler.executors.node.copies import CONTENTS, PARTIAL, copy_name
from cluster_reconciler.executors.node.exec.client import Client, Ended
from cluster_reconciler.executors.node.exec.main import not_listening_message
from cluster_reconciler.executors.node.frames import NODE_ENDED, FrameKind
from cluster_reconciler.executors.node.protocol import Spec
from cluster_reconciler.executors.node.trees.listing import BadStream
from cluster_reconciler.executors.node.trees.tar import TarStream
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.exec import (
    NO_MACHINE,
    ExecSettings,
    validate_request,
)
from cluster_reconciler.executors.providers.docker import containers
from cluster_reconciler.executors.providers.docker.disk import PIECE_BYTES, ContainerDisk
from cluster_reconciler.executors.providers.docker.engine.api import Engine
from cluster_reconciler.executors.providers.docker.engine.connection import ANSWER_S
from cluster_reconciler.executors.providers.docker.scripts import exec as exec_scripts
from cluster_reconciler.executors.providers.docker.supervisor.exec_reaper import ExecCommandRunner
from cluster_reconciler.executors.providers.docker.supervisor.outputs import LINK_MODE
from cluster_reconciler.messages import AttemptIdentity

_STOPPED = "the node's container has stopped"
_HARMLESS_TAR_WARNING = re.compile(r"changed as we read it|removed before we read it")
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
        validate_request(request)
        try:
            ours, theirs = socket.socketpair()
            with ours, theirs:
                given = identity, container, ExecSettings.of(spec), request, Client(ours.dup())
                threading.Thread(target=self._serve, args=given, name="exec", daemon=True).start()
                return theirs.dup()
        except (OSError, RuntimeError) as error:
            raise ProviderError(
                f"cannot connect to the node: {error}",
                advice="run `ulimit -a` to check your limits",
            ) from error

    def cancel_transfers(self, identity: AttemptIdentity) -> None:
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
        setting: ExecSettings,
        request: Request,
        client: Client,
    ) -> None:
        """Carry out one `exec`, `cp` or `port-forward` request in the container `name`.  Send the
        client the exit code or error, and disconnect.
        """
        cancelled = threading.Event()
        self._cancelled[cancelled] = identity
        try:
            if (container := self._engine.inspect(name)) is None:
                raise ProviderError(NO_MACHINE)
            with ExitStack() as stack:
                session = _ExecSession(
                    ContainerDisk(self._engine, container), setting, client, cancelled
                )
                code = session.serve(request, stack)
            client.send(FrameKind.EXIT, bytes([code]))
        except Ended:
            client.fail(NODE_ENDED)
        except ProviderError as error:
            client.fail(str(error))
        except (OSError, HTTPException, RuntimeError) as error:
            client.fail(f"the connection to the node's container broke: {error}; see `status`")
        finally:
            del self._cancelled[cancelled]
            with client.connection, suppress(OSError):
                # Shut down the socket to end the thread that reads the client's input.
                client.connection.shutdown(socket.SHUT_RDWR)


class _ExecSession:
    """Serves one `exec`, `cp` or `port-forward` request in a Docker container.

    Methods raise Ended, ProviderError, OSError or HTTPException.
    """

    def __init__(
        self, disk: ContainerDisk, setting: ExecSettings, client: Client, cancelled: threading.Event
    ) -> None:
        self._disk, self._setting, self._client, self._cancelled = disk, setting, client, cancelled

    def serve(self, request: Request, stack: ExitStack) -> int:
        """Carry out the `exec`, `cp` or `port-forward` request, and return its exit code."""
        if not containers.is_running(self._disk.container):
            if not isinstance(request, Read):
                raise ProviderError(
                    _STOPPED, advice="`cp` can still copy from the stopped container"
                )
            self._send_via_archive_api(
                self._absolute_path(request.path, None), os.fsdecode(request.path)
            )
            return 0
        reaper = ExecCommandRunner(self._disk, self._client, stack)
        match request:
            case Run():
                return self._run_command(reaper, request)
            case Connect(port):
                self._forward_port(reaper, port)
            case Read(path):
                self._copy_from_container(reaper, path)
            case Write(path):
                self._copy_to_container(reaper, path)
        return 0

    def _run_command(self, reaper: ExecCommandRunner, run: Run) -> int:
        """Run the user's `exec` command in the container, and return its exit code."""
        if note := self._setting.note:
            self._client.send(FrameKind.STDERR, note.encode())
        host_name = self._disk.container["Config"]["Hostname"]
        return reaper.run(
            exec_scripts.user_command_script(run, self._setting, host_name), run.terminal
        )

    def _forward_port(self, reaper: ExecCommandRunner, port: int) -> None:
        """Relay data between the client and a port in the container, through a helper program that
        `reaper` runs there.
        """
        code = reaper.run_capturing_stderr(exec_scripts.connect_port_script(port))[0]
        if code == exec_scripts.NO_PROGRAM:
            raise ProviderError(
                "the port cannot be forwarded, because the image has no python3, bash or nc; add "
                "one, or publish the port with `ports`"
            )
        if code and not reaper.has_sent:
            raise ProviderError(not_listening_message(port))

    def _copy_from_container(self, reaper: ExecCommandRunner, path: bytes) -> None:
        """Send the container's file or folder `path` to the client as a tar stream.  `reaper` runs
        the shell commands for this in the container.
        """
        full, shown = self._absolute_path(path, reaper), os.fsdecode(path)
        if not reaper.ask(exec_scripts.HAS_TAR):
            self._send_via_archive_api(full, shown)
            return
        code, stderr = reaper.run_capturing_stderr(exec_scripts.pack_tar_script(full, shown))
        if code and not (code == 1 and _HARMLESS_TAR_WARNING.search(stderr)):
            raise ProviderError(_first_tar_error(stderr, code))

    def _copy_to_container(self, reaper: ExecCommandRunner, path: bytes) -> None:
        """Copy a file or folder, which the client sends as a tar stream, to `path` in the
        container.

        The stream is unpacked into a temporary folder and then moved into place.  `reaper` runs the
        shell commands for this in the container.
        """
        top, pieces = _peek_first_member(self._client.read_input())
        name, target = copy_name(top.name), self._absolute_path(path, reaper)
        if is_inside := bool(reaper.ask(exec_scripts.is_folder_script(target))):
            above, destination = target, posixpath.join(target, name)
        else:
            destination = target.rstrip("/") if top.isdir() else target
            above = posixpath.dirname(destination)
            if not reaper.ask(exec_scripts.is_folder_script(above)):
                raise ProviderError(
                    f"there is no folder {above} in the container", advice="create it first"
                )
        stage = posixpath.join(above, PARTIAL + secrets.token_hex(6))
        if fault := reaper.ask(exec_scripts.staging_folder_script(stage)):
            raise ProviderError(f"{destination} cannot be written: {fault}")
        if not reaper.ask(exec_scripts.HAS_TAR):
            self._unpack_via_archive_api(stage, pieces, reaper.uid_and_gid())
        else:
            code, stderr = reaper.run_capturing_stderr(
                exec_scripts.unpack_tar_script(stage), pieces
            )
            if code:
                raise ProviderError(
                    f"{destination} cannot be written: {_first_tar_error(stderr, code)}"
                )
        staged = stage if name == CONTENTS else posixpath.join(stage, name)
        output = self._disk.run(
            exec_scripts.merge_files_script(staged, destination, follows_link=not is_inside)
        )
        if output != b"":
            raise ProviderError(NODE_ENDED if output is None else os.fsdecode(output).strip())
        reaper.ask(exec_scripts.UNSTAGE)

    def _send_via_archive_api(self, path: str, shown: str) -> None:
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
                f"the Docker engine cannot copy {shown}, because it is in /proc or /sys",
                advice="read it with `exec` and `cat`",
            )
        with self._disk.get(path) as response:
            if response is None:
                raise ProviderError(f"{shown}: No such file or directory")
            data = response.read(PIECE_BYTES)
            # An empty archive consists only of zero bytes.
            if not any(data):
                raise ProviderError(
                    f"{shown} cannot be copied: the Docker engine sent no data, which can happen "
                    "if a file name is not UTF-8",
                    advice="rename it",
                )
            while data:
                self._raise_if_cancelled()
                self._client.send(FrameKind.DATA, data)
                data = response.read(PIECE_BYTES)

    def _unpack_via_archive_api(
        self, folder: str, pieces: Iterator[bytes], owner: tuple[int, int]
    ) -> None:
        """Unpack a tar stream into the container's `folder`, using Docker's archive API.  The files
        get the uid and gid in `owner`.
        """
        stream = TarStream(pieces)

        def add_members(tar: tarfile.TarFile) -> None:
            """Copy the client's files into the archive `tar`, with the uid and gid in `owner`."""
            for member in stream.members():
                member.uid, member.gid = owner
                tar.addfile(member, stream if member.isreg() else None)

        self._client.connection.settimeout(ANSWER_S)
        try:
            self._disk.put(folder, add_members, self._raise_if_cancelled)
        except BadStream as error:
            raise ProviderError(str(error)) from error

    def _raise_if_cancelled(self) -> None:
        if self._cancelled.is_set():
            raise ProviderError(NODE_ENDED)

    def _absolute_path(self, path: bytes, reaper: ExecCommandRunner | None) -> str:
        """Resolve `path` against the container's working folder, expanding a leading `~`."""
        text = os.fsdecode(path)
        if text.partition("/")[0] == "~":
            home = self._setting.env.get("HOME") or (reaper and reaper.ask(exec_scripts.HOME))
            if not home:
                raise ProviderError(_STOPPED, advice="write the path without `~`")
            text = home + text[1:]
        return posixpath.join(self._disk.folder, text)


def _first_tar_error(stderr: str, code: int) -> str:
    """Return tar's first error message, which names the file.  Its last one is only generic."""
    lines = [line for line in stderr.strip().split("\ntar: ") if "emoving leading" not in line]
    return lines[0].removeprefix("tar: ") if any(lines) else f"tar exited with code {code}"


def _peek_first_member(pieces: Iterator[bytes]) -> tuple[tarfile.TarInfo, Iterator[bytes]]:
    """Peek at the first member of a tar stream.  Return it, and an iterator over the whole stream
    from its beginning.  Raises ProviderError.
    """
    seen: list[bytes] = []

    def record_pieces() -> Iterator[bytes]:
        """Yield the tar stream's chunks, and save them in `seen` so that they can be read again."""
        for piece in pieces:
            seen.append(piece)
            yield piece

    try:
        return next(TarStream(record_pieces()).members()), itertools.chain(seen, pieces)
    except (BadStream, StopIteration) as error:
        raise ProviderError(
            f"the archive of the copied files is empty or damaged: {error}"
        ) from error
