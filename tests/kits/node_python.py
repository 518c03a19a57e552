"""Chooses the Python of the tests' SSH hosts and rented machines.

A machine with another Python than ours compiles the agent at each login.  So only some tests use the
oldest one, which KEEPER_PYTHONS names: together they run each feature of a node.
"""

import os
import sys

ON_THE_OLDEST = (
    "end_to_end/exec/",
    "end_to_end/test_activation.py",
    "end_to_end/test_checkpoint_faults.py",
    "end_to_end/test_conda.py",
    "end_to_end/test_inputs.py",
    "end_to_end/test_installer_check.py",
    "end_to_end/test_install.py",
    "end_to_end/test_live_files.py",
    "end_to_end/test_matrix_files.py",
    "end_to_end/test_night.py",
    "end_to_end/test_requirements.py",
    "end_to_end/test_retried_files.py",
    "end_to_end/test_reuse.py",
    "end_to_end/test_stable_paths.py",
    "end_to_end/test_upgrade.py",
    "end_to_end/test_written_outputs.py",
    "executors/node/",
    "executors/providers/exec/test_copies.py",
    "executors/providers/gpus/",
    "executors/providers/remote/machines/test_timers.py",
    "executors/providers/ssh/test_conformance.py",
    "executors/providers/ssh/test_ready_and_stop.py",
    "executors/providers/ssh/test_spares.py",
    "executors/providers/ssh/test_uploads.py",
    "executors/providers/ssh/test_workdir.py",
)
"""Paths below `tests`.  A `ClusterExecutor` in a test would take whole paths for its modules."""


def oldest_python():
    return os.path.realpath(os.environ.get("KEEPER_PYTHONS", "").split(":")[0] or sys.executable)


def node_python():
    """Return the path of the Python for the machines of the current test or proof."""
    test = os.environ.get("PYTEST_CURRENT_TEST")
    if test is None or test.removeprefix("tests/").startswith(ON_THE_OLDEST):
        return oldest_python()
    return os.path.realpath(sys.executable)
