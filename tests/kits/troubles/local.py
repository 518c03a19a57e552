"""The columns of local processes and of Docker, which have only the rows of `absence.py`."""

import os
import time

from tests.kits.docker.engines import IMAGE, own_engine
from tests.kits.troubles.site import Site
from tests.kits.troubles.stage import Stage

_JOB = """exec 9<>{stage}/alive; echo "try $CLUSTER_RECONCILER_TRY" >>{stage}/runs
mv {stage}/command {stage}/command.taken
while [ -e {stage}/command.taken ]; do sleep 0.1; done; cp data model"""


class _BusyBoxStage(Stage):
    """BusyBox has no Python and cannot lock a file, so this job holds a named pipe open."""

    def __init__(self, folder):
        super().__init__(folder)
        os.mkfifo(self.folder / "alive")
        self.command = _JOB.format(stage=self.folder)

    def is_job_running(self):
        try:
            os.close(os.open(self.folder / "alive", os.O_WRONLY | os.O_NONBLOCK))
        except OSError:
            return False
        return True


class _Local(Site):
    uses_python = False
    step_s = 0.0
    """The real time of each step of a night, because no test can step these nodes' clocks."""

    def machines(self):
        return sum(event["step"] == "machine_created" for event in self.events())

    def pass_time(self, seconds):
        time.sleep(self.step_s)
        super().pass_time(seconds)


class Process(_Local):
    """A node that does not outlive its reconciler stops at once."""

    kind, step_s = "process", 0.1

    def open(self):
        self.stage = Stage(self.folder / "stage")
        del self.provider["lost_after"]


class Docker(_Local):
    """A node that does not outlive its reconciler stops after `lost_after`."""

    kind, step_s = "docker", 1.0

    def open(self):
        self.stage = _BusyBoxStage(self.folder / "stage")
        stage = self.stage.folder
        self.provider |= {"host": self.enter_context(own_engine()).host, "image": IMAGE}
        self.provider |= {"network": "host", "mounts": [f"{stage}:{stage}"]}

    def for_a_night(self):
        super().for_a_night().provider["lost_after"] = "2s"
        return self
