"""A bounded queue with its own thread, so that a slow terminal, disk or log blocks no caller."""

from collections.abc import Callable
from threading import Condition, Thread, current_thread

IDLE_S = 1.0


class BackgroundQueue[Item]:
    """A bounded, thread-safe queue whose background thread passes the items to a handler, in order.
    Adding an item never blocks.

    The thread starts on demand, and ends after an idle second or when `flush` is called.
    """

    def __init__(
        self,
        name: str,
        handle: Callable[[list[Item]], None],
        capacity: int,
        missing: Callable[[int], Item] | None = None,
        tick_s: float | None = None,
    ) -> None:
        """Create a queue for up to `capacity` items.

        A background thread passes the items to `handle` in batches.  `handle` must not raise.

        A full queue drops items.  If `missing` is given, `missing(count)` makes an item that stands
        in for those dropped.

        If `tick_s` is given, the thread does not exit when idle, but calls `handle([])` every
        `tick_s` seconds.
        """
        self._name = name
        self._handle = handle
        self._capacity = capacity
        self._missing = missing
        self._tick_s = tick_s
        self.reset()

    def reset(self) -> None:
        """Forget all items and the thread, as a forked child process must."""
        self._items: list[Item] = []
        self._sizes = [0, 0]
        """The used capacity of the queue, as [normal items, items added with `is_bulk`]."""
        self._dropped = 0
        self._is_settling = False
        self._thread: Thread | None = None
        self._is_idle = False
        """Whether the handler thread is waiting for items, and must be woken when one is added."""
        self._change = Condition()
        """The lock for all fields.  It is reentrant, because a signal handler may call `put`."""

    def put(self, item: Item, size: int = 1, *, is_bulk: bool = False) -> bool:
        """Add an item to the queue without blocking.  Return False if it was dropped for lack of
        room.

        `size` is how much capacity the item uses.  Pass 0 for an item that must never be dropped.

        Set `is_bulk` for high-volume items.  The capacity applies separately to them and to all
        other items, so that they cannot crowd the others out.
        """
        with self._change:
            taken = self._sizes[is_bulk]
            if size and taken and taken + size > self._capacity:
                self._dropped += 1
                return False
            self._append_dropped_notice()
            self._items.append(item)
            self._sizes[is_bulk] += size
            if self._thread is None:
                self.start()
            elif self._is_idle:
                self._is_idle = False
                self._change.notify()
            return True

    def start(self) -> None:
        """Start the handler thread.  If that fails, the next `put` tries again."""
        with self._change:
            self._thread = Thread(target=self._run, name=self._name, daemon=True)
            try:
                self._thread.start()
            except RuntimeError:
                self._thread = None

    def flush(self, seconds: float) -> bool:
        """Wait until all items are handled and the thread has ended.  Return False on a timeout."""
        with self._change:
            if self._items and self._thread is None:
                self.start()
            thread = self._thread
            if thread is None or thread is current_thread():
                return not self._items
            self._is_settling = True
            self._change.notify()
        thread.join(seconds)
        return not thread.is_alive()

    def handle_if_threadless(self) -> None:
        """Handle the items in the caller's thread, if no thread could be started for them."""
        with self._change:
            if self._thread is not None:
                return
            items, self._items, self._sizes = self._items, [], [0, 0]
        self._handle(items)

    def _append_dropped_notice(self) -> None:
        """Queue an item that says how many items were dropped because the queue was full, if
        any.
        """
        if self._dropped and self._missing is not None:
            self._items.append(self._missing(self._dropped))
        self._dropped = 0

    def _run(self) -> None:
        """Pass the queued items to the handler in batches.  This is the background thread's
        loop.
        """
        while True:
            with self._change:
                if not self._items and not self._is_settling:
                    self._is_idle = True
                    self._change.wait(self._tick_s or IDLE_S)
                    self._is_idle = False
                self._append_dropped_notice()
                items, self._items, self._sizes = self._items, [], [0, 0]
                if not items and (self._is_settling or self._tick_s is None):
                    self._is_settling, self._thread = False, None
                    return
            self._handle(items)
