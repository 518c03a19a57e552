"""A stepped clock for the deadlines and bills of reconcilers that run in other processes.

The clock also follows real time.  Pings and polling intervals follow real time only.
"""

import os
import time

from tests.kits.clocks import POLL_S

_SOURCE = """
import datetime, functools, importlib.machinery, os, sys, time, types

def ahead():
    return os.path.getsize({file!r})

class Dates:
    def now(self, zone=None):
        return datetime.datetime.fromtimestamp(time.time() + ahead(), zone)
    def __getattr__(self, name):
        return getattr(datetime.datetime, name)

def adapt(module):
    name = module.__name__
    if name.endswith({dated!r}):
        module.datetime = Dates()
    elif name.endswith(".runtime.assembly"):
        module.SystemClock = functools.partial(
            module.SystemClock, monotonic=lambda: time.monotonic() + ahead()
        )
    elif name.endswith(".system.timers"):
        module.FIRST_WAIT = module.LONGEST_WAIT = datetime.timedelta(seconds={poll_s})
    elif name.endswith(".machines.timers"):
        module.time = types.SimpleNamespace(time=lambda: time.time() + ahead())
    elif name.endswith(".remote.clock") and os.path.exists({remote!r}):
        module.WaitingClock.monotonic = lambda _: time.monotonic() + ahead()
    elif name.endswith(".decider.standstill") and os.path.exists({awake!r}):
        module.SUSPENSION_THRESHOLD = datetime.timedelta.max

Loader = importlib.machinery.SourceFileLoader
def exec_module(loader, module, load=Loader.exec_module):
    load(loader, module)
    if module.__name__.startswith("cluster_reconciler."):
        adapt(module)
Loader.exec_module = exec_module
for name in [name for name in sys.modules if name.startswith("cluster_reconciler.")]:
    adapt(sys.modules[name])
"""
_DATED = (
    ".system.clock",
    ".api.costs",
    ".costs.quotes",
    ".takeover.from_store",
    ".stored_run",
    ".machines.orders",
    ".machines.records",
)
"""The modules that read the date for a deadline or a bill."""


class ReconcilerClock:
    """Runs ahead by the size of a file.  Processes use it if `folder` is their PYTHONPATH."""

    def __init__(self, folder):
        self.folder, self._file, self._awake = folder, folder / "offset", folder / "awake"
        self._remote = folder / "remote"
        files = {"file": str(self._file), "awake": str(self._awake), "remote": str(self._remote)}
        self.source = _SOURCE.format(**files, dated=_DATED, poll_s=10 * POLL_S)
        folder.mkdir()
        self._file.touch()
        (folder / "sitecustomize.py").write_text(self.source)

    def stay_awake(self):
        """Keep the reconcilers that start from now on from taking a step for a suspended laptop."""
        self._awake.touch()

    def step_remote_providers(self):
        """Let the remote providers of the reconcilers that start from now on follow the steps."""
        self._remote.touch()

    def time(self):
        return time.time() + self._file.stat().st_size

    def advance(self, seconds):
        os.truncate(self._file, self._file.stat().st_size + seconds)
