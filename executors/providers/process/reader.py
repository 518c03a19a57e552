"""One thread that reads the reports of all nodes and notices their ends.

If a keeper was killed, it also kills the processes that the keeper has left.
"""

import os
import select
import threading
from collections.abc import Callable
from functools import partial
from time import monotonic, sleep

from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.providers.process.idle_keepers import IdleKeepers
from cluster_reconciler.executors.providers.process.processes import kill_leases
from cluster_reconciler.executors.providers.process.session import BEAT_SECONDS, Session
from cluster_reconciler.executors.providers.process.spawning import collect_left

READ_BYTES = 64 * 1024
BEATS_BYTES = 32
"""A read from a node that returns at most this many bytes is assumed to contain only heartbeats.
Every other message is longer.
"""
LAST_BYTES_MAX = 4 * 1024 * 1024
"""The most bytes that are still read from a local node after it has ended, to collect its last
messages.
"""

SWEEP_SECONDS = 2.0
POLL_SECONDS = 0.05
"""The seconds between checks whether a node's supervisor has exited, where no pidfd can signal
that.
"""
MANY, GATHER_SECONDS = 50, 0.02
"""With at least `MANY` local nodes, heartbeats are read in batches, `GATHER_SECONDS` apart.  Waking
up for each heartbeat would take more CPU time than reading it.
"""
MISSED_BEATS_MAX = 10
MISSED_BEATS_MAX_IF_BUSY = 60
"""The number of missed heartbeats after which a node counts as hung when the machine may be
overloaded: while the node is starting, or while most nodes are silent.
"""


