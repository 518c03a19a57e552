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

from cluster_reconciler.executors.node.containment import DescendantProcesses
from cluster_reconciler.executors.node.exec.client import Client, ExecRequest
from cluster_reconciler.executors.node.exec.records import EXEC_VARIABLE, ExecLock
from cluster_reconciler.executors.node.frames import (
    CLIENT_POLL_S,
    DATA_BYTES_MAX,
    NODE_ENDED,
    SIZE,
    FrameKind,
)
from cluster_reconciler.executors.node.loop import Loop
from cluster_reconciler.executors.node.machine import (
    LEASE_VARIABLE,
    activated_variables,
    conda_activation_wrapper,
    inherited_variables,
    project_packages_folder,
    python_environment_path,
    reactivation_prefix,
    read_json_object,
    with_import_hook,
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


def run_exec_command(order: ExecRequest, client: Client) -> int:
    """Run the requested command, connect its streams to the client, and return its exit code.

    Raises OSError, and Ended if the node ends or the client disconnects.
    """
    if order["terminal"]:
        master, slave = _new_terminal()
        _resize_terminal(master, order["terminal"])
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

    # The command's supervisor (the reaper) keeps `pipes` open, so that background processes can go
    # on writing to them.  A terminal is left out, because it must close when this process ends.
    pipes = [] if order["terminal"] else list(outputs)

    def run_reaper_in_node_namespaces() -> None:
        os.setsid()
        for descriptor in {stdin, *outputs, reaper.detach(), client.connection.detach()} - {*pipes}:
            os.close(descriptor)
        if keeper := order.get("keeper"):
            _enter_namespaces(keeper)
        guard = _run_in_forked_child(
            lambda: _Reaper(order, child_streams, pipes, exec_process).supervise()
        )
        for descriptor in {*child_streams, *pipes, exec_process.detach()}:
            os.close(descriptor)
        # Wait for the child, because the node's pid namespace cannot end while it contains a
        # zombie.
        os.waitpid(guard, 0)

    if note := order.get("note"):
        client.send(FrameKind.STDERR, note.encode())
    _run_in_forked_child(run_reaper_in_node_namespaces)
    for descriptor in {*child_streams, exec_process.detach()}:
        os.close(descriptor)
    threading.Thread(target=_forward_input, args=(client, stdin, reaper), daemon=True).start()
    _forward_output(client, outputs, reaper)
    with suppress(ConnectionError):
        if code := reaper.recv(1):
            return code[0]
    raise OSError(NODE_ENDED)


def _forward_input(client: Client, stdin: int, reaper: socket.socket) -> None:
    is_terminal, is_open = os.isatty(stdin), True
    for kind, data in client.frames:
        # Ignore errors, since the command may have closed its input.
        with suppress(OSError, KeyError, ValueError, struct.error):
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
                _resize_terminal(stdin, data)
            elif kind == FrameKind.SIGNAL:
                reaper.send(bytes([signal.Signals[f"SIG{data.decode()}"]]))
    with suppress(OSError):
        reaper.shutdown(socket.SHUT_RDWR)


def _new_terminal() -> tuple[int, int]:
    try:
        return os.openpty()
    except OSError as error:
        raise OSError(
            f"the node's machine cannot allocate a terminal: {error.strerror}; check that /dev/pts "
            "is mounted there, or run without a terminal"
        ) from error


def _resize_terminal(terminal: int, size: bytes) -> None:
    """Set the terminal's window size to the rows and columns that are packed in `size`."""
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("4H", *SIZE.unpack(size), 0, 0))


