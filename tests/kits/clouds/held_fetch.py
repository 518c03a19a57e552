"""Holds the fetch of a large output partway, for as long as a test wants.

The connection stays healthy, because the sending agent's heartbeats continue.
"""

import shlex
from contextlib import contextmanager

from tests.kits.node_python import node_python

HELD_AT_BYTES = 2**20

_SOURCE = f"""
import os, time
def pread(descriptor, size, offset, pread=os.pread):
    while offset >= {HELD_AT_BYTES} and os.path.exists("/var/lib/hold-fetch"):
        time.sleep(0.05)
    return pread(descriptor, size, offset)
os.pread = pread
"""


def allow_held_fetches(rack):
    """Give the rack's future boxes a Python that obeys `held_fetch`."""
    rack.programs["python3"] = f"""#!/bin/sh
[ "$3" = -c ] || exec {node_python()} "$@"
code=$4; shift 4
exec {node_python()} -I -S -c {shlex.quote(f"exec({_SOURCE!r}, {{}});")}"$code" "$@"
"""


@contextmanager
def held_fetch(box):
    """Let the box send only the first `HELD_AT_BYTES` of a file, even after a reboot."""
    marker = box.var_lib / "hold-fetch"
    marker.touch()
    yield
    marker.unlink(missing_ok=True)  # The box may have been destroyed.
