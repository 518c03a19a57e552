"""Starts local keepers by forking one server process that has already loaded their code.

A request is a node's folder, with two descriptors: the keeper's connection and its log.  All else
passes through that connection, which this process never reads, so later forks cannot inherit a
secret.

A fork is made by `clone`, for two things that `os.fork` cannot do.  It begins as process 1 of its
own namespace, so no parent has to wait beside it.  And it is a child of the reconciler, which
therefore learns how it ends, whatever becomes of this process.
"""

from __future__ import annotations

import errno
import os
import select
import socket
import struct
import sys
from contextlib import suppress

from cluster_reconciler.executors.node.keeper.connections import wake_on_input
from cluster_reconciler.executors.node.machine import LEASE_VARIABLE, open_descriptor, read_proc

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import NoReturn

NAME = "fork-server"
"""The word that identifies the fork server in process listings.  It ends the command line, and each
forked child overwrites it with `keeper`.
"""
PADDING_VARIABLE, ROOM_BYTES = "CLUSTER_RECONCILER_ROOM", 4200
"""The name and size of a dummy variable that reserves space in the fork server's environment.

Each forked child overwrites it with the variable that names its node's folder, so that the child
can be found through /proc.  A path has at most 4096 bytes.
"""
ANSWER = struct.Struct("i")
"""The format of the reply to a fork request: 0 on success, or else an `errno`.

The `errno` is negated if the fork succeeded but the child failed to set itself up.
"""
DESCRIPTORS = struct.Struct("2i")

NEW_MOUNTS, NEW_USERS, NEW_PIDS = 0x20000, 0x10000000, 0x20000000
_SAME_PARENT = 0x8000
_SYSTEM_CALLS = {
    "x86_64": (56, 252),
    "aarch64": (220, 31),
    "riscv64": (220, 31),
    "ppc64le": (120, 274),
}
"""The numbers of `clone` and `ioprio_get` on each architecture.  `clone3` has the same number
everywhere, but containers and old kernels lack it.  Forks were tested on x86_64 only.
"""
_IOPRIO_WHO_PROCESS = 1
_ALL_AS_SLAVES = 0x4000 | 0x80000
_NO_SUID_DEVICES_OR_PROGRAMS = 2 | 4 | 8
_CAPABILITIES_V3 = 0x20080522


def main() -> NoReturn:
    """Run a server that forks one node supervisor process for each request on standard input.  It
    exits when the input closes or the reconciler exits.

    `sys.argv[1]` holds the `clone` flags that select each supervisor's new namespaces.
    `sys.argv[2]` is a pidfd for watching the reconciler, or -1.
    """
    # Import late, because the reconciler loads this module only for its constants.
    from cluster_reconciler.executors.node.keeper.main import warm_up  # noqa: PLC0415

    namespaces, owner = map(int, sys.argv[1:3])
    requests, poller = socket.socket(fileno=0), select.poll()
    for descriptor in {0, owner} - {-1}:
        poller.register(descriptor, select.POLLIN)
    wake_on_input(0)
    try:
        forks = _KeeperForker(namespaces)
    except (ImportError, AttributeError, LookupError, OSError):
        forks = None
    warm_up()
    while owner not in dict(poller.poll()):
        folder, passed, _, _ = requests.recvmsg(ROOM_BYTES, socket.CMSG_LEN(DESCRIPTORS.size))
        if not folder:
            break
        connection, log = DESCRIPTORS.unpack(passed[0][2])
        code = errno.ENOSYS if forks is None else forks.start(folder, connection, log)
        if code:
            with suppress(OSError):
                os.write(connection, ANSWER.pack(code))
        os.close(connection)
        os.close(log)
    os._exit(0)


