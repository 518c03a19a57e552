"""Runs the command of an `exec` under a chain of three processes:

    exec process  passes input and output on, and may be blocked by a slow client
    porter        enters the keeper's namespaces, after which a process cannot have threads
    reaper        adopts all that the command starts, and ends it with the node (`records.py`)

The exec process and the reaper share a socket.  It carries signal numbers to the reaper and the
exit code back, one byte each.  When the socket closes, the command gets a hang-up, even if the exec
process was killed.  The porter and the reaper stay for as long as any process of the command does.
"""

from __future__ import annotations

import fcntl
import os
import resource
import select
import signal
import socket
import struct
import termios
import threading
from contextlib import suppress
from functools import partial
from typing import Callable, NoReturn

from cluster_reconciler.executors.node.containment import Processes
from cluster_reconciler.executors.node.exec.client import Client, ExecOrder
from cluster_reconciler.executors.node.exec.records import EXEC_VARIABLE, ExecLock
from cluster_reconciler.executors.node.frames import (
    DATA_BYTES_MAX,
    LOOK_S,
    NODE_ENDED,
    SIZE,
    FrameKind,
)
from cluster_reconciler.executors.node.loop import Loop
from cluster_reconciler.executors.node.machine import (
    LEASE_VARIABLE,
    activated,
    environment_of,
    inherited_variables,
    launcher_of,
    layer_of,
    path_prelude,
    read_record,
)

KILL_AFTER_S = 1.0
"""The seconds between SIGTERM and SIGKILL for a command started with `exec`.  The node's configured
grace period does not apply to such commands.
"""
REST_BYTES_MAX = 2 * 1024 * 1024
"""The maximum bytes of output that are still forwarded after a command has exited.  This is more
than its pipes can hold, so only background processes are cut off.
"""
END_OF_FILE = b"\x04"


def run(order: ExecOrder, client: Client) -> int:
    """Run the requested command, connect its streams to the client, and return its exit code.

    Raises OSError, and Ended if the node ends or the client disconnects.
    """
    if order["terminal"]:
        master, slave = _new_terminal()
        _resize(master, order["terminal"])
        stdin = master
        outputs = {master: FrameKind.DATA}
        child_streams = [slave] * 3
    else:
        (reads, stdin), (out, writes), (err, writes_errors) = os.pipe(), os.pipe(), os.pipe()
        outputs, child_streams = (
            {out: FrameKind.DATA, err: FrameKind.STDERR},
            [reads, writes, writes_errors],
        )
    reaper, exec_process = socket.socketpair()

    # A terminal must close with the exec process.
    pipes = [] if order["terminal"] else list(outputs)

    def carry() -> None:
        os.setsid()
        for descriptor in {stdin, *outputs, reaper.detach(), client.connection.detach()} - {*pipes}:
            os.close(descriptor)
        if keeper := order.get("keeper"):
            _enter_namespaces(keeper)
        guard = _fork(lambda: _Reaper(order, child_streams, pipes, exec_process).guard())
        for descriptor in {*child_streams, *pipes, exec_process.detach()}:
            os.close(descriptor)
        os.waitpid(guard, 0)  # The namespace cannot end while it has a zombie.

    if note := order.get("note"):
        client.send(FrameKind.STDERR, note.encode())
    _fork(carry)
    for descriptor in {*child_streams, exec_process.detach()}:
        os.close(descriptor)
    threading.Thread(target=_pass_on_input, args=(client, stdin, reaper), daemon=True).start()
    _pass_on_output(client, outputs, reaper)
    with suppress(ConnectionError):
        if code := reaper.recv(1):
            return code[0]
    raise OSError(NODE_ENDED)


def _pass_on_input(client: Client, stdin: int, reaper: socket.socket) -> None:
    is_terminal, is_open = os.isatty(stdin), True
    for kind, data in client.frames:
        with suppress(OSError, KeyError, ValueError, struct.error):  # A command need not read.
            if kind == FrameKind.DATA and is_open:
                rest = memoryview(data)
                while rest:
                    rest = rest[os.write(stdin, rest) :]
            elif kind == FrameKind.END and is_terminal:
                os.write(stdin, END_OF_FILE)
            elif kind == FrameKind.END and is_open:
                is_open = False
                os.close(stdin)
            elif kind == FrameKind.RESIZE and is_terminal:
                _resize(stdin, data)
            elif kind == FrameKind.SIGNAL:
                reaper.send(bytes([signal.Signals[f"SIG{data.decode()}"]]))
    with suppress(OSError):
        reaper.shutdown(socket.SHUT_RDWR)


def _new_terminal() -> tuple[int, int]:
    try:
        return os.openpty()
    except OSError as error:
        cause = f"its machine gives no terminal: {error.strerror}"
        raise OSError(f"{cause}; check /dev/pts there, or run without one") from error


def _resize(terminal: int, size: bytes) -> None:
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("4H", *SIZE.unpack(size), 0, 0))


def _pass_on_output(client: Client, outputs: dict[int, FrameKind], reaper: socket.socket) -> None:
    """Forward the command's output until it has exited and no more output is pending.

    This does not wait for the end of the streams, because background processes may keep them open
    and go on writing.
    """
    rest = REST_BYTES_MAX
    while rest > 0:
        client.wait_for([*outputs, reaper.fileno()])
        is_done = bool(select.select([reaper], [], [], 0)[0])
        ready = select.select(list(outputs), [], [], 0)[0]
        if is_done and not ready:
            return
        for descriptor in ready:
            data = b""
            with suppress(OSError):  # The end of a terminal is an error.
                data = os.read(descriptor, DATA_BYTES_MAX)
            if data:
                client.send(outputs[descriptor], data)
                rest -= len(data) if is_done else 0
            else:
                del outputs[descriptor]


