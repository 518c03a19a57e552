"""Logs in to a controller and starts this release there, installing the release if needed.

The ssh transport takes longer to import than a login takes.  So the command line of its last
successful `ssh` is kept and tried first, and the transport takes over if that gives no answer.
"""

import json
import os
import select
import shlex
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from zlib import adler32, crc32
lazy import asyncio
lazy from concurrent.futures import Future
lazy from tempfile import TemporaryDirectory

import msgspec

from cluster_reconciler.actors.interfaces.controller import login_nodes
from cluster_reconciler.actors.interfaces.controller.link import (
    Broken,
    ControllerLink,
    run_on_daemon_thread,
)
from cluster_reconciler.actors.interfaces.controller.login import (
    COMMAND,
    last_ssh_command,
    repeat_last_login,
    ssh_command_file,
    start_ssh_process,
)
from cluster_reconciler.actors.interfaces.controller.release_files import program_files
from cluster_reconciler.actors.interfaces.controller.requests import MARK
from cluster_reconciler.actors.runs.control.errors import NoAnswer
from cluster_reconciler.actors.runs.control.run_dir.controlled import RemoteRun, runs_on_controllers
from cluster_reconciler.executors.node.trust import make_private_folder
lazy from cluster_reconciler.actors.interfaces.controller import installer, package, trees
lazy from cluster_reconciler.executors.node.trees.listing import BadStream
lazy from cluster_reconciler.executors.node.trees.stream import SectionReader
lazy from cluster_reconciler.executors.provider import ProviderError
lazy from cluster_reconciler.executors.providers.common.keeper_program import (
    program_with_file_transfer,
)
lazy from cluster_reconciler.executors.providers.remote.transport.channel import Channel, Fault
lazy from cluster_reconciler.executors.providers.remote.transport.host_names import parse_host
lazy from cluster_reconciler.executors.providers.remote.transport.ssh import Dialer
lazy from cluster_reconciler.executors.support import synced

QUICK_S, ANSWER_S = 10.0, 60.0
_SCRIPT = """
exec 2>&1;
case ${{XDG_STATE_HOME-}} in /*) d=$XDG_STATE_HOME;; *) d=$HOME/.local/state;; esac;
d=$d/cluster-reconciler/controller/releases/{release};
[ -x "$d/bin/ready" ] && exec "$d/bin/python" -I -c {start} {run};
for p in {pythons}; do
"$p" -I -c 'import sys; sys.exit(sys.version_info < (3, 15))' </dev/null >/dev/null 2>&1 &&
echo {mark}install && exec "$p" -I -S -c {loader} "$d";
done; echo {mark}no-python
""".replace("\n", " ")
_START = (
    f"import gc; gc.disable(); from {__package__}.host import serve; "
    "from cluster_reconciler.actors.interfaces.cli.controller.hosted import run_verb; "
    "serve(run_verb)"
)
_LOADER = "exec(eval(open(0,'rb',0,closefd=False).readline()))"


def _installation_folder_name(run: RemoteRun) -> str:
    """Return the name of this program's installation folder on the controller host.

    The name is a checksum, so each variant gets its own folder.  It covers the program's files and
    installed libraries, and the Python interpreter, optional dependencies and plug-ins that `run`
    needs.
    """
    files = [full for _, full in program_files(run.plug_ins)]
    versions = [(stat.st_size, stat.st_mtime_ns) for stat in map(os.stat, sorted(files))]
    beside = [n for n in os.listdir(f"{msgspec.__path__[0]}/..") if n.endswith("-info")]
    text = ascii((versions, sorted(beside), run.python, run.extras, run.plug_ins)).encode()
    return f"{crc32(text):08x}{adler32(text):08x}"


def _build_startup_script(run: RemoteRun) -> bytes:
    """Return the shell script that starts this program on the controller host.

    If the host lacks this version of the program, the script starts the installer instead.  Unless
    `run.python` names an interpreter, it first looks for the Python version of this machine, so
    that libraries can be copied from here instead of downloaded.
    """
    versions = dict.fromkeys([f"3.{sys.version_info[1]}", "3", *(f"3.{n}" for n in range(15, 20))])
    pythons = " ".join(
        f'python{version} "$HOME/.local/bin/python{version}"' for version in versions
    )
    if run.python:
        home = '"$HOME"/' * run.python.startswith("~/")
        pythons = home + shlex.quote(run.python.removeprefix("~/"))
    texts = {
        "release": _installation_folder_name(run),
        "pythons": pythons,
        "loader": shlex.quote(_LOADER),
    }
    texts["run"] = shlex.quote(json.dumps([run.file, run.names]))
    return os.fsencode(_SCRIPT.format(mark=MARK, start=shlex.quote(_START), **texts) + "\n")


