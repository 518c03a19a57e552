"""Holds the secret variables and files that a laptop has sent to its controller.

They are kept only in memory, and take precedence over the host's own.
"""

import os
import sys
from collections.abc import Mapping

from msgspec import Struct


class Secrets(Struct, frozen=True):
    """The secret environment variables and files that the user's computer sends to a reconciler
    running on a remote host.

    The keys of `files` are paths on that remote host.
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


def reconciler_machine_phrase() -> str:
    """Return the phrase that messages use for the machine that runs the reconciler."""
    return "the controller" if is_controller() else "this computer"


def store_secrets(new: Secrets) -> None:
    """Keep in memory the secrets that the user's computer has sent to this remotely running
    reconciler.

    A file that is sent again replaces the earlier version.  An environment variable keeps its first
    value, as it would for a process on the user's computer.
    """
    HELD.variables.update(new.variables | HELD.variables)
    HELD.files.update({os.path.normpath(path): content for path, content in new.files.items()})


def environment() -> Mapping[str, str]:
    """Return the environment variables of this process.

    When the reconciler runs on a remote host, the user's computer sends it secret variables.  Those
    are included, and take precedence.
    """
    return {**os.environ, **HELD.variables} if HELD.variables else os.environ
