"""A ProxyCommand with a limited rate and a delay, which counts the bytes that go to the host.

python slow_line.py ADDRESS PORT BYTES_PER_SECOND SECONDS_EACH_WAY COUNT_FILE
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


class SlowLine:
    """Puts one between the lab's user and a host."""

    def __init__(self, lab, host, rate=10**12, round_trip=0.0):
        self._counts = lab.folder / f"{host.name}.sent"
        self._counts.touch()
        program = shlex.join([sys.executable, "-IS", __file__])
        words = f"{program} %h %p {rate} {round_trip / 2} {self._counts}"
        lab.configure_first(f"Host {host.name}\n ProxyCommand {words}")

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


def _relay(address, port, rate, delay, counts):
    def carry(read, write, counts):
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
    threading.Thread(target=carry, args=(line.recv, to_user, f"{counts}-back"), daemon=True).start()
    carry(lambda size: os.read(0, size), line.sendall, counts)


if __name__ == "__main__":
    _relay(*sys.argv[1:])
