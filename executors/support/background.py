"""Runs background work, and shows a warning while that work hangs, fails or has no thread.

Work is named by a noun phrase that can begin a warning, such as "the check of the hosts".

Python cannot end a thread, so work that hangs is never stopped.  Where it is safe, the work begins
again on another thread.  The work does not run in actors, since a blocked actor would need the same
watchdog.
"""

import math
import os
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from time import monotonic
from typing import Self

from cluster_reconciler.executors.support.durations import format_duration
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.executors.support.text import printable, shortened
from cluster_reconciler.executors.support.watchdog import TICK_S, WATCHDOG, Watchdog

LIMIT_S = 120.0
"""The deadline of work that does not know the cluster's `operation_timeout`."""
RETRY_MIN_S, RETRY_MAX_S = 0.5, 30.0
SETTLED_S = 5.0
"""How long a round without a deadline must last to end the warning about an earlier failure."""
OVERLAP_MAX = 4
"""How many rounds of one loop may run at once, if they may overlap at all."""
CAUSE_LENGTH_MAX = 300
UNTIL_WOKEN = NO_LIMIT = math.inf

RESTART = "if this lasts, restart the reconciler"
CHECK_MACHINE = "check that the provider and its machines answer"

Warn = Callable[[str, str | None], None]
"""Shows a text as the warning on a topic, or clears that warning for None.  It never blocks."""
Round = Callable[[], float | None]
"""One round of a loop.  It returns the seconds until the next round, or None to end the thread."""
Wait = Callable[[Callable[[float], bool], float], bool]
"""Waits for some seconds with a function like `Event.wait`.  A fake clock can shorten the wait."""


def no_thread_text(name: str) -> str:
    """Return the warning that the system has refused a thread for this work."""
    return (
        f"{name} cannot start, because the system refuses a new thread; "
        f"free some memory, or raise the limit on processes for process {os.getpid()}"
    )


def log_warning(_topic: str, text: str | None) -> None:
    """Log a warning.  This is the `Warn` for work that has no status."""
    if text is not None:
        logger.warning("{}", text)


