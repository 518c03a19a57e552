"""A machine's files, processes and network interfaces.  The reconciler uses it too."""

from __future__ import annotations

import fcntl
import json
import os
import signal
import socket
import struct
import sys
from contextlib import contextmanager, suppress
from functools import lru_cache

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Collection, Iterator

LEASE_VARIABLE = "CLUSTER_RECONCILER_LEASE"
"""The mark of a node's processes, which inherit it.  Its value is the node's folder."""
WORKDIR_FILE = "workdir"
FUNCTIONS_VARIABLE = "CLUSTER_RECONCILER_FUNCTIONS"
"""Carries Bash's exported functions, such as `module`, into a Slurm job: a /bin/sh on the way may
drop them.  They are as in /proc/PID/environ, in base 64."""
_OF_THE_LOGIN = ("SSH_", "PWD", "OLDPWD", FUNCTIONS_VARIABLE)
"""Variables that are wrong for a node, which outlives the login and has another folder."""
LINUX_SIGRTMIN = 34
_LINUX_SIGNALS = (
    "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP "
    "TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS"
)
"""From 1 on.  A reconciler on macOS has other numbers than its nodes."""
_BOOT: list[str] = []
_SIOCGIFADDR, _SIOCGIFHWADDR = 0x8915, 0x8927
_COMMON_ADDRESSES = ("000000000000", "0242", "525400123456")
"""No address, those that Docker derives from a private IP address, and QEMU's default."""


def inherited_variables() -> dict[str, str]:
    """Those of this process that a node gets."""
    found = {key: text for key, text in os.environ.items() if not key.startswith(_OF_THE_LOGIN)}
    if packed := os.environ.get(FUNCTIONS_VARIABLE):
        from binascii import a2b_base64  # noqa: PLC0415

        with suppress(ValueError):  # The last one may have been cut off.
            for one in os.fsdecode(a2b_base64(packed)).split("\0")[:-1]:
                name, _, text = one.partition("=")
                found[name] = text
    return found


def boot_id() -> str:
    """Differs after each boot.  Containers have that of their host.  Empty if there is none."""
    if sys.platform != "linux":
        return ""
    if not _BOOT:  # A failure is not remembered: the descriptors may have run out.
        _BOOT.extend(read_text("/proc/sys/kernel/random/boot_id").split())
    return _BOOT[0] if _BOOT else ""


def own_pid() -> int:
    """The pid of this process as /proc has it, which may be that of an outer pid namespace."""
    return int(os.readlink("/proc/self"))


def read(pid: int, name: str) -> bytes:
    """A file about the process; empty if it has ended or belongs to somebody else."""
    return read_file(f"/proc/{pid}/{name}")


def read_file(path: str, bytes_max: int = sys.maxsize) -> bytes:
    """Empty if it cannot be read.  It does not wait for a pipe that a node's command has put
    there, and takes less than half the system calls of `open`."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            data = bytearray()
            while len(data) < bytes_max and (piece := os.read(descriptor, 16384)):
                data += piece
            return bytes(data)
        finally:
            os.close(descriptor)
    except OSError:
        return b""


def read_text(path: str) -> str:
    """The same as a text without blanks around it."""
    return read_file(path).decode("utf-8", "replace").strip()


def read_record(folder: str, name: str) -> dict[str, Any]:
    """The JSON object in a file; empty if it is missing or damaged."""
    with suppress(ValueError):
        found = json.loads(read_file(os.path.join(folder, name)))
        return found if isinstance(found, dict) else {}
    return {}


def workdir_of(folder: str) -> str:
    """The user's folder in which the commands of this node run, if any; see `workdirs.py`."""
    return os.fsdecode(read_file(os.path.join(folder, WORKDIR_FILE)))


@contextmanager
def opened(path: str | os.PathLike[str], flags: int = os.O_RDONLY) -> Iterator[int]:
    """A descriptor, also without waiting for a pipe.  Only its owner may read a new file."""
    descriptor = os.open(path, flags | os.O_NONBLOCK, 0o600)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def is_locked(path: str, *, even_shared: bool = False) -> bool:
    """NFS gives an exclusive lock only on a file that is open for writing."""
    try:
        with opened(path, os.O_RDWR if even_shared else os.O_RDONLY) as file:
            fcntl.flock(file, (fcntl.LOCK_EX if even_shared else fcntl.LOCK_SH) | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def names_in(folder: str) -> list[str]:
    """Empty if it cannot be listed."""
    with suppress(OSError):
        return os.listdir(folder)
    return []


def close_inherited(but: int | None = None) -> None:
    """Somebody may wait for the end of a pipe or socket that this process has inherited."""
    with suppress(OSError):
        for descriptor in set(map(int, os.listdir("/dev/fd"))) - {0, 1, 2, but}:
            with suppress(OSError):  # That of the listing is closed already.
                os.close(descriptor)


def send_signal(pid: int, number: int) -> None:
    """Unless the process has ended, or belongs to somebody else."""
    with suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)


