"""A limit on how often a trivial local task syncs the disk, counted in a real sweep."""

import os
import re
import shutil
import subprocess
import time

import pytest

from cluster_reconciler.actors.results.records.recorder import SYNC_S
from cluster_reconciler.actors.store.file import APPEND_THRESHOLD
from tests.proofs.local_costs import PARALLEL, TASKS, UP

pytestmark = pytest.mark.process

SYNCS = "fsync,fdatasync,syncfs,sync,sync_file_range"
COUNT = 150
IN_ITS_FOLDER = 4
"""The syncs in a task's own folder: one for its identity, two for its start and one for its end.

No later sync covers any of them: without one, a power cut could repeat a job or lose its success.
"""
SHARED_MAX = 2
"""A task's share of the other syncs, mostly those of the state file.  It is usually about 1."""
OF_NEW_RECORDS = 5
"""The syncs with which the records begin and end.  In between, a timer syncs them, not a task."""


def test_a_trivial_task_takes_a_limited_number_of_syncs(tmp_path):
    strace = ["strace", "-f", "-y", "--seccomp-bpf", "-e", f"trace={SYNCS}", "-o", tmp_path / "log"]
    if not shutil.which("strace") or subprocess.run([*strace, "true"], check=False).returncode:
        give_up = pytest.fail if os.environ.get("REQUIRE_SERVICES") else pytest.skip
        give_up("needs strace, and the right to trace")
    (tmp_path / "cluster.toml").write_text(TASKS.format(count=COUNT, parallel=PARALLEL))
    env = os.environ | {"HOME": str(tmp_path), "XDG_STATE_HOME": str(tmp_path)}

    began = time.monotonic()
    subprocess.run([*strace, *UP], cwd=tmp_path, env=env, check=True, capture_output=True)
    intervals = (time.monotonic() - began) / SYNC_S

    paths = re.findall(r"sync\w*\(\d+<([^>]*)>", (tmp_path / "log").read_text())
    records = [path for path in paths if "/.results/" in path]
    shared = [path for path in paths if not re.search(r"/task-\d+-|/\.results/", path)]
    assert len(paths) - len(shared) - len(records) == IN_ITS_FOLDER * COUNT
    assert len(records) <= OF_NEW_RECORDS + intervals
    # Until then the state file is replaced whole, which takes two syncs.
    first_append = [path.endswith(".changes") for path in shared].index(True)
    assert len(shared) - first_append <= SHARED_MAX * (COUNT - APPEND_THRESHOLD)
