"""Holds the secret variables and files that a laptop has sent to its controller.

They are kept only in memory, and take precedence over the host's own.
"""

import os
import sys
from collections.abc import Mapping

from msgspec import Struct


class Secrets(Struct, frozen=True):
    """Secret variables and files from the laptop.  Files are keyed by their controller paths."""

    variables: dict[str, str]
    files: dict[str, bytes]

    def __repr__(self) -> str:
        return f"Secrets({[*self.variables, *self.files]})"

    def __bool__(self) -> bool:
        return bool(self.variables or self.files)


HELD = Secrets({}, {})
"""The secrets that this process has received from the laptop."""


def is_controller() -> bool:
    """Return whether this program runs on a controller, where a laptop has installed it."""
    return os.path.islink(f"{sys.prefix}/bin/ready")


THIS_MACHINE = "the controller" if is_controller() else "this machine"
"""The name for the reconciler's machine in messages, which may be read on the laptop."""


def own_machine() -> str:
    """Return the name for the reconciler's machine in messages."""
    return "the controller" if is_controller() else "this computer"


def take(new: Secrets) -> None:
    """Store secrets from the laptop.  Files are updated, but a variable keeps its first value.

    That matches the behaviour without a controller.
    """
    HELD.variables.update(new.variables | HELD.variables)
    HELD.files.update({os.path.normpath(path): content for path, content in new.files.items()})


def environment() -> Mapping[str, str]:
    """Return the process's environment, overridden by the variables received from the laptop."""
    return {**os.environ, **HELD.variables} if HELD.variables else os.environ
