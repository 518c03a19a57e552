"""Starts a node's keeper so that no process of the node can outlive the keeper.

A keeper is forked from the fork server or, if that is unavailable, started as a new Python process.

The keeper notices when this process ends, even by SIGKILL: it has a connection that only this
process keeps open, and a pidfd of this process.

PR_SET_PDEATHSIG would not do, because it is tied to the thread that has started the child.  In a
test with it, 87 of 100 killed parents left processes behind.
"""

import copy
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
from cluster_reconciler.executors.node.keeper.fork_server import NEW_MOUNTS, NEW_PIDS, NEW_USERS
from cluster_reconciler.executors.node.keeper.logs import KEEPER_LOG
from cluster_reconciler.executors.node.machine import LEASE_VARIABLE, opened
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.keeper_program import (
    ARGUMENTS,
    fork_server_program,
    keeper_program,
)
from cluster_reconciler.executors.providers.process.fork_client import (
    Fork,
    ForkServer,
    await_fork,
    inheritance,
)
from cluster_reconciler.executors.providers.process.processes import ProcessIdentity
from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE

PROBE_SECONDS = 10
WRITE_SECONDS = 30.0


class Containment(StrEnum):
    """The method that ensures that all processes of a local node end with it: a pid namespace, or a
    supervisor that adopts orphaned processes.
    """

    NAMESPACE = auto()
    SUBREAPER = auto()


_PIDS = ("--fork", "--pid", "--kill-child")
_USER = ("--user", "--map-current-user")
_OWN_PROC = ("--mount-proc", "--propagation", "slave")
"""The `unshare` options that give a node its own /proc.  With slave propagation, it also sees later
mounts, such as an automounter's.
"""
_FLAGS = {"--pid": NEW_PIDS, "--user": NEW_USERS, "--mount-proc": NEW_MOUNTS}
_NEVER_FORKS = (errno.ENOSYS, errno.EINVAL, errno.EPERM, errno.EACCES)
"""The errors which show that the fork server can never work here: Python lacks ctypes, or an
emulator or security policy allows only `unshare` to create namespaces.
"""


@cache
def unshare_command(*, own_proc: bool = True) -> tuple[str, ...] | None:
    """Return the command prefix that creates a pid namespace, or None if this machine allows none.

    Raises OSError if that cannot be checked now.
    """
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
_CLOSED = socket.socket(socket.AF_UNIX)
"""The connection of a handle whose keeper has gone on to another task."""
_CLOSED.close()


def _close_in_a_fork() -> None:
    """Close the inherited connections to node supervisors.  This runs in the child whenever this
    process forks.

    Where pidfds are unavailable, a supervisor learns of the reconciler's exit only from its
    connection closing.  An open copy in the child would hide that exit.
    """
    for connection in tuple(_connections):
        connection.close()


os.register_at_fork(after_in_child=_close_in_a_fork)


class Process(Protocol):
    """The subset of `subprocess.Popen` that is needed to watch, reap and kill a process."""

    pid: int

    def poll(self) -> int | None:
        """Return the process's exit code, or None while it is running."""

    def wait(self) -> int:
        """Wait for the process to exit, reap it, and return its exit code."""

    def kill(self) -> None:
        """Send SIGKILL to the process, unless it has exited."""


_left: set[Process] = set()
"""The supervisor processes that kept running after their provider was closed.  They are still
children of this process, so `collect_left` reaps them later.
"""


def collect_left() -> None:
    """Reap the node supervisors that exited after their provider was closed, so that they do not
    remain zombies.
    """
    _left.difference_update([process for process in tuple(_left) if process.poll() is not None])


