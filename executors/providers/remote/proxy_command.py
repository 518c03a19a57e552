"""Runs a `ProxyCommand` as `ssh` does.  asyncssh gives it no shell, and drops its errors."""

import asyncio
import os
import signal
import socket
import subprocess
import tempfile
from contextlib import AsyncExitStack, suppress

from cluster_reconciler.executors.providers.remote.channel import last_line


class ProxyCommand:
    """`socket` is its input and output.  It ends with `opened`."""

    def __init__(self, line: str, opened: AsyncExitStack) -> None:
        """Raises OSError."""
        self._errors = opened.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        self.socket, theirs = socket.socketpair()
        opened.enter_context(self.socket)
        words = os.environ.get("SHELL") or "/bin/sh", "-c", f"exec {line.removeprefix('exec ')}"
        with theirs:
            # In a session of its own, so that Ctrl-C leaves the connection for the drain.
            self._process = subprocess.Popen(
                words, stdin=theirs.fileno(), stdout=theirs.fileno(), stderr=self._errors,
                start_new_session=True,
            )  # fmt: skip
        opened.push_async_callback(self._end)

    def last_words(self) -> str:
        """Its last line on standard error."""
        file = self._errors.fileno()
        return last_line(os.pread(file, 4096, max(0, os.fstat(file).st_size - 4096)))

    async def _end(self) -> None:
        try:
            for _ in range(25):  # It may still have to pass our last message on.
                await asyncio.sleep(0.02)
                if self._process.poll() is not None:
                    break
        finally:
            with suppress(OSError, subprocess.TimeoutExpired):
                os.killpg(self._process.pid, signal.SIGKILL)
                self._process.wait(0.5)