class KeeperReader:
    """Reads the messages of all local nodes' supervisors (keepers) in one thread.  The thread
    starts with the first call of `add`, and ends with `close`.
    """

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._handlers: dict[int, Callable[[], object]] = {}
        """What to call when each watched descriptor becomes readable."""
        self._wake_read, self._wake_write = os.pipe()
        self._watch(self._wake_read, lambda: None)
        self.idle_keepers = IdleKeepers()
        self._fresh: list[Session] = []
        """The sessions that were added since the thread's last iteration."""
        self._heard: set[Session] = set()
        self._polled: set[Session] = set()
        """The sessions whose supervisor process must be polled for its exit, because it has no
        pidfd.
        """
        self._beating: set[Session] = set()
        self._count_at = 0.0
        self._has_news = False
        """Whether the last iteration of the loop read anything besides heartbeats."""
        self._ended: list[Session] = []
        """The sessions whose supervisor process has just exited, and whose end is not handled yet.
        """
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._closing = False

    def add(self, session: Session) -> None:
        """Start reading messages from one more node's supervisor process.  Do not call this after
        `close`.

        Raises OSError, or RuntimeError if the reading thread cannot be started.  The next call
        tries again.
        """
        with self._lock:
            assert not self._closing, "nobody is heard any more"
            if self._thread is None:
                thread = threading.Thread(target=self._run, name="process-node-reader", daemon=True)
                thread.start()
                self._thread = thread
            # The thread needs no waking: it learns of the session with the keeper's first message.
            keeper = session.keeper
            self._fresh.append(session)
            try:
                self._watch(keeper.connection.fileno(), partial(self._hear, session))
                if keeper.exited is not None:
                    self._watch(keeper.exited, partial(self._ended.append, session))
            except OSError:
                self._unwatch(keeper.connection.fileno(), keeper.exited)
                self._fresh.remove(session)
                raise

    def close(self, seconds: float) -> None:
        """Stop the reading thread, and wait up to `seconds` for it.  It is safe to call
        this twice.
        """
        with self._lock:
            if self._closing:
                return
            self._closing = True
            os.write(self._wake_write, b"x")
            thread = self._thread
        if thread is None:
            self._let_go()
        elif thread is not threading.current_thread():
            thread.join(seconds)

    def _watch(self, descriptor: int, handle: Callable[[], object]) -> None:
        self._epoll.register(descriptor, select.EPOLLIN)
        self._handlers[descriptor] = handle

    def _run(self) -> None:
        while not self._closing:
            timeout = POLL_SECONDS if self._polled else max(0.0, self._count_at - monotonic())
            if len(self._beating) >= MANY and not self._has_news:
                sleep(GATHER_SECONDS)
            self._has_news = False
            events = self._epoll.poll(timeout)
            if self._fresh:
                self._take_fresh()
            # All are looked up first, because a handler may free a number for another session.
            for handle in filter(None, [self._handlers.get(number) for number, _ in events]):
                self._contained(handle)
            for session in self._polled:
                if session.keeper.process.poll() is not None:
                    self._ended.append(session)
            if self._ended:
                self._contained(self._collect)
            if monotonic() >= self._count_at:
                self._contained(self._count_beats)
        self._let_go()

    def _count_beats(self) -> None:
        """Count one more missed heartbeat for each node, and report a node as lost once it has
        missed too many.  Any message from a node resets its count.

        Counting calls instead of elapsed time means that nodes are not declared lost just because
        this process was suspended.
        """
        self._count_at = monotonic() + BEAT_SECONDS
        self.idle_keepers.end()
        silent = sum(session.missed_beats >= MISSED_BEATS_MAX / 2 for session in self._beating)
        most_are_silent = silent > max(1, len(self._beating) // 2)
        for session in self._beating:
            session.missed_beats += 1
            if monotonic() - session.began >= BEAT_SECONDS:
                session.note_processes()
            is_busy = most_are_silent or not session.has_joined
            limit = MISSED_BEATS_MAX_IF_BUSY if is_busy else MISSED_BEATS_MAX
            if session.missed_beats > limit:
                session.vanish(f"its keeper has not answered for {limit * BEAT_SECONDS:g} s")

    def _contained(self, handle: Callable[[], object]) -> None:
        try:
            handle()
        except Exception as error:  # noqa: BLE001 - go on with the other nodes
            # No traceback: loguru may print its variables, and with them the node's secrets.
            logger.error("a node's reports could not be read: {!r}", error)

    def _take_fresh(self) -> None:
        with self._lock:  # This waits until `add` watches all of their descriptors.
            fresh, self._fresh = self._fresh, []
        for session in fresh:
            self._heard.add(session)
            if session.is_kept:
                self._beating.add(session)
            if session.keeper.exited is None:
                self._polled.add(session)

    def _read(self, session: Session) -> bool:
        """Read once from the connection to the node's supervisor, and return whether more data may
        be available.
        """
        if (connection := session.keeper.connection.fileno()) not in self._handlers:
            return False
        try:
            data = os.read(connection, READ_BYTES)
        except BlockingIOError:
            return False
        except ConnectionResetError:  # The keeper has ended without reading all that we sent.
            data = b""
        if data:
            self._has_news |= len(data) > BEATS_BYTES
            session.feed(data)
            return True
        self._unwatch(connection)  # Its end is noticed separately.
        return False

    def _hear(self, session: Session) -> None:
        """Handle the pending messages from a node's supervisor process.

        If the supervisor says that it has finished with the node, keep it for a later task if
        possible, and otherwise let it exit.
        """
        if not (self._read(session) and session.has_left_node):
            return
        if session.may_hand_on() and self.idle_keepers.has_room():
            self._unwatch(session.keeper.connection.fileno(), session.keeper.exited)
            self.idle_keepers.add(session.keeper.hand_on(), session.kind, session.directory)
            self._ended.append(session)
        else:
            session.keeper.end()

    def _collect(self) -> None:
        """Finish the sessions whose supervisor processes have exited: read their last messages,
        kill leftover processes, and report how the nodes ended.
        """
        ended = dict.fromkeys(self._ended)
        self._ended.clear()
        collect_left()
        for session in ended:
            self._contained(partial(self._read_the_rest, session))
        torn = [session.directory for session in ended if not session.clean]
        left = kill_leases(torn, SWEEP_SECONDS) if torn else frozenset()
        for session in ended:
            code = session.keeper.process.wait()
            clean = session.directory not in left
            self._contained(partial(session.closed, code, clean=clean))

    def _read_the_rest(self, session: Session) -> None:
        try:
            for _ in range(LAST_BYTES_MAX // READ_BYTES):
                if not self._read(session):
                    break
            session.read_last_state()
        finally:
            self._forget(session)

    def _forget(self, session: Session) -> None:
        self._heard.discard(session)
        self._polled.discard(session)
        self._beating -= {session}
        self._unwatch(session.keeper.connection.fileno(), session.keeper.exited)
        session.keeper.release()

    def _unwatch(self, *descriptors: int | None) -> None:
        for descriptor in descriptors:
            if descriptor is not None and descriptor in self._handlers:
                del self._handlers[descriptor]
                self._epoll.unregister(descriptor)

    def _let_go(self) -> None:
        for session in (*self._fresh, *self._heard):
            self._forget(session)
        self.idle_keepers.end(ends_all=True)
        self._epoll.close()
        with self._lock:  # The thread can see `_closing` before `close` has written to the pipe.
            os.close(self._wake_read)
            os.close(self._wake_write)
