"""Sends signals to the tasks that a command in a Slurm job has started with `srun`.

They are children of Slurm's daemons, perhaps on other hosts.  And `srun` passes no TERM on: it
kills its tasks at once, so they could save nothing.
"""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import threading
from contextlib import suppress

from cluster_reconciler.executors.node.keeper.presence import MachineKeepAlive
from cluster_reconciler.executors.node.machine import proc_stat_fields, read_proc, send_signal

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Collection

NOT_PASSED_ON = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
SRUN_EXIT_S = 3.0
"""How long `srun` may take to kill its tasks."""
NO_FOLDER = 73
"""The exit code of the `folder_check_command` command if a host lacks the working folder."""


def is_in_slurm_job() -> bool:
    """Return whether this node runs inside a Slurm job that was submitted for it."""
    return bool(MachineKeepAlive.address) and "SLURM_JOB_ID" in os.environ


def is_in_pod() -> bool:
    """Return whether this node runs in a pod, or on a machine of another scheduler than Slurm."""
    return bool(MachineKeepAlive.address) and not is_in_slurm_job()


def folder_check_command(folder: str) -> str:
    """Return an `srun` command that fails unless `folder` exists on every host of the current Slurm
    job.  Return "" if this is not a multi-host job.

    The check matters because Slurm falls back to /tmp when a working folder is missing, and files
    written there would be lost.
    """
    if not is_in_slurm_job() or (hosts := os.getenv("SLURM_JOB_NUM_NODES", "1")) == "1":
        return ""
    from shlex import quote  # noqa: PLC0415 - other keepers start without it

    return (
        f"srun --overlap --nodes={hosts} --ntasks={hosts} --ntasks-per-node=1 --mpi=none --chdir=/ "
        "--input=none --output=none --error=none --quiet --job-name=cluster-reconciler "
        f"""/bin/sh -c '[ -d "$1" ] || exit {NO_FOLDER}' sh {quote(folder)}"""
    )


def is_srun(pid: int) -> bool:
    """Return whether the process is `srun` in a Slurm job.  This is also true of the helper process
    that `srun` forks for cleaning up.
    """
    return is_in_slurm_job() and read_proc(pid, "comm") == b"srun\n"


def signal_slurm_tasks(sruns: Collection[int], number: int) -> None:
    """Send a signal to the Slurm tasks of these `srun` processes.

    This runs in a background thread, because it has to contact Slurm's controller.
    """
    if parents := [
        pid for pid in sruns if not is_srun(int([*proc_stat_fields(pid), b"0", b"0"][1]))
    ]:
        threading.Thread(target=_signal_steps, args=(parents, number), daemon=True).start()


def signal_process(pid: int, number: int) -> None:
    """Send signal `number` to the process `pid`.

    Slurm's `srun` does not pass some signals on to the programs that it runs.  If `pid` is an
    `srun`, such a signal is sent to those programs instead.
    """
    if number in NOT_PASSED_ON and is_srun(pid):
        signal_slurm_tasks([pid], number)
    else:
        send_signal(pid, number)


def _signal_steps(sruns: list[int], number: int) -> None:
    """Send signal `number` with `scancel` to the Slurm job steps that were started by the `srun`
    processes with the pids `sruns`.
    """
    # Use the environment of `srun`, since the command may have changed PATH to find Slurm.
    pairs = (entry.partition(b"=") for entry in read_proc(sruns[0], "environ").split(b"\0"))
    env = {name: value for name, _, value in pairs if name and not name.startswith(b"SCANCEL_")}

    def run_slurm_command(*words: str) -> str:
        """Run a Slurm command with the variables of `srun`, and return its standard output."""
        done = subprocess.run(words, env=env, capture_output=True, check=False)
        return done.stdout.decode(errors="replace")

    with suppress(OSError):
        shown = run_slurm_command(
            "scontrol", "--oneliner", "show", "step", os.environ["SLURM_JOB_ID"]
        )
        rows = re.findall(r"(?m)^StepId=(\S+) .*\bSrunHost:Pid=([^.:\s]+)\S*:(\d+)", shown)
        here = socket.gethostname().partition(".")[0]
        steps = {int(pid): step for step, host, pid in rows if host == here and int(pid) in sruns}
        if steps:
            run_slurm_command("scancel", f"--signal={number:d}", *steps.values())
        if "StepId=" in shown:
            # These `srun` processes have no Slurm step yet, so signal them directly.
            for pid in {*sruns} - {*steps}:
                send_signal(pid, number)
