"""Asks `nvidia-smi` which GPUs a machine has, which processes use them, and how busy they are."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from contextlib import suppress

TYPE_CHECKING = False
if TYPE_CHECKING:
    from cluster_reconciler.executors.node.gpus.records import Ask, Device, GpuSurvey, Load

FORMAT = "--format=csv,noheader,nounits"
TIMEOUT_S = 30.0
"""The timeout for `nvidia-smi`.  Without persistence mode, a healthy machine takes a second or two
for each device.
"""
IDLE_MIB, DESKTOP_SHARE = 1024, 0.25
"""A GPU still counts as free with up to `IDLE_MIB` MiB in use, since its driver needs some memory.
A GPU with a display may use up to the fraction `DESKTOP_SHARE` of its memory.
"""
DESKTOP_MIB = 512
"""The GPU memory in MiB that a desktop application is assumed to use at most.  On a GPU with a
display, such small programs do not make the GPU busy, unless they are Python.
"""
TRACE_MIB = 64
"""The GPU memory in MiB that a desktop's program may hold on a GPU without a display."""
IDLE_PERCENT = 20
"""The utilization up to which a GPU is free, if its processes only look like traces."""

_DEVICES = "--query-gpu=uuid,index,memory.total,memory.used,display_active,compute_mode,{},name"
_PROCESSES = "--query-compute-apps=gpu_uuid,pid,used_memory,process_name"
_LOADS = "--query-gpu=uuid,index,utilization.gpu,memory.used"
_HELPERS = r"nvidia-cuda-mps-server|gnome-remote-desktop-daemon|Xorg|Xwayland"
"""The background programs that do not make a GPU busy, although `nvidia-smi` always lists them.
The clients of an MPS server are listed separately.
"""
_NUMBER = r"[0-9]{1,12}"
UUID = r"(GPU|[0-9a-fA-F]{8})-[0-9a-fA-F-]{1,64}"
"""Matches the UUID of a GPU.  That of a Jetson has no prefix."""
_BROKEN = r"\[(GPU is lost|GPU requires reset|Unknown Error)\]|ERR!"
_NO_HANDLE = "Unable to determine the device handle"
_NO_FIELD = "is not a valid field to query"


def run_nvidia_smi_locally(query: str, seconds: float | None = None) -> str:
    """Run `nvidia-smi` on this machine and return its output.  Raises OSError or TimeoutError."""
    child = subprocess.Popen(
        ["nvidia-smi", query, FORMAT],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    )
    try:
        output = child.communicate(timeout=seconds or TIMEOUT_S)[0]
    except subprocess.TimeoutExpired:
        with suppress(OSError):
            os.killpg(child.pid, signal.SIGKILL)
        # Limit the wait, because even SIGKILL does not end a process in a hung GPU driver.
        with suppress(subprocess.TimeoutExpired):
            child.communicate(timeout=1)
        raise TimeoutError from None
    return output.decode("utf-8", "replace")


def survey_gpus(ask: Ask) -> GpuSurvey:
    """Query the machine's GPUs with `nvidia-smi`, which may block for a minute.  The result does
    not yet say which nodes have claimed them.
    """
    try:
        listed = ask(_DEVICES.format("mig.mode.current"))
        if _NO_FIELD in listed:
            # An old NVIDIA driver lacks the field `mig.mode.current`.  Query `pstate` as a
            # placeholder, so that the rows keep the same number of columns.
            listed = ask(_DEVICES.format("pstate"))
        rows = {row[0]: row for row in _parse_rows(listed, 8) if re.fullmatch(_NUMBER, row[1])}
        devices = [_parse_device(*row) for row in rows.values()]
        if not devices:
            message = " ".join(listed.split())[:200] or "it prints nothing"
            return failed_survey(f"nvidia-smi lists no GPU: {message}")
        users = _process_by_busy_gpu(
            ask, {uuid for uuid, row in rows.items() if row[4] == "Enabled"}
        )
    except TimeoutError:
        return failed_survey(f"nvidia-smi gave no answer within {TIMEOUT_S:.0f}s", lasts=False)
    except FileNotFoundError:
        return failed_survey("nvidia-smi is not on the PATH")
    except OSError as error:
        return failed_survey(f"nvidia-smi cannot be run: {error}")
    for device in devices:
        device["user"] = users.get(device["uuid"], device["user"])
    is_plain = _NO_HANDLE not in listed and not any(device["fault"] for device in devices)
    return {"devices": devices, "fault": "", "lasts": False, "limit": None, "is_plain": is_plain}


