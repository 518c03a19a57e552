"""`os.pidfd_open`, also for a Python that lacks it because it was built for old kernels, as conda's."""

import ctypes
import os

_SYS_PIDFD_OPEN = 434
_syscall = ctypes.CDLL(None, use_errno=True).syscall


def pidfd_open(pid):
    if (handle := _syscall(_SYS_PIDFD_OPEN, pid, 0)) < 0:
        raise OSError(code := ctypes.get_errno(), os.strerror(code))
    return handle