def stat(pid: int) -> list[bytes]:
    """The fields behind the process's name, which may contain blanks and brackets."""
    return read(pid, "stat").rpartition(b")")[2].split()


def _numbers_in(folder: str) -> list[int]:
    return [int(name) for name in names_in(folder) if name.isdecimal()]


@lru_cache(maxsize=None)
def _lists_children() -> bool:
    """Whether the kernel has CONFIG_PROC_CHILDREN."""
    return os.path.exists("/proc/thread-self/children")


def children(pid: int) -> list[int]:
    """The direct children of all its threads."""
    if not _lists_children():
        return [other for other in _numbers_in("/proc") if stat(other)[1:2] == [b"%d" % pid]]
    threads = _numbers_in(f"/proc/{pid}/task")
    return [int(word) for one in threads for word in read(pid, f"task/{one}/children").split()]


def descendants(pid: int) -> list[int]:
    """Its children, then their children, and so on."""
    found = children(pid)
    for child in found:
        found.extend(children(child))
    return found


def marked(folders: Collection[str], variable: str = LEASE_VARIABLE) -> dict[str, list[int]]:
    """The living processes with the mark of each of these nodes, found in one pass."""
    marks = {os.fsencode(f"{variable}={folder}"): folder for folder in folders}
    found: dict[str, list[int]] = {}
    for pid in _numbers_in("/proc"):
        for mark in marks.keys() & read(pid, "environ").split(b"\0"):
            found.setdefault(marks[mark], []).append(pid)
    return found


def exit_code(status: int) -> int:
    """Of what `waitpid` says; negative: the signal that ended the process."""
    return -os.WTERMSIG(status) if os.WIFSIGNALED(status) else os.WEXITSTATUS(status)


def how_it_ended(code: int) -> str:
    """An exit code in words."""
    return f"exited with code {code}" if code >= 0 else f"was ended by {signal_name(-code)}"


def signal_name(number: int) -> str:
    """Such as SIGTERM, by the numbers of Linux."""
    if sys.platform != "linux":
        names = {number: f"SIG{name}" for number, name in enumerate(_LINUX_SIGNALS.split(), 1)}
        return names.get(number, f"signal {number}")
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def hardware_address() -> str:
    """That of the interface with the default route, or else of the first.  Empty if it tells
    nothing.  Unlike /sys, the calls used here answer for the present network namespace."""
    names = [route[0] for route in _table("route") if route[1:2] == ["00000000"]]
    with suppress(OSError), socket.socket() as probe:
        for name in [*names, *(name for _, name in sorted(socket.if_nameindex()))]:
            answer = fcntl.ioctl(probe, _SIOCGIFHWADDR, struct.pack("40s", os.fsencode(name)))
            if any(address := answer[18:24]):
                return "" if address.hex().startswith(_COMMON_ADDRESSES) else address.hex()
    return ""


def interface_of(host: str) -> str | None:
    """The interface that has this address.  None: nobody can tell.

    It is that of the default route for an address that a router translates, and for a name that
    only this machine resolves to loopback, as Debian does with its own.
    """
    with suppress(OSError, UnicodeError):
        found = [str(one[4][0]) for one in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
        outer = [one for one in found if not one.startswith("127.") and one != "::1"]
        interfaces = _interfaces()
        if not outer and host in ("localhost", *found):
            return interfaces.get("127.0.0.1")
        default = next((row[0] for row in _table("route") if row[1] == row[7] == "00000000"), None)
        return next((interfaces[one] for one in outer if one in interfaces), default)
    return None


def _interfaces() -> dict[str, str]:
    """By address."""
    found = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # It has no IPv4 address.
                answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", name.encode()))
                found[socket.inet_ntoa(answer[20:24])] = name
    for fields in _table("if_inet6"):
        found[socket.inet_ntop(socket.AF_INET6, bytes.fromhex(fields[0]))] = fields[-1]
    return found


def _table(name: str) -> list[list[str]]:
    return [line.split() for line in read_text(f"/proc/net/{name}").splitlines()]
