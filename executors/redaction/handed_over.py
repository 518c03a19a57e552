"""Holds the secret variables and files that a laptop has sent to its controller.

They are kept only in memory, and take precedence over the host's own.
"""

import os
import sys
from collections.abc import Mapping

from msgspec import Struct


class Secrets(Struct, frozen=True):
    """The secret variables and files that the user's computer has sent to the controller, the host
    that runs the reconciler.  Files are keyed by their paths on the controller.
    """

    variables: dict[str, str]
    files: dict[str, bytes]

    def __repr__(self) -> str:
        return f"Secrets({[*self.variables, *self.files]})"

    def __bool__(self) -> bool:
        return bool(self.variables or self.files)


HELD = Secrets({}, {})
"""The secrets that the user's computer has sent to this process on a controller host."""


def is_controller() -> bool:
    """Return whether this program runs on a controller: a remote host on which it was installed to
    manage runs for the user's computer.
    """
    return os.path.islink(f"{sys.prefix}/bin/ready")


THIS_MACHINE = "the controller" if is_controller() else "this machine"
"""The phrase that messages use for the machine that runs the reconciler: "the controller" on a
remote controller host, or else "this machine".
"""


def own_machine() -> str:
    """Return the phrase that messages use for the machine that runs the reconciler."""
    return "the controller" if is_controller() else "this computer"


def take(new: Secrets) -> None:
    """Store the secrets that the user's computer has sent to this controller host.

    Files are updated, but a variable keeps its first value, just as the environment of a local
    reconciler cannot change.
    """
    HELD.variables.update(new.variables | HELD.variables)
    HELD.files.update({os.path.normpath(path): content for path, content in new.files.items()})


def environment() -> Mapping[str, str]:
    """Return this process's environment.  On a controller host, the secret variables sent from the
    user's computer override it.
    """
    return {**os.environ, **HELD.variables} if HELD.variables else os.environ
