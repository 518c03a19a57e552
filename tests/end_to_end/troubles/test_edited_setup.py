"""`setup` runs again after an edit of a file that it names, and of no other, on every kind."""

import pytest

from cluster_reconciler import Cluster, ClusterShape, Group, ProcessProvider
from tests.kits.troubles.clouds import Ec2, Vast
from tests.kits.troubles.kubernetes import Kubernetes
from tests.kits.troubles.local import Docker, Process
from tests.kits.troubles.plug_in import PlugIn
from tests.kits.troubles.slurm import Slurm, SlurmWithSharedDisk
from tests.kits.troubles.ssh import Ssh
from tests.kits.variants import proofs
from tests.kits.waiting import until

SERVICE = {"restart": "always", "restart_on": "same-machine"}
REPEATED = "so `setup` must run again for prep.sh"


def edit_the_script_and_then_the_setup(site, **group):
    stage, code = site.stage, site.project / "code"

    def write(name, version):
        text = {
            "prep.sh": f"echo {version} >> product; echo setup {version} >> {stage.inside}/runs",
            "train.sh": f"echo train {version} on $(cat product) >> {stage.inside}/runs; sleep 600",
        }
        (code / name).write_text(text[name])

    def until_run(line):
        site.until(lambda: line in stage.runs(), line)

    # given a node that runs with the product of its setup
    write("prep.sh", 1)
    write("train.sh", 1)
    site.up(command="sh train.sh", setup="sh prep.sh", **group)
    site.callback(site.run, "down")
    until_run("train 1 on 1")

    # when another file is edited, then the setup is not repeated
    write("train.sh", 2)
    assert REPEATED not in site.run("apply", "--yes", "--no-wait")
    until_run("train 2 on 1")

    # when the setup's script is edited, then the same machine runs it again
    write("prep.sh", 2)
    assert REPEATED in site.run("apply", "--yes", "--no-wait")
    until_run("train 2 on 1 2")
    assert stage.runs() == ["setup 1", "train 1 on 1", "train 2 on 1", "setup 2", "train 2 on 1 2"]


@pytest.mark.process
@pytest.mark.parametrize("group", [{}, *proofs(SERVICE, {"reuse": True})], ids=str)
def test_with_local_processes(group, tmp_path):
    with Process(tmp_path) as site:
        edit_the_script_and_then_the_setup(site, **group)


@pytest.mark.server
@pytest.mark.parametrize("group", proofs({}, {"reuse": True}), ids=str)
@pytest.mark.parametrize("kind", [Docker, Ssh, Vast, Ec2, PlugIn])
def test_on_other_machines(kind, group, tmp_path):
    with kind(tmp_path) as site:
        edit_the_script_and_then_the_setup(site, **group)


@pytest.mark.server
@pytest.mark.parametrize("kind", [SlurmWithSharedDisk, *proofs(Slurm)])
def test_on_slurm(kind, tmp_path, slurm):
    with kind(tmp_path, slurm) as site:
        edit_the_script_and_then_the_setup(site)


@pytest.mark.server
@pytest.mark.proof
def test_on_kubernetes(tmp_path, kubernetes):
    with Kubernetes(tmp_path, kubernetes) as site:
        edit_the_script_and_then_the_setup(site)


@pytest.mark.process
@pytest.mark.usefixtures("user")
def test_update_code_repeats_the_setup_of_a_cluster_in_python(tmp_path):
    code, seen = tmp_path / "code", tmp_path / "seen"
    code.mkdir()
    seen.touch()
    (code / "prep.sh").write_text("echo 1 >> product")
    command = f"cat product > {seen}; sleep 600"
    group = Group("t", command=command, setup="sh prep.sh", copy=str(code), restart="never")
    with Cluster.start(ClusterShape(groups=[group]), providers=[ProcessProvider()]) as cluster:
        until(lambda: seen.read_text().split() == ["1"], "the job runs")

        (code / "prep.sh").write_text("echo 2 >> product")
        cluster.update_code()

        until(lambda: seen.read_text().split() == ["1", "2"], "the job sees the second setup")
