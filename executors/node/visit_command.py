"""The command of an `exec`, below three processes:

    visitor    passes input and output on, and may be blocked by a slow client
    porter     enters the keeper's namespaces, after which a process cannot have threads
    warden     adopts all that the command starts, and ends it with the command or the visitor

The visitor and the warden share a socket.  It carries signal numbers down and the exit code up, a
byte each.  Its end hangs the command up, also when the visitor was killed.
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
from typing import TYPE_CHECKING, Callable, NoReturn

from cluster_reconciler.executors.node.containment import Processes
from cluster_reconciler.executors.node.frames import DATA_BYTES_MAX, NODE_ENDED, SIZE, Kind
from cluster_reconciler.executors.node.loop import Loop
from cluster_reconciler.executors.node.machine import LEASE_VARIABLE, OF_THE_LOGIN

if TYPE_CHECKING:
    from cluster_reconciler.executors.node.visit import Client, Order

HANG_UP_S = 1.0
"""From HUP to KILL."""
END_OF_FILE = b"\x04"


def run(order: Order, client: Client) -> int:
    """Returns the exit code.  Raises OSError, and what the client does."""
    if order["terminal"]:
        master, slave = _new_terminal()
        _resize(master, order["terminal"])
        stdin, outputs, theirs = master, {master: Kind.DATA}, [slave] * 3
    else:
        (reads, stdin), (out, writes), (err, complains) = os.pipe(), os.pipe(), os.pipe()
        outputs, theirs = {out: Kind.DATA, err: Kind.STDERR}, [reads, writes, complains]
    warden, visitor = socket.socketpair()

    def carry() -> None:
        for descriptor in {stdin, *outputs, warden.detach(), client.connection.detach()}:
            os.close(descriptor)
        if keeper := order.get("keeper"):
            _enter_namespaces(keeper)
        os.waitpid(_fork(lambda: _guard(order, theirs, visitor)), 0)

    if note := order.get("note"):
        client.send(Kind.STDERR, note.encode())
    porter = _fork(carry)
    try:
        for descriptor in {*theirs, visitor.detach()}:
            os.close(descriptor)
        threading.Thread(target=_pass_on_input, args=(client, stdin, warden), daemon=True).start()
        _pass_on_output(client, outputs, warden)
        with suppress(ConnectionError):
            if code := warden.recv(1):
                return code[0]
        raise OSError(NODE_ENDED)
    finally:
        with suppress(OSError):
            warden.shutdown(socket.SHUT_RDWR)
        with suppress(ChildProcessError):
            os.waitpid(porter, 0)


def _pass_on_input(client: Client, stdin: int, warden: socket.socket) -> None:
    is_terminal, is_open = os.isatty(stdin), True
    for kind, data in client.frames:
        with suppress(OSError, KeyError, ValueError, struct.error):  # A command need not read.
            if kind == Kind.DATA and is_open:
                rest = memoryview(data)
                while rest:
                    rest = rest[os.write(stdin, rest) :]
            elif kind == Kind.END and is_terminal:
                os.write(stdin, END_OF_FILE)
            elif kind == Kind.END and is_open:
                is_open = False
                os.close(stdin)
            elif kind == Kind.RESIZE and is_terminal:
                _resize(stdin, data)
            elif kind == Kind.SIGNAL:
                warden.send(bytes([signal.Signals[f"SIG{data.decode()}"]]))
    with suppress(OSError):
        warden.shutdown(socket.SHUT_WR)


def _new_terminal() -> tuple[int, int]:
    try:
        return os.openpty()
    except OSError as error:
        cause = f"its machine gives no terminal: {error.strerror}"
        raise OSError(f"{cause}; check /dev/pts there, or run without one") from error


def _resize(terminal: int, size: bytes) -> None:
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("4H", *SIZE.unpack(size), 0, 0))


def _pass_on_output(client: Client, outputs: dict[int, Kind], warden: socket.socket) -> None:
    """Until the warden is done and nothing waits.  The outputs need not end: a program of another
    user, or a server that was handed them, may keep them open."""
    while True:
        client.wait_for([*outputs, warden.fileno()])
        is_done = bool(select.select([warden], [], [], 0)[0])
        ready = select.select(list(outputs), [], [], 0)[0]
        if is_done and not ready:
            return
        for descriptor in ready:
            data = b""
            with suppress(OSError):  # The end of a terminal is an error.
                data = os.read(descriptor, DATA_BYTES_MAX)
            if data:
                client.send(outputs[descriptor], data)
            else:
                del outputs[descriptor]


def _enter_namespaces(keeper: int) -> None:
    """Only with its own /proc, where the warden looks for processes.  If the keeper has just ended,
    the command runs outside, as between two lives."""
    with suppress(OSError, ImportError):
        theirs = {
            kind: os.open(f"/proc/{keeper}/ns/{kind}", os.O_RDONLY)
            for kind in ("user", "pid", "mnt")
            if not os.path.samefile(f"/proc/{keeper}/ns/{kind}", f"/proc/self/ns/{kind}")
        }
        if "mnt" in theirs:
            import ctypes  # noqa: PLC0415 - some builds of Python lack it

            for descriptor in theirs.values():
                if ctypes.CDLL(None).setns(descriptor, 0):
                    return


def _guard(order: Order, streams: list[int], visitor: socket.socket) -> None:
    loop, processes = Loop(), Processes("")  # No mark, which would name the whole node.
    codes: list[int] = []
    has_begun, begins = os.pipe()
    pid = _fork(lambda: _become(order, streams))
    os.close(begins)
    os.read(has_begun, 1)  # Before its exec, a signal would be lost.
    processes.on_end(pid, codes.append)
    is_hung_up = False

    def take_signal() -> None:
        nonlocal is_hung_up
        number = b""
        with suppress(OSError):
            if number := visitor.recv(1):
                os.killpg(pid, number[0])
        is_hung_up = not number

    loop.watch(visitor.fileno(), take_signal)
    loop.run_until(lambda: not processes.collect() or codes or is_hung_up or loop.stop_signal)
    loop.forget(visitor.fileno())
    # The stop of a node signals all in its namespace.
    code = codes[0] if codes and (codes[0] >= 0 or not loop.stop_signal) else None
    processes.send(signal.SIGHUP)
    processes.send(signal.SIGCONT)
    loop.run_until(processes.have_ended, HANG_UP_S)
    processes.kill()
    if code is not None:
        visitor.send(bytes([code if code >= 0 else 128 - code]))


def _become(order: Order, streams: list[int]) -> NoReturn:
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
        program, *arguments = order["words"]
        os.execvpe(os.path.expanduser(program), [program, *arguments], _environment(order))  # noqa: S606
    except (OSError, ValueError) as error:
        # No repr: that of an encoding error shows the secret that could not be encoded.
        os.write(2, f"the command cannot be started: {error}\n".encode("utf-8", "replace"))
        os._exit(127 if isinstance(error, FileNotFoundError) else 126)


def _environment(order: Order) -> dict[str, str]:
    login = {}
    if order.get("is_remote"):
        from cluster_reconciler.executors.node.places import PLACE_FILE, Places  # noqa: PLC0415

        login = {key: text for key, text in os.environ.items() if not key.startswith(OF_THE_LOGIN)}
        if "slot" in (place := Places(None).read(order["folder"], PLACE_FILE)):
            login["CLUSTER_RECONCILER_SLOT"] = str(place["slot"])
    return {**login, **order["env"], LEASE_VARIABLE: order["folder"]}


def _fork(work: Callable[[], object]) -> int:
    if pid := os.fork():
        return pid
    try:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        work()
    finally:
        os._exit(0)
