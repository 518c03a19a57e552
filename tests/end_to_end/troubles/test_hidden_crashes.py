"""On every kind of machine, a crash before `| tee` or on an earlier line fails the job."""

import pytest

from tests.kits.troubles.clouds import Ec2, Vast
from tests.kits.troubles.kubernetes import Kubernetes
from tests.kits.troubles.local import Docker, Process
from tests.kits.troubles.plug_in import PlugIn
from tests.kits.troubles.slurm import Slurm, SlurmWithSharedDisk
from tests.kits.troubles.ssh import Ssh

CRASH = "sh -c 'echo ValueError: no data >&2; exit 7'"
SERVERS = {Slurm: ["slurm"], SlurmWithSharedDisk: ["slurm"], Kubernetes: ["kubernetes"]}
OTHERS = Docker, Ssh, Slurm, SlurmWithSharedDisk, Kubernetes, Vast, Ec2, PlugIn


@pytest.fixture(
    params=[
        pytest.param(Process, marks=pytest.mark.process),
        *(pytest.param(kind, marks=[pytest.mark.server, pytest.mark.proof]) for kind in OTHERS),
    ]
)
def site(request, tmp_path):
    servers = map(request.getfixturevalue, SERVERS.get(request.param, ()))
    with request.param(tmp_path, *servers) as opened:
        yield opened


@pytest.mark.parametrize(
    ("keys", "line"),
    [
        ({"command": f"cp data model\n{CRASH} | tee log"}, f"{CRASH} | tee log"),
        ({"setup": f"true\n{CRASH}\ntrue", "command": "cp data model"}, CRASH),
    ],
    ids=["pipe", "setup"],
)
def test_a_crash_that_is_not_the_last_program_fails_the_job(site, keys, line):
    site.up(restart="never", **keys)
    site.until(site.has_ended, "`up` ends")

    assert site.process.returncode != 0
    assert f"code 7: ValueError: no data; line 2 failed: `{line}`" in site.said()
    assert "harmless, begin the script with `set +e +o pipefail;`" in site.said()
