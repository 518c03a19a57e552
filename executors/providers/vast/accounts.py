"""Remembers which account rented each machine, because to other accounts it looks destroyed.

If a new API key does not find a machine, the machine counts as gone only if both keys belong to the
same account.  Proving that takes `user_read` on both keys, or another machine of the old key that
the new key finds.
"""

import hashlib
import threading
from collections.abc import Iterable
from contextlib import suppress
from time import monotonic

import msgspec
from msgspec import Struct

from cluster_reconciler.executors.node.trust import make_private_folder
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.providers.vast.api import (
    NEEDS_USER_RETRY_S,
    VastApi,
    VastRefused,
    text_field,
)
from cluster_reconciler.executors.support.synced import write_atomically

USER = "/api/v0/users/current/"
TIMEOUT_S, ACCOUNT_RETRY_S = 5.0, 600.0


class MachineAccountRecord(Struct, frozen=True):
    """Records which Vast.ai account and API key a rented machine belongs to.  It is saved on disk
    until the machine is destroyed.
    """

    key: str
    """A digest of the API key that has last seen the machine."""
    account: str = ""
    """The id of the account that owns the machine.  Empty if the API key may not read it."""


class MachineAccounts:
    """Records on disk which Vast.ai account has rented each machine.  Thread-safe."""

    def __init__(self, api: VastApi) -> None:
        self._api = api
        self._folder = default_state_dir() / "vast"
        self._key = hashlib.sha256(api.key.encode()).hexdigest()[:16]
        self._own_keys = {self._key}
        """The hashes of the API keys known to belong to the current Vast.ai account.  An earlier
        key is added once the current key finds a machine of that key.
        """
        self._account, self._ask_at = "", 0.0
        self._lock = threading.Lock()
        self._gone = set[str]()

    def record_machine(self, machine: str) -> None:
        """Record that the current API key can see this machine.  Write errors are ignored."""
        with self._lock, suppress(OSError):
            old = self.read_account_record(machine) or MachineAccountRecord(self._key)
            self._own_keys.add(old.key)
            note, file = (
                MachineAccountRecord(self._key, self._account or old.account),
                self._folder / machine,
            )
            if machine not in self._gone and (note != old or not file.exists()):
                make_private_folder(self._folder)
                write_atomically(file, msgspec.json.encode(note), mode=0o600)

    def record_under_current_account(self, machines: Iterable[str]) -> None:
        """Remember that these machines belong to the Vast.ai account whose API key is in use.

        This also asks Vast.ai for the account's id.  Asking only when the id is needed could fail,
        because the key may have been revoked by then.
        """
        for machine in machines:
            if monotonic() >= self._ask_at:
                self._ask_at = monotonic() + ACCOUNT_RETRY_S
                with suppress(ProviderError):
                    self._current_account_id()
            self.record_machine(machine)

    def confirm_gone(self, missing: Iterable[str]) -> None:
        """Make sure that machines that are `missing` from Vast.ai's list can be considered gone.

        An API key sees only its own account's machines.  So this raises ProviderError if one of
        them may have been rented under a different account, where it could still be running.
        """
        notes = {
            machine: note
            for machine in sorted(missing)
            if (note := self.read_account_record(machine))
        }
        owners = {machine: n.account for machine, n in notes.items() if n.key not in self._own_keys}
        account = self._current_account_id() if owners else ""
        foreign = [machine for machine, owner in owners.items() if not account or owner != account]
        if not foreign:
            return
        cause = f"machine {foreign[0]} was rented"
        advice = "use a key of that account"
        owner = owners[foreign[0]]
        if owner and account:
            cause += f" by the Vast.ai account {owner}, but the API key is of account {account}"
        else:
            cause += " with another API key, perhaps of another account, and this one cannot see it"
            advice = f"use a key of account {owner} with user_read" if owner else "use that key"
        advice += (
            f", or, if the machine is gone or its account is lost, delete {' '.join(foreign)} in "
            f"{self._folder}"
        )
        raise ProviderError(cause, retry_after=NEEDS_USER_RETRY_S, needs_user=True, advice=advice)

    def forget(self, machine: str) -> None:
        """Delete the file that records which account rented a now destroyed machine.  This object
        will not write it again, even if Vast.ai still lists the machine.
        """
        with self._lock, suppress(OSError):
            self._gone.add(machine)
            (self._folder / machine).unlink()

    def read_account_record(self, machine: str) -> MachineAccountRecord | None:
        """Read the file that records which account rented the machine, or return None if there is
        none.  It is not cached, because the user may delete it.
        """
        with suppress(OSError, msgspec.DecodeError):
            return msgspec.json.decode(
                (self._folder / machine).read_bytes(), type=MachineAccountRecord
            )
        return None

    def _current_account_id(self) -> str:
        """Return the id of the API key's account, or an empty string if the key may not read it.

        Raises ProviderError for a temporary failure.
        """
        try:
            if not self._account:
                self._account = text_field(
                    self._api.ask("GET", USER, penalty=0, timeout=TIMEOUT_S), "id"
                )
        except ProviderError as error:
            if not (isinstance(error, VastRefused) or error.error.needs_user):
                raise
        return self._account
