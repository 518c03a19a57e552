"""Tells the first process of a job or pod who is using the machine, and how long to keep it.

See `batch/first_process.py`.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
from contextlib import suppress

from cluster_reconciler.executors.node.keeper.logs import try_write_atomically
from cluster_reconciler.executors.node.loop import Loop
from cluster_reconciler.executors.node.machine import describe_exit_code

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Sequence

    from cluster_reconciler.executors.node.protocol import (
        CommandEndReport,
        IdleReleaseSettings,
        Spec,
    )

VARIABLE = "CLUSTER_RECONCILER_FIRST_PROCESS"
MACHINE_ENDS = "its machine is being ended"
"""The reason reported for a command that stops because its Slurm job or pod is shut down.  It names
no cause, because only the scheduler knows that.
"""
UNWRITABLE = 73
"""The exit code of a job that cannot write to its folder on the shared disk."""
NOTICE_S = 0.3
"""The seconds to wait, after a stop signal, for the job's main process to confirm that the whole
job is shutting down.  Slurm signals all processes at once, so the confirmation may lag.
"""
TASK_PREFIX = "task-"
"""The prefix of a task directory's name on a reused machine.  See `task_directories.py`."""
SHARED_FILE = "shared"
"""The marker file that the login host creates in a node's folder.  It proves that the folder is on
a shared disk, and so outlasts the machine.
"""
END_PREFIX = "its command's end: "
"""The prefix of the JSON line in a pod's termination message that says how the command ended.

It must not change, because a later release may read the message of an older pod.
"""


