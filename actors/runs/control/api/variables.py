"""Lets a reconciler compare its environment with a client's, without either sending a secret."""

import os
import re
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from msgspec import Struct

from cluster_reconciler.executors.redaction import handed_over
from cluster_reconciler.executors.support.text import decode_file, is_utf8
from cluster_reconciler.messages.service_version import PLAIN_ENV


class Variables(Struct, frozen=True):
    """Salted hashes of a client's environment variables, sent with one request.

    The reconciler uses them to detect values that differ from its own.  They are never printed or
    stored, because a short value could be guessed from its hash.
    """

    salt: str
    digests: dict[str, str]
    plain: dict[str, str] = {}
    """The values of the variables that a shape file passes on with `plain-env:`, for `apply`."""

    def __repr__(self) -> str:
        return f"Variables({len(self.digests)})"

    @classmethod
    def from_environment(cls, file: str = "") -> Variables:
        """Hash every environment variable of this process, and add the plain values for `file`.

        All are hashed, because the client does not load the shape file.
        """
        salt, environment = os.urandom(16).hex(), handed_over.environment()
        # Skip variables with unprintable names.  Such a name may be invalid UTF-8, which neither
        # JSON nor a shape file can contain.
        names = filter(str.isprintable, environment)
        digests = {name: _salted_hash(salt, environment[name]) for name in names}
        named: list[str] = []
        # Ignore a file that cannot be read, because the reconciler reports that.
        with suppress(OSError, ValueError):
            text = decode_file(Path(file).read_bytes()) if os.path.isfile(file) else ""
            named = re.findall(PLAIN_ENV + r"([\w.-]+)", text)
        values = {name: environment[name] for name in named if name in environment}
        return cls(salt, digests, {name: value for name, value in values.items() if is_utf8(value)})

    def differs_in_this_process(self, name: str) -> bool:
        """Return whether the client has set `name`, and this process has not, or differently."""
        return self.differs_from(name, handed_over.environment().get(name))

    def differs_from(self, name: str, value: str | None) -> bool:
        """Return whether the client has set the variable `name`, and not to `value`."""
        if name not in self.digests:
            return False
        return value is None or _salted_hash(self.salt, value) != self.digests[name]


def _salted_hash(salt: str, value: str) -> str:
    return sha256(ascii((salt, value)).encode()).hexdigest()[:16]