@contextmanager
def connect_to_controller(
    run: RemoteRun, inform: Callable[[str], None]
) -> Iterator[ControllerLink]:
    """Connect to the run's controller host, install this version of the program there if needed,
    and yield the connection.

    Raises ControlError if connecting fails, or if the connection breaks during the block.
    """
    # Pass the script as a function, so that it is built while SSH logs in.  `cache` gives every
    # login the same script, even if this program's files are edited in between.
    script = cache(partial(_build_startup_script, run))
    try:
        with ExitStack() as opened:
            peer, greeting = _log_in(run, script, opened)
            if greeting == "install":
                _install_release(run, peer, inform)
                opened.close()
                peer, greeting = _log_in(run, script, opened)
            state, _, rest = greeting.partition(":")
            host_id, _, node = rest.partition(":")
            if state != "ready":
                raise _unusable_controller_error(
                    run, _no_python_message(run) if greeting == "no-python" else greeting
                )
            _refuse_changed_controller(run.host, host_id)
            if login_nodes.is_safe_host_and_port(node):
                if nearer := _start_program_on_login_node(run, node, host_id, script(), opened):
                    _shut_down_socket(peer)
                    peer = nearer
                else:
                    # The login node that runs the reconciler is unreachable, so stay on this one.
                    # Logs and outputs can still be read here, from the shared disk.
                    name = node.partition(":")[0]
                    inform(
                        f"the login node {name} cannot be reached through {run.host}, so another "
                        f"login node is used; if {name} is up, make `ssh {name}` work there "
                        "without a prompt"
                    )
            link = ControllerLink(
                peer.fileno(), peer.fileno(), is_host=False, broken=partial(_shut_down_socket, peer)
            )
            link.host_id = host_id
            opened.callback(link.reader.join)
            opened.callback(_shut_down_socket, peer)
            yield link
    except Broken:
        cause = f"the connection to the controller {run.host} has broken"
        raise NoAnswer(
            f"{cause}, but this does not stop the runs on the controller; repeat the command"
        ) from None


def _refuse_changed_controller(host: str, host_id: str) -> None:
    """Raise NoAnswer if the name `host` now leads to a different controller than when an active run
    was started there.

    `host_id` is the id that the controller has just reported.  A different controller would not
    know the run, so `down` would falsely succeed and `up` would start a duplicate.
    """
    for run in runs_on_controllers():
        if run.is_open and run.host == host and run.host_id not in {"", host_id}:
            cause = f"run {run.name} was started with another machine, account or state directory"
            raise _unusable_controller_error(
                run,
                f"{cause}; check that your SSH configuration for {host} still points to the "
                "original machine and account",
            )


def _shut_down_socket(peer: socket.socket) -> None:
    """Shut the socket down in both directions, ignoring errors."""
    with suppress(OSError):
        peer.shutdown(socket.SHUT_RDWR)


def _unusable_controller_error(run: RemoteRun, cause: str) -> Exception:
    text = f"the controller {run.host} cannot be used: {cause}"
    if run.is_open:
        forget = shlex.join(["gc", "--forget", run.host])
        text += (
            "\nits runs may still be running; "
            f"if that host is gone for good, `{forget}` forgets them"
        )
    return NoAnswer(text)


def _no_python_message(run: RemoteRun) -> str:
    cause = f"{run.python} is no" if run.python else "it has no"
    return (
        f"{cause} Python 3.15 or later; install one there, as with `uv python install 3.15` or "
        "conda, and name it in controller_python unless it is in the PATH or in ~/.local/bin"
    )


def _log_in(
    run: RemoteRun, script: Callable[[], bytes], opened: ExitStack
) -> tuple[socket.socket, str]:
    """Log in to the controller host over SSH, and run `script()` there to start this program.

    Return (socket, text).  The text is the line with which the remote side announces itself, or an
    error message if no such line arrives.  The connection lasts until the caller closes `opened`.
    """
    with suppress(OSError, ValueError, NotImplementedError, Broken), ExitStack() as trial:
        peer = repeat_last_login(run.host, trial)
        peer.sendall(script())
        greeting = _read_greeting(peer, QUICK_S, [])
        opened.push(trial.pop_all())
        return peer, greeting
    with suppress(OSError):
        ssh_command_file(run.host).unlink()
    (peer, seconds), login_output = _connect_with_transport(run, opened), list[str]()
    with suppress(OSError, Broken):
        peer.sendall(script())
        return peer, _read_greeting(peer, seconds, login_output)
    cause = (
        f"its last output was {login_output[-1][:300]!r}" if login_output else "it does not answer"
    )
    advice = "see whether a login script reads input, and whether this user may run `sh`"
    return peer, f"{cause}; {advice}"


