"""Sends commands to a shell in a container.  Each one also carries the provider's heartbeat."""

import os
from collections.abc import Callable
from time import monotonic

from cluster_reconciler.executors.node.keeper.streams import READ_BYTES, LineSplitter, SecretMask
from cluster_reconciler.executors.providers.docker.engine.api import FrameParser, start_exec
from cluster_reconciler.executors.providers.docker.engine.connection import (
    ANSWER_S,
    EngineConnection,
)
from cluster_reconciler.executors.providers.docker.scripts import node as node_scripts
from cluster_reconciler.executors.providers.docker.scripts.first_process import MARK


class ContainerShell:
    """A connection to a shell that runs the provider's scripts in a container.  It is not
    thread-safe.

    All methods raise OSError when the shell has ended or does not answer.
    """

    def __init__(
        self, connection: EngineConnection, exec_id: str, beat: Callable[[], str], every: float
    ) -> None:
        """Start the shell in the container.  `beat` returns shell code for a heartbeat, which is
        sent at least once in `every` seconds.

        Raises the errors of `api.send_engine_request`.
        """
        start_exec(connection, exec_id).close()
        self._socket, self._beat, self._every = connection.socket, beat, every
        self._frames = FrameParser()
        self._lines = LineSplitter(SecretMask([]))
        self._lines.whole.append(self._store_replies)
        self._messages: dict[str, str] = {}
        self._last_line = ""
        self.ask(node_scripts.SECOND_SHELL)

    def ask(self, code: str = "") -> str:
        """Run a short piece of shell code in the container, and return the value that it assigns to
        the shell variable `cr_answer`.
        """
        self._asked_at = monotonic()
        self._socket.settimeout(ANSWER_S)
        self._socket.sendall(
            os.fsencode(node_scripts.wrap_script_with_reply(f"{self._beat()}\n{code}"))
        )
        if not self._read_until("answer", ANSWER_S):
            raise TimeoutError("timed out")
        return self._messages.pop("answer")

    def keep_alive(self) -> None:
        """Send a heartbeat if one is due.  Call this often during other work."""
        if monotonic() - self._asked_at > self._every:
            self.ask()

    def wait(self, seconds: float, word: str = "") -> bool:
        """Wait up to `seconds` for the container's shell to send the message `word`, and return
        whether it did.  Keep sending heartbeats to the shell meanwhile.
        """
        end = monotonic() + seconds
        while not self._read_until(word, min(end - monotonic(), self._every)):
            if monotonic() >= end:
                return False
            self.ask()
        return True

    def run_ready_check(self, code: str, seconds: float) -> tuple[int, str] | None:
        """Run the shell script `code`, which tests whether the node is ready.  Return its exit code
        and its last line of output, or None if it takes longer than `seconds`.
        """
        self._messages.clear()
        self._last_line = ""
        self.ask(code)
        if not self.wait(seconds, "checked"):
            # Make one more round trip before declaring a timeout.  If only the connection was slow,
            # the check's result arrives before the reply to this empty request.
            self.ask()
        if "checked" in self._messages:
            return int(self._messages["checked"]), self._last_line
        self.ask(node_scripts.END_CHECK)
        return None

    def _read_until(self, word: str, seconds: float) -> bool:
        """Read the shell's output until the message `word` arrives.  Return False on a timeout."""
        end = monotonic() + seconds
        while word not in self._messages and (left := end - monotonic()) > 0:
            self._socket.settimeout(left)
            try:
                data = self._socket.recv(READ_BYTES)
            except TimeoutError:
                break
            if not data:
                raise ConnectionError(
                    "lost the connection to the container: the helper shell exited"
                )
            for _, frame in self._frames.feed(data):
                self._lines.feed(frame.replace(b"\r", b"\n"))
        return word in self._messages

    def _store_replies(self, lines: str) -> None:
        """Store the replies in the shell's output, and remember the last other text it printed.

        A reply consists of `MARK`, a word that names it, and an optional value.
        """
        for line in lines.split("\n"):
            printed, _, message = line.partition(MARK)
            self._last_line = printed.strip() or self._last_line
            if message:
                word, _, value = message.partition(" ")
                self._messages[word] = value
