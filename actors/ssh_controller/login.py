"""Logs in to a controller quickly, by repeating the last `ssh` command that worked.

`status` starts the login before the program's slow imports, so that the two overlap.  This module
therefore imports very little.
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
"""The command that `ssh` runs on the controller host: it reads a one-line script from standard
input and executes it.  The syntax works in any login shell.
"""
_BEGUN: dict[str, tuple[socket.socket, int]] = {}


def login_file(host: str) -> Path:
    """Return the path of the file that stores the last working `ssh` command for this host."""
    return default_state_dir() / "controllers" / f"{os.fsencode(host).hex()}.ssh"


def last_login(host: str) -> list[str]:
    """Return the last working `ssh` command for this host.  Raises OSError or ValueError."""
    return [*json.loads(login_file(host).read_bytes())]


def begin_early() -> None:
    """Start connecting to the controller host ahead of time, if the current project has an active
    run there.

    `ssh` then logs in while this program is still starting up.  An unused connection needs no
    cleanup, because `ssh` exits when this process does.
    """
    with suppress(Exception):  # The subcommand hits the same error, and reports it.
        for path in (default_state_dir() / "controllers").glob("*.json"):
            run = json.loads(path.read_bytes())  # See `Controlled`.
            if run["is_open"] and run["file"] == str(project_file(Path.cwd())):
                _BEGUN[run["host"]] = _spawned(last_login(run["host"]))


def repeated(host: str, opened: ExitStack) -> socket.socket:
    """Connect to `host` with the same `ssh` command that worked last time, and return a socket to
    the `ssh` process.

    If `begin_early` has already started that process, no second one is started.  The socket is
    closed and the process killed when the caller closes `opened`.  Raises OSError, ValueError or
    NotImplementedError.
    """
    return (
        _owned(*_BEGUN.pop(host), opened) if host in _BEGUN else started(last_login(host), opened)
    )


def started(login: list[str], opened: ExitStack) -> socket.socket:
    """Connect as `repeated` does, but with the `ssh` command `login`."""
    return _owned(*_spawned(login), opened)


def _owned(peer: socket.socket, pid: int, opened: ExitStack) -> socket.socket:
    opened.enter_context(peer)
    opened.callback(os.waitpid, pid, 0)
    opened.callback(_kill, pid)
    return peer


def _spawned(login: list[str]) -> tuple[socket.socket, int]:
    """Start the `ssh` command `login`.

    Return a socket connected to its stdin and stdout, and its pid.  The process has its own
    session, so it gets no Ctrl-C and cannot prompt on the terminal.
    """
    line = [*login, COMMAND]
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
