"""Reserves ports for servers that must be told their port.  Other servers should bind port 0.

The ports lie outside the range from which the kernel serves port 0 and outgoing connections.  Each
test process locks a block of them, and hands out each port only once.
"""

import socket
from pathlib import Path

BLOCK_SIZE = 100
# Ray uses the ports from 10 000 to 20 000, and a gang's MASTER_PORT is any from 20 000 to 30 000.
BLOCK_STARTS = (*range(30_000, 32_700, BLOCK_SIZE), *range(2_000, 10_000, BLOCK_SIZE))

_unused = []


def free_port(count=1):
    """Return a port that no other test gets, or the first of `count` consecutive ports."""
    while True:
        if len(_unused) < count:
            _unused[:] = _lock_block()
        ports = [_unused.pop(0) for _ in range(count)]
        if all(map(_is_free, ports)):
            return ports[0]


def _lock_block():
    """Lock a block of ports until this process ends, and return its ports."""
    ephemeral = Path("/proc/sys/net/ipv4/ip_local_port_range").read_text()
    lowest, highest = map(int, ephemeral.split())
    # Ephemeral ports come last, for a machine that has no others.
    for start in sorted(BLOCK_STARTS, key=lambda start: lowest - BLOCK_SIZE < start <= highest):
        # An abstract socket is a lock that works across users and leaves no file behind.
        with socket.socket(socket.AF_UNIX) as lock:
            try:
                lock.bind(f"\0test-ports-{start}")
            except OSError:
                continue
            lock.detach()
        return range(start, start + BLOCK_SIZE)
    raise AssertionError("all blocks of ports are locked by test processes")


def _is_free(port):
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
