"""Scripts the faults of a `MemoryProvider`, call by call.

    provider.script.create("g-0").lose_reply(times=1)
    provider.script.destroy().refuse("try later", times=None)
    stuck = provider.script.lookup("g-1").hang()
    ...
    stuck.release()

Each of these lines applies to the next `times` calls that match it (None: to all), after `skip`
others.  If several lines match a call, the oldest one applies.
"""

import threading
from collections.abc import Callable
from datetime import timedelta
from enum import Enum, auto
from typing import NoReturn

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.memory_world import Call, CallKind
from cluster_reconciler.messages import AttemptIdentity, Disposition, EndpointLookup, LeaseAbsent

Effect = Callable[[], object]
Fault = Callable[[Call, Effect], object]
"""A function that a test substitutes for a provider call.  It gets the call, and a function that
performs the real operation.  Its result or exception goes to the provider's caller.
"""

HANG_LIMIT = timedelta(seconds=60)
"""The longest time that a deliberately blocked provider call waits for the test to release it.  The
call then fails, so that no test hangs.
"""


class Fate(Enum):
    """The outcome that a test chooses for a node's startup.

    With CLOSES, the startup ends without an error, but before the node has joined the cluster.
    """

    JOINS = auto()
    NEVER_JOINS = auto()
    CLOSES = auto()
    FAILS = auto()


class Hang:
    """Makes calls to the simulated provider hang until the test calls `release`.  Thread-safe."""

    def __init__(self, limit: timedelta) -> None:
        self._limit = limit
        self._reached = threading.Event()
        self._released = threading.Event()

    def release(self) -> None:
        """Unblock the hanging calls, and let later calls pass at once."""
        self._released.set()

    def wait_until_reached(self, timeout: timedelta = HANG_LIMIT) -> bool:
        """Wait until a call hangs, and return whether one did within `timeout`."""
        return self._reached.wait(timeout.total_seconds())

    def block(self) -> None:
        """Block the calling thread until `release`.  Raises TimeoutError after the time limit."""
        self._reached.set()
        if not self._released.wait(self._limit.total_seconds()):
            raise TimeoutError(
                "the test did not call release() on this blocked provider call within "
                f"{self._limit}"
            )


class FaultRule(Struct, eq=False):
    """One fault injection rule: which provider calls it matches, and what happens to them."""

    kind: CallKind
    node: str | None = None
    attempt: int | None = None
    when: Callable[[Call], bool] | None = None
    skip: int = 0
    fault: Fault | None = None
    """The function that replaces a matching provider call, or None if this rule only sets the
    outcome of a node's startup.
    """
    fate: tuple[Fate, str] = (Fate.JOINS, "")
    left: int | None = None
    """How many more provider calls this fault injection rule applies to, or None for no limit."""

    def may_match_call(self, kind: CallKind, identity: AttemptIdentity | None) -> bool:
        """Return whether this fault injection rule may match a call of this kind for this
        attempt.
        """
        if kind is not self.kind or self.left == 0:
            return False
        if self.node is not None and (identity is None or identity.node != self.node):
            return False
        return self.attempt is None or (identity is not None and identity.attempt == self.attempt)


