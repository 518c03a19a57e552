"""A job that Slurm has requeued is of no use to its node.  No cluster runs."""

import os
import subprocess
from contextlib import closing

import pytest

from cluster_reconciler.actors.runs.control.api.reports import NodeView
from cluster_reconciler.actors.runs.control.run_dir.passes import SlurmQueueState
from cluster_reconciler.executors.providers.slurm.clients import SlurmCommands
from cluster_reconciler.executors.providers.slurm.jobs import BLANK
from cluster_reconciler.executors.providers.slurm.machines import SlurmMachines


@pytest.mark.process
@pytest.mark.parametrize("members", [0, 2], ids=["alone", "gang"])
def test_the_script_of_a_requeued_job_fails_before_it_runs_any_program(members):
    clients = SlurmCommands(None, "python3", None)
    with closing(SlurmMachines(clients, python="python3", poll_s=0, timeout=900)) as machines:
        script = machines._batch_script("", members, ())
    env = {"PATH": os.devnull, "SLURM_RESTART_COUNT": "1"}

    done = subprocess.run(["/bin/sh", "-c", script], env=env, capture_output=True, check=False)

    assert (done.returncode, done.stderr) == (143, b"")


@pytest.mark.parametrize("state", ["COMPLETING", "PENDING", "RUNNING"])
def test_a_requeued_job_does_not_show_as_running_between_passes(state):
    queue = SlurmQueueState("", {"7": BLANK._replace(id="7", state=state, restarts="1")})

    node = queue.with_slurm_job_state(NodeView("t-0", "t", "p", "running", machine="7"))

    assert node.state == "finishing"
    assert node.waits_for.endswith("its Slurm job was requeued")
