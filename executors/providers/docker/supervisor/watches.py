"""The containers with which a provider is in contact, and how their commands are stopped."""

import re
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache, partial
from time import monotonic, sleep

from cluster_reconciler.executors.images import IMAGE
from cluster_reconciler.executors.node.loop import FOREVER
from cluster_reconciler.executors.provider import Notices, ProviderError, Wait
from cluster_reconciler.executors.providers.common.stop_limits import (
    KillDeadline,
    StopLimits,
    warn_killed,
)
from cluster_reconciler.executors.providers.docker.containers import (
    is_running,
    outlives_command,
    short_image_id,
    stop_time_of,
)
from cluster_reconciler.executors.providers.docker.disk import ContainerDisk
from cluster_reconciler.executors.providers.docker.engine.api import (
    Engine,
    EngineRefused,
    Json,
    NoEngineAnswer,
)
from cluster_reconciler.executors.providers.docker.engine.connection import ANSWER_S
from cluster_reconciler.executors.providers.docker.scripts import lives
from cluster_reconciler.executors.providers.docker.supervisor import record
from cluster_reconciler.executors.providers.docker.supervisor.guard import ContainerGuard
from cluster_reconciler.executors.providers.docker.supervisor.life_session import LifeSession
from cluster_reconciler.executors.providers.docker.supervisor.session import ContainerSession
from cluster_reconciler.executors.providers.docker.supervisor.watch import (
    ContainerConnection,
    ReusedContainerWatch,
    SingleUseContainerWatch,
    Watch,
)
from cluster_reconciler.messages import AttemptIdentity

CLOSE_S = 1.5
OVERDUE_S = 2.0
"""The extra seconds, after a node's grace period for stopping, before its whole container is
killed.  The container's entrypoint has normally killed the command by then.
"""
KILL_S = 10.0


