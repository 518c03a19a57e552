"""With this folder in PYTHONPATH, a Python lacks what macOS lacks.  SSH does not pass that on.

A refusal is also written to the file that LIKE_MACOS_LOG names, since the caller may swallow it.
"""

import errno
import fcntl
import os
import re
import resource
import select
import signal
import socket
import sys
import sysconfig
import time
import types

LACKS = {
    os: r"pidfd_.*|P_PIDFD|eventfd.*|memfd_create|timerfd.*|O_(PATH|TMPFILE|DIRECT|NOATIME)|pipe2"
    r"|sched_(?!yield|get_pri).*|fdatasync|posix_fa.*|POSIX_FADV.*|waitid|splice|copy_file_range"
    r"|.*xattr|[gs]etres[ug]id|getrandom|unshare|setns",
    select: r"epoll|EPOLL.*|poll|POLL.*",
    signal: r"SIGRT.*|SIGPWR|SIGSTKFLT|SIGPOLL|SIGCLD|sigwaitinfo|sigtimedwait|pidfd_send_signal",
    socket: r"SO_(PEERCRED|PASSCRED|BINDTODEVICE)|TCP_(KEEPIDLE|USER_TIMEOUT|QUICKACK|CORK)"
    r"|SOCK_(CLOEXEC|NONBLOCK)|MSG_(MORE|NOSIGNAL)|AF_(NETLINK|PACKET)",
    fcntl: r"F_OFD_.*|F_[GS]ET(SIG|PIPE_SZ|LEASE)|F_NOTIFY",
    time: r"CLOCK_(BOOTTIME|TAI)|pthread_getcpuclockid",
    resource: r"prlimit|RUSAGE_THREAD",
}
LINUX_PATHS = re.compile(r"/(proc|sys|dev/shm|run/user)(/|$)")
SOCKET_PATH_MAX, FILES_MAX = 103, 10_240


def refuse(what, error):
    with open(os.environ.get("LIKE_MACOS_LOG", os.devnull), "a") as log:
        print(what, file=log)
    raise error


def check_path(path):
    if isinstance(path, str | bytes | os.PathLike) and LINUX_PATHS.match(os.fsdecode(path)):
        refuse(path, FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path))


def audit(event, arguments):
    if event in {"open", "os.listdir", "os.scandir"}:
        check_path(arguments[0])
    elif event in {"socket.bind", "socket.connect"} and arguments[0].family == socket.AF_UNIX:
        check_path(path := os.fsencode(arguments[1]))
        if len(path) > SOCKET_PATH_MAX or path.startswith(b"\0"):
            refuse(path, OSError("AF_UNIX path too long"))
    elif event == "ctypes.dlsym" and arguments[1] in {"prctl", "syscall", "syncfs", "renameat2"}:
        refuse(arguments[1], AttributeError(arguments[1]))
    elif event == "resource.setrlimit" and arguments[1][0] > FILES_MAX:
        raise ValueError("current limit exceeds maximum limit")


def checking(call):
    def checked(path, *more, **named):
        check_path(path)
        return call(path, *more, **named)

    return checked


sysconfig.get_config_vars()  # Their file is named after the platform.
sys.platform = "darwin"
sys.modules["_scproxy"] = types.SimpleNamespace(_get_proxy_settings=dict, _get_proxies=dict)
# Debian's Python lacks this too.  It searches the libraries of macOS, and here finds none.
sys.modules["ctypes.macholib.dyld"] = types.SimpleNamespace(dyld_find=lambda _name: None)
for module, pattern in LACKS.items():
    for name in [name for name in vars(module) if re.fullmatch(pattern, name)]:
        delattr(module, name)
for name in ("selectors", "subprocess"):  # They have looked at `select` already.
    sys.modules.pop(name, None)
os.readlink = checking(os.readlink)
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
sys.addaudithook(audit)
