"""What a node gets from `up` and its file."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.process, pytest.mark.real_start]


SHAPE = """
name = "training"
[groups.gpu-worker]
command = 'echo got $CLUSTER_RECONCILER_RUN_NAME $CLUSTER_RECONCILER_GROUP $(ulimit -Sn); sleep 99'
ready.output = "got"
"""


def test_up_command_passes_the_run_name_and_group_name_and_open_file_limit_to_its_nodes(
    tmp_path,
):
    (tmp_path / "cluster.toml").write_text(SHAPE)
    line = 'ulimit -Sn 500; exec "$0" -m cluster_reconciler up --once --logs'
    env = {**os.environ, "XDG_STATE_HOME": str(tmp_path)}

    done = subprocess.run(
        ["sh", "-c", line, sys.executable], cwd=tmp_path, env=env, capture_output=True, check=True
    )

    assert b"got training gpu-worker 500\n" in done.stderr