class SupervisedContainers:
    """Tracks the containers that a provider supervises, and stops their commands.  It is
    thread-safe.
    """

    def __init__(
        self, engine: Engine, lost_after: float, unattended: float, notices: Callable[[], Notices]
    ) -> None:
        self._engine, self._notices = engine, notices
        self._lost_after, self.is_guarded = lost_after, not unattended
        self.alone_max = max(lost_after, unattended)
        """The seconds without a heartbeat after which a container stops itself."""
        self.finishes_jobs = False
        self.jobs: set[AttemptIdentity] = set()
        self.limits, self._guard = StopLimits(), ContainerGuard(engine)
        self._lock = threading.Lock()
        self._watches: dict[AttemptIdentity, Watch] = {}
        self._closed = False

    def __contains__(self, identity: AttemptIdentity) -> bool:
        return identity in self._watches

    def watch(self, identity: AttemptIdentity, container: Json) -> Watch:
        """Start supervising the container unless that has begun, and return the object that does
        it.  Raises NoEngineAnswer after `close`.
        """

        def report_wait(wait: Wait | None) -> None:
            """Tell the reconciler what the node is waiting for.  None means no wait."""
            self._notices().waits(identity, wait)

        with self._lock:
            if self._closed:
                raise NoEngineAnswer(
                    "the Docker provider is closed", advice="create a new provider object"
                )
            if identity not in self._watches:
                contact = ContainerConnection(
                    self._engine, container, self._lost_after, self.alone_max, report_wait
                )
                self._apply_unattended_policy(identity, contact)
                self._watches[identity] = (
                    ReusedContainerWatch if outlives_command(container) else SingleUseContainerWatch
                )(contact)
            return self._watches[identity]

    def finish_jobs(self, finishes: bool) -> None:
        """Set whether jobs may finish without a reconciler.  The next heartbeat tells each
        container.
        """
        with self._lock:
            self.finishes_jobs = finishes
            for identity, watch in self._watches.copy().items():
                if not watch.contact.stopped.is_set():
                    self._apply_unattended_policy(identity, watch.contact)

    def _apply_unattended_policy(
        self, identity: AttemptIdentity, contact: ContainerConnection
    ) -> None:
        """Set how long the container may run without a reconciler, and whether our exit kills
        it.
        """
        holds = self.finishes_jobs and identity in self.jobs
        contact.alone_max = FOREVER if holds else self.alone_max
        if self.is_guarded and not holds:
            self._guard.register(contact.container)
        else:
            self._guard.unregister(contact.container)

    def session_of(self, identity: AttemptIdentity) -> ContainerSession | None:
        """Return the object that supervises the node's latest command, or None if this process has
        neither started nor attached to one.
        """
        watch = self._watches.get(identity)
        return watch.contact.session if watch else None

    def life_session_of(self, identity: AttemptIdentity) -> LifeSession | None:
        """Return the object that supervises the latest command in the node's reusable container.
        Return None if there is none, or the container is not reusable.
        """
        watch = self._watches.get(identity)
        return watch.life if isinstance(watch, ReusedContainerWatch) else None

    def containers(self, identities: Iterable[AttemptIdentity]) -> dict[AttemptIdentity, Json]:
        """Return the engine's description of each node's container, omitting nodes that are not
        supervised.
        """
        return {
            identity: watch.contact.details
            for identity in identities
            if (watch := self._watches.get(identity))
        }

    def describe(self, identity: AttemptIdentity) -> dict[str, str]:
        """Return details of the node's container for display: its image id and, unless the
        container is reused for several commands, a hash of the uploaded code.
        """
        if (watch := self._watches.get(identity)) is None:
            return {}
        session = watch.contact.session
        described = {IMAGE: str(short_image_id(watch.contact.details["Image"]))}
        if session and session.life is None and session.uploader.fingerprint:
            described["code"] = session.uploader.fingerprint
        return described

    def stop_supervising(self, identity: AttemptIdentity) -> None:
        """Stop supervising the node's current command: cancel its upload, start and checks."""
        watch = self._watches.get(identity)
        if isinstance(watch, ReusedContainerWatch):
            watch.stop_supervising()

    def stop_command(self, identity: AttemptIdentity, disk: ContainerDisk, fence: int) -> None:
        """Stop the command in the container that `disk` gives access to, and wait for its processes
        to exit.

        Start requests are numbered.  Those up to the number `fence` are rejected from now on, so
        that a delayed one cannot undo the stop.
        """

        def request_stop_and_check_idle() -> bool:
            """Ask the container's command to stop, and return whether none is running any more."""
            try:
                return disk.run(lives.stop_and_fence_script(fence), ANSWER_S) == b"idle"
            except ProviderError:
                # This error can be harmless: when the node's command ends, our script can be killed
                # with the container's other processes.  Return False, so that the caller polls
                # again.
                return False

        def read_grace_period() -> float:
            """Return the `stop_time` of the container's latest command, or 0 if it has none."""
            latest = record.read_command_record(disk)
            return latest.stop_time if latest else 0.0

        self.stop_supervising(identity)
        container = disk.container
        if not (
            is_running(container)
            and self._wait_until_idle(
                identity.node, container, request_stop_and_check_idle, read_grace_period
            )
        ):
            latest, note = record.read_command_record(disk), disk.read_state_file("fence")
            digits = re.match(rb"\d+", note.data) if note else None
            fenced = int(digits[0]) if digits else 0
            if fence > max(fenced, latest.number if latest else 0):
                disk.write_state_files({"fence": b"%d\n" % fence})
        if life := self.life_session_of(identity):
            life.flush_output()
            _warn_if_killed(life.session)

    def stop(self, identity: AttemptIdentity, name: str) -> None:
        """Stop supervising the node, and stop its container, which is called `name`."""
        watch, session = self._watches.get(identity), self.session_of(identity)
        if watch:
            watch.contact.stop()
        container = self._engine.inspect(name)
        if container and is_running(container):

            def terminate() -> bool:
                """Send SIGTERM to the container.  Return False, so that polling continues."""
                # Send SIGTERM at every poll, because a container that has just started ignores it.
                # Repeating is safe: the container's first process forwards only one to the command.
                self._engine.signal(container["Id"], "TERM")
                return False

            stop_time = partial(stop_time_of, container, session.spec if session else None)
            self._wait_until_idle(identity.node, container, terminate, stop_time)
        if watch:
            self._guard.unregister(watch.contact.container)
            watch.thread.join(CLOSE_S)
            watch.flush_logs()
        if session:
            _warn_if_killed(session)

    def _wait_until_idle(
        self,
        node: str,
        container: Json,
        is_idle: Callable[[], bool],
        stop_time: Callable[[], float],
    ) -> bool:
        """Wait for the container's command to stop, by polling `is_idle`.  Kill the container if
        that takes longer than the grace period of `stop_time()` seconds.

        Return True if the container is still running without a command, and False if the container
        itself has stopped.  Raises ProviderError.
        """
        began, stop_time, is_killed = 0.0, cache(stop_time), False
        if container["State"].get("Paused"):
            # Unpause the container, so that its command can exit.  Ignore a refusal, because an
            # earlier SIGTERM may already have unpaused it.
            with suppress(EngineRefused):
                self._engine.call(f"POST /containers/{container['Id']}/unpause")
        while is_killed or not is_idle():
            began = began or monotonic()
            sleep(min(0.03 + (monotonic() - began) / 5, 0.5))
            if not is_running(self._engine.inspect(container["Id"])):
                return False
            overdue = KillDeadline(began + stop_time() + OVERDUE_S, "stop_time")
            end, setting = min(overdue, self.limits.deadline(began, stop_time()))
            now = monotonic()
            if is_killed and now > end + KILL_S:
                raise ProviderError(
                    f"the container {container['Id'][:12]} is still running after SIGKILL"
                )
            if not is_killed and now > end:
                is_killed = True
                warn_killed(node, now - began, setting)
            if is_killed:
                self._engine.signal(container["Id"], "KILL")
        return True

    def forget(self, identity: AttemptIdentity) -> None:
        """Remove the node from the set of supervised containers.  Call this after `stop`."""
        self._watches.pop(identity, None)

    def close(self) -> None:
        """Stop supervising all containers, and kill those that may not run without a reconciler."""
        with self._lock:
            self._closed = True
        for watch in self._watches.copy().values():
            watch.contact.stop()
        self._guard.close(CLOSE_S)

    def join(self, end: float) -> None:
        """Wait, at most until the time `end`, for the threads that supervise containers and read
        their logs.  Call this after `close`.
        """
        watches = self._watches.copy().values()
        for watch in watches:
            watch.thread.join(max(0.0, end - monotonic()))
        for watch in watches:
            if watch.contact.session:
                watch.contact.session.output.stop(max(0.0, end - monotonic()))


def _warn_if_killed(session: ContainerSession) -> None:
    """Warn once if the node's command was killed because it outlasted its grace period."""
    if session.output.was_killed:
        session.output.was_killed = False
        warn_killed(session.context.identity.node, session.spec["stop_time"], "stop_time")
