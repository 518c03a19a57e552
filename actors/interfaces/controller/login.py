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

from cluster_reconciler.actors.runs.control.run_dir.projects import nearest_project_file
from cluster_reconciler.executors.providers.state_dir import default_state_dir

COMMAND = "exec sh -c 'read -r line; eval \"$line\"'"
"""The command that `ssh` runs on the controller host: it reads a one-line script from standard
input and executes it.  The syntax works in any login shell.
"""
_EARLY_LOGINS: dict[str, tuple[socket.socket, int]] = {}


def ssh_command_file(host: str) -> Path:
    """Return the path of the file that stores the last working `ssh` command for this host."""
    return default_state_dir() / "controllers" / f"{os.fsencode(host).hex()}.ssh"


def last_ssh_command(host: str) -> list[str]:
    """Return the last working `ssh` command for this host.  Raises OSError or ValueError."""
    return [*json.loads(ssh_command_file(host).read_bytes())]


def start_early_login() -> None:
    """Start connecting to the controller host ahead of time, if the current project has an active
    run there.

    `ssh` then logs in while this program is still starting up.  An unused connection needs no
    cleanup, because `ssh` exits when this process does.
    """
    # Ignore errors, because this login only saves time.  The subcommand will run into the same
    # error and report it.
    with suppress(Exception):
        for path in (default_state_dir() / "controllers").glob("*.json"):
            # The file describes a run on a controller (a `RemoteRun`).
            run = json.loads(path.read_bytes())
            if run["is_open"] and run["file"] == str(nearest_project_file(Path.cwd())):
                _EARLY_LOGINS[run["host"]] = _spawn_ssh(last_ssh_command(run["host"]))


def repeat_last_login(host: str, opened: ExitStack) -> socket.socket:
    """Connect to `host` with the same `ssh` command that worked last time, and return a socket to
    the `ssh` process.

    If `start_early_login` has already started that process, no second one is started.  The socket
    is closed and the process killed when the caller closes `opened`.  Raises OSError, ValueError or
    NotImplementedError.
    """
    return (
        _register_cleanup(*_EARLY_LOGINS.pop(host), opened)
        if host in _EARLY_LOGINS
        else start_ssh_process(last_ssh_command(host), opened)
    )


def start_ssh_process(login: list[str], opened: ExitStack) -> socket.socket:
    """Run the `ssh` command `login`, and return a socket to its stdin and stdout.

    Closing `opened` closes the socket and kills the process.
    """
    return _register_cleanup(*_spawn_ssh(login), opened)


def _register_cleanup(peer: socket.socket, pid: int, opened: ExitStack) -> socket.socket:
    """Make `opened` kill the process group `pid` and close `peer` on exit.  Return `peer`."""
    opened.enter_context(peer)
    opened.callback(os.waitpid, pid, 0)
    opened.callback(_kill_process_group, pid)
    return peer


def _spawn_ssh(login: list[str]) -> tuple[socket.socket, int]:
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


def _kill_process_group(group: int) -> None:
    # Ignore errors, because on macOS `killpg` fails for a process group that has already exited.
    with suppress(OSError):
        os.killpg(group, signal.SIGKILL)
