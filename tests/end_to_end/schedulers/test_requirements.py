"""`requirements` on a real Slurm."""

import json
import shutil

import pytest

from cluster_reconciler.actors.interfaces.cli.exit_codes import INVALID, JOBS_FAILED
from tests.kits.schedulers.alice import Alice
from tests.kits.schedulers.box import HOME, INSIDE
from tests.kits.waiting import until
from tests.kits.wheels import UV, wheel, write_requirements

pytestmark = pytest.mark.server

SLURM = {"hosts": 1}
HELD_UV = '#!/bin/sh\nuntil [ -e ~/bin/go ]; do sleep 0.1; done\nexec ~/bin/real-uv "$@"\n'
SWEEP = """
[groups.w]
provider = "cluster"
count = 2
command = "(tiny; echo $VIRTUAL_ENV) >seen"
restart = "never"
outputs = ["seen"]
"""
ON_LOGIN = "build_on_login = true\n"
PASSES = 'reconciler = "job"\n'
SECRET = "a-secret-of-alice"
NEEDS = f"""
requirements = "requirements.txt"
env.UV_DEFAULT_INDEX = "http://alice:{SECRET}@127.0.0.1:8099"
env.UV_HTTP_RETRIES = "0"
"""
FIRST = "[groups.first]\nprovider = 'cluster'\ncommand = 'true'\nrestart = 'never'\n"
STEPS = f"{SWEEP}{NEEDS}after = ['first']\n{FIRST}"


@pytest.fixture(scope="module")
def cluster(running_slurm):
    """The index listens on the login node's loopback, which the compute node cannot reach."""
    for version in "1.0", "2.0":
        wheel(running_slurm.folder / "index/tiny", "tiny", version)
    running_slurm.start("index", f"python3 -m http.server -b 127.0.0.1 -d {INSIDE}/index 8099")
    running_slurm.until(lambda: ":8099 " in running_slurm.run("ss", "-ltn"))
    return running_slurm


@pytest.fixture
def alice(cluster):
    """Her uv waits for `release`."""
    with Alice(cluster) as made:
        (made.folder / "requirements.txt").write_text("tiny==1.0\n")
        shutil.copy(UV, made.own_programs / "real-uv")
        (made.own_programs / "uv").write_text(HELD_UV)
        (made.own_programs / "uv").chmod(0o755)
        yield made
        print(made.log.read_text())
        made("down", code=None)
    cluster.clear()


def release(alice):
    (alice.own_programs / "go").touch()


def status_with(alice, words):
    def status():
        return " ".join(alice("status", code=None).split())

    return until(lambda: words in (text := status()) and text, status)


def failure_of_up(alice, code):
    assert alice.up().outer.wait() == code
    return " ".join(alice.log.read_text().split())


def on_login_node(alice):
    return alice.cluster.run("ps", "axww", "-o", "args")


def assert_built_on(host, folder, version="1.0"):
    first, second = (file.read_text() for file in folder.glob("outputs/w-*/seen"))
    assert first == second and first.startswith(f"tiny {version}\n")
    assert "/environments/" in first and f".{host}." in first


def test_slurm_jobs_share_one_environment_on_the_shared_disk(alice):
    write_requirements(alice.folder)
    alice.write(SWEEP, "requirements = 'requirements.txt'")
    assert "/bin/uv" in alice("doctor", code=None)

    alice("up -d --no-wait")
    status_with(alice, "so far: building the Python")
    release(alice)
    alice("wait")

    assert_built_on("n1", alice.folder)


def test_compute_nodes_without_an_index_name_the_key(alice):
    release(alice)
    alice.write(SWEEP.replace("count = 2", "") + NEEDS)

    assert "build_on_login" in failure_of_up(alice, JOBS_FAILED)


def test_the_user_may_leave_once_the_login_node_has_built_for_a_later_step(alice):
    # given a build that has not ended
    alice.write(STEPS, ON_LOGIN + PASSES)
    alice("up -d --no-wait")
    status = status_with(alice, "so far: building the Python")
    assert "too early to leave" in status and "the login node's build for w" in status
    assert all("reconciler" in name for name in alice.cluster.jobs().values())
    assert SECRET not in on_login_node(alice)

    # when it ends, and nobody looks at the run
    release(alice)
    until(lambda: not alice.machines())

    assert_built_on("box", alice.folder)


