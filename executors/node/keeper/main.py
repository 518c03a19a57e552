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

from cluster_reconciler.executors.node.containment import DescendantProcesses, find_prctl
from cluster_reconciler.executors.node.keeper.connections import wake_on_input
from cluster_reconciler.executors.node.keeper.keeper import Keeper
from cluster_reconciler.executors.node.keeper.life import LIFE_FILE, begin_life
from cluster_reconciler.executors.node.keeper.logs import KEEPER_LOG, encode_json_line
from cluster_reconciler.executors.node.keeper.presence import KEEPER_PRESENCE
from cluster_reconciler.executors.node.loop import STOP_SIGNALS, Loop
from cluster_reconciler.executors.node.machine import (
    boot_id,
    close_inherited_descriptors,
    exit_code,
    open_descriptor,
)
from cluster_reconciler.executors.node.reasons import full_disk_advice
from cluster_reconciler.executors.node.stable_paths import move_to_stable_path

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
    supervise_node(*read_spec())
    os._exit(0)


def supervise_node(spec: Spec, rest: bytes) -> None:
    """Run and supervise the node that `spec` describes, until the node has ended.

    The caller has read `spec` from its connection to the reconciler, and passes any bytes that it
    read too far as `rest`.
    """
    KeeperRuntime(spec).run_keeper(spec, rest)


class KeeperRuntime:
    """The event loop, connection and process tracking that a keeper process sets up once, and
    reuses for each node that it supervises.
    """

    def __init__(self, spec: Spec) -> None:
        """Prepare this process for its first node, and claim that node's folder."""
        self.reads, self.writes = 0, 1
        """The descriptors of the connection to the reconciler."""
        self._has_released_stdio = False
        _set_inherited_process_state(spec)
        self.claim_folder(spec["folder"])
        # If the node may outlive its reconciler, start a new session, so that a logout does not
        # kill the keeper.
        if spec["orphan_after"] > 0:
            # `setsid` fails if this process already leads a session.
            with suppress(PermissionError):
                os.setsid()
        self._processes = DescendantProcesses(spec["folder"])
        self._first_pid = self._processes.own_pid
        self._parent = None
        if self._processes.adopts and not self._processes.has_namespace:
            self._parent = _fork_and_guard(self._processes)
            self._processes = DescendantProcesses(spec["folder"])
        self.loop = Loop()

    def claim_folder(self, folder: str) -> None:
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
            self._report_refusal_and_exit(f"the node of {folder} runs already")
        except OSError as error:
            self._report_refusal_and_exit(
                f"the node's folder cannot be written: {error}{full_disk_advice(error)}"
            )

    def run_keeper(self, spec: Spec, rest: bytes) -> bool:
        """Supervise a node until it has ended, and return whether this process can be reused for
        another node.  `claim_folder` must have locked the node's folder.
        """
        try:
            may_go_on = self._connect_and_run_node(spec, rest)
        except BaseException:
            self._processes.kill()
            if self._has_released_stdio:
                # Redirect stderr to the keeper's log, so that the traceback is saved.  If this
                # keeper has run an earlier node, its stderr is /dev/null.
                with suppress(OSError):
                    _redirect_to_file(KEEPER_LOG, 2)
            raise
        if self._parent is not None and os.getppid() == self._first_pid:
            # Resume the parent process in case it is suspended, so that it can exit after this
            # keeper.  The parent exists only to kill leftover processes (see `_fork_and_guard`).
            os.kill(self._first_pid, signal.SIGCONT)
        return may_go_on

    def _connect_and_run_node(self, spec: Spec, rest: bytes) -> bool:
        """Connect to the reconciler and run the node.  Return whether the keeper is reusable."""
        loop = self.loop
        KEEPER_PRESENCE.announce_keeper(loop)
        is_first = not os.path.exists(LIFE_FILE)
        obstacle = _move_work_to_stable_path(spec) if is_first else ""
        if "life" in spec and (end := begin_life(spec["folder"], spec["life"])):
            os.write(self.writes, b"\n" + encode_json_line({"t": "ended", "end": end}))
            return False
        keeper = Keeper(spec, loop, self._processes, is_first=is_first)
        keeper.attachment.listen()
        # Startup errors are reported on stdout, so stdio must not be redirected before this point.
        if not self._has_released_stdio:
            self._has_released_stdio = True
            # Stdin and stdout are the connection to the reconciler, so keep copies of them.
            self.reads, self.writes = os.dup(0), os.dup(1)
            wake_on_input(self.reads)
            _release_stdio()
        first = keeper.attachment.connect(self.reads, self.writes)
        # Begin with a newline, in case a login script has printed an unfinished line.
        first.unsent = b"\n"
        first.feed(rest)
        # Send the newline now, unless `feed` has already sent it with a reply to the reconciler.
        if first.unsent:
            first.send()
        if (owner := spec["owner_pidfd"]) is not None:
            # Watch the reconciler's process (`owner`), and close the connection when it exits.  The
            # socket alone is unreliable, because a forked child of the reconciler can keep it open.
            loop.watch_once(owner, first.close)
        if self._parent is not None:
            loop.watch(self._parent, sys.exit)
        if obstacle:
            keeper.log_and_warn(
                f"{obstacle}, so absolute paths in the job's checkpoints may be wrong"
            )
        keeper.run_node()
        is_idle = first.is_open and not first.unsent and loop.stop_signal is None
        return is_idle and keeper.command_exited_quickly()

    def _report_refusal_and_exit(self, reason: str) -> NoReturn:
        """Tell the reconciler why this keeper cannot run the node, and exit with code 1."""
        os.write(self.writes, b"\n" + encode_json_line({"t": "refused", "reason": reason}))
        os._exit(1)