class CallScript:
    """Injects faults into selected calls of one provider method.  Each method adds one rule to the
    `Script`.
    """

    def __init__(self, script: Script, line: FaultRule) -> None:
        self._script = script
        self._line = line

    def play(self, fault: Fault, times: int | None = 1) -> None:
        """Inject a custom fault: run `fault` in place of the next `times` matching calls."""
        self._script.write(replace(self._line, fault=fault, left=times))

    def refuse(
        self,
        reason: str = "refused",
        *,
        times: int | None = 1,
        disposition: Disposition = Disposition.DEFINITE,
        retry_after: timedelta | None = None,
    ) -> None:
        """Make the provider calls that the test has selected raise `ProviderError` instead of doing
        their work.
        """

        def raise_provider_error(_call: Call, _effect: Effect) -> NoReturn:
            """Raise ProviderError instead of doing the provider call's work."""
            raise ProviderError(reason, disposition, retry_after)

        self.play(raise_provider_error, times)

    def end_attempt(
        self, reason: str = "the token belongs to a terminated instance", *, times: int | None = 1
    ) -> None:
        """Make the next `times` matching calls fail so that the reconciler gives up on this machine
        instead of repeating the call.  With None, all of them fail.
        """
        self.refuse(reason, times=times, disposition=Disposition.ATTEMPT_ENDING)

    def fail(self, error: BaseException, *, times: int | None = 1) -> None:
        """Make matching calls raise `error` without taking effect."""

        def raise_scripted_error(_call: Call, _effect: Effect) -> NoReturn:
            """Raise `error` instead of doing the provider call's work."""
            raise error

        self.play(raise_scripted_error, times)

    def fail_after_effect(self, error: BaseException, *, times: int | None = 1) -> None:
        """Make matching calls take effect and then raise `error`.  Pass SystemExit to simulate the
        death of the calling thread.
        """

        def act_then_raise(_call: Call, effect: Effect) -> NoReturn:
            """Do the provider call's work, and then raise `error`."""
            effect()
            raise error

        self.play(act_then_raise, times)

    def lose_reply(self, *, times: int | None = 1) -> None:
        """Make matching calls take effect and then time out, as when the reply is lost."""
        self.fail_after_effect(TimeoutError("the reply was lost"), times=times)

    def hang(self, *, times: int | None = 1, limit: timedelta = HANG_LIMIT) -> Hang:
        """Make matching calls block before they take effect, until another thread releases the
        returned `Hang`.
        """
        hang = self._script.hang(limit)

        def block_until_released(_call: Call, effect: Effect) -> object:
            """Block until the test releases the provider call, and then do its work."""
            hang.block()
            return effect()

        self.play(block_until_released, times)
        return hang

    def hang_after_effect(self, *, times: int | None = 1, limit: timedelta = HANG_LIMIT) -> Hang:
        """Make matching calls take effect, and then block until released."""
        hang = self._script.hang(limit)

        def act_then_block(_call: Call, effect: Effect) -> object:
            """Do the provider call's work, but hold back its result until the test releases it."""
            answer = effect()
            hang.block()
            return answer

        self.play(act_then_block, times)
        return hang

    def answer(self, value: object, *, times: int | None = 1, effect: bool = False) -> None:
        """Make the selected provider calls return `value`, `times` times (None means always).

        With `effect`, each call still does its real work first.
        """

        def return_scripted_value(_call: Call, act: Effect) -> object:
            """Make the provider call return `value`.  Do its work first only if `effect` is set."""
            if effect:
                act()
            return value

        self.play(return_scripted_value, times)


class LookupScript(CallScript):
    """Lets a test inject faults into `lookup_endpoint`, which asks for a machine's address."""

    def not_yet(self, *, looks: int | None = 1) -> None:
        """Make `create_lease` and the next `looks` calls of `lookup_endpoint` return no
        endpoint.
        """
        self.answer(EndpointLookup(), times=looks)

    def gone(self, *, times: int | None = 1) -> None:
        """Make the next `times` matching look-ups answer that the machine does not exist.  With
        None, all of them do.
        """
        self.answer(LeaseAbsent(), times=times)


class StartScript(CallScript):
    """Lets a test make the start of a simulated node's command go wrong, either in the provider's
    `start_bootstrap` call or afterwards.
    """

    def never_join(self, *, times: int | None = 1) -> None:
        """Make the next `times` matching nodes start but never join the cluster.  With None, this
        applies to all of them.
        """
        self._add_startup_rule(Fate.NEVER_JOINS, "", times)

    def close_early(self, *, times: int | None = 1) -> None:
        """Make the next `times` matching nodes end their startup without an error, but before they
        join the cluster.  With None, this applies to all of them.
        """
        self._add_startup_rule(Fate.CLOSES, "", times)

    def fail_later(self, reason: str = "a check failed", *, times: int | None = 1) -> None:
        """Let the next `times` matching nodes start, and then have them fail with `reason`.  With
        None, this applies to all of them.
        """
        self._add_startup_rule(Fate.FAILS, reason, times)

    def _add_startup_rule(self, fate: Fate, reason: str, times: int | None) -> None:
        """Give the next `times` matching node startups the outcome `fate`, such as a failure."""
        self._script.write(replace(self._line, fate=(fate, reason), left=times))


class DestroyScript(CallScript):
    """Injects faults into calls of `destroy_lease`."""

    def unfinished(self, *, times: int | None = 1) -> None:
        """Make matching calls of `destroy_lease` keep the machine, and report that it still
        exists.
        """
        self.answer(False, times=times)

    def lie(self, *, times: int | None = 1) -> None:
        """Make matching calls of `destroy_lease` keep the machine, but report that it is gone."""
        self.answer(True, times=times)


