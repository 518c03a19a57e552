"""What the subcommands advise after a program with its own state file was killed."""

import subprocess
import sys

import pytest

from cluster_reconciler.actors.store.file import RunStore
from tests.kits.clouds.rented_job import JOB, OUTPUTS, cloud
from tests.kits.waiting import until

__all__ = ["cloud"]
PROGRAM = """
from pathlib import Path
from cluster_reconciler import Cluster
with Cluster.from_file("cluster.toml", store=Path("run.json")) as cluster:
    cluster.wait_finished()
"""


@pytest.mark.server
@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
def test_wait_and_status_advise_starting_the_program_again_and_not_up(cloud):
    # given
    cloud.write("", JOB + OUTPUTS)
    project, store = cloud.project, RunStore(cloud.project.folder / "run.json")
    program = subprocess.Popen([sys.executable, "-c", PROGRAM], cwd=project.folder, env=project.env)
    try:
        until(lambda: (stored := store.read()) and any(one.ready for one in stored.attempts))
        until(lambda: "worker-0" in project.run("results")[1], "the start is recorded")
    finally:
        # when
        program.kill()
        program.wait()

    # then
    for verb in "wait", "status":
        said = " ".join(project.run(verb)[1].split())
        assert "start the program again" in said and "--resume" not in said, said
