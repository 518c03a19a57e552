"""Calls a `Machines`, and says what is wrong with an answer before it can do harm."""

import threading
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future, wait
from datetime import timedelta
from time import monotonic
from typing import NoReturn

import msgspec

from cluster_reconciler.executors.durations import duration
from cluster_reconciler.executors.foreign_code import where_raised
from cluster_reconciler.executors.machines import Address, Machine, Machines
from cluster_reconciler.executors.operations.checked_provider import said
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.wrong_values import kind_of
from cluster_reconciler.messages import DesiredNodeShape, Disposition

SETTLE_TIME = timedelta(seconds=60)
ADDRESS_S, ASK_AGAIN_S = 3.0, 120.0


class NoAddressYet(ProviderError):
    """`address` has not returned so far."""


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
        self._asked: dict[str, tuple[Future[Address | None], float]] = {}

    def create(self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape) -> str:
        """See `Machines`."""
        found: object = self._call("create", name, dict(tags), shape)
        return (
            found
            if isinstance(found, str) and found
            else self._wrong("create", "an id as str", found)
        )

    def list(self, tags: Mapping[str, str]) -> list[Machine]:
        """The tags are compared here too: a lax filter must not cost a stranger his machine."""
        found: object = self._call("list", dict(tags))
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
        found: object = self._call("address", machine)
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

    def address_soon(self, machine: str) -> Address | None:
        """Raises NoAddressYet after a short time, and a later call gets the answer.  While a call
        for a machine runs, that machine cannot be destroyed."""
        answer, since = self._asked.pop(machine, (None, 0.0))
        if answer is None or (monotonic() > since + ASK_AGAIN_S and not answer.done()):
            answer, since = Future(), monotonic()
            threading.Thread(target=self._ask, args=(machine, answer), daemon=True).start()
        if wait([answer], max(0.0, since + ADDRESS_S - monotonic())).done:
            return answer.result()
        self._asked[machine] = answer, since
        raise NoAddressYet(f"{self._name}.address has not returned yet")

    def _ask(self, machine: str, answer: Future[Address | None]) -> None:
        try:
            answer.set_result(self.address(machine))
        except BaseException as error:  # noqa: BLE001 - `address_soon` raises it
            answer.set_exception(error)

    def destroy(self, machine: str) -> bool:
        """See `Machines`."""
        self._asked.pop(machine, None)
        found: object = self._call("destroy", machine)
        return found if isinstance(found, bool) else self._wrong("destroy", "True or False", found)

    def _call(self, method: str, *given: object) -> object:
        try:
            found = getattr(self._machines, method)(*given)
            return [*found] if isinstance(found, Iterator) else found
        except ProviderError:
            raise
        except (Exception, SystemExit) as error:
            reason = f"{self._name}.{method} raised {said(error)}{where_raised(error)}"
            raise ProviderError(reason, Disposition.AMBIGUOUS) from error

    def _wrong(self, method: str, expected: str, found: object) -> NoReturn:
        reason = f"{self._name}.{method} must return {expected}, found {kind_of(found)}"
        raise ProviderError(reason, Disposition.AMBIGUOUS)
