"""Runs programs here or on a login host: a scheduler's clients, and those of a `CommandAddress`."""

import asyncio
import os
import random
import signal
import subprocess
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    suppress,
)

from msgspec import Struct

from cluster_reconciler.executors.machines import CommandAddress, SshAddress
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.remote.transport.channel import (
    Channel,
    Fault,
    LocalProgram,
    environment_without,
    program_start_fault,
    start_program,
    start_watchdog,
)
from cluster_reconciler.executors.providers.remote.transport.login_backoff import (
    ON_PROMPT,
    LoginBackoff,
    LoginNeeded,
)
from cluster_reconciler.executors.providers.remote.transport.login_host import (
    LoginHost,
    LoginHostSettings,
    MayHaveStarted,
    RemoteProgram,
)
from cluster_reconciler.executors.redaction.login_prompts import quote_prompt
from cluster_reconciler.messages import Disposition

Running = LocalProgram | RemoteProgram

AT_ONCE = 4
ERRORS_S = 2.0
"""The seconds to wait for the rest of stderr after a program exits.  A child may hold it open."""
PROMPT_S = 3.0
"""The seconds between checks whether a running program waits for a login."""
_ON_DEATH_SCRIPT = """
read -r _
printf '\\n%s' "$1"; exec >&-
sleep 3; kill -s KILL -- "-$2"
"""
"""A watchdog script that waits for this process to die, then writes a final message to a subprocess
and kills that subprocess.

The kill is needed because a subprocess that is waiting for an unresponsive server does not notice
that its stdin has closed.
"""


class ProgramResult(Struct, frozen=True):
    """The exit code and output of a program that has ended."""

    code: int
    """The exit code, or the negated number of the signal that ended the program."""
    stdout: str
    stderr: str


class NotRun(ProviderError):
    """Raised when a tool such as `sbatch` could not be started, and so certainly had no effect."""


class NoProgramAnswer(ProviderError):
    """Raised after a timeout or a broken connection.  The program may still have done its work."""