class MachineKeepAlive:
    """Controls how long the Slurm job or pod around this process stays up.

    It sends messages to the job's main process, over a connection that stays open until this
    process exits.
    """

    address = ""
    """The socket address of the main process of this Slurm job or pod, or "" on other machines.
    Forked processes inherit it.
    """

    def __init__(self) -> None:
        self._first: socket.socket | None = None
        self.has_outputs: Callable[[], bool] = bool
        """A callback, set by the agent, that returns whether the node has unfetched outputs."""
        self.after_setup: Callable[[], object] = bool
        """A callback that runs after the node's setup script, to record that the main command now
        starts.
        """

    def announce_reconciler(
        self, loop: Loop, timeout: float, on_shutdown: Callable[[], object]
    ) -> None:
        """Tell the main process of the Slurm job or pod that a reconciler has connected.  The job
        then stays up while this process runs, and for `timeout` seconds afterwards.

        If the job is shut down anyway, `loop` calls `on_shutdown`.
        """
        # Use `pop`, so that the node's command does not inherit the address.  Otherwise a
        # reconciler started by that command could control when this Slurm job or pod ends.
        MachineKeepAlive.address = os.environ.pop(VARIABLE, self.address)
        self.set_reconnect_timeout(timeout)
        self._call_on_machine_shutdown(loop, on_shutdown)

    def set_reconnect_timeout(self, timeout: float) -> None:
        """Tell the Slurm job or pod to stay up for `timeout` seconds after this process exits, so
        that a reconciler can connect again.
        """
        self._send(b"r%f" % timeout)

    def announce_keeper(self, loop: Loop) -> None:
        """Tell the main process of the Slurm job or pod not to exit while this supervisor runs.

        If the main process exits anyway, `loop` stops as if it had received SIGTERM.
        """
        self._send(b"k")
        self._call_on_machine_shutdown(
            loop, lambda: setattr(loop, "stop_signal", loop.stop_signal or signal.SIGTERM)
        )

    def stay_up_for_fetch(self, seconds: float) -> None:
        """Make the job or pod wait an extra `seconds` for a reconciler to fetch its output files.
        0 cancels the extra wait.
        """
        self._send(b"h%f" % seconds)

    def set_uptime_after_command(
        self, spec: Spec, end: CommandEndReport | None, *, was_asked: bool, wait: float = 0.0
    ) -> None:
        """Tell the Slurm job or pod how long to stay up, now that the node's command has ended.

        It waits longer if exiting would lose unfetched outputs.

        Args:
            was_asked: the stop was requested, so another command may follow.
            wait: if positive, the seconds after the reconciler has left for which a machine without
                a shared disk stays up with its outputs.  A member of a gang stays even without
                outputs, because its exit would look like a lost machine and restart the gang.
        """
        if not self.address:
            return
        is_shared = os.path.exists(os.path.join(spec["folder"], SHARED_FILE))
        holds_outputs = not is_shared and self.has_outputs()
        if end is not None and (end["cause"] == "orphaned" or end["code"] == 0):
            # `summary` goes into the pod's status, which other users can read.  After a success,
            # `reason` might quote the command's output, so replace it with a generic text.
            public_end = {**end, "reason": describe_exit_code(0)} if end["code"] == 0 else end
            summary = {
                **public_end,
                "holds": holds_outputs,
                "folder": os.path.basename(spec["folder"]),
            }
            # Drop the package list, because a pod's termination message is limited to 4 KiB.
            summary.pop("software", None)
            self._send(f"w{END_PREFIX}{json.dumps(summary)}\n".encode())
        is_needed = holds_outputs or ("life" in spec and spec["life"]["in_gang"])
        if wait and is_needed and not (is_shared or was_asked or spec.get("is_setup")):
            self.stay_up_for_fetch(wait)
            return
        if holds_outputs:
            return
        self.stay_up_for_fetch(0)
        # After a requested stop or after `setup`, another command is about to start, so keep the
        # machine.
        if was_asked or spec.get("is_setup"):
            # Restart the machine's idle timer, with the default timeout.
            self._send(b"i")
        elif is_shared and "give_back" in spec:
            self._release_after_command(spec["folder"], spec["give_back"], end)

    def _release_after_command(
        self, folder: str, terms: IdleReleaseSettings, end: CommandEndReport | None
    ) -> None:
        """Allow the Slurm job or pod to exit, now that the node's command has ended with `end`.

        After a success, the job first waits for the nodes that run together with this one (its
        gang).  An earlier exit would look like a lost machine, and stop them all.
        """
        paths = []
        if end is not None and terms["gang"]:
            root, mark = os.path.dirname(folder), f"ended.{end['life']}"
            try_write_atomically(os.path.join(folder, mark), b"")
            paths = [
                os.path.join(root, member, mark) for member in terms["gang"] if end["code"] == 0
            ]
        # Only a reused machine has folders with TASK_PREFIX.  Such a machine runs many tasks, so it
        # exits with 0 instead of one task's exit code.
        is_task = os.path.basename(folder).startswith(TASK_PREFIX)
        self.release_machine(terms["seconds"], 0 if is_task else machine_exit_code(end), paths)

    def release_machine(self, seconds: float, code: int, awaited: Sequence[str] = ()) -> None:
        """Tell the Slurm job or pod to exit with `code` once it has been idle for `seconds`.

        It counts as idle when no reconciler is connected and all the files in `awaited` exist.  It
        never exits while a node's command is running.
        """
        # Send the exit code ("z") first, because the Slurm job or pod can exit as soon as it
        # receives the idle time ("i").
        self._send(b"z%d" % code)
        self._send(b"\0".join([b"i%f" % seconds, *map(os.fsencode, awaited)]))

    def stop_reason(self, number: int) -> str:
        """Return the reason to report for the node's end, after this process has received the stop
        signal `number`.
        """
        if self._first is not None:
            poller = select.poll()
            poller.register(self._first, select.POLLIN)
            if poller.poll(NOTICE_S * 1000):
                return MACHINE_ENDS
        return f"its keeper {describe_exit_code(-number)}"

    def _call_on_machine_shutdown(self, loop: Loop, call: Callable[[], object]) -> None:
        """Make `loop` run `call` when the main process of the Slurm job or pod disconnects."""
        if self._first is not None:
            loop.watch_once(self._first.fileno(), call)

    def _send(self, packet: bytes) -> None:
        """Send a message to the main process of the Slurm job or pod, if this runs inside one."""
        if not self.address:
            return
        # Sending fails if the main process of the job or pod has exited.  Ignore that here, since
        # `_call_on_machine_shutdown` detects it.
        with suppress(OSError):
            if self._first is None:
                self._first = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
                self._first.connect("\0" + self.address)
            self._first.send(packet)


def machine_exit_code(end: CommandEndReport | None) -> int:
    """Return the exit code for a job or pod whose command ended with `end`.  Only success
    gives 0."""
    code = -signal.SIGTERM if end is None or end["code"] is None else end["code"]
    return code if code >= 0 else 128 - code


KEEPER_PRESENCE = MachineKeepAlive()
