"""On a controller: the variables and files that the laptop has read.  They are only in memory, and
go before the host's own."""

import os
import sys
from collections.abc import Mapping

from msgspec import Struct


class Secrets(Struct, frozen=True):
    """Files are named by the paths that they would have here."""

    variables: dict[str, str]
    files: dict[str, bytes]

    def __repr__(self) -> str:
        return f"Secrets({[*self.variables, *self.files]})"

    def __bool__(self) -> bool:
        return bool(self.variables or self.files)


HELD = Secrets({}, {})
"""Of the whole process, like its environment."""


def is_controller() -> bool:
    """Whether this program is a release that a laptop has installed."""
    return os.path.islink(f"{sys.prefix}/bin/ready")


THIS_MACHINE = "the controller" if is_controller() else "this machine"
"""For a message that may be read on the laptop."""


def own_machine() -> str:
    """What a message calls the machine of the reconciler."""
    return "the controller" if is_controller() else "this computer"


def take(new: Secrets) -> None:
    """As without a controller, a variable keeps the value of the start, and a file is read anew."""
    HELD.variables.update(new.variables | HELD.variables)
    HELD.files.update({os.path.normpath(path): content for path, content in new.files.items()})


def environment() -> Mapping[str, str]:
    """What references read."""
    return {**os.environ, **HELD.variables} if HELD.variables else os.environ