class ProgramRunner:
    """Runs command-line tools such as `sbatch` and `kubectl`, locally or over SSH.

    Calls block.  They may come from any thread, except one that is running an asyncio event loop.
    """

    def __init__(
        self,
        login: SshAddress | None = None,
        *,
        python: str = "python3",
        ssh_config: str | None = None,
        unset: str = "",
        login_command: str = "that program",
    ) -> None:
        """Prepare to run programs locally, or over SSH on the host `login`.

        `unset` is a regex for environment variables to remove.  The SSH connection is opened on
        first use, and is shared with all users of the same host, `python` and `ssh_config`.
        `login_command` is what the user should run if a program asks for a login.
        """
        self._unset, self._login_command = unset, login_command
        self._prompts = LoginBackoff()
        self._running = threading.Semaphore(AT_ONCE)
        self._login = LoginHostSettings(login, python, ssh_config) if login else None
        self._host: LoginHost | None = None
        self._lock = threading.Lock()
        self._names: dict[Running, str] = {}

    def run(
        self,
        words: Sequence[str],
        *,
        input: str = "",  # noqa: A002
        seconds: float = 60.0,
        name: str = "",
        unset: str | None = None,
    ) -> ProgramResult:
        """Run a program and return its result, whatever its exit code.  Raises NotRun or
        NoProgramAnswer.

        `name` names the program in errors, which helps if the first word is only a wrapper.
        `unset` replaces the runner's own regex for this program.

        A program that asks for a login gets all its `seconds`, so that the user can answer.  No
        other program starts meanwhile, nor during a pause afterwards.
        """
        name, unset = name or words[0], self._unset if unset is None else unset
        data = input.encode("utf-8", "surrogateescape")
        if any("\0" in word for word in words):
            raise NotRun(f"an argument of `{name}` has a NUL byte; remove it", needs_user=True)
        with self._running, ExitStack() as opened:
            if fault := self._prompts.claim_try():
                raise NotRun(fault.text)
            try:
                runner = opened.enter_context(asyncio.Runner(loop_factory=asyncio.new_event_loop))
            except OSError as error:
                raise NotRun(program_start_fault(name, error.errno or 0).text) from error
            return runner.run(self._run_to_completion(words, name, data, seconds, unset))

    def kill(self, *names: str) -> None:
        """Kill the local programs with these names, which would otherwise outlive this process."""
        for program, name in self._names.copy().items():
            if name in names and isinstance(program, LocalProgram) and not program.has_exited:
                with suppress(OSError):
                    os.killpg(program.process.get_pid(), signal.SIGKILL)

    def close(self) -> None:
        """Release the connection to the login host.  A later `run` opens a new one."""
        with self._lock:
            host, self._host = self._host, None
        if host is not None:
            host.release()

    def _start_local_or_remote(
        self, words: Sequence[str], unset: str
    ) -> AbstractAsyncContextManager[Running]:
        """Return a context manager that runs the command `words` on the login host, or on this
        computer if no login host is set.
        """
        if self._login is None:
            return start_program(words, environment_without(unset))
        with self._lock:
            self._host = self._host or LoginHost.acquire(self._login)
            return self._host.start_program(words, unset)

    async def _run_to_completion(
        self, words: Sequence[str], name: str, data: bytes, seconds: float, unset: str
    ) -> ProgramResult:
        """Run the command `words` with `data` as its stdin, and return its exit code and output.

        `seconds` is the timeout, and `name` identifies the program in errors and for `kill`.
        """
        needed: LoginNeeded | None = None
        guard = ExitStack()

        def check_for_prompt(stderr: str) -> None:
            """Hold back other programs if this one, which still runs, has asked for a login."""
            nonlocal needed
            if prompt := quote_prompt(stderr):
                if needed is None and isinstance(program, LocalProgram):
                    _kill_if_this_process_dies(program, guard)
                needed = LoginNeeded(f"`{name}`", prompt, self._login_command)
                self._prompts.record(needed)
                ON_PROMPT.get()(needed.text)

        try:
            async with self._start_local_or_remote(words, unset) as program:
                self._names[program] = name
                try:
                    done = await _communicate(program, name, data, seconds, check_for_prompt)
                finally:
                    del self._names[program]
            # A program that fails after a prompt has probably given up waiting.
            needed = needed if done.code else None
        except NoProgramAnswer:
            if needed is None:
                raise
            raise NoProgramAnswer(needed.text, Disposition.AMBIGUOUS) from None
        except MayHaveStarted as fault:
            raise _no_answer_error(name, fault) from fault
        except Fault as fault:
            reason = str(fault) if self._login else fault.text
            raise NotRun(reason, needs_user=fault.lasts) from fault
        finally:
            guard.close()
            self._prompts.record(needed)
        return done


def _kill_if_this_process_dies(program: LocalProgram, guard: ExitStack) -> None:
    """Have the program killed if this process ends before `guard` is closed.

    A login program that is left behind may hold a port or a lock that the next login needs.
    """
    with suppress(OSError):
        watchdog = guard.enter_context(start_watchdog())
        os.write(watchdog, b"%d\n" % program.process.get_pid())
        guard.enter_context(suppress(OSError))
        guard.callback(os.write, watchdog, b"\n")


