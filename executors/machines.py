"""A kind of machine in four methods.  Read this first if you have a cloud of your own.

You make, list and destroy machines, and say how to reach them.  `MachinesProvider` does the rest:
it logs in, starts the node's command, watches it and stops it.  A machine needs Linux, `/bin/sh`
and Python 3.8.

Calls come from several threads at once, and may block.  To fail, raise.  After an exception out of
`create` the machine is looked for, unless it is a `ProviderError` that says that nothing was made.
"""

from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from typing import Protocol, runtime_checkable

from msgspec import Struct

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.renting import Offer
from cluster_reconciler.messages import DesiredNodeShape, WaitKind

ENDED_AFTER_SUCCESS = "its machine has ended after its command had succeeded"
"""The reason given when a machine ends after its command has succeeded, which is not a failure."""


class SshAddress(Struct, frozen=True):
    """A machine that is reached by SSH.  What is left out comes from `~/.ssh/config`."""

    host: str
    port: int | None = None
    user: str | None = None
    key_file: str | None = None
    """The private key to log in with."""
    host_key: str | None = None
    """The host's public key, as in `ssh-ed25519 AAAA...`.  With None it must be in `known_hosts`.
    """
    trust_first_key: bool = False
    """Whether to accept the first host key seen, and then only that, if the cloud reports none."""
    peer_host: str | None = None
    """The address at which other nodes reach the machine.  None means that of the SSH login."""
    ports: tuple[tuple[int, int], ...] = ()
    """The NAT mapping: pairs of a machine's own port and the port of `peer_host` that leads to it.
    """


class CommandAddress(Struct, frozen=True):
    """A machine that is reached by a program, such as `("lxc", "exec", name, "--")`.

    A command is appended to these words.  They must run it on the machine, without a terminal, and
    pass standard input and output on.  With no words the machine is this one.
    """

    words: tuple[str, ...]
    peer_host: str = "127.0.0.1"
    """The address at which other nodes reach the machine."""
    name: str = ""
    """The machine's name in messages and the status, such as "pod web-0".  Default: `peer_host`."""
    login: SshAddress | None = None
    """The host on which the program runs.  None: this machine."""
    is_relayed: bool = False
    """Whether the program connects through a server, which may drop the connection.

    Its end then does not mean that the reconciler has died, so nodes wait for `lost_after`.
    """
    unset: str = ""
    """A regular expression for the whole names of variables that the program must not inherit."""
    if_silent: str = ""
    """The likely cause and advice to show if the program neither connects nor exits."""


Address = SshAddress | CommandAddress


class Machine(Struct, frozen=True):
    """One machine in a listing."""

    id: str
    name: str
    tags: Mapping[str, str]
    alive: bool = True
    """Whether the machine is running or booting.  False if it exists but has stopped for good."""
    waiting: str = ""
    """Why the machine cannot be used yet, for the status, such as "the host pulls the image"."""
    is_queued: bool = False
    """Whether the machine waits in the service's queue, which pauses `endpoint_timeout`."""
    cause: str = ""
    """Why the machine is not alive, such as "it was outbid"."""
    address: Address | None = None
    """How to reach the machine.  This is used if `Traits.lists_addresses` is set."""
    host: str = ""
    """The name of the physical host.  Avoiding it needs `Traits.sells` or the method of `Avoids`.
    """
    price: float | None = None
    """The running machine's price in US dollars per hour, or None for that of its offer."""
    price_now: float | None = None
    """The current hourly price if it is lower than `price`, as while booting or stopped."""
    rented_at: datetime | None = None
    """When the machine was created, with a time zone."""
    waits_at_most: float | None = None
    """The seconds after which the provider gives up the wait in `waiting`, for the status."""
    can_resume: bool = False
    """Whether the stopped machine keeps its disk and can be started again; see `Resumes`.

    If it may hold outputs, it is kept for their `fetch_timeout`.
    """
    is_offline: bool = False
    """Whether the machine may still answer although it is not listed as alive.

    The service has lost contact with it, or it is coming back just to hand over its outputs.  Its
    address is still tried, and it gets `lost_after` to answer.
    """
    never_starts: bool = False
    """Whether the machine will keep waiting until the user changes something."""
    time_left: float | None = None
    """The seconds until the service ends the machine, as at a wall time.

    The command is stopped and its outputs are fetched before that.
    """
    is_over: bool = False
    """Whether the machine is gone, and the service only remembers it with its `cause`.

    Such a machine does not count as a leftover.
    """
    is_placed: bool = False
    """Whether the queued machine has its resources and is being prepared, as by an image pull.

    Its gang then counts it as present.
    """
    last_words: str = ""
    """The last output of the machine's first process, which may show how its command has ended."""
    wait_kind: WaitKind | None = None
    """The wait of a machine at a scheduler: QUEUE, or SCHEDULER once only its start is left.

    It is used with `is_queued`.  With None the kind is derived from the text.
    """
    price_stopped: float | None = None
    """The stopped machine's price in US dollars per hour, or None for that of its offer."""
    exit_code: int | None = None
    """The exit code of the machine's first process, if that has ended by itself."""
    price_limit: float | None = None
    """The highest price ordered for a machine whose price varies.  This counts against a budget."""


