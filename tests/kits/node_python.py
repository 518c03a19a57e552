"""Chooses the Python of the tests' SSH hosts and rented machines.

A machine with another Python than ours compiles the agent at each login.  So only some tests use the
oldest one, which KEEPER_PYTHONS names: together they run each feature of a node.
"""

import os
import sys

ON_THE_OLDEST = (
    "tests/end_to_end/exec/",
    "tests/end_to_end/test_checkpoint_faults.py",
    "tests/end_to_end/test_conda.py",
    "tests/end_to_end/test_inputs.py",
    "tests/end_to_end/test_live_files.py",
    "tests/end_to_end/test_matrix_files.py",
    "tests/end_to_end/test_night.py",
    "tests/end_to_end/test_requirements.py",
    "tests/end_to_end/test_retried_files.py",
    "tests/end_to_end/test_reuse.py",
    "tests/end_to_end/test_stable_paths.py",
    "tests/end_to_end/test_upgrade.py",
    "tests/end_to_end/test_written_outputs.py",
    "tests/executors/node/",
    "tests/executors/providers/exec/test_copies.py",
    "tests/executors/providers/gpus/",
    "tests/executors/providers/remote/machines/test_timers.py",
    "tests/executors/providers/ssh/test_conformance.py",
    "tests/executors/providers/ssh/test_ready_and_stop.py",
    "tests/executors/providers/ssh/test_uploads.py",
    "tests/executors/providers/ssh/test_workdir.py",
)


def oldest_python():
    return os.path.realpath(os.environ.get("KEEPER_PYTHONS", "").split(":")[0] or sys.executable)


def node_python():
    """Return the path of the Python for the machines of the current test or proof."""
    test = os.environ.get("PYTEST_CURRENT_TEST")
    if test is None or test.startswith(ON_THE_OLDEST):
        return oldest_python()
    return os.path.realpath(sys.executable)
