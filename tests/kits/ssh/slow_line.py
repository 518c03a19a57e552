"""A ProxyCommand with a limited rate and a delay, which counts the bytes that go to the host.

python slow_line.py ADDRESS PORT RATE RATE_BACK SECONDS_EACH_WAY COUNT_FILE

Rates are in bytes per second.
"""

import os
import queue
import shlex
import socket
import sys
import threading
import time
from contextlib import contextmanager, suppress

TRICKLE_RATE = 50_000


def proxy_command(counts, rate, round_trip, rate_back=None):
    """Return the line for an SSH configuration.  The rate back from the host defaults to `rate`."""
    program = shlex.join([sys.executable, "-IS", __file__])
    return f"ProxyCommand {program} %h %p {rate} {rate_back or rate} {round_trip / 2} {counts}"


class SlowLine:
    """Puts one between the lab's user and a host."""

    def __init__(self, lab, host, rate=10**12, round_trip=0.0, rate_back=None):
        self._counts = lab.folder / f"{host.name}.sent"
        self._counts.touch()
        proxy = proxy_command(self._counts, rate, round_trip, rate_back)
        lab.configure_first(f"Host {host.name}\n {proxy}")

    @contextmanager
    def trickling_after(self, size, *, from_host=False):
        """Slow each connection to `TRICKLE_RATE` after `size` bytes to the host, or from it."""
        limit = self._counts.with_suffix(".sent-back-limit" if from_host else ".sent-limit")
        limit.touch()
        os.truncate(limit, size)
        try:
            yield
        finally:
            limit.unlink()

    @property
    def sent(self):
        return sum(map(int, self._counts.read_text().split()))

    @property
    def received(self):
        return sum(map(int, self._counts.with_suffix(".sent-back").read_text().split()))


def _relay(address, port, rate, rate_back, delay, counts):
    def carry(read, write, rate, counts):
        under_way = queue.Queue(1000 if float(delay) else 1)

        def take():
            with suppress(OSError):
                while data := read(65536):
                    under_way.put((time.monotonic() + float(delay), data))
            under_way.put((0, b""))

        threading.Thread(target=take, daemon=True).start()
        carried = 0
        with open(counts, "ab", 0) as noted, suppress(OSError):
            for due, data in iter(under_way.get, (0, b"")):
                time.sleep(max(0, due - time.monotonic()))
                noted.write(b"%d\n" % len(data))
                write(data)
                time.sleep(len(data) / int(rate))
                carried += len(data)
                with suppress(FileNotFoundError):
                    if carried > os.path.getsize(f"{counts}-limit"):
                        time.sleep(len(data) / TRICKLE_RATE)
        os._exit(0)

    def to_user(data):
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()

    line = socket.create_connection((address, int(port)))
    line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    back = line.recv, to_user, rate_back, f"{counts}-back"
    threading.Thread(target=carry, args=back, daemon=True).start()
    carry(lambda size: os.read(0, size), line.sendall, rate, counts)


if __name__ == "__main__":
    _relay(*sys.argv[1:])
