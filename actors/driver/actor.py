"""The driver's actor: it gives `Driver` a mailbox and a thread, and writes the mailbox log."""

from collections.abc import Callable

from msgspec.structs import replace

from cluster_reconciler.actors.driver.carry_out import execute_driver_outputs
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.driver.guard import InvariantBroken
from cluster_reconciler.actors.driver.interfaces import Asked, DriverHost, StatusQuery
from cluster_reconciler.actors.driver.logged_actions import completed_record, failed_record
from cluster_reconciler.actors.driver.outputs import Answered, Expire, Output, Reply, Withdraw
from cluster_reconciler.actors.driver.story import History, summarize_message
from cluster_reconciler.actors.driver.waits import WaitWatcher
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.reports.node_waits import NodeWait
from cluster_reconciler.actors.reports.wall_clock import WallClock
from cluster_reconciler.actors.system.actor import ActorSystem, ContainedActor
from cluster_reconciler.actors.system.log import log_mailbox_record
from cluster_reconciler.actors.system.mailbox import (
    Delivery,
    MailboxRecord,
    MessageIds,
    ProviderCallInfo,
    message_ids,
)
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.messages import LogicalNodeId, RunPass


class DriverActor(ContainedActor):
    """Feeds messages to the cluster's state machine (`Driver`), one at a time.

    After an exception, it goes on with the next message.
    """

    def __init__(
        self,
        system: ActorSystem,
        driver: Driver,
        host: DriverHost,
        handled: Callable[[object], None] | None = None,
        wall: WallClock | None = None,
    ) -> None:
        """Create the actor that runs `driver`.

        `host` carries out the driver's outputs, and `handled` is called after each message, both in
        this actor's thread.  `wall` converts reported times to wall-clock time.
        """
        super().__init__(system, "driver")
        self._driver = driver
        self._host = host
        self._handled = handled
        self.wall = wall
        self._history = History()
        self._waits = WaitWatcher(driver)
        self._record: MailboxRecord | None = None
        """The log record of the present message, until it is written.  None if the log is off."""
        self.note: Callable[[ClusterEvent], None] = self._history.add
        """A function that appends an event to the history of recent messages and events."""
        self.changed: Callable[[set[LogicalNodeId]], None] | None = None
        """A callback that receives the ids of the nodes that each message has changed.  It runs
        before any resulting provider call or reply.
        """
        self.handling: Delivery | None = None
        """The message that is being handled, or None between two.  Any thread may read it."""
        self.broken: InvariantBroken | None = None
        """The latest invariant that was broken, if invariants are checked."""
        self.raised: str | None = None
        """The exception raised by the latest message, as text, or None if there was none."""

    def on_receive(self, message: object) -> None:
        """Pass a message to the cluster's state machine, and carry out the actions that result.

        The constructor's `handled` callback runs afterwards, even after an exception.
        """
        driver, delivery, record = self._driver, self.delivery, self._record
        assert delivery is not None, "a message that was not delivered"
        self.handling, self.raised = delivery, None
        if type(message) is not Asked:
            self._history.add(delivery)
        try:
            # Use the delivery time, which the trace records, so that a replay is the same.
            outputs = driver.handle(message, delivery.at)
            # Log before carrying out the outputs, so that the record precedes those it causes.
            if record is not None:
                log_mailbox_record(completed_record(record, message, outputs, driver))
                self._record = None
            if self.changed is not None:
                self.changed(driver.touched)
            if type(message) is Asked:
                if message.on_refusal is not None and driver.refusal is not None:
                    message.on_refusal(driver.refusal)
                outputs = self._finish_request(message, delivery, outputs)
            on_answer = None if record is None else self._log_unsent_call
            execute_driver_outputs(outputs, driver, delivery.at, self._host, on_answer)
        except BaseException as error:
            self.raised = f"{type(error).__name__}: {error}"
            if self._record is not None:
                log_mailbox_record(failed_record(self._record, error))
                self._record = None
            raise
        finally:
            try:
                if self._handled is not None:
                    self._handled(message)
                if type(message) is RunPass:
                    waits = self._waits.changes(with_steps=record is not None)
                    if waits:
                        self.note_waits(*waits)
            finally:
                self.handling = None

    def _finish_request(
        self, asked: Asked, delivery: Delivery, outputs: list[Output]
    ) -> list[Output]:
        """Add a request to the history, and return `outputs` with wall-clock times in the reply."""
        # Leave out status queries, which would flood the history.  Keep only a summary of other
        # requests, because one can hold a whole shape.
        if type(asked.message) is not StatusQuery:
            is_answered = any(type(out) is Reply and out.error is None for out in outputs)
            self._history.add(summarize_message(delivery, is_refused=not is_answered))
        wall = self.wall
        return [_with_wall_clock_times(output, wall) for output in outputs] if wall else outputs

    def _log_unsent_call(self, answer: Answered) -> None:
        """Say in the mailbox log if an operation was cancelled while it still waited its turn."""
        if answer.never_runs and isinstance(output := answer.output, Expire | Withdraw):
            subject = f"{self.system.run.prefix}{output.node} attempt {output.operation.attempt}"
            logger.trace("{}: {} is cancelled, provider not called", subject, output.operation)

    def log_record(self, record: MailboxRecord) -> None:
        """Keep the record until the driver has handled its message, and the result is known."""
        self._record = record

    def note_waits(self, *waits: NodeWait) -> None:
        """Add changes of waits to the nodes' histories and to the log.  Any thread may call it."""
        for wait in waits:
            self._history.add_wait(wait)
        if logger.is_enabled("TRACE"):
            run = self.system.run
            labelled = (replace(wait, run_id=run.run_id, cluster=run.cluster) for wait in waits)
            logger.trace_batch(
                (f"{run.prefix}{wait.subject}: {wait.text}", {"wait": wait}) for wait in labelled
            )

    def context_of(self, about: MessageIds, /) -> ProviderCallInfo:
        """Look up the provider and the kind of operation that a message is about, for the log."""
        node = self._driver.state.nodes.get(about.node) if about.node else None
        pending = node.pending if node else None
        call = pending.kind if pending and pending.id == about.operation else None
        return ProviderCallInfo(self._driver.provider_of(about.node, about.attempt), call)

    def on_contained(self, message: object, error: Exception) -> None:
        """Record an exception from handling `message` in the history of the node concerned.

        An `InvariantBroken` error is also saved in `broken`, for tests to inspect.
        """
        node, attempt, _ = message_ids(message)
        text = f"failed: {error!r}"
        self.note(ClusterEvent(self._driver.now, EventKind.WARNING, node, attempt, text))
        if isinstance(error, InvariantBroken):
            self.broken = error

    def story(self, node: LogicalNodeId) -> list[str]:
        """Return one node's recent messages, events and waits as lines of text, oldest first."""
        return self._history.story(node, self.wall.to_wall_time if self.wall else lambda at: at)


def _with_wall_clock_times(output: Output, wall: WallClock) -> Output:
    """Return one of the driver's outputs, with wall-clock times in any node statuses it holds."""
    # Only a reply with node statuses holds a tuple.  Convert the times in those statuses from the
    # driver's clock to the time of day.
    if isinstance(output, Reply) and isinstance(output.value, tuple):
        return replace(output, value=wall.convert_times_of_nodes(output.value))
    return output
