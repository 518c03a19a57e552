"""A ProxyCommand with a limited rate, which counts the bytes that go to the host.

python slow_line.py ADDRESS PORT BYTES_PER_SECOND COUNT_FILE
"""

import os
import socket
import sys
import threading
import time
from contextlib import suppress


class SlowLine:
    """Puts one between the lab's user and a host."""

    def __init__(self, lab, host, rate=10**12):
        self._counts = lab.folder / f"{host.name}.sent"
        self._counts.touch()
        words = f"{sys.executable} -IS {__file__} %h %p {rate} {self._counts}"
        lab.configure_first(f"Host {host.name}\n ProxyCommand {words}")

    @property
    def sent(self):
        return sum(map(int, self._counts.read_text().split()))

    @property
    def received(self):
        return sum(map(int, self._counts.with_suffix(".sent-back").read_text().split()))


def _relay(address, port, rate, counts):
    def back():
        with open(f"{counts}-back", "ab", 0) as noted, suppress(OSError):
            while data := line.recv(65536):
                noted.write(b"%d\n" % len(data))
                sys.stdout.buffer.write(data)
                sys.stdout.buffer.flush()
                time.sleep(len(data) / int(rate))
        os._exit(0)

    line = socket.create_connection((address, int(port)))
    threading.Thread(target=back, daemon=True).start()
    with open(counts, "ab", 0) as noted, suppress(OSError):
        while data := os.read(0, 65536):
            noted.write(b"%d\n" % len(data))
            line.sendall(data)
            time.sleep(len(data) / int(rate))
    os._exit(0)


if __name__ == "__main__":
    _relay(*sys.argv[1:])
