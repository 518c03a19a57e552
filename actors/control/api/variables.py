"""Lets a reconciler compare its environment with a client's, without either sending a value."""

import os
from hashlib import sha256

from msgspec import Struct

from cluster_reconciler.executors.redaction import handed_over


class Variables(Struct, frozen=True):
    """Salted hashes of a client's environment variables, sent with one request.

    The reconciler uses them to detect values that differ from its own.  They are never printed or
    stored, because a short value could be guessed from its hash.
    """

    salt: str
    digests: dict[str, str]

    def __repr__(self) -> str:
        return f"Variables({len(self.digests)})"

    @classmethod
    def from_environment(cls) -> Variables:
        """Hash every environment variable of this process.

        All are included, because the client does not know which ones the shape file uses.
        """
        salt, environment = os.urandom(16).hex(), handed_over.environment()
        # Skip variables with unprintable names.  Such a name may be invalid UTF-8, which neither
        # JSON nor a shape file can contain.
        names = filter(str.isprintable, environment)
        return cls(salt, {name: _salted_hash(salt, environment[name]) for name in names})

    def differs_in_this_process(self, name: str) -> bool:
        """Return whether the client's variable `name` is unset or different in this process.

        Return False if the client has not set the variable.
        """
        if name not in self.digests:
            return False
        value = handed_over.environment().get(name)
        return value is None or _salted_hash(self.salt, value) != self.digests[name]


def _salted_hash(salt: str, value: str) -> str:
    return sha256(ascii((salt, value)).encode()).hexdigest()[:16]
