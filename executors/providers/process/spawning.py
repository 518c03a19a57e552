"""Starts a node's keeper so that no process of the node can outlive the keeper.

The keeper notices when this process ends, even by SIGKILL: it has a connection that only this
process keeps open, and a pidfd of this process.
"""

import errno
import os
import shutil
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from enum import StrEnum, auto
from functools import cache
from typing import Protocol
from weakref import WeakSet

from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.node.logs import KEEPER_LOG
from cluster_reconciler.executors.node.machine import LEASE_VARIABLE
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.keeper_program import ARGUMENTS, keeper_program
from cluster_reconciler.executors.providers.process.files import open_log

PROBE_SECONDS = 10
WRITE_SECONDS = 30.0


class Containment(StrEnum):
    """How the end of all processes of a node is ensured."""

    NAMESPACE = auto()
    SUBREAPER = auto()


_PIDS = ("--fork", "--pid", "--kill-child")
_USER = ("--user", "--map-current-user")
_OWN_PROC = ("--mount-proc", "--propagation", "slave")
"""As a slave, the node also sees what is mounted later, by an automounter for example."""


@cache
def unshare_command(*, own_proc: bool = True) -> tuple[str, ...] | None:
    """The command that starts a pid namespace here; None if this machine allows none.  Raises
    OSError if that cannot be found out now."""
    program = shutil.which("unshare")  # A full path: the keeper is started without our PATH.
    if program is None:
        return None
    for user in ((), _USER):
        command = (program, *_PIDS, *user, *(_OWN_PROC if own_proc else ()), "--")
        probe = [*command, "/bin/sh", "-c", "echo $$"]
        with suppress(subprocess.TimeoutExpired, PermissionError):
            done = subprocess.run(probe, capture_output=True, timeout=PROBE_SECONDS, check=False)
            # Not its exit code: in a program that ignores SIGCHLD, that is always 0.
            if done.stdout == b"1\n":
                return command
    return None


_connections: WeakSet[socket.socket] = WeakSet()


def _close_in_a_fork() -> None:
    """Without a pidfd, a keeper would live for as long as a fork has its connection."""
    for connection in tuple(_connections):
        connection.close()


os.register_at_fork(after_in_child=_close_in_a_fork)


class Process(Protocol):
    """The part of `subprocess.Popen` that is needed here."""

    pid: int

    def poll(self) -> int | None:
        """Its exit code; None while it runs."""

    def wait(self) -> int:
        """Collect it after its end."""

    def kill(self) -> None:
        """Send KILL, unless it has ended."""


_left: set[Process] = set()
"""Children that have outlived their provider.  They are collected when a later keeper ends."""


def collect_left() -> None:
    """Leave no zombies of them."""
    _left.difference_update([one for one in tuple(_left) if one.poll() is not None])


class KeeperProcess:
    """A started keeper, and the connection to it."""

    def __init__(
        self,
        process: Process,
        connection: socket.socket,
        owner_pidfd: int | None,
        has_namespace: bool,
    ) -> None:
        self.process = process
        """The keeper's parent, which ends with it."""
        self.connection = connection
        self.owner_pidfd = owner_pidfd
        """The number under which the keeper has a pidfd of this process."""
        self.has_namespace = has_namespace
        self.exited: int | None = None
        """A pidfd, readable once the process has ended; None if there is none."""
        with suppress(OSError):
            self.exited = _pidfd(process.pid)
        self._writing = threading.Lock()
        _connections.add(connection)
        connection.settimeout(WRITE_SECONDS)

    def write(self, data: bytes) -> None:
        """Send the data.  If the keeper does not take it, the connection is ended."""
        with self._writing:
            try:
                self.connection.sendall(data, socket.MSG_NOSIGNAL)
            except OSError:
                self.end()

    def end(self) -> None:
        """End our side of the connection, so the node is unattended.  May be called again."""
        with suppress(OSError):
            self.connection.shutdown(socket.SHUT_WR)

    def release(self) -> None:
        """Close its descriptors."""
        self.end()  # This ends a `write` that waits.
        with self._writing:
            self.connection.close()
        self.close_pidfd()

    def leave(self) -> None:
        """Nobody waits for its end any more."""
        if isinstance(self.process, subprocess.Popen):
            _left.add(self.process)

    def close_pidfd(self) -> None:
        """From now on only `process.poll` tells of its end."""
        if self.exited is not None:
            os.close(self.exited)
            self.exited = None

    def discard(self) -> None:
        """End a keeper that has been sent nothing."""
        self.release()
        self.process.kill()
        self.process.wait()


