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
"""Of the whole process, like the variable."""


class Agent(NamedTuple):
    """An agent that is started again at the same path is another one."""

    path: str
    made_at: int


def offer(run_folder: Path) -> None:
    """For a client.  Without a live agent it leaves the offer of an earlier one."""
    path, link = os.path.abspath(os.environ.get(VARIABLE) or os.devnull), run_folder / _LINK
    with suppress(OSError):
        if _target(link) != path and answers(path):
            (new := link.with_name(f"{_LINK}.{os.urandom(4).hex()}")).symlink_to(path)
            new.replace(link)


def accept_offers(run_folder: Path, hint: Callable[[], str]) -> None:
    """For a reconciler.  `hint` gives a command that makes an offer."""
    for ended in [folder for folder in _runs.copy() if not folder.exists()]:
        _runs.pop(ended, None)
    _runs[run_folder] = hint


def known() -> list[Agent]:
    """The inherited one, then the offered ones.  They may have ended and left their sockets."""
    found = []
    offered = (_target(folder / _LINK) for folder in _runs.copy())
    for path in dict.fromkeys([os.environ.get(VARIABLE, ""), *offered]):
        with suppress(OSError):
            found.append(Agent(path, os.stat(path).st_mtime_ns))
    return found


def live() -> list[str]:
    """The paths of those that listen."""
    return [agent.path for agent in known() if answers(agent.path)]


def answers(path: str) -> bool:
    """Whether something listens there.  It does not wait."""
    with suppress(OSError), socket.socket(socket.AF_UNIX) as peer:
        peer.setblocking(False)
        peer.connect(path)
        return True
    return False


def how_to_offer() -> str:
    """Advice for a message."""
    hints = [hint() for folder, hint in _runs.copy().items() if folder.exists()]
    action = f"run {hints[-1]}" if hints else "start this program again"
    return f"{action} in a shell whose agent has the key"


def _target(link: Path) -> str:
    with suppress(OSError):
        return os.readlink(link)
    return ""