def _enter_namespaces(keeper: int) -> None:
    """Move this process into a node's user, pid and mount namespaces, so that an `exec` command
    runs inside the node.  `keeper` is the pid of the node's supervisor.

    Does nothing if the supervisor has exited.  Also does nothing if the node has no /proc mount of
    its own, because the command's processes could not be found later.
    """
    with suppress(OSError, ImportError):
        namespaces = {
            kind: os.open(f"/proc/{keeper}/ns/{kind}", os.O_RDONLY)
            for kind in ("user", "pid", "mnt")
            if not os.path.samefile(f"/proc/{keeper}/ns/{kind}", f"/proc/self/ns/{kind}")
        }
        if "mnt" in namespaces:
            import ctypes  # noqa: PLC0415 - some builds of Python lack it

            for descriptor in namespaces.values():
                if ctypes.CDLL(None).setns(descriptor, 0):
                    return


class _Reaper:
    def __init__(
        self, order: ExecOrder, streams: list[int], pipes: list[int], exec_process: socket.socket
    ) -> None:
        """Start the `exec` command that `order` describes, with `streams` as its stdin, stdout and
        stderr.

        `pipes` are the read ends of its output pipes.  `exec_process` is a socket to the process
        that talks to the user's client.
        """
        self._loop, self._lock = Loop(), ExecLock(order["folder"])
        self._processes = Processes("")  # The node's marker would match all its processes.
        self._pipes, self._exec_process, self._runs = pipes, exec_process, True
        has_begun, begins = os.pipe()
        self._pid = _fork(lambda: _become(order, streams, self._lock.key))
        for descriptor in {begins, *streams}:
            os.close(descriptor)
        os.read(has_begun, 1)  # Wait for the child's exec; an earlier signal would be lost.

    def guard(self) -> None:
        """Supervise the command's processes until all have exited, and kill them if the
        node ends."""
        loop, processes = self._loop, self._processes
        processes.on_end(self._pid, self._report)
        loop.watch(self._exec_process.fileno(), self._take_signal)
        while not loop.run_until(lambda: not processes.collect() or loop.stop_signal, LOOK_S):
            if self._lock.is_over():
                break
        # Do not report an exit that these signals cause as the command's result.
        processes.on_end(self._pid, lambda _code: None)
        for number in (signal.SIGHUP, signal.SIGTERM, signal.SIGCONT):
            processes.send(number)
        loop.run_until(processes.have_ended, KILL_AFTER_S)
        if processes.kill() and processes.adopts:  # Otherwise only the mark finds them all.
            self._lock.remove()

    def _report(self, code: int) -> None:
        self._runs = False
        if code >= 0 or not self._loop.stop_signal:  # A node's stop signals all in its namespace.
            with suppress(OSError):
                self._exec_process.send(bytes([code if code >= 0 else 128 - code]))

    def _take_signal(self) -> None:
        numbers = b""
        with suppress(OSError):
            numbers = self._exec_process.recv(1)
        if not numbers:
            self._loop.forget(self._exec_process.fileno())
            for pipe in self._pipes:
                self._loop.watch(pipe, partial(self._discard, pipe))
        if not self._runs:
            return
        for number in numbers or (signal.SIGHUP, signal.SIGCONT):
            with suppress(OSError):
                os.killpg(self._pid, number)

    def _discard(self, pipe: int) -> None:
        """Read and discard the command's output after the client has disconnected.

        Without a reader, even a command under `nohup` would die of SIGPIPE at its next write.
        """
        with suppress(BlockingIOError):
            os.set_blocking(pipe, False)
            if not os.read(pipe, DATA_BYTES_MAX):
                self._loop.forget(pipe)


def _become(order: ExecOrder, streams: list[int], key: str) -> NoReturn:
    os.setsid()
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
    try:
        if order["terminal"]:
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)
        if limit := order.get("open_files"):
            hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
        signal.set_wakeup_fd(-1)
        for number in set(signal.Signals) - {signal.SIGKILL, signal.SIGSTOP}:
            signal.signal(number, signal.SIG_DFL)
        os.chdir(order["work"])  # Again, because entering a namespace leaves it.
        shell, *arguments = order["words"]
        environment = environment_of(order["folder"])
        env = {**_environment(order), EXEC_VARIABLE: key}
        if environment and arguments[-2:-1] == [b"-c"]:
            prelude = path_prelude([*map(os.fsdecode, order["words"][:-2])], env)
            arguments[-1] = os.fsencode(prelude) + arguments[-1]
        launcher = launcher_of(environment)
        words = [*map(os.fsencode, launcher), os.path.expanduser(shell), *arguments]
        os.execvpe(words[0], words, env)  # noqa: S606
    except (OSError, ValueError) as error:
        # No repr: that of an encoding error shows the secret that could not be encoded.
        os.write(2, f"the command cannot be started: {error}\n".encode("utf-8", "replace"))
        os._exit(127 if isinstance(error, FileNotFoundError) else 126)


def _environment(order: ExecOrder) -> dict[str, str]:
    login = {}
    if order.get("is_remote"):
        from cluster_reconciler.executors.node.directories import RECORD_FILE  # noqa: PLC0415

        login = inherited_variables()
        if "slot" in (record := read_record(order["folder"], RECORD_FILE)):
            login["CLUSTER_RECONCILER_SLOT"] = str(record["slot"])
    env = {**login, **order["env"], LEASE_VARIABLE: order["folder"]}
    return activated(env, environment_of(order["folder"]), order["env"], layer_of(order["folder"]))


def _fork(work: Callable[[], object]) -> int:
    if pid := os.fork():
        return pid
    try:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        work()
    finally:
        os._exit(0)
