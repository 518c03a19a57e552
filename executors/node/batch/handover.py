"""Asks the machine's first process to run a command with the standard streams of this process.

This program exits with the command's exit code.  `first_process.py` describes the protocol.  Only
built-in modules are imported, because `os` alone would add a sixth to the startup time.
"""

import _socket
import posix
import sys
import time

WAIT_S = 20.0
"""The seconds to wait for the job's or pod's main process to listen on its socket.  The wait is
needed because a Slurm step can start before the job's batch script.
"""


def connect(name: str) -> "_socket.socket | None":
    """Connect to the main process of the job or pod `name`, or return None if it is not listening.

    The socket's owner is checked, because any user can create a socket with a matching name.
    """
    job = posix.environ.get(b"SLURM_JOB_ID", b"")
    start = b"/".join([b"@cluster-reconciler", job, name.encode(), b""])
    with open("/proc/net/unix", "rb") as table:
        addresses = {line.split()[-1] for line in table if start in line}
    for address in (address for address in addresses if address.startswith(start)):
        first = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
        first.setblocking(False)
        if not first.connect_ex(b"\0" + address[1:]):
            credentials = first.getsockopt(_socket.SOL_SOCKET, _socket.SO_PEERCRED, 12)
            if memoryview(credentials).cast("I")[1] == posix.geteuid():
                first.setblocking(True)
                return first
        first.close()
    return None


def ask_main_process_to_run(name: str, words: "list[str]") -> "int | str":
    """Ask the main process of the job or pod `name` to run the command `words`.  Return the
    command's exit code, or an error message.
    """
    began = time.monotonic()
    while (first := connect(name)) is None:
        if (waited := time.monotonic() - began) > WAIT_S:
            return "the machine's first process does not run"
        time.sleep(0.02 + waited / 10)
    streams = b"".join(number.to_bytes(4, sys.byteorder) for number in range(3))
    command = "\0".join([*words, ""]).encode(sys.getfilesystemencoding(), "surrogateescape")
    try:
        first.sendmsg([b"c" + command], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, streams)])
        return int(first.recv(16))
    except (OSError, ValueError):
        return "the machine's first process has ended"


if __name__ == "__main__":
    sys.exit(ask_main_process_to_run(sys.argv[1], sys.argv[2:]))