class ListScript(CallScript):
    """Lets a test inject faults into `list_leases`, which lists a run's machines."""

    def empty(self, *, times: int | None = 1) -> None:
        """Make the simulated provider's `list_leases` return no machines, `times` times (None means
        always).
        """
        self.answer((), times=times)


class Calls[S: CallScript]:
    """Selects the calls of one provider method into which a test will inject faults.

    For example, `script.create("g-0")` selects the calls that create the machine of node g-0.
    """

    def __init__(self, script: Script, kind: CallKind, lines: type[S]) -> None:
        self._script = script
        self._kind = kind
        self._lines = lines

    def __call__(
        self,
        node: str | None = None,
        attempt: int | None = None,
        *,
        when: Callable[[Call], bool] | None = None,
        skip: int = 0,
    ) -> S:
        """Select the provider calls to inject a fault into.

        `node`, `attempt` and `when` are filters, and None matches every call.  The first `skip`
        matching calls are left alone.
        """
        return self._lines(self._script, FaultRule(self._kind, node, attempt, when, skip))


class Script:
    """Holds all fault injection rules of a `MemoryProvider`.  Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lines: list[FaultRule] = []
        self._hangs: list[Hang] = []
        self.create = Calls(self, CallKind.CREATE_LEASE, CallScript)
        self.find = Calls(self, CallKind.FIND_LEASE, CallScript)
        self.lookup = Calls(self, CallKind.LOOKUP_ENDPOINT, LookupScript)
        self.start = Calls(self, CallKind.START_BOOTSTRAP, StartScript)
        self.find_session = Calls(self, CallKind.FIND_BOOTSTRAP, CallScript)
        self.accept = Calls(self, CallKind.ACCEPT_CONVERGENCE, CallScript)
        self.cancel = Calls(self, CallKind.CANCEL_BOOTSTRAP, CallScript)
        self.destroy = Calls(self, CallKind.DESTROY_LEASE, DestroyScript)
        self.stop = Calls(self, CallKind.STOP_COMMAND, CallScript)
        self.fetch = Calls(self, CallKind.FETCH_OUTPUTS, CallScript)
        self.list = Calls(self, CallKind.LIST_LEASES, ListScript)

    def clear(self) -> None:
        """Remove all fault injection rules, and unblock the calls that they have made hang."""
        with self._lock:
            self._lines.clear()
            hangs, self._hangs = self._hangs, []
        for hang in hangs:
            hang.release()

    # -- for the provider -------------------------------------------------------------------------

    def write(self, line: FaultRule) -> None:
        """Add a fault injection rule after the existing ones."""
        with self._lock:
            self._lines.append(line)

    def hang(self, limit: timedelta) -> Hang:
        """Create a `Hang`, which blocks a provider call for up to `limit`, or until `Script.clear`
        is called.
        """
        hang = Hang(limit)
        with self._lock:
            self._hangs.append(hang)
        return hang

    def awaits(self, kind: CallKind, identity: AttemptIdentity) -> bool:
        """Return whether an injected fault is still pending for the attempt's calls of `kind`."""
        with self._lock:
            return any(line.may_match_call(kind, identity) for line in self._lines)

    def fault_of(self, call: Call) -> Fault | None:
        """Return the fault that a test has injected into this call, or None.  Count it as used."""
        line = self._consume_rule(call, lambda line: line.fault is not None)
        return line.fault if line is not None else None

    def fate_of(self, call: Call) -> tuple[Fate, str]:
        """Return what the test wants to happen to the node that `call` starts, and the reason to
        report if that is a failure.  By default the node joins the cluster.
        """
        line = self._consume_rule(call, lambda line: line.fault is None)
        return line.fate if line is not None else (Fate.JOINS, "")

    def _consume_rule(self, call: Call, wanted: Callable[[FaultRule], bool]) -> FaultRule | None:
        """Return the first fault injection rule for this call, or None, and count one use of it.

        Only rules that `wanted` accepts are considered.  A rule with no uses left is removed.
        """
        with self._lock:
            for line in self._lines:
                if not wanted(line) or not line.may_match_call(call.kind, call.identity):
                    continue
                if line.when is not None and not line.when(call):
                    continue
                if line.skip > 0:
                    line.skip -= 1
                    continue
                if line.left is not None:
                    line.left -= 1
                    if line.left == 0:
                        self._lines.remove(line)
                return line
            return None