class KeeperProcess:
    """A handle for a local node's supervisor process (keeper), with the connection to it."""

    def __init__(
        self,
        process: Process,
        connection: socket.socket,
        owner_pidfd: int | None,
        has_namespace: bool,
    ) -> None:
        self.process = process
        """The process of the node's supervisor, or of a wrapper that exits together with it."""
        self.connection = connection
        self.owner_pidfd = owner_pidfd
        """The number of the pidfd with which the node's supervisor watches for the reconciler's
        exit, or None if there is no such pidfd.  The number is valid in the supervisor's process.
        """
        self.has_namespace = has_namespace
        self.identity: ProcessIdentity | None = None
        """The boot id, pid and start time of `process`, or None until they have been looked up."""
        self.exited: int | None = None
        """A pidfd that becomes readable when the supervisor process exits, or None if no pidfd is
        available.
        """
        with suppress(OSError):
            self.exited = _pidfd(process.pid)
        self._writing = threading.Lock()
        _connections.add(connection)
        connection.settimeout(WRITE_SECONDS)

    def write(self, data: bytes) -> None:
        """Send data to the node's supervisor.  If that fails or times out, the connection is shut
        down.
        """
        with self._writing:
            try:
                self.connection.sendall(data, socket.MSG_NOSIGNAL)
            except OSError:
                self.end()

    def end(self) -> None:
        """Send end-of-file to the node's supervisor process, which then acts as if the reconciler
        had exited.  It is safe to call this twice.
        """
        if self.connection.fileno() >= 0:
            with suppress(OSError):
                self.connection.shutdown(socket.SHUT_WR)

    def release(self) -> None:
        """Close the connection to the node's supervisor process, and that process's pidfd."""
        self.end()  # This ends a `write` that waits.
        with self._writing:
            self.connection.close()
        self.close_pidfd()

    def hand_on(self) -> "KeeperProcess":
        """Return a new handle to this supervisor process, for its next task.  The old handle then
        behaves as if the process had exited.
        """
        with self._writing:
            later = copy.copy(self)
            later._writing = threading.Lock()
            self.connection = _CLOSED
            self.process, self.exited = Fork(self.process.pid, code=0), None
        return later

    def leave(self) -> None:
        """Let the node's supervisor process run on, and remember to reap it after it exits."""
        if isinstance(self.process, subprocess.Popen | Fork):
            _left.add(self.process)

    def close_pidfd(self) -> None:
        """Close the pidfd that signals the supervisor process's exit.  Afterwards, only
        `process.poll` can detect that exit.
        """
        if self.exited is not None:
            os.close(self.exited)
            self.exited = None

    def discard(self) -> None:
        """Kill and reap this supervisor process, which must not be running a node."""
        self.release()
        self.process.kill()
        self.process.wait()


