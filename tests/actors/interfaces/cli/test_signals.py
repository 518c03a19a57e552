"""Which signals count as a second one, and that the handlers are restored."""

import os
import signal
import subprocess
import sys
from queue import SimpleQueue
from signal import SIGINT, SIGTERM

import pytest

from cluster_reconciler.actors.interfaces.cli import signals as signals_module
from cluster_reconciler.actors.interfaces.cli.signals import on_signals
from tests.kits.waiting import DEADLINE_S


@pytest.mark.parametrize(
    ("apart_s", "expected"), [(0.0, [(SIGINT, 1), (SIGTERM, 2)]), (60.0, [(SIGINT, 1)])]
)
def test_signals_in_quick_succession_count_as_a_single_signal(monkeypatch, apart_s, expected):
    # given what `timeout` does: it signals the process and then its group
    monkeypatch.setattr(signals_module, "DEBOUNCE_S", apart_s)
    heard, before = SimpleQueue(), signal.getsignal(SIGTERM)
    with on_signals(lambda *call: heard.put(call)):
        for number in (SIGINT, SIGTERM):
            os.kill(os.getpid(), number)
    assert [heard.get(timeout=DEADLINE_S) for _ in expected] == expected
    assert heard.empty()
    assert signal.getsignal(SIGTERM) is before


@pytest.mark.process
@pytest.mark.real_start
def test_a_signal_during_interpreter_shutdown_does_not_change_the_exit_code():
    words = """
import atexit, os, signal, sys
from cluster_reconciler.actors.interfaces.cli.signals import on_signals
atexit.register(os.kill, os.getpid(), signal.SIGTERM)  # The last registered is called first.
with on_signals(print):
    sys.exit(130)
"""
    assert subprocess.run([sys.executable, "-c", words], check=False).returncode == 130


@pytest.mark.process
@pytest.mark.real_start
def test_ctrl_c_during_imports_ends_the_program_even_if_a_module_catches_exceptions():
    words = """
import signal, cluster_reconciler.actors.interfaces.cli.program
try:
    signal.raise_signal(signal.SIGINT)
except BaseException:
    print("lost")
"""
    done = subprocess.run([sys.executable, "-c", words], capture_output=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (-SIGINT, b"", b"")
