"""A thread pool for short-lived actors, which saves the wait for a new thread to start."""

import threading
from collections.abc import Callable
from queue import Empty, SimpleQueue

LINGER_S = 0.5
"""The number of seconds that an idle pool thread waits for more work before it exits."""
IDLE_THREAD_NAME = "executor-free"

_stack_size_lock = threading.Lock()
"""The lock for changing the thread stack size, which is a process-wide setting."""

_Work = tuple[str, Callable[[], object]]


class UnboundedThreadPool:
    """An unbounded, thread-safe pool whose idle threads exit after a short time.

    Unlike in a `ThreadPoolExecutor`, work never queues behind other work.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._free: dict[threading.Thread, SimpleQueue[_Work | None]] = {}
        self._is_closed = False

    def run(self, name: str, work: Callable[[], object], stack_bytes: int) -> None:
        """Run `work` in a daemon thread with this name.  Raises RuntimeError if none can start."""
        with self._lock:
            if self._free:
                # Reuse the most recently freed thread, so that surplus threads stay idle and exit.
                self._free.popitem()[1].put((name, work))
                return
        inbox: SimpleQueue[_Work | None] = SimpleQueue()
        inbox.put((name, work))
        thread = threading.Thread(target=self._worker_loop, args=[inbox], name=name, daemon=True)
        with _stack_size_lock:
            before = threading.stack_size(stack_bytes)
            try:
                thread.start()
            finally:
                threading.stack_size(before)

    def close(self) -> None:
        """Stop the pool's idle threads now, and let busy threads exit when their work is done."""
        with self._lock:
            self._is_closed = True
            free, self._free = self._free, {}
        for inbox in free.values():
            inbox.put(None)
        for thread in free:
            thread.join(1.0)

    def _worker_loop(self, inbox: SimpleQueue[_Work | None]) -> None:
        thread = threading.current_thread()
        while (given := self._wait_for_work(thread, inbox)) is not None:
            thread.name, work = given
            work()
            thread.name = IDLE_THREAD_NAME
            with self._lock:
                if self._is_closed:
                    return
                self._free[thread] = inbox

    def _wait_for_work(
        self, thread: threading.Thread, inbox: SimpleQueue[_Work | None]
    ) -> _Work | None:
        try:
            return inbox.get(timeout=LINGER_S)
        except Empty:
            with self._lock:
                if self._free.pop(thread, None) is not None:
                    return None
        # `run` picked this thread just as its wait timed out, so there is work in the inbox.
        return inbox.get()
