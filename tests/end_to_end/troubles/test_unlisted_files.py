"""A job's files that `outputs` does not list outlast the job, on each kind of machine."""

import re
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from cluster_reconciler.executors.node import expiring
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from tests.kits.schedulers.box import HOME
from tests.kits.troubles.clouds import Ec2, Vast
from tests.kits.troubles.kubernetes import Kubernetes
from tests.kits.troubles.local import Process
from tests.kits.troubles.plug_in import PlugIn
from tests.kits.troubles.slurm import SlurmWithSharedDisk
from tests.kits.troubles.ssh import Ssh
from tests.kits.troubles.table import as_parameters
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.process
CACHES = "mkdir __pycache__ .cache && touch __pycache__/a.pyc .cache/b"
CALLS = """
import pathlib
from cluster_reconciler import ClusterExecutor

with ClusterExecutor() as pool:
    pool.submit(lambda: pathlib.Path("model.pt").write_text("weights")).result()
    pool.submit(lambda: 1).result()
"""


def expiring_files(site):
    """Return the text of each file in the store that `up` names, by node and path."""
    site.until(site.has_ended, "`up` ends", takes_s=30)
    [place] = re.findall(r"up to 7 days in [^/]*(/\S+/expiring)/", site.said())
    store = Path(place.replace(HOME, getattr(site, "alices_home", HOME)))
    assert stat.S_IMODE(store.stat().st_mode) == 0o700
    assert "were removed" not in site.said()
    files = (file for file in store.glob("*/**/*") if file.is_file())
    return {"/".join(file.relative_to(store).parts[1:]): file.read_text() for file in files}


def a_job_writes_beside_its_output(site):
    site.up(command=f"{CACHES} && cp data real && ln -s real model && echo w > model.data")

    assert expiring_files(site) == {"job-0/model.data": "w\n"}
    assert site.has_result() and site.process.returncode == 0


def a_job_fails(site):
    site.up(command="mkdir ckpt && echo w > ckpt/last && exit 3", retries=0)

    assert expiring_files(site) == {"job-0/ckpt/last": "w\n"}


def a_job_is_stopped(site, *words):
    site.up(command="echo w > last && echo saved && sleep 600")
    site.until(lambda: "saved" in site.run("logs"), "the job has saved")

    site.run(*words or ["down"])

    assert expiring_files(site) == {"job-0/last": "w\n"}


def a_job_is_cancelled(site):
    a_job_is_stopped(site, "cancel", "job-0")


def tasks_share_a_machine(site):
    command = "test ! -e extra && echo w > extra && test -e built && cp data model"
    site.up(command=command, setup="touch built", count=3, parallel=1, reuse=True)

    assert expiring_files(site) == {f"job-{number}/extra": "w\n" for number in range(3)}
    assert site.process.returncode == 0


def a_setup_is_repeated(site):
    prep = site.project / "code/prep.sh"
    prep.write_text("echo 1 > built; echo 1 > changed")
    first = "echo w > early; echo saved; sleep 600"
    command = f"if grep -q 1 built; then {first}; fi; echo w > changed; cp data model"
    site.up(command=command, setup="sh prep.sh")
    site.until(lambda: "saved" in site.run("logs"), "the job has saved")

    prep.write_text("echo 22 > built; echo 22 > changed")
    site.run("apply", "--yes", "--no-wait")

    assert expiring_files(site) == {"job-0/early": "w\n", "job-0/changed": "w\n"}


ROWS = a_job_writes_beside_its_output, a_job_fails, a_job_is_stopped, a_job_is_cancelled
ROWS += (a_setup_is_repeated,)


def rows(*in_full_ci, reuses=True):
    every = (*ROWS, tasks_share_a_machine) if reuses else ROWS
    return as_parameters({row.__name__: row for row in every}, in_full_ci)


@pytest.mark.parametrize(
    "row",
    rows("a_job_writes_beside_its_output", "a_job_fails", "a_setup_is_repeated", reuses=False),
)
def test_on_local_nodes(row, tmp_path):
    with Process(tmp_path) as site:
        row(site)


@pytest.mark.server
@pytest.mark.parametrize("row", rows("tasks_share_a_machine"))
@pytest.mark.parametrize("kind", [Ssh, Vast])
def test_on_hosts_and_rented_machines(kind, row, tmp_path):
    with kind(tmp_path) as site:
        row(site)


@pytest.mark.proof
@pytest.mark.server
@pytest.mark.parametrize("kind", [Ec2, PlugIn])
def test_on_other_clouds(kind, tmp_path):
    with kind(tmp_path) as site:
        a_job_fails(site)


@pytest.mark.server
@pytest.mark.parametrize("row", rows())
def test_on_a_shared_disk(row, tmp_path, slurm):
    with SlurmWithSharedDisk(tmp_path, slurm) as site:
        site.provider["state_dir"] = f"~/{tmp_path.name}"
        site.alices_home = str(slurm.home)
        row(site)


@pytest.mark.server
@pytest.mark.parametrize("row", rows())
def test_on_kubernetes(row, tmp_path, kubernetes):
    with Kubernetes(tmp_path, kubernetes) as site:
        row(site)


def test_the_model_that_a_call_saves_is_kept(user):
    Path("calls.py").write_text(CALLS)

    words = [sys.executable, "calls.py"]
    ended = subprocess.run(words, capture_output=True, text=True, timeout=DEADLINE_S, check=True)

    [model] = default_state_dir().glob("expiring/*/*/*")
    assert model.read_text() == "weights" and str(model.parent) in ended.stderr


def test_one_path_covers_the_files_of_all_jobs_of_a_group(user):
    job = "count = 3\ncommand = 'touch model last.ckpt'\noutputs = ['model']"
    Path("cluster.toml").write_text(f"[groups.trial]\n{job}")

    [pattern] = re.findall(r"more jobs left unlisted files; see /(\S+)", user("up"))

    found = Path("/").glob(f"{pattern}last.ckpt")
    assert sorted(file.parent.name for file in found) == ["trial-0", "trial-1", "trial-2"]


def test_a_service_keeps_nothing(user):
    Path("cluster.toml").write_text("[groups.web]\ncommand = 'touch made; echo begun; sleep 600'")
    user("up -d")
    until(lambda: "begun" in user("logs"))

    user("down")

    assert not (default_state_dir() / "expiring").exists()


def test_a_job_that_swaps_its_folder_for_a_link_takes_none_of_the_users_files(user):
    Path("code").mkdir()
    Path("mine").mkdir()
    swap = f'w=$(pwd -P); cd ..; rmdir "$w"; ln -s {Path("mine").resolve()} "$w"; touch "$w/notes"'
    Path("swap").write_text(f"{swap}; exit 1")

    subprocess.run([sys.executable, "-m", "cluster_reconciler", "run", "--copy", "code", "--",
                    "sh", Path("swap").resolve()], timeout=DEADLINE_S, check=False)  # fmt: skip

    assert Path("mine/notes").exists()


@pytest.mark.slow
def test_a_running_job_gets_the_space_of_files_beyond_the_limit(user):
    old = expiring.make_folder(str(default_state_dir() / "expiring"), "old", 11 * 10**9)

    user("run -d -- sleep 600")

    until(lambda: not Path(old).exists())
    user("down")


def test_gc_lists_the_store_and_removes_only_what_has_expired(user):
    store = default_state_dir() / "expiring"
    new = Path(expiring.make_folder(str(store), "new", 1))
    (store / "20200101-000000.000000-1/old").mkdir(parents=True)

    assert "expiring" in user("gc --disk --yes")
    assert [*store.glob("*/*")] == [new]