class _KeeperForker:
    """Starts keepers (node supervisors) by forking this process into new Linux namespaces."""

    def __init__(self, namespaces: int) -> None:
        """Prepare to fork processes with the system call `clone` and the flags in `namespaces`.
        Raises an error if this Python or machine cannot do that.
        """
        import ctypes  # noqa: PLC0415 - some builds of Python lack it

        # Unlike CDLL, PyDLL keeps the GIL during a call.  Our `clone` call then forks with the GIL
        # held, as `os.fork` does.
        libc = ctypes.PyDLL(None, use_errno=True)
        self._namespaces, self._errno = namespaces, ctypes.get_errno
        self._syscall, self._mount, self._capset = libc.syscall, libc.mount, libc.capset
        self._syscall.argtypes = [ctypes.c_long] * 6
        self._mount.argtypes = [*[ctypes.c_char_p] * 3, ctypes.c_ulong, ctypes.c_void_p]
        architecture = os.uname().machine if sys.maxsize > 2**32 else ""
        self._clone, self._ioprio_get = _SYSTEM_CALLS[architecture]
        self._ids = os.geteuid(), os.getegid()

        # Find the memory that holds this process's arguments and environment.  Each forked keeper
        # overwrites that memory, to change what `ps` and /proc show for it.
        getenv = libc.getenv
        getenv.restype = ctypes.c_void_p
        before = f"{NAME}\0{PADDING_VARIABLE}=".encode()
        begin = (getenv(PADDING_VARIABLE.encode()) or 0) - len(before)
        if begin < 0 or ctypes.string_at(begin, len(before)) != before:
            raise LookupError(
                "cannot set the process title on this system; starting keepers as new processes "
                "instead of forking"
            )
        shown = (ctypes.c_char * (len(before) + ROOM_BYTES)).from_address(begin)
        self._shown = memoryview(shown).cast("B")
        self._shown[len(NAME) :] = bytes(len(shown) - len(NAME))
        if PADDING_VARIABLE.encode() in read_proc(os.getpid(), "environ"):
            raise LookupError(
                "cannot update the environment shown in /proc on this system; starting keepers "
                "as new processes instead of forking"
            )
        self._before_folder = ("keeper".ljust(len(NAME) + 1, "\0") + f"{LEASE_VARIABLE}=").encode()

    def start(self, folder: bytes, connection: int, log: int) -> int:
        """Fork a supervisor process for the node in `folder`.  Return 0 on success, or else an
        `errno`.

        `connection` is the descriptor over which it talks to the reconciler, and `log` receives its
        error output.

        This calls `clone` directly, which skips Python's fork hooks.  That is safe only because
        this process uses neither threads nor `random`.
        """
        pid = self._syscall(self._clone, _SAME_PARENT | self._namespaces, 0, 0, 0, 0)
        if pid != 0:
            return self._errno() if pid < 0 else 0
        try:
            self._become_keeper(folder, connection, log)
        except SystemExit as end:
            if isinstance(end.code, str):
                print(end.code, file=sys.stderr, flush=True)  # noqa: T201 - as Python does
            os._exit(0 if end.code is None else 1)
        except BaseException:  # noqa: BLE001 - as above
            sys.excepthook(*sys.exc_info())
        finally:
            os._exit(1)

    def _show_folder_in_proc(self, folder: bytes) -> None:
        """Overwrite this process's initial arguments and environment in memory, so that /proc shows
        which node's `folder` it belongs to.
        """
        self._shown[:] = (self._before_folder + folder).ljust(len(self._shown), b"\0")

    def _io_priority(self) -> int:
        return int(self._syscall(self._ioprio_get, _IOPRIO_WHO_PROCESS, 0, 0, 0, 0))

    def _become_keeper(self, folder: bytes, connection: int, log: int) -> NoReturn:
        """Set up this newly forked child, report the result on `connection`, and supervise the node
        in `folder`.
        """
        self._show_folder_in_proc(folder)
        try:
            for number, descriptor in enumerate((connection, connection, log)):
                os.dup2(descriptor, number)
            os.setsid()
            self._set_up_namespaces()
        except OSError as error:
            os.write(connection, ANSWER.pack(-(error.errno or errno.EINVAL)))
            os._exit(1)
        os.write(connection, ANSWER.pack(0))
        from cluster_reconciler.executors.node.keeper.next_task import supervise_nodes_in_turn  # noqa: PLC0415

        supervise_nodes_in_turn(self._show_folder_in_proc, self._io_priority)

    def _set_up_namespaces(self) -> None:
        """Set up the new namespaces like `unshare --map-current-user --mount-proc --propagation
        slave`.
        """
        if self._namespaces & NEW_USERS:
            user, group = (b"%d %d 1" % (number, number) for number in self._ids)
            for name, text in (("uid_map", user), ("setgroups", b"deny"), ("gid_map", group)):
                with open_descriptor(f"/proc/self/{name}", os.O_WRONLY) as file:
                    os.write(file, text)
        if self._namespaces & NEW_MOUNTS and (
            self._mount(b"none", b"/", None, _ALL_AS_SLAVES, None)
            or self._mount(b"proc", b"/proc", b"proc", _NO_SUID_DEVICES_OR_PROGRAMS, None)
        ):
            raise OSError(self._errno(), "cannot mount /proc in the node's namespace")
        # Creating a user namespace gives this process all capabilities in it.  `exec` would drop
        # them for a non-root user, but a forked keeper never calls `exec`, so drop them here.
        has_too_many = self._namespaces & NEW_USERS and self._ids[0] != 0
        if has_too_many and self._capset(struct.pack("Ii", _CAPABILITIES_V3, 0), bytes(24)):
            raise OSError(
                self._errno(), "cannot drop Linux capabilities in the node's user namespace"
            )
