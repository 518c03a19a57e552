"""A build, an upload or a `verify` that outlasts its machine is not repeated for ever."""

import asyncio
import os
import sys

import pytest

from cluster_reconciler import JobsFailed
from cluster_reconciler.executors.providers.remote.agent.node import RemoteNode
from tests.kits.clouds.expiry_kit import HOUR, Site
from tests.kits.waiting import DEADLINE_S, until
from tests.kits.wheels import UV, write_requirements

pytestmark = [pytest.mark.usefixtures("own_state"), pytest.mark.process]

PYTHON, PATH = os.path.realpath(sys.executable), f"{os.path.dirname(UV)}:{os.defpath}"
HOLD = 'echo x >> "$STARTS"; until test -f "$GO"; do sleep 0.05; done'
PROJECT = """[project]
name = "own"
version = "1"
[build-system]
requires = []
build-backend = "backend"
backend-path = ["."]
"""
BACKEND = f"""import glob, os
def build_editable(*arguments, **options):
    assert glob.glob(os.path.dirname(os.environ["GO"]) + "/*/environments/*/software.json")
    os.system({HOLD!r})
"""


@pytest.fixture
def site(tmp_path):
    made = Site(tmp_path)
    made.batch.time_left = HOUR
    yield made
    made.batch.end()


@pytest.fixture
def held(tmp_path):
    """The keys of a group whose build counts as a start, and waits for the file `go`."""
    write_requirements(tmp_path / "project")
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\n{HOLD}\nexec {PYTHON} "$@"\n')
    python.chmod(0o755)
    env = {"CLUSTER_RECONCILER_PYTHON": str(python), "PATH": PATH}
    return {"requirements": tmp_path / "project/requirements.txt", "env": env}


def use_up(site, machine, **fields):
    """Bring the machine to its wall time, all of which the node's start has had."""
    site.batch.change(machine, time_left=0.0, wall_time=0.001, **fields)


@pytest.mark.parametrize("retries", [0, 1])
def test_each_build_that_reaches_the_wall_time_uses_up_a_try(site, held, retries):
    with site.running("true", retries=retries, **held) as cluster:
        for number in range(retries + 1):
            site.await_starts(number + 1)
            use_up(site, f"m{number}")

        with pytest.raises(JobsFailed, match="while its Python environment was still") as raised:
            cluster.wait_finished(DEADLINE_S)
    assert len(site.batch.machines) == retries + 1 and "`setup`" not in str(raised.value)


@pytest.mark.parametrize("keys", [{}, {"setup": "true"}, {"reuse": True}])
def test_a_verify_that_takes_the_whole_wall_time_uses_up_a_try(site, keys):
    with site.running("true", verify=[HOLD], **keys) as cluster:
        site.await_starts(1)

        use_up(site, "m0")

        with pytest.raises(JobsFailed, match="`verify` was still running; raise that limit"):
            cluster.wait_finished(DEADLINE_S)
    assert [*site.batch.machines] == ["m0"]


def test_an_upload_that_takes_the_whole_wall_time_uses_up_a_try(site, monkeypatch):
    # given an upload that takes all of the machine's usable time
    async def upload(*_arguments):
        site.batch.change("m0", time_left=0.0, wall_time=4.0)
        await asyncio.sleep(2.0)

    monkeypatch.setattr(RemoteNode, "_upload_files", upload)

    with site.running("true", verify=[HOLD]) as cluster, pytest.raises(JobsFailed, match="upload"):
        cluster.wait_finished(DEADLINE_S)
    assert [*site.batch.machines] == ["m0"]


@pytest.mark.parametrize("step", ["build", "verify"])
def test_a_step_that_began_late_in_the_wall_time_uses_up_no_try(site, held, step):
    keys = held if step == "build" else {"verify": [HOLD]}
    with site.running("echo done >state", **keys) as cluster:
        site.await_starts(1)

        site.batch.change("m0", time_left=0.0, wall_time=HOUR)
        until(lambda: "m1" in site.batch.machines, "the node moves")
        (site.folder / "go").touch()

        cluster.wait_finished(DEADLINE_S)
    assert site.output() == "done\n"


def test_a_step_that_begins_late_on_the_next_machine_too_uses_up_a_try(site):
    with site.running("true", setup="true", verify=[HOLD]) as cluster:
        for number in range(2):
            site.await_starts(number + 1)
            site.batch.change(f"m{number}", time_left=0.0, wall_time=HOUR)

        with pytest.raises(JobsFailed, match="`verify` was still running"):
            cluster.wait_finished(DEADLINE_S)
    assert [*site.batch.machines] == ["m0", "m1"]


def test_a_build_that_is_preempted_with_a_grace_period_uses_up_no_try(site, held):
    with site.running("echo done >state", **held) as cluster:
        site.await_starts(1)

        use_up(site, "m0", was_taken=True)
        until(lambda: "m1" in site.batch.machines, "the node moves")
        (site.folder / "go").touch()

        cluster.wait_finished(DEADLINE_S)
    assert site.output() == "done\n"


@pytest.mark.slow
def test_install_uses_up_no_try_on_the_machine_that_has_finished_its_dependencies(site):
    # given a package whose own build needs the environment, and then never ends
    project = site.folder / "project"
    write_requirements(project)
    (project / "pyproject.toml").write_text(PROJECT)
    (project / "backend.py").write_text(BACKEND)
    keys = {"requirements": project / "requirements.txt", "copy": project, "install": "."}
    keys["env"] = {"CLUSTER_RECONCILER_PYTHON": PYTHON, "PATH": PATH}

    with site.running("true", **keys) as cluster:
        # when two machines reach their wall time, of which the first has built the environment
        for number in range(2):
            site.await_starts(number + 1)
            use_up(site, f"m{number}")

        with pytest.raises(JobsFailed, match="was still being built"):
            cluster.wait_finished(DEADLINE_S)
    assert [*site.batch.machines] == ["m0", "m1"]
