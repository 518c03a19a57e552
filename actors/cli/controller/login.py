"""Repeats the last `ssh` that has reached a controller.

`status` begins that before the program's slow imports, which then take no time of their own.  So
this module imports next to nothing.
"""

import json
import os
import signal
import socket
from contextlib import ExitStack, suppress
from pathlib import Path

from cluster_reconciler.actors.control.run_dir.projects import project_file
from cluster_reconciler.executors.providers.state_dir import default_state_dir

COMMAND = "exec sh -c 'read -r line; eval \"$line\"'"
"""Every login shell reads this alike.  All that varies comes on standard input."""
_BEGUN: dict[str, tuple[socket.socket, int]] = {}


def login_file(host: str) -> Path:
    """It has the command line."""
    return default_state_dir() / "controllers" / f"{os.fsencode(host).hex()}.ssh"


def begin_early() -> None:
    """If this project has a run on a controller.  A login that is not used ends with its input."""
    with suppress(Exception):  # The verb meets the same fault, and reports it.
        for path in (default_state_dir() / "controllers").glob("*.json"):
            run = json.loads(path.read_bytes())  # See `Controlled`.
            if run["is_open"] and run["file"] == str(project_file(Path.cwd())):
                _BEGUN[run["host"]] = _spawned(run["host"])


def repeated(host: str, opened: ExitStack) -> socket.socket:
    """Raises OSError, ValueError or NotImplementedError."""
    peer, pid = _BEGUN.pop(host) if host in _BEGUN else _spawned(host)
    opened.enter_context(peer)
    opened.callback(os.waitpid, pid, 0)
    opened.callback(_kill, pid)
    return peer


def _spawned(host: str) -> tuple[socket.socket, int]:
    """In a session of its own, so that it gets no Ctrl-C and has no terminal to ask on."""
    line = [*json.loads(login_file(host).read_bytes()), COMMAND]
    environment = {**os.environ, "SSH_ASKPASS_REQUIRE": "never"}
    ours, theirs = socket.socketpair()
    with ours, theirs:
        streams = [(os.POSIX_SPAWN_DUP2, theirs.fileno(), number) for number in (0, 1)]
        actions = [*streams, (os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0)]
        pid = os.posix_spawnp("ssh", line, environment, file_actions=actions, setsid=True)
        return ours.dup(), pid


def _kill(group: int) -> None:
    with suppress(OSError):  # macOS refuses a group that has ended.
        os.killpg(group, signal.SIGKILL)
