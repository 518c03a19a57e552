"""`ClusterActor`: an ordinary pykka actor that owns a cluster, for host programs that use pykka.

It stands in front of the cluster's methods, and is not the driver.  So a request returns only once
it is stored, and nothing that a host program does to pykka's registry can stop the driver before
its machines are gone.
"""

from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from types import TracebackType
from typing import final

import pykka
from msgspec.structs import replace

from cluster_reconciler.actors.driver.logged_actions import failed_record, refused_record
from cluster_reconciler.actors.embedding.host_messages import (
    HostMessage,
    MessageRefused,
    handle_host_message,
)
from cluster_reconciler.actors.embedding.inbox import Inbox, QueuedMessage
from cluster_reconciler.actors.embedding.unclosed import leave_at_exit
from cluster_reconciler.actors.runtime.errors import ClusterClosed, ClusterError, DriverDied
from cluster_reconciler.actors.runtime.orders import ClusterRequests
from cluster_reconciler.actors.system.actor import name_sender
from cluster_reconciler.actors.system.log import DeduplicatingLog, log_mailbox_record
from cluster_reconciler.actors.system.mailbox import Delivery, MailboxRecord, ProviderCallInfo
from cluster_reconciler.actors.system.orders import refusal_listener
from cluster_reconciler.executors.operations.checked_provider import describe_error
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.messages import Refusal, ShapeRefused
lazy from cluster_reconciler.actors.runtime.cluster_like import ClusterLike

NAME = "cluster"
"""The actor's name in the mailbox log."""


