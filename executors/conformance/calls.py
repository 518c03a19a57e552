"""Calls a provider as the reconciler does: on another thread, with a timeout and validation."""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from types import NoneType, UnionType
from typing import Any

from cluster_reconciler.executors.conformance.subject import LawBroken, Subject, require
from cluster_reconciler.executors.operations.checked_provider import (
    WrongType,
    check_type,
    describe_error,
)
from cluster_reconciler.executors.provider import ListedLease
from cluster_reconciler.messages import (
    EndpointLookup,
    FetchAnswer,
    LeaseAbsent,
    LeaseCreated,
    LifeEnd,
)

_ANSWERS: dict[str, type | UnionType] = {
    "create_lease": LeaseCreated,
    "find_lease": LeaseCreated | None,
    "lookup_endpoint": EndpointLookup | LeaseAbsent,
    "start_bootstrap": NoneType,
    "find_bootstrap": int | None,
    "accept_convergence": NoneType,
    "cancel_bootstrap": NoneType,
    "destroy_lease": bool,
    "stop_command": LifeEnd | None,
    "fetch_outputs": FetchAnswer,
}


class CallRaised(LawBroken):
    """Raised if a provider method raises in a conformance check.  `__cause__` is that error."""


class TimedCall:
    """Runs one call to a provider on its own thread, with a time limit."""

    def __init__(
        self,
        subject: Subject,
        name: str,
        call: Callable[[], object],
        go_on: Callable[[], None] = lambda: None,
    ) -> None:
        """Start `call`, which invokes the provider method `name`, on a new thread.

        Use `wait_for_result()` to wait for the result.  `go_on` is polled during that wait, and can
        abort it by raising an exception.
        """
        self._subject, self._name, self._go_on = subject, name, go_on
        self._future: Future[object] = Future()
        self._deadline = subject.now() + subject.time_limit
        self.ended_at: float | None = None
        threading.Thread(target=self._run, args=(call,), name=name, daemon=True).start()

    def _run(self, call: Callable[[], object]) -> None:
        """Make the provider call, and store its end time and its result or exception."""
        try:
            try:
                answer = call()
            finally:
                self.ended_at = self._subject.now()
            self._future.set_result(answer)
        except BaseException as error:  # noqa: BLE001  `wait_for_result` raises it
            self._future.set_exception(error)

    def wait_for_result(self) -> Any:  # noqa: ANN401  the type depends on the method
        """Wait for the provider call, and return its result.  Raise LawBroken if it times out,
        raises, or returns a wrong type.
        """
        while self.ended_at is None and self._subject.now() <= self._deadline:
            wait([self._future], 0.1)
            self._go_on()
        require(
            self.ended_at is not None and self.ended_at <= self._deadline,
            f"{self._name} has not returned within the time_limit, {self._subject.time_limit:g} s",
        )
        return self.result_without_timeout()

    def result_without_timeout(self) -> Any:  # noqa: ANN401  as above
        """Return what the provider call returned, no matter how long it took.

        Raises LawBroken, which fails the conformance check, if the provider raised an exception or
        returned a value of the wrong type.
        """
        if (error := self._future.exception()) is not None:
            raise CallRaised(f"{self._name} raised {describe_error(error)}") from error
        answer = self._future.result()
        try:
            if self._name == "list_leases":
                if not isinstance(answer, Sequence):
                    raise WrongType(
                        f"expected a sequence of ListedLease: found {type(answer).__name__}"
                    )
                return [check_type(lease, ListedLease) for lease in answer]
            return check_type(answer, _ANSWERS[self._name]) if self._name in _ANSWERS else answer
        except WrongType as wrong:
            raise LawBroken(
                f"the provider's method {self._name} returned an invalid value: {wrong}"
            ) from None
