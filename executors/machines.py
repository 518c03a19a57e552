"""A kind of machine in four methods.  Read this first if you have a cloud of your own.

You make, list and destroy machines, and say how to reach them.  `MachinesProvider` does the rest:
it logs in, starts the node's command, watches it and stops it.  A machine needs Linux, `/bin/sh`
and Python 3.8.

Calls come from several threads at once, and may block.  To fail, raise.  After an exception out of
`create` the machine is looked for, unless it is a `ProviderError` that says that nothing was made.
"""

from collections.abc import Mapping, Sequence
from typing import Protocol

from msgspec import Struct

from cluster_reconciler.messages import DesiredNodeShape


class Machine(Struct, frozen=True):
    """One machine in a listing."""

    id: str
    name: str
    tags: Mapping[str, str]
    alive: bool = True
    """False: it exists but has stopped for good.  A machine that is still booting is alive."""


class SshAddress(Struct, frozen=True):
    """A machine that is reached by SSH.  What is left out comes from `~/.ssh/config`."""

    host: str
    port: int | None = None
    user: str | None = None
    key_file: str | None = None
    """The private key to log in with."""
    host_key: str | None = None
    """Its public key, as in `ssh-ed25519 AAAA...`.  None: it must be in `known_hosts`."""
    trust_first_key: bool = False
    """For clouds that cannot tell the host key: accept the first one seen, and then only that."""
    peer_host: str | None = None
    """Where other nodes reach it.  None: the address at which it has received the login."""


class CommandAddress(Struct, frozen=True):
    """A machine that is reached by a program, such as `("lxc", "exec", name, "--")`.

    A command is appended to these words.  They must run it on the machine, without a terminal, and
    pass standard input and output on.  With no words the machine is this one.
    """

    words: tuple[str, ...]
    peer_host: str = "127.0.0.1"
    """Where other nodes reach it."""


Address = SshAddress | CommandAddress


class Machines(Protocol):
    """What the author of a kind of machine writes.

    Two attributes are optional: `settle_time`, the seconds for which a new machine may be missing
    from `list` (60 if there is none), and `close()`.
    """

    def create(self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape) -> str:
        """Order one machine with this name and these tags, and return its id.  Do not wait until it
        has booted, and do not let a client library repeat the order."""

    def list(self, tags: Mapping[str, str]) -> Sequence[Machine]:
        """The machines that have all these tags, also those that another process made.  Raise if
        you cannot tell."""

    def address(self, machine: str) -> Address | None:
        """How to reach the machine with this id.  None: not yet, or not any more."""

    def destroy(self, machine: str) -> bool:
        """True if it is gone, or never existed.  False if it still exists: you are asked again."""