def _set_inherited_process_state(spec: Spec) -> None:
    """Set the descriptors, signals and limits of this process that its commands will inherit."""
    close_inherited_descriptors(spec["owner_pidfd"])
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
    # Forked keepers share this process's memory pages until they write to them.  Garbage collection
    # writes to every object that it visits, so exempt the existing objects.
    gc.freeze()


def fork_with_socket(work: Callable[[], object]) -> tuple[int, int]:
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
            os.write(1, encode_json_line({"t": "error", "error": str(error)}))
        finally:
            os._exit(0)


def read_spec(descriptor: int = 0) -> tuple[Spec, bytes]:
    """Read a node's configuration from the descriptor.  Return it together with the bytes that were
    read beyond it, which include the reconciler's `KeeperHello` message.
    """
    data = b""
    while data.count(b"\n") < 2:
        more = os.read(descriptor, 65536)
        data += more or sys.exit("the input ended before the spec and the hello")
        # A line that starts with `{"t":` is not the spec, but a leftover message for this keeper's
        # previous node.  Skip it.
        while data.startswith(b'{"t":') and b"\n" in data:
            data = data.partition(b"\n")[2]
    line, _, rest = data.partition(b"\n")
    return json.loads(line), rest


def _move_work_to_stable_path(spec: Spec) -> str:
    """Move a job's working folder to a path that is the same in each attempt, if the next attempt
    may continue from the job's files.

    Return a warning for the user if that path cannot be used, or else "".
    """
    if "stable_name" not in spec or "workdir" in spec:
        return ""
    if not (spec["life"]["results"] or spec.get("may_expire")):
        return ""
    obstacle = move_to_stable_path(spec["folder"], spec["stable_name"], spec.get("stable_home", ""))
    return "" if spec.get("shares_name") else obstacle


def _release_stdio() -> None:
    """Redirect the three standard streams to files, so that they do not keep an SSH channel
    open."""
    _redirect_to_file(os.devnull, 0, 1)
    _redirect_to_file(KEEPER_LOG, 2)


def _redirect_to_file(path: str, *streams: int) -> None:
    with open_descriptor(path, os.O_RDWR | os.O_CREAT | os.O_APPEND) as descriptor:
        for stream in streams:
            os.dup2(descriptor, stream)


def _fork_and_guard(processes: DescendantProcesses) -> int:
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
