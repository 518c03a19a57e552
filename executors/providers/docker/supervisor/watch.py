"""Stays in contact with one container, from its start to its end.

Only an answer of the engine makes a node count as ended.
"""

import math
import secrets
import threading
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPException
from time import monotonic

from cluster_reconciler.executors.provider import ProviderError, Wait
from cluster_reconciler.executors.providers.common.reporter import UnaskedEnd
from cluster_reconciler.executors.providers.docker.containers import is_running, stop_time_of
from cluster_reconciler.executors.providers.docker.engine.api import Engine, Json, NoEngineAnswer
from cluster_reconciler.executors.providers.docker.engine.connection import EngineConnection
from cluster_reconciler.executors.providers.docker.scripts import node as node_scripts
from cluster_reconciler.executors.providers.docker.supervisor.life_session import LifeSession
from cluster_reconciler.executors.providers.docker.supervisor.session import ContainerSession
from cluster_reconciler.executors.providers.docker.supervisor.shell import ContainerShell

HEARTBEAT_S = 5.0
RETRY_S = 1.0
RETRY_MIN_S = 0.1
"""The shortest pause before reconnecting to a container, in seconds.  It is short because the
connection closes whenever the command ends, and a restart needs a new one.
"""


class ContainerConnection:
    """Maintains the connection to a helper shell in a container, through which the node's command
    is started and supervised.
    """

    def __init__(
        self,
        engine: Engine,
        details: Json,
        lost_after: float,
        alone_max: float,
        waits: Callable[[Wait | None], None],
    ) -> None:
        """Prepare to connect to a container.  `details` is the result of inspecting it.

        The node is declared lost if the container does not answer for `lost_after` seconds.  The
        container stops itself if it gets no heartbeat for `alone_max` seconds.  The callback
        `waits` shows in the node's status what it is waiting for.
        """
        self.container: str = details["Id"]
        self.details = details
        """The engine's description of the container from when its supervision began.  It is not
        updated.
        """
        self.session: ContainerSession | None = None
        self.engine, self.waits = engine, waits
        self.every = min(HEARTBEAT_S, lost_after / 4)
        self.wake, self.stopped = threading.Event(), threading.Event()
        self._lost_after, self.alone_max = lost_after, alone_max
        self.silent_since: float | None = None
        """The time since which the container has not answered although its engine does, or None."""
        self._connection: EngineConnection | None = None

    def stop(self) -> None:
        """Stop watching the container, and cancel any upload.  Its output is still read."""
        self.stopped.set()
        self.wake.set()
        if session := self.session:
            session.uploader.is_cancelled = True
        self.interrupt()

    def interrupt(self) -> None:
        """Interrupt the current connection to the container's shell."""
        if connection := self._connection:
            connection.interrupt()

    def serve_or_diagnose(
        self,
        serve: Callable[[ContainerShell], UnaskedEnd | None],
        diagnose: Callable[[str], UnaskedEnd | None],
    ) -> UnaskedEnd | None:
        """Connect to a shell in the container, and call `serve(shell)` to monitor the node.  If the
        connection fails, call `diagnose(error_message)` to find out what happened.

        Return the callback's result: why the node has ended, or None if it may still be running.
        """
        try:
            return self._connect_and_serve(serve)
        except (ProviderError, OSError, HTTPException) as error:
            if self.stopped.is_set():
                return None
            if isinstance(error, TimeoutError):
                self._report_silence("its container")
            try:
                return diagnose(str(error))
            except ProviderError:
                self.silent_since = None
                self._report_silence(f"the Docker engine at {self.engine.location.url}")
                return None

    def _report_silence(self, what: str) -> None:
        """Show that the node waits for a response from `what`, and so cannot be checked."""
        self.waits(Wait(f"a response from {what}", unreachable=True))
        if session := self.session:
            session.report_silence(session.spec["ready"], what, monotonic() - session.checked_at)

    def _connect_and_serve(
        self, serve: Callable[[ContainerShell], UnaskedEnd | None]
    ) -> UnaskedEnd | None:
        """Open a shell in the container, call `serve(shell)`, and return its result.

        The result says why the node has ended, or is None.  If `stop` was called, skip `serve`.
        """
        exec_id = self.engine.new_exec(self.container)
        with self.engine.connection() as self._connection:
            if self.stopped.is_set():
                return None
            shell = ContainerShell(self._connection, exec_id, self._heartbeat_script, self.every)
            self.silent_since = None
            self.waits(None)
            return serve(shell)

    def _heartbeat_script(self) -> str:
        """Return shell code that tells the container that the reconciler is still connected."""
        stop_time = stop_time_of(self.details, self.session.spec if self.session else None)
        return node_scripts.heartbeat_script(
            secrets.token_hex(4), math.ceil(self.alone_max), stop_time
        )

    def record_no_answer(self, details: Json, fault: str) -> UnaskedEnd | None:
        """Record that the container has failed to answer, for the reason `fault`.  `details` is the
        result of inspecting the container.

        Return None until it has been silent for `lost_after` seconds.  Then return an `UnaskedEnd`
        that declares the node lost.
        """
        if self.silent_since is None:
            self.silent_since = monotonic()
            return None
        fault = "it is paused" if details["State"].get("Paused") else fault
        if (left := self.silent_since + self._lost_after - monotonic()) <= 0:
            return UnaskedEnd(f"its container did not answer for {self._lost_after:g} s: {fault}")
        self.waits(Wait(f"a response from its container: {fault}", left, unreachable=True))
        return None


