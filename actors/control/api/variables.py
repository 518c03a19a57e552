"""Lets a reconciler compare its environment with a client's, without either sending a value."""

import os
from hashlib import sha256

from msgspec import Struct

from cluster_reconciler.executors.redaction import handed_over


class Variables(Struct, frozen=True):
    """Salted digests of a client's environment variables, for one request.

    A short value could be guessed from its digest, so these are never printed or stored either.
    """

    salt: str
    digests: dict[str, str]

    def __repr__(self) -> str:
        return f"Variables({len(self.digests)})"

    @classmethod
    def of_this_process(cls) -> "Variables":
        """Return digests of all variables, since only the reconciler knows which the file names."""
        salt, environment = os.urandom(16).hex(), handed_over.environment()
        # JSON cannot hold a name that is not UTF-8, and no shape file can refer to one.
        names = filter(str.isprintable, environment)
        return cls(salt, {name: _digest(salt, environment[name]) for name in names})

    def differs_here(self, name: str) -> bool:
        """Return whether the client has set this variable, and this process lacks that value."""
        if name not in self.digests:
            return False
        value = handed_over.environment().get(name)
        return value is None or _digest(self.salt, value) != self.digests[name]


def _digest(salt: str, value: str) -> str:
    return sha256(ascii((salt, value)).encode()).hexdigest()[:16]
