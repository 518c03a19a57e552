"""Starts a keeper: reads the spec, locks the node's folder, and ensures that the node's processes
are killed if the keeper is.

In a pid namespace the kernel does that.  Without one there are two processes, the keeper and its
parent, and each kills the node when the other one ends.
"""

from __future__ import annotations

import fcntl
import gc
import json
import os
import resource
import signal
import socket
import sys
from contextlib import suppress

from cluster_reconciler.executors.node.containment import Processes, find_prctl
from cluster_reconciler.executors.node.keeper.connections import wake_on_input
from cluster_reconciler.executors.node.keeper.keeper import Keeper
from cluster_reconciler.executors.node.keeper.life import LIFE_FILE, begin
from cluster_reconciler.executors.node.keeper.logs import KEEPER_LOG, encoded
from cluster_reconciler.executors.node.keeper.presence import OF_KEEPER
from cluster_reconciler.executors.node.loop import STOP_SIGNALS, Loop
from cluster_reconciler.executors.node.machine import boot_id, close_inherited, exit_code, opened
from cluster_reconciler.executors.node.reasons import disk_advice
from cluster_reconciler.executors.node.stable_paths import move_out

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, NoReturn

    from cluster_reconciler.executors.node.protocol import Spec

_IGNORED = [
    number
    for number in set(signal.Signals) - {signal.SIGPIPE, signal.SIGXFSZ}
    if signal.getsignal(number) == signal.SIG_IGN
]
"""The signals that this process was started with ignored, such as SIGHUP under `nohup`.

The node's command must not ignore them too.  So each gets an empty handler, which commands do not
inherit.  `subprocess` already resets SIGPIPE and SIGXFSZ.
"""


def main() -> NoReturn:
    """Read a node's spec from standard input, supervise the node, and exit."""
    keep(*read_spec())
    os._exit(0)


def keep(spec: Spec, rest: bytes) -> None:
    """Run and supervise the node that `spec` describes, until the node has ended.

    The caller has read `spec` from its connection to the reconciler, and passes any bytes that it
    read too far as `rest`.
    """
    ThisProcess(spec).keep(spec, rest)


class ThisProcess:
    """Holds what a keeper's process sets up only once, however many nodes it keeps in turn."""

    def __init__(self, spec: Spec) -> None:
        """Prepare this process for its first node, and claim that node's folder."""
        self.reads, self.writes = 0, 1
        """The descriptors of the connection to the reconciler."""
        self._has_released_stdio = False
        _prepare_inheritance(spec)
        self.claim(spec["folder"])
        if spec["orphan_after"] > 0:  # The end of a login must not reach it.
            with suppress(PermissionError):  # It has a session of its own already.
                os.setsid()
        self._processes = Processes(spec["folder"])
        self._first_pid = self._processes.own_pid
        self._parent = None
        if self._processes.adopts and not self._processes.has_namespace:
            self._parent = _fork_and_guard(self._processes)
            self._processes = Processes(spec["folder"])
        self.loop = Loop()

    def claim(self, folder: str) -> None:
        """Create a node's folder if necessary, make it the working directory, and lock it.  If that
        fails, tell the reconciler why, and exit.
        """
        try:
            if not os.path.isdir(work := os.path.join(folder, "work")):
                for path in (folder, work):
                    os.makedirs(os.path.realpath(path), 0o700, exist_ok=True)
            os.chdir(folder)
            lock = os.open("lock", os.O_RDWR | os.O_CREAT, 0o600)
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self._refuse(f"the node of {folder} runs already")
        except OSError as error:
            self._refuse(f"the node's folder cannot be written: {error}{disk_advice(error)}")

    def keep(self, spec: Spec, rest: bytes) -> bool:
        """Supervise the node whose folder has been claimed, until it has ended.  Return whether
        this process can go on to another node.
        """
        try:
            may_go_on = self._keep(spec, rest)
        except BaseException:
            self._processes.kill()
            if self._has_released_stdio:
                with suppress(
                    OSError
                ):  # A reused keeper gets no log until it has something to write.
                    _redirect(KEEPER_LOG, 2)
            raise
        if self._parent is not None and os.getppid() == self._first_pid:
            os.kill(self._first_pid, signal.SIGCONT)  # It has to end too, even if it is paused.
        return may_go_on

    def _keep(self, spec: Spec, rest: bytes) -> bool:
        loop = self.loop
        OF_KEEPER.keeper_runs(loop)
        is_first = not os.path.exists(LIFE_FILE)
        obstacle = _use_stable_path(spec) if is_first else ""
        if "life" in spec and (end := begin(spec["folder"], spec["life"])):
            os.write(self.writes, b"\n" + encoded({"t": "ended", "end": end}))
            return False
        keeper = Keeper(spec, loop, self._processes, is_first=is_first)
        keeper.attachment.listen()
        if not self._has_released_stdio:  # Until here, `fork` reports errors on standard output.
            self._has_released_stdio = True
            self.reads, self.writes = os.dup(0), os.dup(1)
            wake_on_input(self.reads)
            _release_stdio()
        first = keeper.attachment.connect(self.reads, self.writes)
        first.unsent = b"\n"  # A login script may have left its line unfinished.
        first.feed(rest)
        if first.unsent:  # Otherwise it has gone out with the answer to the hello.
            first.send()
        if (owner := spec["owner_pidfd"]) is not None:
            loop.once(owner, first.close)  # A fork of the reconciler may hold the connection open.
        if self._parent is not None:
            loop.watch(self._parent, sys.exit)
        if obstacle:
            keeper.complain(f"{obstacle}, so absolute paths in the job's checkpoints may be wrong")
        keeper.live()
        is_idle = first.is_open and not first.unsent and loop.stop_signal is None
        return is_idle and keeper.was_brief()

    def _refuse(self, reason: str) -> NoReturn:
        os.write(self.writes, b"\n" + encoded({"t": "refused", "reason": reason}))
        os._exit(1)