def _start_program_on_login_node(
    run: RemoteRun, node: str, host_id: str, script: bytes, opened: ExitStack
) -> socket.socket | None:
    """Start this program on one of the controller's login nodes.  Return None if that fails."""

    def log_in_by_tunnel(trial: ExitStack) -> tuple[socket.socket, str]:
        """Run `script` on the login node, through an SSH tunnel via the controller.

        Return the socket, and the line with which the remote side announces itself.
        """
        peer = start_ssh_process(
            login_nodes.tunnel_command(last_ssh_command(run.host), node), trial
        )
        peer.sendall(script)
        return peer, _read_greeting(peer, 3 * QUICK_S, [])

    def log_in_from_controller(trial: ExitStack) -> tuple[socket.socket, str]:
        """Run `script` on the login node, by starting a second `ssh` on the controller.

        Return the socket, and the line with which the remote side announces itself.
        """
        peer, seconds = _connect_with_transport(run, trial)
        peer.sendall(login_nodes.ssh_hop_script(node) + script)
        return peer, _read_greeting(peer, seconds, [])

    failures = OSError, ValueError, NotImplementedError, Broken, NoAnswer
    for log_in in log_in_by_tunnel, log_in_from_controller:
        with suppress(*failures), ExitStack() as trial:
            peer, greeting = log_in(trial)
            if greeting.startswith(f"ready:{host_id}:"):
                opened.push(trial.pop_all())
                return peer
    return None


def _read_greeting(peer: socket.socket, seconds: float, login_output: list[str]) -> str:
    """Wait for the line with which the remote side announces itself, and return its text.

    That line contains `MARK`, and the text is what follows the mark.  Earlier lines, such as a
    login banner, are appended to `login_output`.
    """
    deadline = time.monotonic() + seconds
    while MARK not in (line := _read_line(peer, deadline)):
        login_output += filter(None, [line])
    return line.partition(MARK)[2]


def _read_line(peer: socket.socket, deadline: float) -> str:
    line = bytearray()
    while not line.endswith(b"\n"):
        is_ready = select.select([peer], [], [], max(0, deadline - time.monotonic()))[0]
        byte = peer.recv(1) if is_ready else b""
        if not byte:
            raise Broken
        line += byte
    return line.decode(errors="replace").strip()


def _connect_with_transport(run: RemoteRun, opened: ExitStack) -> tuple[socket.socket, float]:
    """Connect to the controller host using the providers' SSH code.  Return a socket to the remote
    command, and the seconds that the host's login scripts may take.

    That code is slow to import.  So the `ssh` command line that it builds is saved, and later
    connections just run that command.  The connection lasts until the caller closes `opened`.
    """

    async def download(channel: Channel) -> None:
        """Copy the remote command's output to the local socket, and then shut the socket down."""
        with suppress(OSError):
            while piece := await channel.stdout.read(2**18):
                await asyncio.get_running_loop().sock_sendall(theirs, piece)
        _shut_down_socket(theirs)

    async def upload(channel: Channel) -> None:
        """Copy data from the local socket to the remote command's standard input."""
        with suppress(OSError):
            while piece := await asyncio.get_running_loop().sock_recv(theirs, 2**18):
                channel.write(piece)
                await channel.drain()

    async def relay() -> None:
        """Start the remote command over SSH, and copy data both ways until one side closes."""
        try:
            dialer = Dialer(parse_host(run.host), None, lambda: None)
            async with dialer.run(COMMAND) as channel:
                login.set_result((await dialer.command_line(), channel.connect_timeout))
                ways = [asyncio.create_task(way(channel)) for way in (download, upload)]
                await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
        except Exception as error:  # noqa: BLE001 - the caller raises it
            if not login.done():
                login.set_exception(error)
        finally:
            theirs.close()

    (ours, theirs), login = socket.socketpair(), Future[tuple[list[str], float]]()
    theirs.setblocking(False)
    opened.callback(run_on_daemon_thread(asyncio.run, relay()).join, 1.0)
    opened.enter_context(ours)
    try:
        words, connect_timeout = login.result()
    except (Fault, ProviderError, ValueError) as error:
        raise _unusable_controller_error(
            run, error.text if isinstance(error, Fault) else str(error)
        ) from None
    with suppress(OSError):
        if words:
            make_private_folder(ssh_command_file(run.host).parent)
            ssh_command_file(run.host).write_text(json.dumps(words))
    return ours, max(ANSWER_S, connect_timeout)


def _install_release(run: RemoteRun, peer: socket.socket, inform: Callable[[str], None]) -> None:
    """Upload this program and its libraries over `peer`, and install them on the controller."""
    inform(f"installing this release on the controller {run.host}")
    line = ""
    try:
        peer.sendall(program_with_file_transfer(synced, trees, installer))
        facts = json.loads(line := _read_line(peer, time.monotonic() + ANSWER_S))
        with TemporaryDirectory(prefix="cluster-reconciler-") as scratch:
            tree = package.list_installation_files(run.extras, run.plug_ins, facts, scratch, inform)
            peer.settimeout(5 * ANSWER_S)
            reader = SectionReader(iter(partial(peer.recv, 2**16), b""))
            error = trees.send_tree(tree, reader, peer.sendall)
    except ConnectionError, TimeoutError, BadStream:
        raise Broken from None
    except ValueError:
        error = f"its Python says {line[:300]!r}"
    if error:
        advice = (
            "free some disk space in its ~/.local/state, or set controller_python to another Python"
        )
        raise _unusable_controller_error(
            run, f"this release cannot be installed on the controller: {error}; {advice}"
        )