class BackgroundRunner:
    """Owns the threads, deadlines and warnings of background work.  It is thread-safe."""

    def __init__(
        self,
        warn: Warn,
        limit_s: float = LIMIT_S,
        *,
        wait: Wait = lambda block, seconds: block(seconds),
        watchdog: Watchdog = WATCHDOG,
    ) -> None:
        """`limit_s` is the deadline of work that states no other."""
        self.warn, self._limit_s = warn, limit_s
        self._root = self
        self.mask_secrets: Callable[[str], str] = str
        """Hides the secrets in an exception's text.  It also applies to separate runners."""
        self._wait, self._watchdog = wait, watchdog
        self._lock = threading.RLock()
        """The lock of the runner, its loops and its deadlines.  No work runs under it."""
        self._loops: set[Loop] = set()
        self._deadlines: set[Deadline] = set()
        self._faults: dict[str, dict[object, str]] = {}
        """The current faults, by the work's name and then by the loop or block that has them."""
        self._is_closed = False

    @property
    def limit_s(self) -> float:
        """Return the usual deadline.  A change applies to running work and to separate runners."""
        return self._root._limit_s

    @limit_s.setter
    def limit_s(self, seconds: float) -> None:
        self._root._limit_s = seconds

    def separate(self, warn: Warn | None = None) -> BackgroundRunner:
        """Return a runner with the same settings, for work that ends at another time."""
        runner = BackgroundRunner(warn or self.warn, wait=self._wait, watchdog=self._watchdog)
        runner._root = self._root
        return runner

    def repeat(
        self,
        name: str,
        step: Round,
        *,
        thread: str,
        after: float | None = 0.0,
        limit_s: float | None = None,
        overlaps: bool = False,
        advice: str = RESTART,
    ) -> Loop:
        """Run `step` again and again on a thread of its own, with a backoff after an exception.

        Args:
            thread: the thread's name, for logs and debuggers.
            after: the seconds until the first round.  With None, `Loop.wake` starts the thread.
            limit_s: the deadline of a round.  A step that waits for its own work has `NO_LIMIT`,
                and does that work in a `timed` block.
            overlaps: whether a new round may begin beside one that has missed its deadline.
            advice: what the user can do about a round that hangs.
        """
        loop = Loop(self, name, step, thread, limit_s, overlaps=overlaps, advice=advice)
        if after is not None:
            loop.start(after)
        return loop

    def timed(self, name: str, limit_s: float | None = None, advice: str = RESTART) -> Deadline:
        """Return a context manager that shows a warning while its block outlasts the deadline."""
        return Deadline(self, name, limit_s, advice)

    def watch(self, name: str, current_item: Callable[[], object]) -> None:
        """Warn whenever `current_item()` stays the same object for too long, unless it is None.

        This is for work whose items are too short to time each one.  It lasts until `close`.
        """
        _ItemDeadline(self, name, current_item).__enter__()

    @contextmanager
    def guarded(
        self, name: str, advice: str = RESTART, limit_s: float | None = None
    ) -> Iterator[None]:
        """Time the block, and turn its exception into a warning until such a block succeeds."""
        try:
            with self.timed(name, limit_s, advice):
                yield
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # noqa: BLE001 - foreign code may raise anything
            self.report(name, error, advice)
        else:
            self.report(name, None)

    def report(self, name: str, error: BaseException | None, advice: str = RESTART) -> None:
        """Warn that the work has failed, or end that warning if `error` is None."""
        text = None if error is None else f"{name} failed: {self._log_cause(name, error)}; {advice}"
        self._set_fault(name, self, text)

    def close(self) -> None:
        """Stop all loops and deadlines.  This waits for no round that is still running."""
        with self._lock:
            self._is_closed = True
            self._watchdog.discard(self._tick)
            loops = [*self._loops]
            for loop in loops:
                loop.stop()
            ending = [loop._thread for loop in loops if loop._thread and not loop._deadline]
        for thread in ending:
            thread.join(TICK_S)
        self._watchdog.end_if_idle()

    def _watch(self) -> None:
        if not self._is_closed:
            self._watchdog.add(self._tick)

    def _tick(self) -> None:
        with self._lock:
            for deadline in [*self._deadlines]:
                deadline._tick()
            for loop in [*self._loops]:
                loop._tick()

    def _unwatch_if_idle(self) -> None:
        if not (self._deadlines or self._loops):
            self._watchdog.discard(self._tick)

    def _log_cause(self, name: str, error: BaseException) -> str:
        """Log where the exception was raised, and return its type and message as one short line."""
        logger.debug("{} failed at:\n{}", name, "".join(traceback.format_tb(error.__traceback__)))
        # Use `traceback`, which survives an exception whose `__str__` raises.
        words = self._root.mask_secrets("".join(traceback.format_exception_only(error))).split()
        without_module = words[0].rpartition(".")[2]
        return printable(shortened(" ".join([without_module, *words[1:]]), CAUSE_LENGTH_MAX))

    def _set_fault(self, name: str, owner: object, text: str | None) -> None:
        """Set or clear one fault.  The faults of one name share a warning.

        A fault keeps its first text, so that an error whose text varies causes only one event.
        """
        if text is None and name not in self._faults:
            return
        with self._lock:
            faults = self._faults.pop(name, {})
            before = next(reversed(faults.values()), None)
            if text is None:
                faults.pop(owner, None)
            else:
                faults.setdefault(owner, text)
            if faults:
                self._faults[name] = faults
            if (shown := next(reversed(faults.values()), None)) != before:
                self.warn(name, shown)


class Deadline:
    """Shows a warning while its `with` block makes no progress for too long.  It is reusable."""

    def __init__(
        self, runner: BackgroundRunner, name: str, limit_s: float | None, advice: str
    ) -> None:
        self._runner, self._name, self._limit_s, self._advice = runner, name, limit_s, advice
        self._ticks = 0
        self.is_missed = False

    def __enter__(self) -> Self:
        with self._runner._lock:
            self._runner._deadlines.add(self)
            self._runner._watch()
        return self

    def __exit__(self, *_exception: object) -> None:
        with self._runner._lock:
            self._runner._deadlines.discard(self)
            self._runner._unwatch_if_idle()
            self.renew()

    def renew(self, extra_s: float = 0.0) -> None:
        """Start the deadline again, because the work has made progress.  Any thread may call it.

        `extra_s` extends the deadline this once, before a step that is known to be slow.
        """
        with self._runner._lock:
            self._ticks = -math.ceil(extra_s / TICK_S)
            if self.is_missed:
                self.is_missed = False
                self._runner._set_fault(self._name, self, None)

    def _tick(self) -> None:
        limit_s = self._limit_s or self._runner.limit_s
        # Count this tick only afterwards, because the first tick may come at once.
        if not self.is_missed and self._ticks * TICK_S >= limit_s:
            self.is_missed = True
            limit = format_duration(timedelta(seconds=limit_s))
            text = f"{self._name} has been stuck for more than {limit}; {self._advice}"
            self._runner._set_fault(self._name, self, text)
        self._ticks += 1


