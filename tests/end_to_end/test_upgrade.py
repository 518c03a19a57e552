"""This build takes over what the real build of the last release has started, on each remote kind."""

import json
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.kits.clouds import vast_kit
from tests.kits.clouds.fake_vast import FakeVast
from tests.kits.clouds.rack import Rack
from tests.kits.docker import engines
from tests.kits.process.process_kit import paths_under
from tests.kits.releases import build_of_process, released_build
from tests.kits.schedulers import kubernetes_cluster
from tests.kits.schedulers.fixtures import no_settings_of_the_user, running_kubernetes
from tests.kits.schedulers.slurm_cluster import Slurm
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.waiting import until

__all__ = ["no_settings_of_the_user", "running_kubernetes"]

pytestmark = [pytest.mark.server, pytest.mark.real_start, pytest.mark.timeout(400)]

# A job goes on when the test ends its `sleep`.  One that ran again would therefore never finish.
# The last job stays for `down`: a run ends with its jobs.
SHAPE = """
name = "upgrade"

[providers.far]
{table}

[groups.service]
provider = "far"
command = "echo up; exec /bin/sleep 1234"
ready.output = "up"
stop_time = "1s"
env.TRIAL = "{trial}"
{keys}

[groups.job]
provider = "far"
count = 3
command = "echo begun >>result; /bin/sleep 1234 || true; echo $CLUSTER_RECONCILER_NODE >>result"
restart = "on-failure"
outputs = ["result"]
env.TRIAL = "{trial}"
{keys}
"""


class Site(NamedTuple):
    table: str
    leftovers: Callable[[], list]
    """Its machines, and what nodes have left on a disk that outlasts them."""
    environment: dict = {}  # noqa: RUF012
    group_keys: str = ""


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "site"


@pytest.fixture
def ssh(folder):
    with Lab(folder, QUICK) as lab:
        hosts = [lab.host(), lab.host()]
        yield Site(
            f"kind = 'ssh'\nhosts = ['h0', 'h1']\nslots = 2\nssh_config = '{lab.config}'",
            lambda: [one for host in hosts for one in (*host.places(), *host.processes())],
        )


@pytest.fixture
def docker(folder):
    with engines.own_engine() as engine:
        yield Site(
            f"kind = 'docker'\nhost = '{engine.host}'\nimage = '{engines.IMAGE}'\nnetwork = 'host'",
            engine.containers,
            {"DOCKER_CONFIG": str(folder)},
        )


@pytest.fixture
def slurm(folder):
    with Slurm(folder) as cluster:
        yield Site(
            "kind = 'slurm'",
            lambda: [*cluster.jobs(), *paths_under(cluster.home, "cr-*")],
            cluster.environment,
        )


@pytest.fixture
def kubernetes(running_kubernetes):
    yield Site(
        f"kind = 'kubernetes'\nimage = '{kubernetes_cluster.IMAGE}'",
        running_kubernetes.pods,
        running_kubernetes.environment,
    )
    running_kubernetes.clear()


@pytest.fixture
def vast(folder):
    with Rack(folder / "rack") as rack, FakeVast(rack, speed=20) as fake:
        yield Site(
            f"kind = 'vast'\napi_key = 'env:VAST_API_KEY'\n{fake.table()}",
            fake.existing,
            vast_kit.environment(folder),
            "image = 'pytorch/pytorch'\ngpu = 'RTX 4090:1'\nmax_price = 0.60",
        )
        assert (len(fake.rentals), fake.faults) == (4, [])


class Project:
    def __init__(self, folder, site):
        self.folder, self._trial = folder, uuid.uuid4().hex
        self._environment = os.environ | site.environment
        folder.mkdir()
        (folder / "cluster.toml").write_text(
            SHAPE.format(table=site.table, keys=site.group_keys, trial=self._trial)
        )

    def python(self, *words, build=None):
        """What it prints to stdout.  `build`: the folder of an unpacked release."""
        done = subprocess.run(
            [sys.executable, *words],
            cwd=self.folder,
            env=self._environment | ({"PYTHONPATH": str(build)} if build else {}),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=150,
            check=False,
        )
        assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
        return done.stdout

    def run(self, line, build=None):
        return self.python("-m", "cluster_reconciler", *line.split(), build=build)

    def json(self, line, build=None):
        return json.loads(self.run(f"{line} --json", build).splitlines()[-1])

    def states(self):
        return {node["node"]: node["state"] for node in self.json("status")["nodes"]}

    def wait_for_success(self, job, others):
        """Returns its output, once it has succeeded and the `others` are running."""
        result = self.folder / "outputs" / job / "result"
        until(result.exists, self.states)
        expected = {job: "succeeded"} | dict.fromkeys(others, "running")
        until(lambda: self.states().items() >= expected.items(), self.states)
        return result.read_text()

    def sleepers(self):
        """The pids by node.  All kinds run on this machine, so its /proc shows them."""
        found = {}
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if (process / "cmdline").read_bytes() == b"/bin/sleep\x001234\x00":
                    lines = (process / "environ").read_text().split("\0")
                    variables = dict(line.partition("=")[::2] for line in lines)
                    if variables.get("TRIAL") == self._trial:
                        node = variables["CLUSTER_RECONCILER_NODE"]
                        found.setdefault(node, []).append(int(process.name))
        return found


@pytest.fixture
def site(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def project(site, tmp_path):
    made = Project(tmp_path / "project", site)
    yield made
    if made.json("ps")["runs"]:
        made.run("down")


# Kubernetes comes last, because its cluster runs until the module ends.
@pytest.mark.parametrize("site", ["ssh", "docker", "slurm", "vast", "kubernetes"], indirect=True)
def test_nodes_started_by_the_last_release_are_taken_over_and_no_job_runs_twice(site, project):
    release = released_build()
    where = "import cluster_reconciler.decider as it; print(it.__file__)"
    assert project.python("-c", where, build=release).startswith(str(release))
    reconciler = project.json("up -d", release)["run"]["pid"]
    assert build_of_process(reconciler) == release
    until(lambda: len(project.sleepers()) == 4, project.sleepers)
    pids = project.sleepers()
    os.kill(reconciler, signal.SIGKILL)
    os.kill(*pids.pop("job-0"), signal.SIGTERM)  # It ends while no reconciler runs.

    project.run("up -d")

    assert project.wait_for_success("job-0", others=pids) == "begun\njob-0\n"
    assert project.sleepers() == pids
    assert project.run("logs service-0") == "up\n"
    assert project.run("exec job-1 -- cat result") == "begun\n"

    os.kill(*pids.pop("job-1"), signal.SIGTERM)

    assert project.wait_for_success("job-1", others=pids) == "begun\njob-1\n"
    assert project.sleepers() == pids

    project.run("down")

    until(lambda: not site.leftovers(), site.leftovers)
    assert (project.sleepers(), project.json("ps")["runs"]) == ({}, [])
