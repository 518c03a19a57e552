"""A pytest plug-in whose option `--cpu-times N` lists the test files that use the most CPU.

A file's time includes all processes that its tests start.  Reconcilers and servers leave their
parents, so `getrusage` would miss them; a counter of Linux's perf events does not.
"""

import ctypes
import os
import platform
import struct
import sys
from collections import Counter

import pytest

_PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
_SOFTWARE = 1
_TASK_CLOCK = 1
_INHERIT = 2
_CLOSE_ON_EXEC = 8


def pytest_addoption(parser):
    parser.addoption(
        "--cpu-times", type=int, metavar="N", help="list the N most expensive test files"
    )


def pytest_configure(config):
    if config.option.cpu_times:
        config.pluginmanager.register(CpuTimes())


def _open_counter():
    """Return a descriptor that counts the nanoseconds of this process and its offspring, or -1."""
    if sys.platform != "linux":
        return -1
    call = _PERF_EVENT_OPEN.get(platform.machine(), -1)
    attributes = struct.pack("IIQ24xQ16x", _SOFTWARE, 64, _TASK_CLOCK, _INHERIT)
    return ctypes.CDLL(None).syscall(call, attributes, 0, -1, -1, _CLOSE_ON_EXEC)


class CpuTimes:
    def __init__(self):
        self._counter = -1
        self._reported_ns = 0
        self._seconds = Counter()

    def pytest_collection_finish(self):
        self._counter = _open_counter()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        if self._counter >= 0:
            [used_ns] = struct.unpack("Q", os.read(self._counter, 8))
            report.cpu_s = (used_ns - self._reported_ns) / 1e9
            self._reported_ns = used_ns
        return report

    def pytest_runtest_logreport(self, report):
        if hasattr(report, "cpu_s"):
            self._seconds[report.fspath] += report.cpu_s

    def pytest_terminal_summary(self, terminalreporter, config):
        if not self._seconds:
            terminalreporter.line("No CPU times: they need Linux's perf events, and usually root.")
            return
        terminalreporter.section(
            f"the most expensive files, of {self._seconds.total():.0f} s of CPU"
        )
        for file, seconds in self._seconds.most_common(config.option.cpu_times):
            terminalreporter.line(f"{seconds:6.1f} s  {file}")
