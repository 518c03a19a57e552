"""One thread that reads the reports of all nodes and notices their ends.

If a keeper was killed, it also kills the processes that the keeper has left.
"""

import os
import select
import threading
from collections.abc import Callable
from functools import partial
from time import monotonic, sleep

from cluster_reconciler.executors.providers.process.idle_keepers import IdleKeepers
from cluster_reconciler.executors.providers.process.processes import kill_processes_of_nodes
from cluster_reconciler.executors.providers.process.session import BEAT_SECONDS, LocalSession
from cluster_reconciler.executors.providers.process.spawning import reap_detached_keepers
from cluster_reconciler.executors.support.background import BackgroundRunner, Warn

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
MANY_NODES, GATHER_SECONDS = 50, 0.02
"""With at least `MANY_NODES` local nodes, heartbeats are read in batches, `GATHER_SECONDS` apart.
Waking up for each heartbeat would take more CPU time than reading it.
"""
MISSED_BEATS_MAX = 10
MISSED_BEATS_MAX_IF_BUSY = 60
"""The number of missed heartbeats after which a node counts as hung when the machine may be
overloaded: while the node is starting, or while most nodes are silent.
"""
MONITORING = "the monitoring of its nodes"


class KeeperReader:
    """Reads the messages of all local nodes' supervisors (keepers) in one thread.  The thread
    starts with the first call of `add`, and ends with `close`.
    """

    def __init__(self, warn: Warn) -> None:
        self._background = BackgroundRunner(warn)
        self._has_failed = False
        """Whether anything has failed since the missed heartbeats were last counted."""
        self._epoll = select.epoll()
        self._handlers: dict[int, Callable[[], object]] = {}
        """What to call when each watched descriptor becomes readable."""
        self._wake_read, self._wake_write = os.pipe()
        self._watch_descriptor(self._wake_read, lambda: None)
        self.idle_keepers = IdleKeepers()
        self._fresh: list[LocalSession] = []
        """The sessions that were added since the thread's last iteration."""
        self._heard: set[LocalSession] = set()
        self._polled: set[LocalSession] = set()
        """The sessions whose supervisor process must be polled for its exit, because it has no
        pidfd.
        """
        self._beating: set[LocalSession] = set()
        self._count_at = 0.0
        self._has_news = False
        """Whether the last iteration of the loop read anything besides heartbeats."""
        self._ended: list[LocalSession] = []
        """The sessions whose supervisor process has just exited, and whose end is not handled yet.
        """
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._closing = False

    def add(self, session: LocalSession) -> None:
        """Start reading messages from one more node's supervisor process.  Do not call this after
        `close`.

        Raises OSError, or RuntimeError if the reading thread cannot be started.  The next call
        tries again.
        """
        with self._lock:
            assert not self._closing, "cannot add a node after the report reader has been closed"
            if self._thread is None:
                thread = threading.Thread(
                    target=self._run_event_loop, name="process-node-reader", daemon=True
                )
                thread.start()
                self._thread = thread
            # Do not wake the reading thread.  It wakes up when the keeper sends its first message,
            # and then picks up the new session from `_fresh`.
            keeper = session.keeper
            self._fresh.append(session)
            try:
                self._watch_descriptor(
                    keeper.connection.fileno(), partial(self._handle_messages, session)
                )
                if keeper.exited is not None:
                    self._watch_descriptor(keeper.exited, partial(self._ended.append, session))
            except OSError:
                self._unwatch_descriptors(keeper.connection.fileno(), keeper.exited)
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
            self._release_resources()
        elif thread is not threading.current_thread():
            thread.join(seconds)

    def _watch_descriptor(self, descriptor: int, handle: Callable[[], object]) -> None:
        """Have the reading thread call `handle` whenever the file descriptor is readable."""
        self._epoll.register(descriptor, select.EPOLLIN)
        self._handlers[descriptor] = handle

    def _run_event_loop(self) -> None:
        """Handle the messages, exits and missed heartbeats of all keepers, until `close`."""
        with self._background.timed(MONITORING) as deadline:
            while not self._closing:
                if not self._call_reporting_errors(self._handle_events):
                    sleep(POLL_SECONDS)
                if monotonic() >= self._count_at:
                    self._call_reporting_errors(self._count_missed_heartbeats)
                    deadline.renew()
                    if not self._has_failed:
                        self._background.report(MONITORING, None)
                    self._has_failed = False
        self._release_resources()
        self._background.close()

    def _handle_events(self) -> None:
        """Wait for messages or exits of keepers, and handle them."""
        timeout = POLL_SECONDS if self._polled else max(0.0, self._count_at - monotonic())
        if len(self._beating) >= MANY_NODES and not self._has_news:
            sleep(GATHER_SECONDS)
        self._has_news = False
        events = self._epoll.poll(timeout)
        if self._fresh:
            self._register_new_sessions()
        # Look up all handlers before calling any, because a handler may close a descriptor whose
        # number is then reused.
        for handle in filter(None, [self._handlers.get(number) for number, _ in events]):
            self._call_reporting_errors(handle)
        for session in self._polled:
            if session.keeper.process.poll() is not None:
                self._ended.append(session)
        if self._ended:
            self._finish_ended_sessions()

    def _count_missed_heartbeats(self) -> None:
        """Count one more missed heartbeat for each node, and report a node as lost once it has
        missed too many.  Any message from a node resets its count.

        Counting calls instead of elapsed time means that nodes are not declared lost just because
        this process was suspended.
        """
        self._count_at = monotonic() + BEAT_SECONDS
        self.idle_keepers.stop_idle()
        silent = sum(session.missed_beats >= MISSED_BEATS_MAX / 2 for session in self._beating)
        most_are_silent = silent > max(1, len(self._beating) // 2)
        for session in self._beating:
            session.missed_beats += 1
            if monotonic() - session.began >= BEAT_SECONDS:
                session.save_pids()
            is_busy = most_are_silent or not session.has_joined
            limit = MISSED_BEATS_MAX_IF_BUSY if is_busy else MISSED_BEATS_MAX
            if session.missed_beats > limit:
                session.report_keeper_lost(
                    f"its keeper has not answered for {limit * BEAT_SECONDS:g} s"
                )

    def _call_reporting_errors(self, handle: Callable[[], object]) -> bool:
        """Call `handle`, and return whether it worked.  An exception only gives a warning, so that
        the other nodes are still monitored.
        """
        try:
            handle()
        except Exception as error:  # noqa: BLE001 - go on with the other nodes
            self._has_failed = True
            self._background.report(MONITORING, error)
            return False
        return True

    def _register_new_sessions(self) -> None:
        """Include newly added keepers in the reading thread's checks for heartbeats and exits."""
        # Take the lock, to wait until `add` has registered all descriptors of the new sessions.
        with self._lock:
            fresh, self._fresh = self._fresh, []
        for session in fresh:
            self._heard.add(session)
            if session.is_kept:
                self._beating.add(session)
            if session.keeper.exited is None:
                self._polled.add(session)

    def _read_from_keeper(self, session: LocalSession) -> bool:
        """Read once from the connection to the node's supervisor, and return whether more data may
        be available.
        """
        if (connection := session.keeper.connection.fileno()) not in self._handlers:
            return False
        try:
            data = os.read(connection, READ_BYTES)
        except BlockingIOError:
            return False
        except ConnectionResetError:
            # Treat a reset as end-of-file.  It means that the keeper exited with data unread.
            data = b""
        if data:
            self._has_news |= len(data) > BEATS_BYTES
            session.feed(data)
            return True
        # At end-of-file, stop watching the socket, but do not end the session.  The keeper's exit
        # is detected separately, by its pidfd or by polling.
        self._unwatch_descriptors(connection)
        return False

    def _handle_messages(self, session: LocalSession) -> None:
        """Handle the pending messages from a node's supervisor process.

        If the supervisor says that it has finished with the node, keep it for a later task if
        possible, and otherwise let it exit.
        """
        if not (self._read_from_keeper(session) and session.has_left_node):
            return
        if session.can_reuse_keeper() and self.idle_keepers.has_capacity():
            self._unwatch_descriptors(session.keeper.connection.fileno(), session.keeper.exited)
            self.idle_keepers.add(
                session.keeper.transfer_to_next_task(), session.kind, session.directory
            )
            self._ended.append(session)
        else:
            session.keeper.send_eof()

    def _finish_ended_sessions(self) -> None:
        """Finish the sessions whose supervisor processes have exited: read their last messages,
        kill leftover processes, and report how the nodes ended.
        """
        ended = dict.fromkeys(self._ended)
        self._ended.clear()
        reap_detached_keepers()
        for session in ended:
            self._call_reporting_errors(partial(self._read_final_messages, session))
        torn = [session.directory for session in ended if not session.clean]
        left = kill_processes_of_nodes(torn, SWEEP_SECONDS) if torn else frozenset()
        for session in ended:
            code = session.keeper.process.wait()
            clean = session.directory not in left
            self._call_reporting_errors(partial(session.handle_keeper_exit, code, clean=clean))

    def _read_final_messages(self, session: LocalSession) -> None:
        """Read an exited keeper's remaining messages and saved status, and disconnect from it."""
        try:
            for _ in range(LAST_BYTES_MAX // READ_BYTES):
                if not self._read_from_keeper(session):
                    break
            session.read_last_state()
        finally:
            self._unregister_and_disconnect(session)

    def _unregister_and_disconnect(self, session: LocalSession) -> None:
        """Stop monitoring one node's keeper, and close the connection to it."""
        self._heard.discard(session)
        self._polled.discard(session)
        self._beating -= {session}
        self._unwatch_descriptors(session.keeper.connection.fileno(), session.keeper.exited)
        session.keeper.close_connection_and_pidfd()

    def _unwatch_descriptors(self, *descriptors: int | None) -> None:
        """Stop waiting for data on these file descriptors.  Unknown ones and None are ignored."""
        for descriptor in descriptors:
            if descriptor is not None and descriptor in self._handlers:
                del self._handlers[descriptor]
                self._epoll.unregister(descriptor)

    def _release_resources(self) -> None:
        """Disconnect from all keepers, stop the idle ones, and close this reader's descriptors."""
        for session in (*self._fresh, *self._heard):
            self._unregister_and_disconnect(session)
        self.idle_keepers.stop_idle(ends_all=True)
        self._epoll.close()
        # `close` might be about to write to the wake-up pipe.  It holds the lock while it does, so
        # take the lock before closing the pipe.
        with self._lock:
            os.close(self._wake_read)
            os.close(self._wake_write)