class Launcher:
    """Starts keepers.  Safe for threads."""

    def __init__(self, containment: Containment | None) -> None:
        """`containment`: None is the best that the machine allows.  Raises ProviderError."""
        if not sys.platform.startswith("linux"):
            raise ProviderError(
                "nodes on this machine need Linux; give each group a provider of another kind, "
                "such as docker, ssh, vast or ec2"
            )
        self._containment = containment and Containment(containment)
        self._python, self.program = _python_and_program()
        self.is_own_python = _has_own_python()
        self._prefix: tuple[str, ...] | None = None
        self._lock = threading.Lock()
        """One start at a time, because each needs several more descriptors for a moment."""

    def describe(self) -> str:
        """How nodes are contained.  Raises OSError."""
        return _described(_prefix_for(self._containment))

    def start(self, directory: str) -> KeeperProcess:
        """Start a keeper, which then waits for `program`.  Raises OSError."""
        with self._lock, ExitStack() as handed_down, ExitStack() as on_failure:
            if self._prefix is None:
                self._prefix = _prefix_for(self._containment)
                logger.info("nodes on this machine run {}", _described(self._prefix))
            ours, theirs = socket.socketpair()
            _connections.add(on_failure.enter_context(ours))
            handed_down.enter_context(theirs).setblocking(True)
            if (owner := _pidfd(os.getpid())) is not None:
                handed_down.callback(os.close, owner)
            log = os.path.join(directory, KEEPER_LOG)
            process = subprocess.Popen(
                [*self._prefix, self._python, *ARGUMENTS],
                stdin=theirs.fileno(),
                stdout=theirs.fileno(),
                stderr=handed_down.enter_context(open(log, "ab", opener=open_log)),
                cwd="/",
                env={**_loader_settings(), LEASE_VARIABLE: directory},
                start_new_session=True,  # Otherwise Ctrl-C at the terminal would end the nodes.
                pass_fds=() if owner is None else (owner,),
            )
            on_failure.pop_all()
            return KeeperProcess(process, ours, owner, has_namespace=bool(self._prefix))

    def start_visitor(self, connection: socket.socket) -> subprocess.Popen[bytes]:
        """Start a Python that waits for a visitor's program on this socket.  Raises OSError."""
        return subprocess.Popen(
            [self._python, *ARGUMENTS[:-1], "visitor"],
            stdin=connection.fileno(),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            env=_loader_settings(),
            start_new_session=True,
        )


def _has_own_python() -> bool:
    """In a frozen program `sys.executable` is that program, and no Python."""
    return bool(sys.executable) and not getattr(sys, "frozen", False)


def _python_and_program() -> tuple[str, bytes]:
    is_own = _has_own_python()
    # The real path, because a virtual environment may be made anew during the run.
    python = os.path.realpath(sys.executable) if is_own else shutil.which("python3")
    if python is None:
        raise ProviderError(
            "this program has no Python to start nodes with; put python3 (3.8 or later) on PATH"
        )
    try:
        return python, keeper_program(compiled=is_own)
    except OSError as error:
        raise ProviderError(
            f"the keeper's source cannot be read: {error}; include the package's source files, "
            "with PyInstaller by `--collect-all cluster_reconciler`"
        ) from error


def _prefix_for(containment: Containment | None) -> tuple[str, ...]:
    """A namespace with the machine's /proc misleads `ps` and psutil, so it must be asked for."""
    if containment is Containment.SUBREAPER:
        return ()
    if containment is None:
        return unshare_command() or ()
    if prefix := unshare_command() or unshare_command(own_proc=False):
        return prefix
    raise OSError('this machine allows no pid namespace; set containment = "subreaper"')


def _described(prefix: tuple[str, ...]) -> str:
    if not prefix:
        return 'without a namespace (containment = "subreaper")'
    if "--user" in prefix:
        return 'in a pid and a user namespace; for sudo or ssh set containment = "subreaper"'
    return 'in a pid namespace (containment = "namespace")'


def _loader_settings() -> dict[str, str]:
    """Without LD_LIBRARY_PATH, some installations of Python do not start.  PyInstaller sets it to
    its own libraries, and keeps the user's under another name."""
    found = os.environ.get("LD_LIBRARY_PATH" + "_ORIG" * hasattr(sys, "_MEIPASS"))
    return {} if found is None else {"LD_LIBRARY_PATH": found}


def _pidfd(pid: int) -> int | None:
    """A descriptor that is readable once the process has ended.  None if this build of Python, an
    old kernel or a container does not allow it."""
    try:
        return os.pidfd_open(pid) if hasattr(os, "pidfd_open") else None
    except OSError as error:
        if error.errno in (errno.ENOSYS, errno.EPERM):
            return None
        raise