async def _communicate(
    program: Running, name: str, data: bytes, seconds: float, on_slow: Callable[[str], None]
) -> ProgramResult:
    """Send `data` to the program, and return its output and exit code within `seconds`.

    `on_slow` gets the program's stderr every `PROMPT_S` seconds.
    """
    channel = program.channel()
    outputs = (bytearray(), bytearray())

    async def read_stream_to_end(number: int) -> None:
        while piece := await (channel.stdout, channel.stderr)[number].read(1 << 20):
            outputs[number].extend(piece)

    async def watch_stderr() -> None:
        while True:
            await asyncio.sleep(PROMPT_S)
            on_slow(outputs[1].decode("utf-8", "replace"))

    readers = [asyncio.create_task(read_stream_to_end(number)) for number in (0, 1)]
    watcher = asyncio.create_task(watch_stderr())
    channel.write(data)
    program.close_input()
    try:
        async with asyncio.timeout(seconds):
            # Wait for all of stdout.  The program might be printing a list of machines, and a
            # machine that is cut off from that list would seem to be gone.
            await readers[0]
            code = await program.exit_code()
        await asyncio.wait(readers, timeout=ERRORS_S)
    except TimeoutError:
        text = f"`{name}` has not answered within {seconds:g} s"
        raise NoProgramAnswer(text, Disposition.AMBIGUOUS) from None
    except Fault as fault:
        raise _no_answer_error(name, fault) from fault
    finally:
        for task in (*readers, watcher):
            task.cancel()
    return ProgramResult(code, *(output.decode("utf-8", "replace") for output in outputs))


def _no_answer_error(name: str, fault: Fault) -> NoProgramAnswer:
    """Build the error for a program whose result was lost because the connection broke."""
    return NoProgramAnswer(f"`{name}` has not answered: {fault.text}", Disposition.AMBIGUOUS)


class CommandDialer:
    """Connects to a machine by running a program such as `kubectl exec` or `srun`.  `ssh.Dialer` is
    the counterpart for SSH.
    """

    def __init__(
        self, address: CommandAddress, python: str, ssh_config: str | None, will: str = ""
    ) -> None:
        """Prepare to connect to a machine by running the command in `address`, such as `srun`.

        `will` is a message to deliver to the machine if our process dies.  It is ignored if the
        command runs on a remote login host, which cannot tell our death from a network failure.
        """
        self._address, self._will = address, will
        login = address.login
        self._host = (
            LoginHost.acquire(LoginHostSettings(login, python, ssh_config)) if login else None
        )

    @asynccontextmanager
    async def run(self, command: str, *, is_bulk: bool = False) -> AsyncIterator[Channel]:
        """Run a shell command on the machine, and yield its streams.  Raises Fault."""
        words = (*self._address.words, "/bin/sh", "-c", command)
        unset = self._address.unset
        if self._host is not None:
            async with self._host.start_program(words, unset, is_bulk=is_bulk) as remote:
                yield remote.channel()
            return
        async with start_program(words, environment_without(unset) if unset else None) as program:
            with _send_if_this_process_dies(program, "" if is_bulk else self._will):
                yield program.channel()

    async def pause(self, seconds: float) -> None:
        """Sleep before reconnecting.  If connections share a server, randomise the delay to spread
        the load.
        """
        await asyncio.sleep(seconds * (random.uniform(0.5, 1) if self._address.is_relayed else 1))  # noqa: S311

    def close(self) -> None:
        """Release the shared SSH connection, if one was used.  Call this once, after the last
        `run`.
        """
        if self._host is not None:
            self._host.release()


@contextmanager
def _send_if_this_process_dies(program: LocalProgram, will: str) -> Iterator[None]:
    """Arrange for the text `will` to be written to the stdin of `program` if our process dies
    during the `with` block.

    A helper shell that outlives us does the writing.  It also keeps the program's stdout pipe open,
    so that SIGPIPE cannot kill the program before it has read the text.
    """
    with ExitStack() as running:
        if will:
            stdin, stdout = program.pipes()
            # Ignore a failure to start the helper shell.  Without the `will` message, the node
            # still notices that the reconciler has died, only later.
            with suppress(OSError, ValueError):
                shell = running.enter_context(
                    subprocess.Popen(
                        [
                            "/bin/sh",
                            "-c",
                            _ON_DEATH_SCRIPT,
                            "sh",
                            will,
                            str(program.process.get_pid()),
                        ],
                        0,
                        stdin=subprocess.PIPE,
                        stdout=stdin,
                        stderr=stdout,
                        start_new_session=True,
                    )
                )
                running.callback(shell.kill)
        yield
