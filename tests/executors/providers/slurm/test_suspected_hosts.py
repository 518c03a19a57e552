"""A job that starts by itself stays off a host on which its earlier machines have failed."""

import pytest

from cluster_reconciler.executors.providers.remote.machines.blame import STRIKES
from tests.kits.schedulers.box import HOME
from tests.kits.schedulers.slurm_kit import project

__all__ = ["project"]
pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

SLURM = {"hosts": 2}
PYTHON = """#!/bin/sh
if [ "$SLURM_JOB_ID" ] && [ "$(uname -n)" = n1 ]; then
    echo $SLURM_JOB_ID >>~/on-bad-host
    scancel $SLURM_JOB_ID
    exec sleep 600
fi
exec python3 "$@"
"""
"""Slurm fills its hosts in order, and something on the first one cancels each job."""


def test_a_job_leaves_a_host_that_cancels_its_machines(project, slurm):
    # given
    (slurm.home / "python").write_text(PYTHON)
    (slurm.home / "python").chmod(0o755)
    job = 'command = "uname -n >>~/ran; uname -n >host"\noutputs = ["host"]\nretries = 5'
    keys = f'{project.through_login()}python = "{HOME}/python"\npoll_interval = "1s"'
    project.write(job, keys, 'retry.initial_delay = "20ms"')

    # when
    project.run("up")

    # then
    assert (project.folder / "outputs/w-0/host").read_text() == "n2\n"
    assert (slurm.home / "ran").read_text() == "n2\n"
    assert len({*(slurm.home / "on-bad-host").read_text().split()}) <= STRIKES
