"""A program that runs on a machine, and the ways in which getting one fails."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from enum import StrEnum
from typing import Protocol

from msgspec import Struct

from cluster_reconciler.executors.picklable import PicklableError
from cluster_reconciler.executors.redaction.secret_references import mask


class Phase(StrEnum):
    """The steps of reaching a machine, in order."""

    NAME = "name"
    CONNECTION = "connection"
    HOST_KEY = "host key"
    LOGIN = "login"
    PYTHON = "Python"


class Fault(PicklableError):
    """A machine cannot be reached.  The text gives the cause, then what to do."""

    def __init__(self, phase: Phase, text: str, *, lasts: bool = False) -> None:
        """`lasts`: it will not pass unless somebody does something."""
        super().__init__(f"{phase}: {text}")
        self.phase, self.text, self.lasts = phase, text, lasts


class Readable(Protocol):
    """An output of a program."""

    async def read(self, n: int, /) -> bytes:
        """At most so many bytes; none at the end."""


class Channel(Struct, frozen=True):
    """The three streams of a program."""

    write: Callable[[bytes], None]
    stdout: Readable
    stderr: Readable


def last_line(output: bytes, secrets: Sequence[str] = ()) -> str:
    """The end of what a program has printed, for a message."""
    return mask(output.decode("utf-8", "replace"), secrets).strip().rpartition("\n")[2][:300]


@asynccontextmanager
async def by_command(words: Sequence[str]) -> AsyncIterator[Channel]:
    """Run a program of this machine, which may run one on another.  Raises Fault."""
    pipe = asyncio.subprocess.PIPE
    try:
        # In a session of its own, so that Ctrl-C leaves the connection for the drain.
        process = await asyncio.create_subprocess_exec(
            *words, stdin=pipe, stdout=pipe, stderr=pipe, start_new_session=True
        )
    except OSError as error:
        text = f"`{words[0]}` cannot be started: {error.strerror}; install it, or give its path"
        raise Fault(Phase.CONNECTION, text, lasts=True) from error
    stdin, stdout, stderr = process.stdin, process.stdout, process.stderr
    assert stdin and stdout and stderr, "pipes were asked for"  # noqa: PT018
    try:
        yield Channel(stdin.write, stdout, stderr)
    finally:
        stdin.close()
        ending = asyncio.create_task(_end_of(process, stdout))
        try:
            await asyncio.wait([ending], timeout=0.5)
        finally:
            if process.returncode is None:
                with suppress(OSError):
                    os.killpg(process.pid, signal.SIGKILL)
                await asyncio.wait([ending], timeout=0.5)


async def _end_of(process: asyncio.subprocess.Process, stdout: Readable) -> None:
    """asyncio closes a pipe only when it has been read to its end."""
    with suppress(OSError, RuntimeError):  # Its last reader may still be waiting.
        while await stdout.read(65536):
            pass
    await process.wait()
