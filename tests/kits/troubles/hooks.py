"""Runs on a machine before its agent, and makes the agent obey the tickets of `stage.py`.

It needs only Python 3.8.
"""

import os
import signal
import time
import zlib

HELD_AT_BYTES = 2**20
LAST_WORDS_S = 0.3
"""How long a doomed agent lives after its greeting.  That is enough to contact the keeper."""


def machine_id():
    with open("/proc/sys/kernel/random/boot_id") as boot:
        facts = boot.read(), os.uname().nodename, os.getenv("HOME"), os.getenv("SLURM_JOB_ID")
    return f"{zlib.crc32(repr(facts).encode()):x}"


def install(stage):
    machine, agent, has_greeted = machine_id(), os.getpid(), False
    real_pread, real_pwrite, real_write = os.pread, os.pwrite, os.write

    def has_ticket(point):
        own = f"{stage}/{point}.{machine}"
        if not os.path.exists(own):
            try:
                os.rename(f"{stage}/{point}", own)
            except FileNotFoundError:
                return False
        return True

    def hold(point):
        while has_ticket(point):
            time.sleep(0.05)

    def pwrite(descriptor, data, offset):
        if offset >= HELD_AT_BYTES:
            hold("upload")
        return real_pwrite(descriptor, data, offset)

    def pread(descriptor, size, offset):
        if offset >= HELD_AT_BYTES and os.readlink(f"/proc/self/fd/{descriptor}").endswith("model"):
            hold("fetch")
        return real_pread(descriptor, size, offset)

    def write(descriptor, data):
        nonlocal has_greeted
        written = real_write(descriptor, data)
        if os.getpid() == agent:
            has_greeted = has_greeted or b'"aliases"' in bytes(data)
            if has_greeted and has_ticket("death"):
                os.write = real_write
                os.close(os.open(f"{stage}/died.{os.urandom(8).hex()}", os.O_CREAT))
                signal.signal(signal.SIGALRM, lambda *_: os.kill(agent, signal.SIGKILL))
                signal.setitimer(signal.ITIMER_REAL, LAST_WORDS_S)
        return written

    hold("login")
    os.pread, os.pwrite, os.write = pread, pwrite, write