class SingleUseContainerWatch:
    """Supervises, in its own thread, a container that stops when its command ends."""

    def __init__(self, contact: ContainerConnection) -> None:
        self.contact = contact
        self.thread = threading.Thread(target=self._run, name="docker-watch", daemon=True)
        self.thread.start()

    def start_session(self, session: ContainerSession) -> None:
        """Have the background thread start the command that `session` describes, or just monitor it
        if it is already running.
        """
        self.contact.session, session.show_wait = session, self.contact.waits
        self.contact.wake.set()

    def flush_logs(self) -> None:
        """Forward the container's remaining log lines to the reconciler."""
        if session := self.contact.session:
            session.output.finish()

    def _run(self) -> None:
        """Supervise the container, reconnecting as needed, until its node ends or is stopped."""
        contact = self.contact
        try:
            while not contact.stopped.is_set():
                end = contact.serve_or_diagnose(self._supervise_command, self._diagnose_disconnect)
                if end and contact.session and not contact.stopped.is_set():
                    contact.session.fail(end.reason, end.exit_code)
                    with suppress(NoEngineAnswer):
                        contact.engine.signal(contact.container, "TERM")
                    return
                contact.stopped.wait(min(RETRY_S, contact.every))
        except Exception as error:  # noqa: BLE001 - a node that nobody watches must not stay ready
            contact.wake.wait()
            if contact.session and not contact.stopped.is_set():
                contact.session.fail(_watch_failure_message(error))
        finally:
            contact.waits(None)

    def _supervise_command(self, shell: ContainerShell) -> UnaskedEnd | None:
        """Send heartbeats until there is a command to start, and then start and monitor it."""
        contact = self.contact
        while not contact.wake.wait(contact.every):
            shell.ask()
        return UnaskedEnd(contact.session.run(shell)) if contact.session else None

    def _diagnose_disconnect(self, fault: str) -> UnaskedEnd | None:
        """Find out why the connection to the container's shell broke with the error `fault`.
        Return why the node has ended, or None if it may still be running.
        """
        contact = self.contact
        if (session := contact.session) is None:
            return None
        # The log says why the command ended.  If the container stopped before we could connect, we
        # are not reading its log yet, so start now.
        session.output.ensure_following()
        session.output.has_ended.wait(0.5)
        details = contact.engine.inspect(contact.container)
        if contact.stopped.is_set():
            return None
        if not is_running(details) and not session.output.has_ended.is_set():
            session.output.finish()
        if details is None or not is_running(details) or session.output.end:
            return session.why_ended(details)
        return contact.record_no_answer(details, fault)


class ReusedContainerWatch:
    """Monitors a container that is reused for successive commands, and starts each command in it.
    The work is done in a background thread.
    """

    def __init__(self, contact: ContainerConnection) -> None:
        self.contact = contact
        self.life: LifeSession | None = None
        self._served: LifeSession | None = None
        self._talked_at = 0.0
        self.thread = threading.Thread(target=self._run, name="docker-watch", daemon=True)
        self.thread.start()

    def start_session(self, session: ContainerSession) -> None:
        """Switch to monitoring the command that `session` describes, and start it in the container
        if necessary.
        """
        self.stop_supervising()
        session.show_wait = self.contact.waits
        self.contact.session, self.life = session, LifeSession(session)
        self.contact.wake.set()

    def stop_supervising(self) -> None:
        """Stop supervising the container's current command: cancel its upload, start and checks."""
        if life := self.life:
            life.stop_supervising()
            if self._served is life:
                self.contact.interrupt()

    def flush_logs(self) -> None:
        """Forward the rest of the current command's output to the reconciler."""
        if life := self.life:
            life.flush_output()

    def _run(self) -> None:
        """Supervise the container's commands until stopped, reconnecting whenever necessary."""
        contact = self.contact
        while not contact.stopped.is_set():
            life = self._active_life_session()
            try:
                end = contact.serve_or_diagnose(self._supervise_commands, self._diagnose_disconnect)
            except Exception as error:  # noqa: BLE001 - a node that nobody watches must not stay ready
                end = UnaskedEnd(_watch_failure_message(error))
            if end:
                life = life or self._active_life_session()
                if life and not contact.stopped.is_set():
                    life.session.fail(end.reason)
            pause = max((monotonic() - self._talked_at) / 4, RETRY_MIN_S)
            contact.wake.wait(min(pause, RETRY_S, contact.every))
            contact.wake.clear()
        contact.waits(None)

    def _active_life_session(self) -> LifeSession | None:
        """Return the supervisor of the current command, or None if it has ended or is being
        stopped.
        """
        life = self.life
        return life if life and not life.is_over else None

    def _supervise_commands(self, shell: ContainerShell) -> None:
        """Start and monitor each requested command, and send heartbeats between commands."""
        contact = self.contact
        try:
            while not contact.stopped.is_set():
                contact.wake.clear()
                if life := self._active_life_session():
                    self._served = life
                    life.start_and_supervise(shell)
                    self._served = None
                else:
                    contact.wake.wait(contact.every)
                    shell.ask()
        finally:
            self._served, self._talked_at = None, monotonic()

    def _diagnose_disconnect(self, fault: str) -> UnaskedEnd | None:
        """Find out why the connection to the shell that monitors the container has broken.

        If the node's command has ended, report its result.  Otherwise, return why the node is lost
        once the container has been silent for too long.  Return None in all other cases.
        """
        contact = self.contact
        if (life := self._active_life_session()) is None:
            contact.silent_since = None
            return None
        details = contact.engine.inspect(contact.container)
        if not contact.stopped.is_set():
            life.report_if_ended(details)
        if details is None or life.is_over:
            contact.waits(None)
            return None
        return contact.record_no_answer(details, fault)


Watch = SingleUseContainerWatch | ReusedContainerWatch


def _watch_failure_message(error: Exception) -> str:
    """Return the node's failure message for an unexpected error in its monitoring thread."""
    return f"the node's container cannot be watched: {error!r}"
