"""Logs in with the installed `ssh`, so that whatever works for the user works for us."""

import asyncio
import os
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.providers import ssh_agents
from cluster_reconciler.executors.providers.remote.transport import ssh_keys, ssh_log
from cluster_reconciler.executors.providers.remote.transport.channel import (
    END_S,
    Channel,
    Fault,
    Program,
    ReachPhase,
    started,
)
from cluster_reconciler.executors.providers.remote.transport.ssh_settings import (
    Hop,
    command_line,
    naming,
    pinned_keys,
)
from cluster_reconciler.executors.providers.remote.transport.ssh_target import (
    JUMPS_MAX,
    Dialog,
    Target,
)
from cluster_reconciler.messages.uncoded import split_advice

MASTER_S = 4.0
"""The seconds to wait for a session from a ControlMaster before connecting without it."""
_FAILED = 255
"""The exit code with which `ssh` reports its own errors."""
_ASKED = b"cluster-reconciler: a question was asked"
_ASKPASS = f"""#!/bin/sh
[ "$SSH_ASKPASS_PROMPT" = none ] || {{ echo '{_ASKED.decode()}' >&2; kill -s KILL $PPID; }}
"""
"""An askpass script that kills `ssh` at its first prompt.  Otherwise `ssh` would send an empty
answer, which counts as a wrong password.
"""


class _MasterIsSilent(Exception):
    pass


class _OffersDialog(Fault):
    """Raised when a login is refused but the host offers keyboard-interactive authentication."""


class _Asks(Exception):
    """Raised when a login would have to prompt the user."""


@asynccontextmanager
async def by_ssh(target: Target, command: str) -> AsyncIterator[Channel]:
    """Run a shell command on the host with `ssh`, and yield its streams.  Raises Fault."""
    try:
        hops = await _way_to(target, 0)
    except ValueError as error:
        raise target.bad_settings(error) from error
    async with AsyncExitStack() as opened:

        async def log_in(*, uses_master: bool) -> Channel:
            async with ssh_keys.for_ssh(target.address.key_file) as key_file:
                way = [*hops[:-1], replace(hops[-1], key_file=key_file)]
                return await _without_questions(
                    target,
                    lambda dialog: opened.enter_async_context(
                        _session(way, command, uses_master=uses_master, allows_dialog=dialog)
                    ),
                )

        try:
            channel = await log_in(uses_master=True)
        except _MasterIsSilent:
            stale = ssh_log.stale_master(hops[-1])
            try:
                channel = await log_in(uses_master=False)
            except Fault as fault:  # The SSH master may recover, so make the fault temporary.
                cause = split_advice(fault.text).cause
                raise Fault(fault.phase, f"{cause}, and {stale}") from fault
            logger.warning("a connection of our own is used, because {}", stale)
        yield channel


async def plain_line(target: Target) -> list[str]:
    """Return a self-contained `ssh` command line that logs in to `target`.  The caller may append a
    remote command.

    The line refers to no temporary files, and turns off keyboard-interactive authentication.
    Raises ValueError or Fault.
    """
    return command_line(await _way_to(target, 0), None, uses_master=True, allows_dialog=False)


async def _without_questions(
    target: Target, log_in: Callable[[bool], Awaitable[Channel]]
) -> Channel:
    """Log in to the host without prompting the user.  Raises Fault.

    Keyboard-interactive authentication is a fallback, because some hosts complete it without any
    prompt.  `log_in(True)` allows that method, and `log_in(False)` forbids it.
    """
    if target.dialog is Dialog.PASSES:
        with suppress(_Asks):
            return await log_in(True)
        target.dialog = Dialog.FAILS
    try:
        return await log_in(False)
    except _OffersDialog as offer:
        refusal = Fault(offer.phase, offer.text, lasts=offer.lasts)
    if target.dialog is Dialog.UNTRIED:
        try:
            channel = await log_in(True)
        except (_Asks, Fault) as error:
            if isinstance(error, Fault) and error.phase is not ReachPhase.LOGIN:
                raise
            target.dialog = Dialog.FAILS
        else:
            target.dialog = Dialog.PASSES
            return channel
    raise refusal


async def _way_to(target: Target, depth: int) -> list[Hop]:
    """Return the target's jump hosts in order, then the target.  Raises ValueError or Fault."""
    if depth > JUMPS_MAX:
        raise ValueError("ProxyJump leads in a circle")
    hop = await _read(target)
    jumps = target.jumps(
        hop.get("proxyjump"),
        host=hop.get("hostname"),
        port=hop.get("port"),
        user=hop.get("user"),
        alias=hop.get("hostkeyalias"),
    )
    if not jumps:
        return [hop]
    first = await _way_to(jumps[0], depth + 1)  # Only the first is reached by its own jump hosts.
    return [*first, *[await _read(jump) for jump in jumps[1:]], hop]


async def _read(target: Target) -> Hop:
    target.check()
    words = ["ssh", "-G", "-T", *naming(target)]
    seconds = target.seconds(0)
    async with _ssh(words, target, {}) as ssh:
        try:
            async with asyncio.timeout(seconds):
                printed = os.fsdecode(await ssh.stdout.read())
        except TimeoutError:
            cause = f"its SSH settings are not read within {seconds:g} s"
            raise target.failed(ReachPhase.NAME, cause) from None
        if not printed:
            await ssh.until(lambda: ssh.stderr.has_ended, END_S)
            stderr = os.fsdecode(ssh.stderr.unread).strip()
            if "Could not resolve" in stderr:  # CanonicalizeHostname
                raise target.not_found(target.address.host, lasts=False)
            raise ValueError(stderr.splitlines()[0] if stderr else "`ssh -G` fails")
    settings = defaultdict(list)
    for name, _, value in (line.partition(" ") for line in printed.splitlines()):
        settings[name].append(value)
    return Hop(target, dict(settings))