def read_gpu_usage(ask: Ask) -> list[Load]:
    """Return the utilization and used memory of each GPU, or an empty list if none works.

    Raises TimeoutError.
    """
    try:
        rows = _parse_rows(ask(_LOADS), 4)
    except TimeoutError:
        raise
    except OSError:
        return []
    return [
        (
            uuid,
            index,
            min(int(percent), 100) if re.fullmatch(_NUMBER, percent) else None,
            int(used) * 2**20 if re.fullmatch(_NUMBER, used) else None,
        )
        for uuid, index, percent, used in rows
    ]


def _process_by_busy_gpu(ask: Ask, with_display: set[str]) -> dict[str, str]:
    """Map the UUID of each busy GPU to a process that uses it, such as "process 42 (python)".

    `nvidia-smi` also lists desktop programs, because they use CUDA too.  Those are left out.
    """
    users: dict[str, str] = {}
    traces: dict[str, str] = {}
    for uuid, pid, used, path in _parse_rows(ask(_PROCESSES), 4):
        program = os.path.basename(path)
        is_window = uuid in with_display and _uses_little_gpu_memory(program, used, DESKTOP_MIB)
        if is_window or re.fullmatch(_HELPERS, program):
            continue
        name = "" if path.startswith("[") else f" ({program[:40]})"
        # On WSL2, `nvidia-smi` lists living and dead processes alike, without a name.  So check in
        # /proc whether such a process exists.
        is_nameless = (path, used) == ("[Not Found]", "[N/A]")
        is_unseen = is_nameless and not (
            ask is run_nvidia_smi_locally and os.path.exists(f"/proc/{pid}")
        )
        if is_unseen or _uses_little_gpu_memory(program, used, TRACE_MIB):
            traces.setdefault(uuid, f"process {pid}{name}")
        else:
            users.setdefault(uuid, f"process {pid}{name}")
    # The processes in `traces` use little GPU memory or might be dead.  Check the GPU's load to
    # find out whether such a process is really using the GPU.
    if traces.keys() - users.keys():
        for uuid, _, percent, _ in read_gpu_usage(ask):
            if uuid in traces and (percent or 0) > IDLE_PERCENT:
                users.setdefault(uuid, traces[uuid])
    return users


def _uses_little_gpu_memory(program: str, used: str, most_mib: int) -> bool:
    """Return whether a program is known to use at most `most_mib` MiB of GPU memory.

    Python programs always give False, because they may soon allocate more.
    """
    if program.startswith("python") or not re.fullmatch(_NUMBER, used):
        return False
    return int(used) <= most_mib


def _parse_rows(output: str, columns: int) -> list[list[str]]:
    """Parse the CSV rows of `nvidia-smi`, skipping warnings.  Only the last column may have
    commas."""
    rows = ([cell.strip() for cell in line.split(",", columns - 1)] for line in output.splitlines())
    return [row for row in rows if len(row) == columns and re.fullmatch(UUID, row[0])]


def _parse_device(*row: str) -> Device:
    uuid, index, total, used, display, mode, mig, name = row
    memory, in_use = (int(text) if re.fullmatch(_NUMBER, text) else 0 for text in (total, used))
    fault = ""
    if broken := re.search(_BROKEN, " ".join(row)):
        fault = f"broken: {broken[1] or broken[0]}"
    elif mig == "Enabled":
        fault = "split by MIG"
    elif mode == "Prohibited":
        fault = "in the compute mode Prohibited"
    idle = max(IDLE_MIB, memory * DESKTOP_SHARE if display == "Enabled" else 0)
    return {
        "uuid": uuid,
        "index": int(index),
        "name": name,
        "memory": memory,
        "fault": fault,
        "user": f"{in_use} MiB in use" if in_use > idle else "",
        "holder": None,
        "turn": None,
        "left_by": "",
    }


def failed_survey(fault: str, *, lasts: bool = True) -> GpuSurvey:
    """Build the result of a GPU query that failed with the message `fault`.  It lists no devices.
    Pass `lasts=False` if the problem may be temporary.
    """
    return {"devices": [], "fault": fault, "lasts": lasts, "limit": None, "is_plain": False}
