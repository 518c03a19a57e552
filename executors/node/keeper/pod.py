"""Gives commands in a pod a writable home and a user name, and copies their output to its log."""

from __future__ import annotations

import os
import pwd
import select
from contextlib import suppress

from cluster_reconciler.executors.node.loop import Loop

VARIABLE = "CLUSTER_RECONCILER_POD_HOME"
"""The environment variable that names a writable folder to use as `$HOME` if a pod's home directory
is read-only.  It is set only in Kubernetes pods.
"""
TERMINATION_LOG, LOG = "/dev/termination-log", "/proc/1/fd/1"
UNSENT_MAX, LAST_S = 4 * 1024 * 1024, 1.0
"""How many bytes are buffered for the pod's log, and how long they may take to be written after the
command has ended.
"""


def set_up_pod_environment() -> None:
    """Set up USER, HOME and forwarding to `kubectl logs`, if this process runs in a Kubernetes pod.

    Processes that are forked later inherit these settings.
    """
    if not (folder := os.environ.pop(VARIABLE, "")):
        return
    try:
        os.environ.setdefault("USER", pwd.getpwuid(os.geteuid()).pw_name)
    except KeyError:
        os.environ.setdefault("USER", "user")
    with suppress(OSError):
        _replace_unwritable_home(os.environ.get("HOME") or "/", folder)
    with suppress(OSError), open(TERMINATION_LOG, "ab", 0) as file:
        # Keep the pod's termination message from being empty.  Kubernetes would fill it with the
        # end of the log, and so show that text to users who are not allowed to read logs.
        file.write(b"\n" * (file.tell() == 0))
        PodLog.path = LOG


def _replace_unwritable_home(home: str, folder: str) -> None:
    """Use `folder` as HOME if `home` is not writable.

    The contents of `home`, such as packages from `pip install --user`, are linked into `folder`.
    """
    if os.access(home, os.W_OK):
        return
    os.makedirs(folder, 0o700, exist_ok=True)
    os.environ["HOME"] = folder
    _symlink_home_contents(home, folder)


def _symlink_home_contents(old: str, new: str) -> None:
    for name in os.listdir(old):
        source, target = os.path.join(old, name), os.path.join(new, name)
        # Ignore errors, because an earlier connection to this pod may have created the link
        # already.
        with suppress(OSError):
            # Recreate a read-only `.cache` as a real folder with links to the old contents, because
            # programs need to create files in it.
            if name == ".cache" and not os.access(source, os.W_OK):
                os.mkdir(target)
                _symlink_home_contents(source, target)
            elif old != "/" or name.startswith("."):
                os.symlink(source, target)


class PodLog:
    """Copies output to the log that `kubectl logs` shows.  It drops lines rather than block."""

    path = ""
    """The path of the pod's log stream, or "" outside a pod."""

    def __init__(self, loop: Loop) -> None:
        self._loop, self._unsent, self._missing = loop, bytearray(), 0
        self._descriptor: int | None = None
        if self.path:
            # Open the log anew instead of sharing a descriptor with the pod's main process.  On a
            # shared descriptor, O_NONBLOCK would affect that process too.
            with suppress(OSError):
                self._descriptor = os.open(self.path, os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK)

    def add(self, text: str) -> None:
        """Append lines to the pod's log.  `text` must have its secrets masked, and no final
        newline.
        """
        if self._descriptor is None:
            return
        if len(self._unsent) >= UNSENT_MAX:
            self._missing += text.count("\n") + 1
        else:
            self._unsent += f"{text}\n".encode()
            self._send()

    def flush(self) -> None:
        """Wait briefly for the buffered lines to be written, after the command has ended."""
        if self._unsent:
            self._loop.run_until(lambda: not self._unsent, LAST_S)

    def _send(self) -> None:
        """Write as much buffered output to the pod's log as it accepts now, and the rest later."""
        assert self._descriptor is not None, "it has got lines"
        try:
            del self._unsent[: os.write(self._descriptor, self._unsent)]
        except BlockingIOError:
            pass
        except OSError:
            self._unsent.clear()
        if self._missing and len(self._unsent) < UNSENT_MAX:
            self._unsent += b"[keeper] %d lines are missing here\n" % self._missing
            self._missing = 0
        if self._unsent:
            self._loop.watch(self._descriptor, self._send, select.POLLOUT)
        else:
            self._loop.forget(self._descriptor, select.POLLOUT)