@asynccontextmanager
async def _session(
    hops: Sequence[Hop], command: str, *, uses_master: bool, allows_dialog: bool
) -> AsyncIterator[Channel]:
    async with AsyncExitStack() as opened:
        with _known_hosts(hops[-1]) as known_hosts, _askpass(is_needed=allows_dialog) as askpass:
            line = command_line(
                hops, known_hosts, uses_master=uses_master, allows_dialog=allows_dialog
            )
            # The empty line shows the login even if this `ssh` has other words for it.
            words = [*line, f"echo; {command}"]
            ssh = await opened.enter_async_context(_ssh(words, hops[-1].target, askpass))
            await _log_in(ssh, hops, has_master=uses_master and bool(hops[-1].master))
        # What came before the command, such as a banner, is no output of it.
        ssh.stderr.unread = ssh.stderr.unread.rpartition(b"debug1: Sending command")[2]
        yield replace(ssh.channel(), stderr=ssh_log.RemoteErrors(ssh.stderr))


async def _log_in(ssh: Program, hops: Sequence[Hop], *, has_master: bool) -> None:
    log = ssh.stderr
    seconds = sum(hop.seconds for hop in hops)

    def is_in() -> bool:
        has_run = ssh.has_exited and 0 <= (ssh.process.get_returncode() or 0) < _FAILED
        return ssh.has_printed or has_run or bool(ssh_log.HAS_SESSION.search(log.unread))

    def is_decided() -> bool:
        if is_in() or ssh_log.KNOWS_HOST.search(log.unread):
            hops[-1].target.heard()
        return is_in() or ssh.has_exited

    def has_begun() -> bool:
        return is_decided() or bool(ssh_log.DIALS.search(log.unread))

    if has_master and not await ssh.until(has_begun, MASTER_S):
        raise _MasterIsSilent
    await ssh.until(is_decided, seconds)
    if ssh.has_exited:
        await ssh.until(lambda: log.has_ended, END_S)
    if is_in():
        return
    if _ASKED in log.unread:
        raise _Asks
    fault = ssh_log.fault_of(hops, log.unread, waited=None if ssh.has_exited else seconds)
    if ssh_log.OFFERS_DIALOG.search(log.unread):
        raise _OffersDialog(fault.phase, fault.text, lasts=fault.lasts)
    raise fault


@contextmanager
def _known_hosts(hop: Hop) -> Iterator[Path | None]:
    """Yield a temporary known_hosts file for a host whose key we track ourselves, such as a rented
    machine.  For other hosts yield None, so that `ssh` uses the user's file.

    At the first login, `ssh` adds the host's key to the temporary file.  When the block exits, that
    key is copied to `hop.target.host_key`, even if the login failed.
    """
    if not hop.target.is_pinned:
        yield None
        return
    with tempfile.NamedTemporaryFile(prefix="known-hosts-") as file:
        ours = pinned_keys(hop)
        file.write(ours)
        file.flush()
        try:
            yield Path(file.name)
        finally:
            added = Path(file.name).read_bytes().removeprefix(ours).decode().split()[1:3]
            hop.target.host_key = hop.target.host_key or " ".join(added) or None


@contextmanager
def _askpass(*, is_needed: bool) -> Iterator[dict[str, str]]:
    """Yield environment variables that make `ssh` exit instead of prompting the user.  Yield an
    empty dict if `is_needed` is False.
    """
    if not is_needed:
        yield {}
        return
    with tempfile.TemporaryDirectory(prefix="askpass-") as folder:
        program = Path(folder, "askpass")
        program.write_text(_ASKPASS)
        program.chmod(0o700)
        if not os.access(program, os.X_OK):  # The folder is mounted with noexec.
            raise _Asks
        # OpenSSH before 8.4 runs it only if DISPLAY is set.
        yield {"SSH_ASKPASS": str(program), "SSH_ASKPASS_REQUIRE": "force", "DISPLAY": "none"}


@asynccontextmanager
async def _ssh(
    words: Sequence[str], target: Target, askpass: Mapping[str, str]
) -> AsyncIterator[Program]:
    # These stop the questions of an `ssh` in the user's ProxyCommand, which gets no option of ours.
    unset = {"DISPLAY", "WAYLAND_DISPLAY", "SSH_ASKPASS", ssh_agents.VARIABLE}
    environment = {name: value for name, value in os.environ.items() if name not in unset}
    environment |= askpass or {"SSH_ASKPASS_REQUIRE": "never"}
    if target.agent:
        environment[ssh_agents.VARIABLE] = target.agent
    with _watchman() as watchman:
        async with started(words, environment) as ssh:
            with suppress(OSError):
                os.write(watchman, f"{ssh.process.get_pid()}\n".encode())
            yield ssh


@contextmanager
def _watchman() -> Iterator[int]:
    """Start a watchdog process, and yield a pipe to which the caller writes a process group id.

    The watchdog kills that group when the block exits or this process dies.  Otherwise an `ssh`
    that is waiting for an unresponsive host would linger.
    """
    script = 'read -r group || exit; read -r _; kill -s KILL -- "-$group"'
    with subprocess.Popen(
        ["/bin/sh", "-c", script],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    ) as shell:
        assert shell.stdin, "a pipe was asked for"
        yield shell.stdin.fileno()
