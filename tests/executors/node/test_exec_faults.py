"""What an `exec` command reports if its start fails in an unexpected way."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.process

PROGRAM = """
import os
from cluster_reconciler.executors.node.exec.command import _run_in_forked_child
for work in lambda: None, lambda: 1 / 0:
    print(os.waitstatus_to_exitcode(os.waitpid(_run_in_forked_child(work), 0)[1]), flush=True)
"""


def test_a_command_that_cannot_be_started_does_not_report_success():
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], text=True) == "0\n126\n"
