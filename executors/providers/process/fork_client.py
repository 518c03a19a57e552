"""The reconciler's side of `executors/node/keeper/fork_server.py`."""

import os
import re
import resource
import signal
import socket
import struct
import subprocess
import threading
from collections.abc import Hashable, Mapping, Sequence
from contextlib import suppress

from cluster_reconciler.executors.node.keeper import fork_server
from cluster_reconciler.executors.node.keeper.fork_server import ANSWER, DESCRIPTORS
from cluster_reconciler.executors.node.machine import exit_code, read_file

ANSWER_SECONDS = 30.0
_CREDENTIALS = struct.Struct("iII")
_LIMITS = sorted({getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")})
_INHERITED = re.compile(rb"\n(?:Umask|[UG]id|Groups|Cap|NoNewPrivs|Seccomp|Cpus_allowed:).*")


def inheritable_process_settings() -> Hashable:
    """Return a snapshot of what a child process would inherit from this thread, such as the user id
    and resource limits.

    Nodes are forked from a long-lived helper process.  If the snapshot changes, for example after
    dropping root, that helper has outdated settings and must not be used any more.
    """
    settings: list[object] = [os.getpid(), os.getpriority(os.PRIO_PROCESS, 0)]
    settings += map(resource.getrlimit, _LIMITS)
    with suppress(FileNotFoundError, PermissionError):
        settings += _INHERITED.findall(read_file("/proc/thread-self/status"))
        settings += [os.readlink(f"/proc/thread-self/ns/{kind}") for kind in ("mnt", "net")]
        settings.append(read_file("/proc/thread-self/cgroup"))
    return tuple(settings)


class ForkServer:
    """Controls the fork server, a helper process that starts each local node's supervisor by
    forking itself.  Not thread-safe.
    """

    def __init__(
        self, command: Sequence[str], env: Mapping[str, str], namespaces: int, owner: int | None
    ) -> None:
        """Start the helper process from which node supervisors are forked.  Raises OSError.

        `command` runs a Python that reads the helper's code from standard input.  `namespaces` has
        the clone flags for each child's Linux namespaces.  `owner` is a pidfd of the reconciler,
        which the children inherit so that they notice its exit.
        """
        self.owner = owner
        self.inheritance = inheritable_process_settings()
        arguments = str(namespaces), str(-1 if owner is None else owner), fork_server.NAME
        self.requests, theirs = socket.socketpair()
        with theirs:
            try:
                theirs.setblocking(True)
                self._process = subprocess.Popen(
                    [*command, *arguments],
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    cwd="/",
                    env={fork_server.PADDING_VARIABLE: "-" * fork_server.ROOM_BYTES, **env},
                    start_new_session=True,
                    pass_fds=() if owner is None else (owner,),
                )
            except BaseException:
                self.requests.close()
                raise
        self.requests.settimeout(ANSWER_SECONDS)

    def has_ended(self) -> bool:
        """Return whether the helper process from which keepers are forked has exited."""
        return self._process.poll() is not None

    def request_fork(self, directory: str, connection: int, log: int) -> None:
        """Ask the helper process to fork a child that will supervise the node in `directory`.

        The child receives two file descriptors: `connection`, its socket to the reconciler, and
        `log`, its log file.  Raises OSError.
        """
        passed = socket.SOL_SOCKET, socket.SCM_RIGHTS, DESCRIPTORS.pack(connection, log)
        self.requests.sendmsg([os.fsencode(directory)], [passed], socket.MSG_NOSIGNAL)

    def close(self) -> None:
        """Stop the helper process from which node supervisors are forked.  The supervisors
        themselves keep running.
        """
        self.requests.close()
        # Ignore a refused kill, which happens if this process has since dropped its root
        # privileges.  The fork server then exits by itself, because its socket was closed above.
        with suppress(PermissionError):
            self._process.kill()
        self._process.wait()


def await_fork(connection: socket.socket) -> ForkedProcess:
    """Wait for the first message from a newly forked supervisor process, and return a handle for
    that process.

    `connection` must have SO_PASSCRED set, so that the kernel tells us the sender's pid.  The child
    cannot tell us itself, since in its own PID namespace it is always 1.

    Raises OSError on failure.  If no message arrived, the error has no `errno`.
    """
    connection.settimeout(ANSWER_SECONDS)
    data, sender, _, _ = connection.recvmsg(ANSWER.size, socket.CMSG_LEN(_CREDENTIALS.size))
    if not data:
        raise OSError("the helper process that starts local nodes has exited unexpectedly")
    fork, (code,) = ForkedProcess(_CREDENTIALS.unpack(sender[0][2])[0]), ANSWER.unpack(data)
    # A negative code means that the child was forked and then failed.  Reap it, so that no zombie
    # remains.
    if code < 0:
        fork.wait()
    if code:
        raise OSError(abs(code), os.strerror(abs(code)))
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 0)
    return fork


class ForkedProcess:
    """A thread-safe, `Popen`-like handle for a child process that was not started with
    `subprocess`.
    """

    def __init__(self, pid: int, code: int | None = None) -> None:
        """Create a handle for the child process `pid`.  If the child has already been reaped, pass
        its exit code as `code`.
        """
        self.pid, self._code = pid, code
        self._lock = threading.RLock()
        """The lock that prevents signalling the child after it is reaped, when its pid may be
        reused.
        """

    def poll(self) -> int | None:
        """Return the child's exit code, or None while it is running."""
        with self._lock:
            if self._code is None:
                try:
                    pid, status = os.waitpid(self.pid, os.WNOHANG)
                    self._code = exit_code(status) if pid else None
                except ChildProcessError:
                    # Assume exit code 0, because the real one is lost.  The kernel discards it if
                    # the program that uses this library ignores SIGCHLD.
                    self._code = 0
            return self._code

    def wait(self) -> int:
        """Wait for the child to exit, reap it, and return its exit code."""
        while (code := self.poll()) is None:
            with suppress(ChildProcessError):
                os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)
        return code

    def kill(self) -> None:
        """Send SIGKILL to the child, unless it has exited."""
        with self._lock, suppress(ProcessLookupError):
            if self.poll() is None:
                os.kill(self.pid, signal.SIGKILL)
