"""Asks a service for the addresses of machines, and remembers the last address that worked."""

import threading
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
from msgspec import Struct

from cluster_reconciler.executors.machines import Address, SshAddress, Throttled
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.ownership import Ownership
from cluster_reconciler.executors.providers.remote.agent.link import Link
from cluster_reconciler.executors.providers.remote.clock import monotonic, wait_for_future
from cluster_reconciler.executors.providers.remote.machines.checked_machines import CheckedMachines
from cluster_reconciler.executors.providers.remote.pacing import BurstRateLimit, run_in_background
from cluster_reconciler.executors.providers.remote.transport.ssh import Dialer
from cluster_reconciler.messages import AttemptIdentity

ADDRESS_S, ASK_AGAIN_S = 3.0, 120.0
GAP_S, AT_ONCE = 1.0, 3
"""The rate limit for asking a cloud for machine addresses: the seconds between requests, and the
burst size.  Requests that return a new address do not count.
"""
REQUEST_EXPIRY_S = 5.0
"""The seconds after which a machine drops out of the queue for address requests if no caller has
asked for its address.
"""


class NoAddressYet(ProviderError):
    """Raised while the call that asks for a machine's address is still running or is throttled."""


class _AddressQuery(Struct):
    """The state of the requests that ask the cloud for one machine's address."""

    at: float = 0.0
    wanted_at: float = 0.0
    answer: Future[Address | None] | None = None
    """The latest request to the cloud for the machine's address, kept until its result has been
    read.
    """
    address: Address | None = None


class AddressResolver:
    """Asks the cloud for the addresses of booting machines, under a shared rate limit.

    The first request for each machine is exempt from the limit.  Any thread may use this class, but
    calls for one machine must not overlap.
    """

    def __init__(self, machines: CheckedMachines) -> None:
        self._machines = machines
        self._lock = threading.Lock()
        self._queries: dict[str, _AddressQuery] = {}
        self._allowance = BurstRateLimit(GAP_S, AT_ONCE)
        self._news = 0
        """How many requests in a row have returned a new machine address.  From two on, the rate
        limit is lifted, since the other machines probably have addresses too.
        """

    def query_address(self, machine: str, *, is_urgent: bool) -> Address | None:
        """Return the machine's address, or None if it has none yet.

        The cloud is asked if our rate limit allows it or `is_urgent` is set.  Otherwise its last
        answer is returned.

        If the cloud does not answer quickly, this raises NoAddressYet, and a later call picks up
        the answer.  It does not keep waiting, because the machine cannot be destroyed while this
        call runs.
        """
        with self._lock:
            now = monotonic()
            is_first = machine not in self._queries
            query = self._queries.setdefault(machine, _AddressQuery())
            query.wanted_at, answer = now, query.answer
            if answer is None and not (is_first or is_urgent or self._try_take_turn(query)):
                return query.address
            if answer is None or (now > query.at + ASK_AGAIN_S and not answer.done()):
                answer = run_in_background("address", partial(self._machines.address, machine))
                query.at, query.answer = now, answer
        if not wait_for_future(answer, max(0.0, query.at + ADDRESS_S - monotonic())):
            raise NoAddressYet(
                "the machine's address is not known, because the call "
                f"{self._machines.name}.address has not returned yet"
            )
        with self._lock:
            query.answer = None
            news, self._news = self._news, 0
            try:
                address = answer.result()
            except Throttled as refusal:
                raise NoAddressYet(str(refusal)) from None
            if address is not None and address != query.address:
                self._news = news + 1
                self._allowance.use(-1)
            query.address = address
        return address

    def _try_take_turn(self, query: _AddressQuery) -> bool:
        """Decide whether to ask the cloud for this machine's address now, and count the request
        against our rate limit if so.

        To be fair to all machines, a machine is refused if more than half of those waiting have
        waited longer.

        Neither rule applies if the last two requests each returned a new address.  Machines rented
        together tend to get their addresses together, so more are probably ready.
        """
        if self._news < 2:
            if self._allowance.seconds_until_allowed():
                return False
            since = monotonic() - REQUEST_EXPIRY_S
            waiting = [other.at for other in self._queries.values() if other.wanted_at > since]
            if sum(at < query.at for at in waiting) > len(waiting) // 2:
                return False
            self._allowance.use()
        return True

    def forget(self, machine: str) -> None:
        """Drop the cached address of a machine, as after a login or a destroy."""
        with self._lock:
            self._queries.pop(machine, None)


class LastAddressStore:
    """Saves each machine's last working address to a file, so that a later reconciler can reach a
    machine that the cloud fails to list.

    The files are only a fallback, so errors in reading or writing them are ignored.
    """

    def __init__(self, ownership: Ownership) -> None:
        self._ownership = ownership

    def save(self, identity: AttemptIdentity, machine: str, link: Link) -> None:
        """Save the SSH address and host key of the connection `link` to disk, so that a later
        reconciler can reach the machine.

        The host key guards against the address being reassigned to someone else's machine.  Nothing
        is saved for a connection through a command such as `kubectl exec`, whose arguments may
        contain secrets.
        """
        if isinstance(link.dialer, Dialer):
            address = msgspec.structs.replace(link.address, host_key=link.dialer.host_key())
            with suppress(OSError):
                self._address_file(identity).write_bytes(msgspec.json.encode({machine: address}))

    def load(self, identity: AttemptIdentity, machine: str) -> SshAddress | None:
        """Return the machine's stored address, or None if there is none."""
        with suppress(OSError, msgspec.DecodeError):
            content = self._address_file(identity).read_bytes()
            return msgspec.json.decode(content, type=dict[str, SshAddress]).get(machine)
        return None

    def forget(self, identity: AttemptIdentity) -> None:
        """Delete the stored address of a destroyed machine."""
        with suppress(OSError):
            self._address_file(identity).unlink()

    def _address_file(self, identity: AttemptIdentity) -> Path:
        """Return the path of the local file with the last working address of the node's machine."""
        name = f"address-{self._ownership.name(identity)}"
        return self._ownership.file_of_run(identity.run_id, name)