class Pace(Struct, frozen=True):
    """The minimum seconds between two calls of each `Machines` method.

    The caller enforces them.
    """

    create: float = 0.0
    """The minimum number of seconds between two calls of `create` or `rent`."""
    list: float = 0.0
    address: float = 0.0
    destroy: float = 0.0
    offers: float = 0.0


class Traits(Struct, frozen=True):
    """What a `Machines` can do beyond its four methods."""

    pace: Pace = Pace()
    lists_addresses: bool = False
    """Whether `list` fills in `Machine.address`, so that `address` is not called."""
    sells: bool = False
    """Whether the class has the methods of `Sells`, so that `rent` is called in place of `create`.
    """
    is_free: bool = False
    """Whether the machines cost nothing, so that a budget allows them."""
    self_destruct: str = ""
    """A shell command line with which a rented machine destroys itself.  It needs `sells`.

    It runs as root, in the environment of `Order.script`, and is repeated while the machine exists.
    """
    lists_ends: bool = False
    """Whether a scheduler owns the machines, and its listing reliably shows their end.

    `destroy` then need not check: False says that the request was accepted, and the machine is gone
    once `list` lacks it or has it as `Machine.is_over`.  Many machines then cost one listing.  See
    docs/extending/machines.md.
    """
    shared_disk: Address | None = None
    """The address of a host that sees the machines' state directory after they have ended.

    An example is the login node of a cluster with a shared home.  Outputs and results are read
    there, and then removed.
    """
    noun: str = "its machine"
    """The word that messages put before a machine's id, such as "pod"."""
    self_stop: str = ""
    """A shell command line with which a machine stops itself and keeps its disk.

    It runs like `self_destruct`, for orders with `keeps_disk`.  It needs the methods of `Resumes`
    and `Stops`.
    """
    cause_delay: float = 0.0
    """How many seconds a listing may take to show that a machine got TERM, with `lists_ends`."""


class Order(Struct, frozen=True):
    """One machine to rent.  The first three fields are the arguments of `create`."""

    name: str
    tags: Mapping[str, str]
    shape: DesiredNodeShape
    offer: Offer
    script: str = ""
    """A script for /bin/sh that the machine must run as root at every boot.  It starts the timer
    for `Traits.self_destruct` in the background, and has no secret.  It is at most 2500 bytes long,
    or 2800 with `keeps_disk` or a command of more than 1300 bytes."""
    keeps_disk: bool = False
    """Whether the machine's timer may stop it with `Traits.self_stop`.  Never set for spot offers.
    """


class Starter(Struct, frozen=True):
    """What a scheduler's machine runs at its start, so that its job needs no reconciler."""

    script: str
    """A /bin/sh script that starts the job, and runs beside the machine's first process.

    Its arguments are the node's folder, and then the words that have the first process run a
    command.  Its input is two lines: `private`, and the end of the wall time in seconds since 1970,
    or nothing.
    """
    folder: str
    """The path of the node's folder, to which the machine's id must be appended."""
    private: str
    """One line with secrets.  It must not be on a command line or on the shared disk."""
    tag: str
    """An id for the variables in `private`, which is also stored among the machine's tags."""

    def __repr__(self) -> str:
        return f"Starter({self.tag})"


class OfferGone(ProviderError):
    """Raise this from `rent`: nothing was made, and the next offer may work.  With `needs_user`
    it is also reported, as when several offers are refused alike."""


