"""Thread pools for the dashboard's blocking calls.  Each run has its own pool, so that a slow run
does not delay the others.
"""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic

from cluster_reconciler.actors.interfaces.dashboard.access import Refusal

CALLS_MAX = 32
"""The maximum number of running and waiting calls in one `SerialQueue` of the dashboard.
"""


def run_in_daemon_thread[T](call: Callable[[], T]) -> asyncio.Future[T]:
    """Run the call in a daemon thread, which cannot delay an exit, and return its future."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def run_and_resolve_future() -> None:
        """Run `call`, and hand its result or exception to the future in the event loop."""
        try:
            resolve = partial(future.set_result, call())
        except Exception as error:  # noqa: BLE001 - whoever waits gets it
            resolve = partial(future.set_exception, error)
        # RuntimeError means that the server has stopped and its event loop is closed.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(lambda: future.cancelled() or resolve())

    threading.Thread(target=run_and_resolve_future, name="dashboard", daemon=True).start()
    future.add_done_callback(_consume_error)
    return future


class SerialQueue:
    """A queue that runs blocking calls one at a time, outside the event loop.

    A call is skipped if its caller is cancelled while it waits in the queue.
    """

    def __init__(self) -> None:
        self._turn = asyncio.Lock()
        self._calls = 0

    async def run[T](self, call: Callable[[], T]) -> T:
        """Run the call in a thread after all earlier ones.

        Raises Refusal if too many are waiting.
        """
        if self._calls >= CALLS_MAX:
            raise Refusal(
                503,
                "the dashboard has too many pending requests for this run; close some tabs, or "
                "try again",
            )
        self._calls += 1
        try:
            await self._turn.acquire()
            try:
                future = run_in_daemon_thread(call)
            except RuntimeError:
                self._turn.release()
                raise
            future.add_done_callback(lambda _: self._turn.release())
            return await asyncio.shield(future)
        finally:
            self._calls -= 1


class CachedCall[T]:
    """Caches the result of a blocking function, so that concurrent requests share one call.

    The function returns a pair: its result, and the seconds for which to cache it.
    """

    def __init__(self, call: Callable[[], tuple[T, float]]) -> None:
        self.value: T | None = None
        """The latest result, or None before the first."""
        self.due = -inf
        """The monotonic time at which the cached result expires."""
        self._call = call
        self._asking: asyncio.Future[None] | None = None
        self._asked_at = self._changed_at = -inf

    def expire(self) -> None:
        """Expire the cached value.  A value that is still being computed will count as expired
        too.
        """
        self._changed_at = monotonic()
        self.due = min(self.due, self._changed_at)

    async def refresh(self, seconds: float) -> None:
        """Recompute the cached value if it has expired, or join a computation that is under way.

        Wait until the computation finishes or has run for `seconds`, after which it continues in
        the background.  If it fails during the wait, its exception is raised here.
        """
        if self._asking is None and monotonic() >= self.due:
            self._asked_at, self._asking = monotonic(), asyncio.ensure_future(self._recompute())
            self._asking.add_done_callback(_consume_error)
        if self._asking and (left := self._asked_at + seconds - monotonic()) > 0:
            for done in (await asyncio.wait([self._asking], timeout=left))[0]:
                done.result()

    async def _recompute(self) -> None:
        """Call the function in a thread, and store its result and when that result expires."""
        try:
            self.value, pause = await run_in_daemon_thread(self._call)
        finally:
            self._asking = None
        self.due = monotonic() + (0 if self._changed_at > self._asked_at else pause)


def _consume_error[T](future: asyncio.Future[T]) -> None:
    """Retrieve the future's exception, so that asyncio does not log it if nobody is waiting."""
    if not future.cancelled():
        future.exception()