def _forward_output(client: Client, outputs: dict[int, FrameKind], reaper: socket.socket) -> None:
    """Forward the command's output until it has exited and no more output is pending.

    This does not wait for the end of the streams, because background processes may keep them open
    and go on writing.
    """
    rest = REST_BYTES_MAX
    while rest > 0:
        client.wait_readable([*outputs, reaper.fileno()])
        is_done = bool(select.select([reaper], [], [], 0)[0])
        ready = select.select(list(outputs), [], [], 0)[0]
        if is_done and not ready:
            return
        for descriptor in ready:
            data = b""
            # Reading a closed terminal raises an error instead of returning b"".
            with suppress(OSError):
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
    """Starts an `exec` command, adopts its descendants, and ends them when the node ends."""

    def __init__(
        self, order: ExecRequest, streams: list[int], pipes: list[int], exec_process: socket.socket
    ) -> None:
        """Start the `exec` command that `order` describes, with `streams` as its stdin, stdout and
        stderr.

        `pipes` are the read ends of its output pipes.  `exec_process` is a socket to the process
        that talks to the user's client.
        """
        self._loop, self._lock = Loop(), ExecLock(order["folder"])
        # Do not pass the node's folder, or `DescendantProcesses` would find and kill all of the
        # node's processes, and not only those of this command.
        self._processes = DescendantProcesses("")
        self._pipes, self._exec_process, self._runs = pipes, exec_process, True
        has_begun, begins = os.pipe()
        self._pid = _run_in_forked_child(lambda: _exec_command(order, streams, self._lock.key))
        for descriptor in {begins, *streams}:
            os.close(descriptor)
        # Wait until the child has called `exec`, which closes this pipe.  A signal that was
        # forwarded before then would be lost.
        os.read(has_begun, 1)

    def supervise(self) -> None:
        """Supervise the command's processes until all have exited, and kill them if the
        node ends."""
        loop, processes = self._loop, self._processes
        processes.on_end(self._pid, self._report_exit)
        loop.watch(self._exec_process.fileno(), self._forward_signal)
        while not loop.run_until(
            lambda: not processes.reap_children() or loop.stop_signal, CLIENT_POLL_S
        ):
            if self._lock.must_end():
                break
        # Drop the exit callback, so that a death by the signals below is not reported as the
        # command's result.
        processes.on_end(self._pid, lambda _code: None)
        for number in (signal.SIGHUP, signal.SIGTERM, signal.SIGCONT):
            processes.signal_all(number)
        loop.run_until(processes.have_ended, KILL_AFTER_S)
        # Keep the lock file if any process might have survived.  `stop_exec_commands` finds
        # survivors later by searching for this file's name in their environment variables.
        if processes.kill() and processes.adopts:
            self._lock.remove()

    def _report_exit(self, code: int) -> None:
        """Send the command's exit code to the process that talks to the `exec` client."""
        self._runs = False
        # Stopping a node signals every process in its namespace.  Do not report that signal as the
        # command's result.
        if code >= 0 or not self._loop.stop_signal:
            with suppress(OSError):
                self._exec_process.send(bytes([code if code >= 0 else 128 - code]))

    def _forward_signal(self) -> None:
        numbers = b""
        with suppress(OSError):
            numbers = self._exec_process.recv(1)
        if not numbers:
            self._loop.forget(self._exec_process.fileno())
            for pipe in self._pipes:
                self._loop.watch(pipe, partial(self._discard_output, pipe))
        if not self._runs:
            return
        for number in numbers or (signal.SIGHUP, signal.SIGCONT):
            with suppress(OSError):
                os.killpg(self._pid, number)

    def _discard_output(self, pipe: int) -> None:
        """Read and discard the command's output after the client has disconnected.

        Without a reader, even a command under `nohup` would die of SIGPIPE at its next write.
        """
        with suppress(BlockingIOError):
            os.set_blocking(pipe, False)
            if not os.read(pipe, DATA_BYTES_MAX):
                self._loop.forget(pipe)


def _exec_command(order: ExecRequest, streams: list[int], key: str) -> NoReturn:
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
        # Change the directory again, because entering a mount namespace resets it.
        os.chdir(order["work"])
        shell, *arguments = order["words"]
        environment = python_environment_path(order["folder"])
        env = {**_command_env_variables(order), EXEC_VARIABLE: key}
        if environment and arguments[-2:-1] == [b"-c"]:
            prelude = reactivation_prefix([*map(os.fsdecode, order["words"][:-2])], env)
            arguments[-1] = os.fsencode(prelude) + arguments[-1]
        launcher = conda_activation_wrapper(environment)
        words = [*map(os.fsencode, launcher), os.path.expanduser(shell), *arguments]
        os.execvpe(words[0], words, env)  # noqa: S606
    except (OSError, ValueError) as error:
        # Avoid `repr(error)`, which for an encoding error would show the text, perhaps a secret.
        os.write(2, f"the command cannot be started: {error}\n".encode("utf-8", "replace"))
        os._exit(127 if isinstance(error, FileNotFoundError) else 126)


def _command_env_variables(order: ExecRequest) -> dict[str, str]:
    login, withheld = {}, {}
    if order.get("is_remote"):
        from cluster_reconciler.executors.node.directories import (  # noqa: PLC0415
            NO_SLOT,
            RECORD_FILE,
        )

        login = inherited_variables()
        slot = read_json_object(order["folder"], RECORD_FILE).get("slot")
        if slot == NO_SLOT:
            # Hide the GPUs that the job had, because they may now belong to the next task.
            withheld = {"CUDA_VISIBLE_DEVICES": "", "CLUSTER_RECONCILER_GPUS": ""}
        elif slot is not None:
            login["CLUSTER_RECONCILER_SLOT"] = str(slot)
    env = {**login, **order["env"], **withheld, LEASE_VARIABLE: order["folder"]}
    active = activated_variables(
        env,
        python_environment_path(order["folder"]),
        order["env"],
        project_packages_folder(order["folder"]),
    )
    return with_import_hook(active, order["folder"])


def _run_in_forked_child(work: Callable[[], object]) -> int:
    """Call `work` in a forked child process that then exits, and return the child's pid.

    If `work` raises, the child exits with 126, as a shell does for a command that it cannot run.
    """
    if pid := os.fork():
        return pid
    try:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        work()
        os._exit(0)
    finally:
        os._exit(126)
