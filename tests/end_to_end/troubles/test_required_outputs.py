"""Without any key for it, a job must write the plain paths in `outputs`, on each kind of machine."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.kits.troubles.clouds import Ec2, Vast
from tests.kits.troubles.kubernetes import Kubernetes
from tests.kits.troubles.local import Docker, Process
from tests.kits.troubles.plug_in import PlugIn
from tests.kits.troubles.slurm import Slurm, SlurmWithSharedDisk
from tests.kits.troubles.ssh import Ssh
from tests.kits.troubles.table import as_parameters
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.process
ADVICE = "if the path is optional, write it as a glob, or set `require_outputs = false`"
CALLS = """
import pathlib
from cluster_reconciler import ClusterExecutor

with ClusterExecutor(outputs=["model.pt"]) as pool:
    print(pool.submit(lambda: pathlib.Path("model.pt").write_text("four")).result())
    print(pool.submit(lambda: 1).exception())
"""


def exit_code_of(site, **group):
    site.up(**group)
    site.until(site.has_ended, "`up` ends", takes_s=30)
    return site.process.returncode


def an_old_model_is_no_result(site):
    assert exit_code_of(site, setup="echo old >model", command="true") == 5
    assert site.shows("without writing to model") and ADVICE in site.said()


def a_retry_skips_finished_work(site):
    command = "test -e model || ! cp data model"

    assert exit_code_of(site, command=command, restart_on="new-machine") == 0
    assert site.has_result() and site.failures() == 1


def rows(*in_full_ci):
    every = an_old_model_is_no_result, a_retry_skips_finished_work
    return as_parameters({row.__name__: row for row in every}, in_full_ci)


@pytest.mark.parametrize("row", rows("an_old_model_is_no_result"))
def test_on_local_nodes(row, tmp_path):
    with Process(tmp_path) as site:
        row(site)


@pytest.mark.server
@pytest.mark.parametrize("row", rows())
@pytest.mark.parametrize("kind", [Ssh, Docker, Vast, Ec2, PlugIn])
def test_on_hosts_and_rented_machines(kind, row, tmp_path):
    with kind(tmp_path) as site:
        row(site)


@pytest.mark.server
@pytest.mark.parametrize("row", rows())
@pytest.mark.parametrize("kind", [Slurm, SlurmWithSharedDisk])
def test_on_slurm(kind, row, tmp_path, slurm):
    with kind(tmp_path, slurm) as site:
        row(site)


@pytest.mark.server
@pytest.mark.parametrize("row", rows())
def test_on_kubernetes(row, tmp_path, kubernetes):
    with Kubernetes(tmp_path, kubernetes) as site:
        row(site)


@pytest.mark.parametrize(
    "kind", [Process, pytest.param(Ssh, marks=[pytest.mark.server, pytest.mark.proof])]
)
@pytest.mark.parametrize(("writer", "code"), [(1, 0), *proofs((0, 0)), (2, 5)])
def test_any_member_of_a_gang_may_write_the_model(kind, writer, code, tmp_path):
    with kind(tmp_path) as site:
        site.provider |= {"slots": 2} if kind is Ssh else {}
        site.group |= {"count": 2, "together": True, "setup": "echo old >model"}
        command = f'if [ "$RANK" = {writer} ]; then cp data model; fi'

        assert exit_code_of(site, command=command) == code
        assert (ADVICE in site.said()) == bool(code)
        assert not site.shows("kept in .*job-1")


def test_run_fails_without_its_output_unless_that_is_a_glob(user):
    assert ADVICE in user("run --outputs model.pt -- true", code=5)

    user("run --outputs model.pt* -- true")


def test_checkpoints_are_optional_and_a_summary_fills_its_folder(user):
    keys = "outputs = ['out']\nsummary = 'out/s.json'\ncheckpoints = ['ckpt']"
    Path("cluster.toml").write_text(
        f"[groups.g]\ncommand = 'mkdir out; echo {{}} >out/s.json'\n{keys}"
    )

    assert "1 of 1 job succeeded" in user("up")


def test_a_call_must_write_its_outputs(user):
    Path("calls.py").write_text(CALLS)

    words = [sys.executable, "calls.py"]
    ended = subprocess.run(words, capture_output=True, text=True, timeout=DEADLINE_S, check=True)

    value, error = ended.stdout.splitlines()
    assert value == "4" and "without making model.pt" in error and ADVICE in error