def _prepare_inheritance(spec: Spec) -> None:
    """Set the descriptors, signals and limits of this process that its commands will inherit."""
    close_inherited(spec["owner_pidfd"])
    if spec["owner_pidfd"] is not None:
        os.set_inheritable(spec["owner_pidfd"], False)
    for number in _IGNORED:
        signal.signal(number, lambda _number, _frame: None)
    if spec["open_files"] is not None:
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (spec["open_files"], hard))


def warm_up() -> None:
    """Do once, before forking, the startup work that each node supervisor would otherwise
    repeat.
    """
    find_prctl()
    boot_id()
    gc.freeze()  # A collection in a keeper would copy the pages that it shares with the others.


def fork(work: Callable[[], object]) -> tuple[int, int]:
    """Run `work` in a forked child, which is much cheaper than starting a new Python.

    Returns the child's pid, and a socket that is connected to its standard input and output.
    """
    ours, theirs = socket.socketpair()
    with ours, theirs:
        if pid := os.fork():
            return pid, ours.detach()
        try:
            signal.set_wakeup_fd(-1)
            for number in (signal.SIGCHLD, *STOP_SIGNALS):
                signal.signal(number, signal.SIG_DFL)
            os.dup2(theirs.fileno(), 0)
            os.dup2(theirs.fileno(), 1)
            os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
            work()
        except Exception as error:  # noqa: BLE001 - it is the answer
            os.write(2, f"{type(error).__name__}: {error}\n".encode("utf-8", "replace"))
            os.write(1, encoded({"t": "error", "error": str(error)}))
        finally:
            os._exit(0)


def read_spec(descriptor: int = 0) -> tuple[Spec, bytes]:
    """Read a node's configuration from the descriptor.  Return it together with the bytes that were
    read beyond it, which include the reconciler's `Hello` message.
    """
    data = b""
    while data.count(b"\n") < 2:
        more = os.read(descriptor, 65536)
        data += more or sys.exit("the input ended before the spec and the hello")
        while data.startswith(b'{"t":') and b"\n" in data:  # It was meant for the node before.
            data = data.partition(b"\n")[2]
    line, _, rest = data.partition(b"\n")
    return json.loads(line), rest


def _use_stable_path(spec: Spec) -> str:
    """Move a job's working folder to a path that is the same in each attempt, if the next attempt
    may continue from the job's files.

    Return a warning for the user if that path cannot be used, or else "".
    """
    if "stable_name" not in spec or "workdir" in spec:
        return ""
    if not (spec["life"]["results"] or spec.get("may_expire")):
        return ""
    obstacle = move_out(spec["folder"], spec["stable_name"], spec.get("stable_home", ""))
    return "" if spec.get("shares_name") else obstacle


def _release_stdio() -> None:
    """Redirect the three standard streams to files, so that they do not keep an SSH channel
    open."""
    _redirect(os.devnull, 0, 1)
    _redirect(KEEPER_LOG, 2)


def _redirect(path: str, *streams: int) -> None:
    with opened(path, os.O_RDWR | os.O_CREAT | os.O_APPEND) as descriptor:
        for stream in streams:
            os.dup2(descriptor, stream)


def _fork_and_guard(processes: Processes) -> int:
    """Fork, so that the child supervises the node and the parent can clean up if the child dies.

    Only the child returns, with a descriptor that becomes readable when the parent exits.  The
    parent waits for the child, kills the processes that it leaves, and exits with its status.
    """
    ended, alive = os.pipe()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    child = os.fork()
    if child == 0:
        os.close(alive)
        return ended
    _release_stdio()
    for number in STOP_SIGNALS:
        signal.signal(number, lambda number, _frame: os.kill(child, number))
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    try:
        code = exit_code(os.waitpid(child, 0)[1])
    finally:
        signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        processes.kill()
    if code < 0:
        os.kill(os.getpid(), -code)
    os._exit(abs(code))