def test_a_failed_build_ends_up_without_a_job(alice):
    release(alice)
    (alice.folder / "requirements.txt").write_text("absent\n")
    alice.write(SWEEP + NEEDS, ON_LOGIN)
    jobs = alice.cluster.jobs("all")

    said = failure_of_up(alice, INVALID)

    assert "the login node's build for w failed" in said and "absent was not found" in said
    assert said.count("absent was not found") == 2  # As an event, and as the cause of the end.
    assert SECRET not in said and alice.cluster.jobs("all").keys() <= jobs.keys()
    assert (alice.cluster.folder / "index.log").read_text().count("GET /absent/") == 1
    log = alice.run("cat", said.partition("(see ")[2].partition(")")[0])
    assert "building the Python" in log and "absent was not found" in log and SECRET not in log


@pytest.mark.parametrize("end", ["kill", pytest.param("interrupt", marks=pytest.mark.proof)])
def test_a_build_ends_with_its_reconciler_and_the_next_one_serves_reused_machines(alice, end):
    alice.write(f"{SWEEP}{NEEDS}reuse = true\nparallel = 1", ON_LOGIN)
    up = alice.up()
    until(lambda: "bin/uv" in on_login_node(alice))

    getattr(up, end)()
    until(lambda: "bin/uv" not in on_login_node(alice))
    until(lambda: "cluster-reconciler-build" not in alice.run("ls", "/tmp"))
    release(alice)
    alice("up")

    assert_built_on("box", alice.folder)


def test_the_login_node_builds_over_ssh(alice, user):
    release(alice)
    shutil.copy(alice.folder / "requirements.txt", user.folder)
    login = f"login = 'login'\nssh_config = '{alice.cluster.ssh_config()}'\nstate_dir = '~/far'"
    alice.write(f"{SWEEP}{NEEDS}env.PATH = '{HOME}/bin:/usr/bin'\nshell = 'bash'", ON_LOGIN + login)
    shutil.copy(alice.folder / "cluster.toml", user.folder)

    user("up")

    assert_built_on("box", user.folder)


@pytest.mark.proof
def test_a_build_outlasts_a_call_of_the_provider_but_not_setup_time(alice):
    alice.write(f"retry.operation_timeout = '4s'{SWEEP}{NEEDS}setup_time = '14s'", ON_LOGIN)

    said = failure_of_up(alice, INVALID)

    assert "raise setup_time" in said and said.count("so far: building") == 1
    assert "bin/uv" not in on_login_node(alice)


@pytest.mark.proof
def test_an_edit_for_a_later_step_keeps_the_pass_on_the_login_node_until_it_is_built(alice):
    # given a first step that runs
    release(alice)
    held = STEPS.replace("'true'", "'until [ -e ~/done ]; do sleep 0.2; done'")
    alice.write(held, ON_LOGIN + PASSES)
    alice("up -d")

    # when an edit fails, and is mended
    (alice.folder / "requirements.txt").write_text("tiny==3.0\n")
    alice("apply --yes")
    status_with(alice, "too early to leave: the login node's build for w failed")
    (alice.folder / "requirements.txt").write_text("tiny==2.0\n")
    alice("apply --yes")
    until(lambda: json.loads(alice("status --json"))["run"].get("pid") is None)
    (alice.cluster.home / "done").touch()
    until(lambda: not alice.machines())

    assert_built_on("box", alice.folder, "2.0")


def test_a_queued_job_keeps_the_environment_that_the_login_node_has_built(alice):
    # given a job that waits in the queue, and whose reconciler is dead
    release(alice)
    alice.write(SWEEP.replace("count = 2", "sbatch = '--begin=now+600'") + NEEDS, ON_LOGIN)
    up = alice.up()
    until(alice.machines)
    up.kill()

    def cleanup():
        said = alice("gc --disk --yes --json")
        [item] = (item for item in json.loads(said)["items"] if item["kind"] == "environment")
        return "removed" if item["removed"] else item["reason"]

    assert cleanup() == "in_use"
    alice("down")
    assert cleanup() == "removed"


@pytest.mark.parametrize("provider", ["", pytest.param(PASSES, marks=pytest.mark.proof)])
def test_a_build_that_outlasts_the_wall_time_fails_the_job_and_names_both_keys(alice, provider):
    # given a build that never ends, and jobs that stop after half a minute
    write_requirements(alice.folder)
    job = SWEEP.replace("count = 2", "retries = 0").replace("never", "on-failure")
    alice.write(f"{job}requirements = 'requirements.txt'\ntime = '1m'\nstop_time = '25s'", provider)
    before = alice.cluster.jobs("all")

    alice("up -d --no-wait")
    alice("wait", code=JOBS_FAILED)

    status = status_with(alice, "was still being built; raise `time`, or set `build_on_login")
    assert "you can leave" not in status
    new = [name for job, name in alice.cluster.jobs("all").items() if job not in before]
    assert sum(name.startswith("cr-w-") for name in new) == 1