class _ItemDeadline(Deadline):
    """A deadline that starts again whenever the work has moved on to another item, or has none."""

    def __init__(
        self, runner: BackgroundRunner, name: str, current_item: Callable[[], object]
    ) -> None:
        super().__init__(runner, name, None, RESTART)
        self._current_item = current_item
        self._item: object = None

    def _tick(self) -> None:
        before, self._item = self._item, self._current_item()
        if self._item is None or self._item is not before:
            self.renew()
        super()._tick()


class Loop:
    """One piece of repeated work, as `BackgroundRunner.repeat` returns it.  It is thread-safe."""

    def __init__(
        self,
        runner: BackgroundRunner,
        name: str,
        step: Round,
        thread_name: str,
        limit_s: float | None,
        *,
        overlaps: bool,
        advice: str,
    ) -> None:
        self._runner, self._name, self._step, self._advice = runner, name, step, advice
        self._thread_name, self._limit_s, self._overlaps = thread_name, limit_s, overlaps
        self._due, self._done = threading.Condition(runner._lock), threading.Condition(runner._lock)
        self._thread: threading.Thread | None = None
        self._deadline: Deadline | None = None
        """The deadline of the round that `_thread` is running, if any."""
        self._abandoned: set[Deadline] = set()
        """The deadlines of the hung rounds on earlier threads."""
        self._pause_s = self._backoff_s = 0.0
        self._begun = self._succeeded = self._awaited = 0
        """The numbers of the latest rounds that have begun, succeeded and been waited for."""
        self._is_woken = self._is_stopped = False

    @property
    def is_active(self) -> bool:
        """Return whether the loop has a thread, or waits for one."""
        return self in self._runner._loops

    @property
    def has_fault(self) -> bool:
        """Return whether a warning about this work is being shown."""
        return self._name in self._runner._faults

    @property
    def is_calling(self) -> bool:
        """Return whether the caller is the loop's own thread."""
        return self._thread is threading.current_thread()

    def start(self, after: float = 0.0) -> None:
        """Run a round after this many seconds, unless the loop is already active or was stopped."""
        with self._runner._lock:
            if not (self.is_active or self._is_stopped or self._runner._is_closed):
                self._pause_s = after
                self._runner._loops.add(self)
                self._runner._watch()
                self._start_thread_if_needed()

    def wake(self) -> None:
        """Run another round now, or after the current round or backoff.  This never blocks."""
        with self._runner._lock:
            self._is_woken = True
            self._due.notify()
            self.start()

    def renew(self, extra_s: float = 0.0) -> None:
        """Start the deadline of the current round again, as `Deadline.renew` does."""
        with self._runner._lock:
            if self._deadline is not None:
                self._deadline.renew(extra_s)

    def flush(self, seconds: float) -> bool:
        """Run another round, even during a backoff, and return whether it succeeded in time."""
        with self._runner._lock:
            wanted = self._awaited = self._begun + 1
            self.wake()
            if not self.is_calling:
                self._done.wait_for(
                    lambda: self._succeeded >= wanted or not self.is_active, seconds
                )
            return self._succeeded >= wanted

    def join(self, seconds: float) -> bool:
        """Wait until the step has returned None, and return False on a timeout.

        The current pause or backoff is skipped.  A loop that is not active runs no round.
        """
        until = monotonic() + seconds
        with self._runner._lock:
            thread, self._awaited = self._thread, self._begun + 1
            self._due.notify()
            if self.is_calling or not self._done.wait_for(lambda: not self.is_active, seconds):
                return False
        if thread is not None:
            thread.join(max(0.0, until - monotonic()))
        return True

    def stop(self) -> None:
        """Begin no further round, and end the loop's warning.  This never blocks."""
        with self._runner._lock:
            self._is_stopped = True
            self._clear_faults()
            self._due.notify()
            if self._deadline is not None:
                self._deadline.__exit__()
            if self._thread is None:
                self._end()

    def _tick(self) -> None:
        # A round without a deadline may never end, so let it succeed by lasting.
        has_lasted = self._deadline is not None and self._deadline._ticks * TICK_S > SETTLED_S
        if has_lasted and self._backoff_s and self._limit_s == NO_LIMIT:
            self._backoff_s = 0.0
            self._clear_faults()
        self._start_thread_if_needed()

    def _start_thread_if_needed(self) -> None:
        """Start a thread if the loop has none, or if its round hangs and may be overlapped."""
        if (deadline := self._deadline) and deadline.is_missed and self._may_overlap():
            self._abandoned.add(deadline)
            self._thread = self._deadline = None
            self._pause_s = min(self._pause_s, RETRY_MAX_S)
        if self._thread is not None:
            return
        thread = threading.Thread(target=self._run, name=self._thread_name, daemon=True)
        text = None
        try:
            thread.start()
        except RuntimeError, MemoryError:
            text = no_thread_text(self._name)
        else:
            self._thread = thread
        self._runner._set_fault(self._name, (self, "thread"), text)

    def _may_overlap(self) -> bool:
        return self._overlaps and len(self._abandoned) + 1 < OVERLAP_MAX

    def _run(self) -> None:
        while deadline := self._begin_round_when_due():
            pause_s, fault = None, None
            try:
                pause_s = self._step()
            except BaseException as error:  # noqa: BLE001 - the next round may work
                cause = self._runner._log_cause(self._name, error)
                fault = f"{self._name} failed, and is tried again: {cause}"
            if not self._end_round(deadline, pause_s, fault):
                return

    def _begin_round_when_due(self) -> Deadline | None:
        """Wait out the pause, and return the new round's deadline, or None after `stop`."""
        if self._pause_s > 0:
            self._runner._wait(self._wait_until_due, min(self._pause_s, threading.TIMEOUT_MAX))
        with self._runner._lock:
            if self._is_stopped:
                self._end()
                return None
            self._begun, self._is_woken = self._begun + 1, False
            self._deadline = self._runner.timed(self._name, self._limit_s, self._advice).__enter__()
            return self._deadline

    def _wait_until_due(self, seconds: float) -> bool:
        with self._runner._lock:
            return self._due.wait_for(self._is_due, seconds)

    def _is_due(self) -> bool:
        is_awaited = self._awaited > self._begun
        return self._is_stopped or is_awaited or (self._is_woken and not self._backoff_s)

    def _end_round(self, deadline: Deadline, pause_s: float | None, fault: str | None) -> bool:
        """Record the outcome of a round, and return whether its thread goes on."""
        with self._runner._lock:
            deadline.__exit__()
            if deadline is not self._deadline:
                self._abandoned.remove(deadline)
                return False
            self._deadline = None
            if fault is None:
                self._succeeded, self._backoff_s = self._begun, 0.0
                self._clear_faults()
                self._done.notify_all()
            elif not self._is_stopped:
                pause_s = self._backoff_s = min(max(2 * self._backoff_s, RETRY_MIN_S), RETRY_MAX_S)
                self._runner._set_fault(self._name, self, fault)
            if pause_s is None and not self._is_woken:
                self._end()
                return False
            self._pause_s = pause_s or 0.0
            return True

    def _clear_faults(self) -> None:
        for deadline in self._abandoned:
            deadline.__exit__()
        self._runner._set_fault(self._name, self, None)
        self._runner._set_fault(self._name, (self, "thread"), None)

    def _end(self) -> None:
        self._thread = None
        self._runner._loops.discard(self)
        self._runner._unwatch_if_idle()
        self._done.notify_all()


class WorkQueue[Item]:
    """Passes items to a handler on a supervised thread, in order and in batches.

    If the handler raises, it gets the same items again.  The queue is thread-safe, and unbounded.
    """

    def __init__(
        self,
        runner: BackgroundRunner,
        name: str,
        handle: Callable[[list[Item]], None],
        *,
        thread: str,
        limit_s: float | None = None,
    ) -> None:
        """With `limit_s=NO_LIMIT`, the handler times each item itself."""
        self._handle = handle
        self._items: list[Item] = []
        self._loop = runner.repeat(
            name, self._handle_items, thread=thread, after=None, limit_s=limit_s
        )

    def put(self, item: Item) -> None:
        """Add an item.  This never blocks."""
        self._items.append(item)
        self._loop.wake()

    def flush(self, seconds: float) -> bool:
        """Wait until the items so far are handled, and return False on a timeout."""
        return not self._items or self._loop.flush(seconds)

    def _handle_items(self) -> float:
        if batch := self._items.copy():
            self._handle(batch)
            del self._items[: len(batch)]
        return UNTIL_WOKEN
