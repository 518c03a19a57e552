"""Exec sessions in nodes on this machine.  Each is a process that has the client's socket."""

import os
import socket
import subprocess
import threading
from contextlib import suppress
from time import monotonic

from cluster_reconciler.executors.inside import Request, Sync
from cluster_reconciler.executors.node.exec.client import ExecRequest
from cluster_reconciler.executors.node.exec.records import EXIT_WAIT_S, stop_exec_commands
from cluster_reconciler.executors.node.protocol import Spec
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.exec import (
    NO_MACHINE,
    ExecSettings,
    encode_exec_input,
)
from cluster_reconciler.executors.providers.process.leases import LeaseDirectories
from cluster_reconciler.executors.providers.process.open_files import OPEN_FILES
from cluster_reconciler.executors.providers.process.sessions import INHERITED, KeeperSessions
from cluster_reconciler.executors.providers.process.spawning import WRITE_SECONDS, KeeperLauncher
from cluster_reconciler.executors.providers.process.working_folder import (
    ProcessOptions,
    WorkingFolder,
)
from cluster_reconciler.messages import AttemptIdentity


class LocalExecSessions:
    """Starts and ends the `exec`, `cp` and `port-forward` sessions of local nodes.  It is
    thread-safe.
    """

    def __init__(
        self, launcher: KeeperLauncher, leases: LeaseDirectories, sessions: KeeperSessions
    ) -> None:
        self._launcher, self._leases, self._sessions = launcher, leases, sessions
        self._settings: dict[AttemptIdentity, ExecSettings] = {}
        self._processes: dict[subprocess.Popen[bytes], AttemptIdentity] = {}

    def remember_exec_settings(self, identity: AttemptIdentity, spec: Spec) -> None:
        """Remember the node's environment and shell, for later `exec` commands."""
        self._settings[identity] = ExecSettings.of(spec)

    def open(self, identity: AttemptIdentity, request: Request | Sync) -> socket.socket:
        """Start a helper process that carries out a client's request inside a local node, such as
        running an `exec` command.  Return a socket over which the client talks to that process.
        """
        self._sessions.refuse_if_closed()
        path = self._leases.path(identity)
        record = self._leases.read(path)
        if record is None or record.is_on_other_machine:
            raise ProviderError(NO_MACHINE)
        setting = self._settings.get(identity) or ExecSettings.of(None)
        session = self._sessions.get(identity)
        where: ExecRequest = {
            "folder": str(path),
            "work": WorkingFolder(path, ProcessOptions.of(record.options)).path,
            "env": {name: os.environ[name] for name in INHERITED if name in os.environ},
            "open_files": OPEN_FILES.callers_limit,
            "keeper": session.begin_exec() if session else None,
        }
        try:
            data = encode_exec_input(request, setting, where, compiled=self._launcher.is_own_python)
            ours, theirs = socket.socketpair()
            with ours, theirs:
                process = self._launcher.start_exec_process(theirs)
                theirs.close()
                self._processes[process] = identity
                threading.Thread(target=self._reap, args=[process], daemon=True).start()
                ours.settimeout(WRITE_SECONDS)
                ours.sendall(data, socket.MSG_NOSIGNAL)
                ours.settimeout(None)
                return ours.dup()
        except (OSError, RuntimeError) as error:
            raise ProviderError(
                f"cannot start a process: {error}; run `ulimit -a` to check your limits on "
                "processes and open files"
            ) from error

    def end(self, identity: AttemptIdentity) -> None:
        """End the node's exec sessions and their commands, before its folder is removed."""
        self._settings.pop(identity, None)
        processes = [
            process for process, owner in self._processes.copy().items() if owner == identity
        ]
        deadline = monotonic() + EXIT_WAIT_S
        for process in processes:
            process.terminate()
        for process in processes:
            with suppress(subprocess.TimeoutExpired):
                process.wait(deadline - monotonic())
        stop_exec_commands(str(self._leases.path(identity)), is_removed=True)

    def close(self, *, ends_nodes: bool) -> None:
        """End all exec sessions.  With `ends_nodes`, also stop the commands that they left
        running."""
        for process in self._processes.copy():
            process.terminate()
        if ends_nodes:
            folders = (str(self._leases.path(identity)) for identity in self._settings.copy())
            stop_exec_commands(*folders, is_removed=True)

    def _reap(self, process: subprocess.Popen[bytes]) -> None:
        """Wait for an `exec` session's helper process to exit, and stop tracking it."""
        process.wait()
        del self._processes[process]
