"""Calls a `Machines`, and says what is wrong with an answer before it can do harm."""

from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import NoReturn

import msgspec

from cluster_reconciler.executors.durations import duration
from cluster_reconciler.executors.machines import Address, Machine, Machines
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.wrong_values import kind_of
from cluster_reconciler.messages import DesiredNodeShape, Disposition

SETTLE_TIME = timedelta(seconds=60)


class CheckedMachines:
    """See `Machines`.  A wrong answer raises ProviderError."""

    def __init__(self, machines: Machines) -> None:
        """Raises ValueError."""
        self._machines, self._name = machines, type(machines).__name__
        for method in ("create", "list", "address", "destroy"):
            if not callable(getattr(machines, method, None)):
                raise ValueError(f"{self._name} has no method {method}; see docs/machines.md")
        self.settle_time = duration("settle_time", getattr(machines, "settle_time", SETTLE_TIME))
        self.close = getattr(machines, "close", lambda: None)

    def create(self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape) -> str:
        """See `Machines`."""
        found: object = self._machines.create(name, dict(tags), shape)
        return (
            found
            if isinstance(found, str) and found
            else self._wrong("create", "an id as str", found)
        )

    def list(self, tags: Mapping[str, str]) -> list[Machine]:
        """The tags are compared here too: a lax filter must not cost a stranger his machine."""
        found: object = self._machines.list(dict(tags))
        if not isinstance(found, Iterable):
            self._wrong("list", "a list of Machine", found)
        listed = [*found]
        for one in listed:
            kinds = (one, Machine), (getattr(one, "id", 0), str), (getattr(one, "tags", 0), Mapping)
            for value, kind in kinds:
                if not isinstance(value, kind):
                    self._wrong("list", "a list of Machine(id: str, name: str, tags: dict)", value)
        return [one for one in listed if tags.items() <= one.tags.items()]

    def address(self, machine: str) -> Address | None:
        """See `Machines`."""
        found: object = self._machines.address(machine)
        if found is None:
            return None
        if not isinstance(found, Address):
            self._wrong("address", "an SshAddress, a CommandAddress or None", found)
        try:
            return msgspec.convert(
                msgspec.to_builtins(found, enc_hook=str), type(found), strict=False
            )
        except msgspec.ValidationError as error:
            raise ProviderError(f"{self._name}.address has a wrong field: {error}") from None

    def destroy(self, machine: str) -> bool:
        """See `Machines`."""
        found: object = self._machines.destroy(machine)
        return found if isinstance(found, bool) else self._wrong("destroy", "True or False", found)

    def _wrong(self, method: str, expected: str, found: object) -> NoReturn:
        reason = f"{self._name}.{method} must return {expected}, found {kind_of(found)}"
        raise ProviderError(reason, Disposition.AMBIGUOUS)