class Launcher:
    """Starts the supervisor processes (keepers) of local nodes.  It is thread-safe."""

    def __init__(self, containment: Containment | None) -> None:
        """Prepare to start node supervisors.  `containment` is the method for keeping track of a
        node's processes, and None picks the best that the machine allows.

        Raises ProviderError.
        """
        if not sys.platform.startswith("linux"):
            raise ProviderError(
                f"nodes on {THIS_MACHINE} need Linux; give each group a provider of another kind, "
                "such as docker, ssh, vast or ec2"
            )
        self._containment = containment and Containment(containment)
        # In a frozen program `sys.executable` is that program, and no Python.
        self.is_own_python = bool(sys.executable) and not getattr(sys, "frozen", False)
        # The real path, because a virtual environment may be made anew during the run.
        python = os.path.realpath(sys.executable) if self.is_own_python else shutil.which("python3")
        if python is None:
            raise ProviderError(
                "this program has no Python to start nodes with; put python3 (3.8 or later) on PATH"
            )
        self._python = python
        try:
            self._keeper_program = keeper_program(compiled=self.is_own_python)
            self._server_program = fork_server_program(compiled=self.is_own_python)
        except OSError as error:
            raise ProviderError(
                f"the keeper's source cannot be read: {error}; include the package's source files, "
                "with PyInstaller by `--collect-all cluster_reconciler`"
            ) from error
        self._server: ForkServer | None = None
        self._may_fork = True
        self._prefix: tuple[str, ...] | None = None
        self._lock = threading.Lock()
        """The lock that lets only one node start at a time, because each start briefly needs
        several extra file descriptors.
        """

    def describe(self) -> str:
        """Describe for the user how this machine makes sure that a node's child processes end with
        the node, for example by a PID namespace.  Raises OSError.
        """
        return _described(_prefix_for(self._containment))

    def start(self, directory: str) -> KeeperProcess:
        """Start the supervisor process for the node in `directory`.  It then waits to be sent the
        node's configuration.  Raises OSError.
        """
        with self._lock:
            if self._prefix is None:
                self._prefix = _prefix_for(self._containment)
                logger.info("nodes on this machine run {}", _described(self._prefix))
            prefix = self._prefix
        return self._fork(directory, prefix) or self._start_anew(directory, prefix)

    def close(self) -> None:
        """Stop the helper process from which new nodes are forked.  Running nodes are not
        affected.
        """
        with self._lock:
            self._may_fork = False
            self._end_server()

    def _fork(self, directory: str, prefix: tuple[str, ...]) -> KeeperProcess | None:
        """Start a node's supervisor the fast way, by asking a long-lived helper process to fork.
        Return None if that is not possible.

        `prefix` is the command prefix that gives a node its own namespaces, or is empty if it gets
        none.
        """
        with ExitStack() as on_failure:
            with self._lock, ExitStack() as handed_down:
                if not self._may_fork:
                    return None
                ours, theirs, log = _descriptors(directory, handed_down, on_failure)
                ours.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
                try:
                    server = self._fitting_server(prefix)
                    server.ask(directory, theirs, log)
                except OSError as error:
                    self._note_failure(self._server, error)
                    return None
            try:
                keeper = KeeperProcess(await_fork(ours), ours, server.owner, bool(prefix))
            except OSError as error:
                with self._lock:
                    self._note_failure(server, error)
                return None
            on_failure.pop_all()
            return keeper

    def _fitting_server(self, prefix: tuple[str, ...]) -> ForkServer:
        server = self._server
        if server is None or server.has_ended() or server.inheritance != inheritance():
            self._end_server()
            namespaces = sum(flag for option, flag in _FLAGS.items() if option in prefix)
            with ExitStack() as handed_down:
                command, owner = (self._python, *ARGUMENTS[:-1]), _own_pidfd(handed_down)
                server = self._server = ForkServer(command, _loader_settings(), namespaces, owner)
            _connections.add(server.requests)
            server.requests.sendall(self._server_program, socket.MSG_NOSIGNAL)
        return server

    def _note_failure(self, server: ForkServer | None, error: OSError) -> None:
        logger.debug("a keeper cannot be forked, and gets a Python of its own: {}", error)
        if error.errno in _NEVER_FORKS:
            self._may_fork = False
        if server is self._server:
            self._end_server()

    def _end_server(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None

    def _start_anew(self, directory: str, prefix: tuple[str, ...]) -> KeeperProcess:
        """Start a node's supervisor as a new Python process, which is much slower than a fork."""
        with self._lock, ExitStack() as handed_down, ExitStack() as on_failure:
            ours, theirs, log = _descriptors(directory, handed_down, on_failure)
            owner = _own_pidfd(handed_down)
            process = subprocess.Popen(
                [*prefix, self._python, *ARGUMENTS],
                stdin=theirs,
                stdout=theirs,
                stderr=log,
                cwd="/",
                env={**_loader_settings(), LEASE_VARIABLE: directory},
                start_new_session=True,  # Otherwise Ctrl-C at the terminal would end the nodes.
                pass_fds=() if owner is None else (owner,),
            )
            on_failure.pop_all()
        keeper = KeeperProcess(process, ours, owner, has_namespace=bool(prefix))
        keeper.write(self._keeper_program)
        return keeper

    def start_exec_process(self, connection: socket.socket) -> subprocess.Popen[bytes]:
        """Start a Python process for an `exec` session.  It reads the code to run from
        `connection`.  Raises OSError.
        """
        return subprocess.Popen(
            [self._python, *ARGUMENTS[:-1], "visitor"],
            stdin=connection.fileno(),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            env=_loader_settings(),
            start_new_session=True,
        )


def _descriptors(
    directory: str, handed_down: ExitStack, on_failure: ExitStack
) -> tuple[socket.socket, int, int]:
    """Open a socket pair and a log file for a new supervisor process.  Return our socket, the
    descriptor of the child's socket, and the descriptor of the log.

    Closing `handed_down` closes the child's two descriptors.  Closing `on_failure` closes our
    socket.
    """
    ours, theirs = socket.socketpair()
    _connections.add(on_failure.enter_context(ours))
    handed_down.enter_context(theirs).setblocking(True)
    log = opened(os.path.join(directory, KEEPER_LOG), os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    return ours, theirs.fileno(), handed_down.enter_context(log)


def _own_pidfd(handed_down: ExitStack) -> int | None:
    if (owner := _pidfd(os.getpid())) is not None:
        handed_down.callback(os.close, owner)
    return owner


def _prefix_for(containment: Containment | None) -> tuple[str, ...]:
    """Return the `unshare` command prefix that runs a node in its own PID namespace, or () for no
    namespace.

    Some machines allow a namespace but no private /proc, which confuses `ps` and psutil.  There, a
    namespace is used only if `containment` explicitly asks for one.  Raises OSError if it does and
    the machine allows none.
    """
    if containment is Containment.SUBREAPER:
        return ()
    if containment is None:
        return unshare_command() or ()
    if prefix := unshare_command() or unshare_command(own_proc=False):
        return prefix
    raise OSError(f'{THIS_MACHINE} allows no pid namespace; set containment = "subreaper"')


def _described(prefix: tuple[str, ...]) -> str:
    if not prefix:
        return 'without a namespace (containment = "subreaper")'
    if "--user" in prefix:
        return 'in a pid and a user namespace; for sudo or ssh set containment = "subreaper"'
    return 'in a pid namespace (containment = "namespace")'


def _loader_settings() -> dict[str, str]:
    """Return the environment that Python needs to start, which is LD_LIBRARY_PATH if it is set.

    PyInstaller points that at its own libraries, and keeps the user's value under another name.
    """
    name = "LD_LIBRARY_PATH_ORIG" if hasattr(sys, "_MEIPASS") else "LD_LIBRARY_PATH"
    return {"LD_LIBRARY_PATH": os.environ[name]} if name in os.environ else {}


def _pidfd(pid: int) -> int | None:
    """Open a descriptor that becomes readable when the process exits.

    Returns None if this build of Python, an old kernel or a container does not allow that.
    """
    try:
        return os.pidfd_open(pid) if hasattr(os, "pidfd_open") else None
    except OSError as error:
        if error.errno in (errno.ENOSYS, errno.EPERM):
            return None
        raise
