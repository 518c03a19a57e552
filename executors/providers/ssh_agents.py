"""The ssh-agents that this process can log in with.

A reconciler often outlives the agent of the shell that started it.  So each client of a run points
a link in the run's private folder at its own agent.
"""

import os
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

VARIABLE = "SSH_AUTH_SOCK"
_LINK = "ssh-agent"

_runs: dict[Path, Callable[[], str]] = {}
"""The run folders that may contain a symlink to the user's current ssh-agent.

Each folder's function returns the CLI command that creates this symlink.  Error messages suggest
that command when an agent is needed.
"""


class SshAgent(NamedTuple):
    """Identifies an ssh-agent by its socket.  The socket's creation time is included to detect an
    agent that was restarted at the same path.
    """

    path: str
    made_at: int


def share_agent(run_folder: Path) -> None:
    """Share this process's ssh-agent with the run's reconciler, by creating a symlink to the
    agent's socket in `run_folder`.  Do nothing if no ssh-agent is running.
    """
    path = os.path.abspath(os.environ.get(VARIABLE) or os.devnull)
    link = run_folder / _LINK
    with suppress(OSError):
        if _symlink_target(link) != path and is_listening(path):
            new = link.with_name(f"{_LINK}.{os.urandom(4).hex()}")
            new.symlink_to(path)
            new.replace(link)


def accept_shared_agents(run_folder: Path, hint: Callable[[], str]) -> None:
    """Let later CLI commands share the user's ssh-agent with this long-running process.

    Such a command puts a symlink to the agent's socket in `run_folder`, and this call registers
    that folder as a place to look.  `hint` returns the command to suggest to the user when there is
    no working agent.
    """
    for ended in [folder for folder in _runs.copy() if not folder.exists()]:
        _runs.pop(ended, None)
    _runs[run_folder] = hint


def known_agents() -> list[SshAgent]:
    """Return the ssh-agent in SSH_AUTH_SOCK, followed by those that CLI commands have shared with
    this process.  Some may no longer be running.
    """
    agents = []
    offered = (_symlink_target(folder / _LINK) for folder in _runs.copy())
    for path in dict.fromkeys([os.environ.get(VARIABLE, ""), *offered]):
        with suppress(OSError):
            agents.append(SshAgent(path, os.stat(path).st_mtime_ns))
    return agents


def live_sockets() -> list[str]:
    """Return the socket paths of the known ssh-agents that are running."""
    return [agent.path for agent in known_agents() if is_listening(agent.path)]


def is_listening(path: str) -> bool:
    """Return whether a process listens on this Unix socket.  Never blocks."""
    with suppress(OSError), socket.socket(socket.AF_UNIX) as peer:
        peer.setblocking(False)
        peer.connect(path)
        return True
    return False


def sharing_advice() -> str:
    """Return advice on how the user can give this process a working ssh-agent."""
    hints = [hint() for folder, hint in _runs.copy().items() if folder.exists()]
    action = f"run {hints[-1]}" if hints else "start this program again"
    return f"{action} in a shell whose agent has the key"


def _symlink_target(link: Path) -> str:
    with suppress(OSError):
        return os.readlink(link)
    return ""