class Throttled(ProviderError):
    """Raise this from any method, with `retry_after`: the service has refused the call because of
    its rate limit.  It is repeated later, and counts as no failure.  With `Traits.lists_ends`,
    `create` also raises it for a full quota, and only that group waits."""


class Machines(Protocol):
    """The four methods that add a cloud or scheduler: create, list, address and destroy.

    Optional are `settle_time`, the seconds for which a new machine may be missing from `list` (60
    if there is none); `traits`, a `Traits`; `close()`; and the method of `renting.Diagnoses`.
    """

    def create(self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape) -> str:
        """Order one machine with this name and these tags, and return its id.  Do not wait until it
        has booted, and do not let a client library repeat the order."""

    def list(self, tags: Mapping[str, str]) -> Sequence[Machine]:
        """Return the machines that have all these tags, also those that another process made.

        Raise if you cannot tell.
        """

    def address(self, machine: str) -> Address | None:
        """Return how to reach the machine with this id, or None if it has no address now."""

    def destroy(self, machine: str) -> bool:
        """Destroy the machine.

        Return True if it is gone or never existed, or False to be retried.
        """


class Sells(Protocol):
    """The further methods of a `Machines` whose `Traits.sells` is set."""

    def offers(self, shape: DesiredNodeShape) -> Sequence[Offer]:
        """Return the offers that fit the shape and its `max_price`, the best first.

        One answer serves many machines.  If nothing fits, raise a `ProviderError` that names the
        strictest requirement.
        """

    def rent(self, order: Order) -> str:
        """Rent the order's offer at no more than its price, and return the machine's id.

        The rules of `Machines.create` apply.
        """


class SearchesSparingly(Protocol):
    """Optional: a `Machines` that can list just a few offers,
    to save its service's search quota."""

    def first_offers(self, shape: DesiredNodeShape, count: int) -> Sequence[Offer]:
        """Return the best offers, stopping after `count` if possible.

        Fewer means no more exist.
        """


class Avoids(Protocol):
    """Optional: a `Machines` that can avoid given hosts.  It needs `Traits` and `Machine.host`."""

    def create_avoiding(
        self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape, hosts: Collection[str]
    ) -> str:
        """Create a machine on none of these hosts, unless there is no other, and return its id."""


class StartsAlone(Protocol):
    """Optional: a `Machines` whose queued jobs can start without a reconciler.

    It needs `Traits.lists_ends` and `Traits.shared_disk`, and its machines must have the first
    process of `executors/node/batch`.
    """

    def create_with_starter(
        self,
        name: str,
        tags: Mapping[str, str],
        shape: DesiredNodeShape,
        hosts: Collection[str],
        starter: Starter,
    ) -> str:
        """Create a machine that runs `starter`, avoiding any `hosts`, and return its id."""


class Resumes(Protocol):
    """Optional: a `Machines` with `Traits` that can start a stopped machine again."""

    def resume(self, machine: str) -> None:
        """Ask for the start of a machine that `can_resume`, and do not wait.  It is repeated while
        the machine is stopped.  The text of a `ProviderError` is shown."""


class Stops(Protocol):
    """A `Machines` that can stop a machine and keep its disk.  `Traits.self_stop` requires this."""

    def stop(self, machine: str) -> None:
        """Request that the machine stops with its disk kept, and do not wait.

        The call is repeated while the machine is alive.
        """


@runtime_checkable
class Prepaid(Protocol):
    """Optional: a provider, or a `Machines` with `Traits`, that reports its account's credit."""

    def credit(self) -> float | None:
        """Return the US dollars left before the service stops machines, or None for no limit."""


class HasAccountKeys(Protocol):
    """Optional: a `Machines` with `Traits` that names its credentials, to keep them off nodes."""

    def account_keys(self) -> Sequence[str]:
        """Return the account's credentials, which are blanked in the files that `copy` sends."""


class HasBootLog(Protocol):
    """Optional: a cloud's `Machines` with `Traits` that can read a machine's boot output."""

    def boot_log(self, machine: str) -> str:
        """Return the last lines that a machine has printed, without secrets.

        They are shown if a new one allows no login.
        """


def traits_of(machines: object) -> Traits | None:
    """Return the object's `Traits`, or None if its `traits` is missing or of another type."""
    traits: object = getattr(machines, "traits", None)
    return traits if isinstance(traits, Traits) else None