@final
class ClusterActor(pykka.ThreadingActor):
    """Owns a real cluster or a test cluster.  `ClusterActor.start(cluster)` returns its `ActorRef`.

    It takes the messages `UpdateDesired`, `OrderNodes`, `NodeObserved`, `GetStatus` and `Drain`.
    `ask` raises a refusal.  After `tell`, a refusal is logged and the actor goes on.

    Stopping the actor calls `cluster.close(drain)`, and the actor stops when its cluster closes or
    crashes.  On a test cluster, `tell` returns only when the message has been handled.
    """

    use_daemon_thread = True

    def __init__(self, cluster: ClusterLike, *, drain: bool = True) -> None:
        """Become the owner of a started cluster.  Without `drain`, a stop leaves the machines.

        Raises ValueError for any other object, and ClusterClosed or DriverDied if it has ended.
        """
        if not isinstance(cluster, ClusterRequests):
            raise ValueError(
                "cluster: expected a Cluster, a test cluster or the attribute `sync` of an "
                f"AsyncCluster, found {type(cluster).__name__}"
            )
        self._cluster: ClusterRequests = cluster
        self._drain, self._handle = drain, cluster.owner_handle()
        self._system = self._handle.system
        self._log = DeduplicatingLog(self._system.clock)
        self._refusal: Refusal | None = None
        """Why the driver has refused the present message, if it has."""
        self._is_closing = False
        self._cluster_ended: Future[None] = Future()
        self._actor_ended: Future[None] = Future()
        self._inbox = Inbox(self._system.ticks, self._reject, is_synchronous=self._handle.is_test)
        super().__init__()
        self._handle.call_at_end(self._stop_after_cluster)
        if not drain:
            leave_at_exit(cluster)

    def _create_actor_inbox(self) -> Inbox:  # type: ignore[override]  # pykka's is static
        return self._inbox

    def on_start(self) -> None:
        """Let the mailbox log connect this thread's requests to the driver with this actor."""
        name_sender(NAME)
        refusal_listener.set(self._note_refusal)

    def on_receive(self, message: object) -> object:
        """Pass a message to the cluster, and return the answer."""
        queued = self._inbox.current
        assert queued is not None, "a message that did not come from the inbox"
        record, self._refusal = self._begin_record(queued), None
        try:
            answer = handle_host_message(self._cluster, self._handle, message)
        except BaseException as error:
            self._write_record(record, error)
            if queued.reply is None:
                self._report_failed_tell(message, error)
                return None
            if isinstance(error, ClusterClosed | DriverDied):
                raise pykka.ActorDeadError(str(error)) from error
            if isinstance(error, Exception):
                raise
            # pykka would answer SystemExit by stopping every actor of the process.
            raise ClusterError(f"the request has raised {describe_error(error)}") from error
        self._write_record(record, None)
        return answer

    def _stop(self) -> None:
        """Close the cluster before pykka marks the actor as stopped, and calls `on_stop`.

        Otherwise a second `stop` or a `stop_all` would return during the drain, and the program
        could exit with its machines.
        """
        self._close_cluster()
        super()._stop()

    def on_stop(self) -> None:
        """Close the cluster, if that has not happened yet."""
        self._close_cluster()
        self._inbox.finish_current()
        _complete(self._cluster_ended)
        _complete(self._actor_ended)

    def _close_cluster(self) -> None:
        """Close the cluster once, and log what remains."""
        if self._is_closing:
            return
        self._is_closing = True
        # Answer the waiting senders first, because closing may wait for one of them.
        self._inbox.close()
        queued = self._inbox.current
        try:
            self._handle.close(self._drain, queued is not None and self._is_from_receiver(queued))
        except BaseException as error:  # noqa: BLE001 - pykka would hide it
            logger.error("error while stopping the cluster's actor: {}", _text_of(error))

    def on_failure(
        self,
        exception_type: type[BaseException] | None,  # noqa: ARG002
        exception_value: BaseException | None,
        traceback: TracebackType | None,  # noqa: ARG002
    ) -> None:
        """Close the cluster too if pykka ends the actor, as after a failed call through a proxy."""
        logger.error("the cluster's actor has failed, and stops: {!r}", exception_value)
        self.on_stop()

    def _stop_after_cluster(self) -> None:
        _complete(self._cluster_ended)
        self.actor_ref.stop(block=False)

    def _is_from_receiver(self, queued: QueuedMessage) -> bool:
        """Return whether the sender is the handler of the events, for which closing waits."""
        # A test cluster calls an `on_event` function in the thread that closes it.
        return self._handle.is_receiver(queued.sender) or queued.sender is self._inbox.reader

    def _reject(self, queued: QueuedMessage) -> None:
        """Answer or log a message that has arrived too late, because the actor is stopping."""
        message, reply = queued.envelope.message, queued.reply
        error = pykka.ActorDeadError("the cluster's actor is stopping")
        failure = type(error), error, None
        if reply is not None and not isinstance(message, HostMessage):
            # This may be a second `stop`, whose caller must wait for the first.  The receiver must
            # go on sooner, because it has the last events to handle.
            ended = self._cluster_ended if self._is_from_receiver(queued) else self._actor_ended
            ended.add_done_callback(lambda _: reply.set_exception(failure))
            return
        if record := self._begin_record(queued):
            log_mailbox_record(refused_record(record, Refusal.STOPPING))
        if reply is None:
            self._report_failed_tell(message, error)
        else:
            reply.set_exception(failure)

    def _report_failed_tell(self, message: object, error: BaseException) -> None:
        is_refusal = isinstance(error, ShapeRefused | ClusterClosed | pykka.ActorDeadError)
        verb, level = ("was refused", "WARNING") if is_refusal else ("has failed", "ERROR")
        text = f"the message {type(message).__name__} {verb}: {_text_of(error)}"
        self._log.write(level, text, self._system.run.prefix + text)

    # -- the mailbox log --------------------------------------------------------------------------

    def _begin_record(self, queued: QueuedMessage) -> MailboxRecord | None:
        """Number the message, and return its record so far, or None if the log is off."""
        system = self._system
        # Take a number in any case, so that the log changes no number in a trace.
        sequence = system.next_sequence()
        if not logger.is_enabled("TRACE"):
            return None
        depth, latency = self._inbox.depth, system.ticks() - queued.sent_at
        message, now = queued.envelope.message, system.clock.now()
        delivery = Delivery(message, sequence, now, NAME, "", depth, latency)
        return delivery.full_record(system.run, lambda _about: ProviderCallInfo())

    def _note_refusal(self, refusal: Refusal) -> None:
        self._refusal = refusal

    def _write_record(self, record: MailboxRecord | None, error: BaseException | None) -> None:
        """Complete the record with what has become of its message, and log it."""
        if record is None:
            return
        if isinstance(error, MessageRefused):
            record = refused_record(record, error.code)
        elif isinstance(error, ClusterClosed):
            record = refused_record(record, Refusal.STOPPING)
        elif self._refusal or isinstance(error, ShapeRefused):
            record = refused_record(record, self._refusal or Refusal.INVALID_REQUEST)
        else:
            record = failed_record(record, error) if error else replace(record, accepted=True)
        log_mailbox_record(record)


def _complete(future: Future[None]) -> None:
    with suppress(InvalidStateError):
        future.set_result(None)


def _text_of(error: BaseException) -> str:
    """Return the message of one of our own errors, and also the class of any other."""
    is_expected = isinstance(error, ShapeRefused | ClusterError | pykka.ActorDeadError)
    return str(error) if is_expected else describe_error(error)
