"""The lock of a run."""

import subprocess

import pytest

from cluster_reconciler.executors.providers import run_lock
from cluster_reconciler.executors.providers.run_lock import RunHeld, lock_run

pytestmark = pytest.mark.process


def test_locking_a_run_again_waits_until_a_child_process_that_inherited_the_old_lock_has_exited(
    tmp_path, monkeypatch
):
    lock = lock_run(tmp_path, 7)
    held = lock._descriptor, lock._name.fileno()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=held) as child:
        monkeypatch.setattr(run_lock, "sleep", lambda _seconds: child.communicate())
        lock.close()

        again = lock_run(tmp_path, 7)

    with pytest.raises(RunHeld, match="this program already manages this run"):
        lock_run(tmp_path, 7)
    again.close()
