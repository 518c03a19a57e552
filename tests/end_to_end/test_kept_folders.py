"""What stays of a working folder whose job has written files that `outputs` does not list."""

import io
import re
import subprocess
import sys
import tarfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from cluster_reconciler.executors.node import call
from cluster_reconciler.executors.node.written import OUTPUTS_OF_LAUNCHER
from tests.kits.exec_kit import provider_table
from tests.kits.file_trees import write
from tests.kits.schedulers.alice import alice_on
from tests.kits.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.process, pytest.mark.server, pytest.mark.timeout(400)]
LAUNCHER = Path(__file__).parents[2] / "actors/hydra_plugins/cluster_reconciler_launcher.py"
CALLS = """
import pathlib, sys
from cluster_reconciler import ClusterExecutor

def train(*names):
    pathlib.Path("hydra-job").mkdir()
    for name in names:
        pathlib.Path(name).write_text("weights")

keys = dict(provider=sys.argv[1], accept_price=True, time_limit="10m", parallel=1)
with ClusterExecutor(outputs=sys.argv[2:], **keys) as pool:
    pool.submit(train, "hydra-job/log", "model.pt").result()
    pool.submit(train, "hydra-job/log").result()
"""


def test_the_launchers_outputs_are_those_that_the_executor_and_the_launcher_add():
    [folder] = re.findall('^FOLDER = "(.*)"', LAUNCHER.read_text(), re.MULTILINE)

    assert (call.OUTCOME, call.SUMMARY, folder) == OUTPUTS_OF_LAUNCHER


@pytest.mark.parametrize(
    ("kind", "outputs", "count"),
    [
        ("process", ["hydra-job"], 1),
        ("process", ["hydra-job", "*.ckpt"], 1),
        ("process", ["hydra-job", "hydra-job/log"], 0),
        ("process", [], 0),
        ("ssh", ["hydra-job"], 1),
        ("vast", ["hydra-job"], 1),
    ],
)
def test_a_hydra_job_that_writes_none_of_the_users_outputs_keeps_its_files(
    user, tmp_path, request, kind, outputs, count
):
    Path("calls.py").write_text(CALLS)
    with ExitStack() as stack:
        if kind == "vast":
            request.getfixturevalue("vast")
        else:
            table = provider_table(kind, tmp_path, stack)
            Path("cluster.toml").write_text(table or "[providers.process]")

        words = [sys.executable, "calls.py", kind, *outputs]
        ended = subprocess.run(
            words, capture_output=True, text=True, timeout=DEADLINE_S, check=True
        )

        places = re.findall(r"(/\S+/(?:kept|unfetched)/[\w.-]+\w)", ended.stderr)
        assert len(set(places)) == count, ended.stderr
        assert not count or Path(places[0], "model.pt").read_text() == "weights"


@pytest.mark.parametrize("outputs", [[], ["hydra-job"]], ids=["no outputs", "as a Hydra job"])
def test_a_kept_container_loses_only_the_inputs_that_the_job_has_left_alone(
    user, tmp_path, outputs
):
    names = "same", "deep/same", "edited", "swapped", "moved", "linked"
    write(Path(), {f"data/{name}": name[:4] for name in names})
    command = (
        "echo more >> data/edited && touch -r data/swapped date && echo abc > data/swapped && "
        "touch -r date data/swapped && mv data/moved moved && ln data/linked link && rm date"
    )
    with ExitStack() as stack:
        group = "[groups.job]\nprovider = 'docker'\nrestart = 'never'\ninputs.data = 'data'\n"
        group += f"command = '{command} && touch hydra-job'\noutputs = {outputs}"
        Path("cluster.toml").write_text(f"{provider_table('docker', tmp_path, stack)}\n{group}")

        said = user("up")

        assert "container is kept" in said, said
        get, remove = (text.split() for text in re.findall("`(docker -H [^`]*)`", said)[:2])
        packed = subprocess.check_output([*get[:-1], "-"])
        subprocess.run(remove, check=True)
    with tarfile.open(fileobj=io.BytesIO(packed)) as tar:
        left = sorted(name.partition("/")[2] for name in tar.getnames()[1:])
    inside = ["data/edited", "data/linked", "data/swapped"]
    assert left == ["data", *inside, "hydra-job", "link", "moved"]
    assert re.search("the job wrote [^;]*moved", said)


def test_a_shared_disk_keeps_the_files_of_a_hydra_job_without_its_inputs(tmp_path):
    with alice_on("slurm", tmp_path) as alice:
        alice.write("")
        text = CALLS.replace("**keys)", "inputs={'data': 'data'}, python=sys.executable, **keys)")
        write(alice.folder, {"calls.py": text, "data/set": "x"})

        alice.run(sys.executable, "calls.py", "cluster", "hydra-job")
        until(lambda: not alice.machines())

        [kept] = alice.cluster.home.glob("**/kept/[!.]*")
        assert {path.name for path in kept.iterdir()} == {*OUTPUTS_OF_LAUNCHER, "model.pt"}
