"""Runs a command line with a time limit, as a program that needs only the standard library.

It leads the command's process group, so the limit holds even if the reconciler is killed.
"""

import os
import signal
import subprocess
import sys
from contextlib import suppress

if __name__ == "__main__":
    signal.signal(signal.SIGALRM, lambda *_: os.killpg(os.getpid(), signal.SIGKILL))
    signal.setitimer(signal.ITIMER_REAL, float(sys.argv[1]))
    code = subprocess.call(["/bin/sh", "-c", sys.argv[2]])
    if code < 0:  # Die from the same signal as the command.
        # Setting a handler fails for SIGKILL, which needs none.
        with suppress(OSError):
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    sys.exit(code)
