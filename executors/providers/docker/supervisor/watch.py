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
from cluster_reconciler.executors.providers.docker.containers import runs, stop_time_of
from cluster_reconciler.executors.providers.docker.engine.api import Engine, Json, NoEngineAnswer
from cluster_reconciler.executors.providers.docker.engine.connection import EngineConnection
from cluster_reconciler.executors.providers.docker.scripts import node as node_scripts
from cluster_reconciler.executors.providers.docker.supervisor.life_session import LifeSession
from cluster_reconciler.executors.providers.docker.supervisor.session import Session
from cluster_reconciler.executors.providers.docker.supervisor.shell import ContainerShell

BEAT_S = 5.0
RETRY_S = 1.0
RETRY_MIN_S = 0.1
"""The shortest pause before reconnecting to a container, in seconds.  It is short because the
connection closes whenever the command ends, and a restart needs a new one.
"""


class Contact:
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
        self.session: Session | None = None
        self.engine, self.waits = engine, waits
        self.every = min(BEAT_S, lost_after / 4)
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
        self.cut()

    def cut(self) -> None:
        """Interrupt the current connection to the container's shell."""
        if connection := self._connection:
            connection.cut()

    def attend(
        self,
        serve: Callable[[ContainerShell], UnaskedEnd | None],
        look: Callable[[str], UnaskedEnd | None],
    ) -> UnaskedEnd | None:
        """Connect to a shell in the container, and call `serve(shell)` to monitor the node.  If the
        connection fails, call `look(error_message)` to find out what happened.

        Return the callback's result: why the node has ended, or None if it may still be running.
        """
        try:
            return self._talk(serve)
        except (ProviderError, OSError, HTTPException) as error:
            if self.stopped.is_set():
                return None
            if isinstance(error, TimeoutError):
                self.waits(Wait("an answer of its container", unreachable=True))
            try:
                return look(str(error))
            except ProviderError:
                self.silent_since = None
                url = self.engine.location.url
                self.waits(Wait(f"an answer of the Docker engine at {url}", unreachable=True))
                return None

    def _talk(self, serve: Callable[[ContainerShell], UnaskedEnd | None]) -> UnaskedEnd | None:
        exec_id = self.engine.new_exec(self.container)
        with self.engine.connection() as self._connection:
            if self.stopped.is_set():
                return None
            shell = ContainerShell(self._connection, exec_id, self._beat, self.every)
            self.silent_since = None
            self.waits(None)
            return serve(shell)

    def _beat(self) -> str:
        stop_time = stop_time_of(self.details, self.session.spec if self.session else None)
        return node_scripts.beat(secrets.token_hex(4), math.ceil(self.alone_max), stop_time)

    def silence(self, details: Json, fault: str) -> UnaskedEnd | None:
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
        self.waits(Wait(f"an answer of its container: {fault}", left, unreachable=True))
        return None


class NodeWatch:
    """Supervises, in its own thread, a container that stops when its command ends."""

    def __init__(self, contact: Contact) -> None:
        self.contact = contact
        self.thread = threading.Thread(target=self._run, name="docker-watch", daemon=True)
        self.thread.start()

    def begin(self, session: Session) -> None:
        """Have the background thread start the command that `session` describes, or just monitor it
        if it is already running.
        """
        self.contact.session = session
        self.contact.wake.set()

    def finish(self) -> None:
        """Forward the container's remaining log lines to the reconciler."""
        if session := self.contact.session:
            session.output.finish()

    def _run(self) -> None:
        contact = self.contact
        try:
            while not contact.stopped.is_set():
                end = contact.attend(self._serve, self._look)
                if end and contact.session and not contact.stopped.is_set():
                    contact.session.fail(end.reason, end.exit_code)
                    with suppress(NoEngineAnswer):
                        contact.engine.signal(contact.container, "TERM")
                    return
                contact.stopped.wait(min(RETRY_S, contact.every))
        except Exception as error:  # noqa: BLE001 - a node that nobody watches must not stay ready
            contact.wake.wait()
            if contact.session and not contact.stopped.is_set():
                contact.session.fail(_cannot_be_watched(error))
        finally:
            contact.waits(None)

    def _serve(self, shell: ContainerShell) -> UnaskedEnd | None:
        contact = self.contact
        while not contact.wake.wait(contact.every):
            shell.ask()
        return UnaskedEnd(contact.session.run(shell)) if contact.session else None

    def _look(self, fault: str) -> UnaskedEnd | None:
        """Find out why the connection to the container's shell broke with the error `fault`.
        Return why the node has ended, or None if it may still be running.
        """
        contact = self.contact
        if (session := contact.session) is None:
            return None
        session.output.begin()  # In a container that is stopping, no shell gets that far.
        session.output.has_ended.wait(0.5)
        details = contact.engine.inspect(contact.container)
        if contact.stopped.is_set():
            return None
        if not runs(details) and not session.output.has_ended.is_set():
            session.output.finish()
        if details is None or not runs(details) or session.output.end:
            return session.why_ended(details)
        return contact.silence(details, fault)


class LifeWatch:
    """Monitors a container that is reused for successive commands, and starts each command in it.
    The work is done in a background thread.
    """

    def __init__(self, contact: Contact) -> None:
        self.contact = contact
        self.life: LifeSession | None = None
        self._served: LifeSession | None = None
        self._talked_at = 0.0
        self.thread = threading.Thread(target=self._run, name="docker-watch", daemon=True)
        self.thread.start()

    def begin(self, session: Session) -> None:
        """Switch to monitoring the command that `session` describes, and start it in the container
        if necessary.
        """
        self.let_go()
        self.contact.session, self.life = session, LifeSession(session)
        self.contact.wake.set()

    def let_go(self) -> None:
        """Stop supervising the container's current command: cancel its upload, start and checks."""
        if life := self.life:
            life.let_go()
            if self._served is life:
                self.contact.cut()

    def finish(self) -> None:
        """Forward the rest of the current command's output to the reconciler."""
        if life := self.life:
            life.finish()

    def _run(self) -> None:
        contact = self.contact
        while not contact.stopped.is_set():
            life = self._open_life()
            try:
                end = contact.attend(self._serve, self._look)
            except Exception as error:  # noqa: BLE001 - a node that nobody watches must not stay ready
                end = UnaskedEnd(_cannot_be_watched(error))
            if end:
                life = life or self._open_life()
                if life and not contact.stopped.is_set():
                    life.session.fail(end.reason)
            pause = max((monotonic() - self._talked_at) / 4, RETRY_MIN_S)
            contact.wake.wait(min(pause, RETRY_S, contact.every))
            contact.wake.clear()
        contact.waits(None)

    def _open_life(self) -> LifeSession | None:
        life = self.life
        return life if life and not life.is_over else None

    def _serve(self, shell: ContainerShell) -> None:
        contact = self.contact
        try:
            while not contact.stopped.is_set():
                contact.wake.clear()
                if life := self._open_life():
                    self._served = life
                    life.live(shell)
                    self._served = None
                else:
                    contact.wake.wait(contact.every)
                    shell.ask()
        finally:
            self._served, self._talked_at = None, monotonic()

    def _look(self, fault: str) -> UnaskedEnd | None:
        contact = self.contact
        if (life := self._open_life()) is None:
            contact.silent_since = None
            return None
        details = contact.engine.inspect(contact.container)
        if not contact.stopped.is_set():
            life.conclude(details)
        if details is None or life.is_over:
            contact.waits(None)
            return None
        return contact.silence(details, fault)


Watch = NodeWatch | LifeWatch


def _cannot_be_watched(error: Exception) -> str:
    return f"its container cannot be watched: {error!r}"
