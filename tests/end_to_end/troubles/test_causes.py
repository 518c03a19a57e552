"""On every kind, a failed job shows its exit code and its exception, with secrets masked."""

import pytest

from tests.kits.troubles.clouds import Ec2, Vast
from tests.kits.troubles.kubernetes import Kubernetes
from tests.kits.troubles.local import Docker, Process
from tests.kits.troubles.plug_in import PlugIn
from tests.kits.troubles.slurm import Slurm
from tests.kits.troubles.ssh import Ssh
from tests.kits.variants import proofs

SCRIPT = """echo training
printf 'Traceback (most recent call last):\\n  File "t.py", line 1\\nKeyError: %s\\n' $API_TOKEN >&2
for n in $(seq 30); do echo "wandb: error $n"; echo "tracker: file $n"; done >&2
exit 3
"""
CAUSE = "exited with code 3: KeyError: ***"


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(Process, marks=pytest.mark.process),
        pytest.param(Docker, marks=pytest.mark.server),
        *proofs(Ssh, Slurm, Kubernetes, Vast, Ec2, PlugIn),
    ],
)
def test_the_cause_is_the_exception_above_a_trackers_lines(kind, tmp_path, request):
    servers = {Slurm: ["slurm"], Kubernetes: ["kubernetes"]}.get(kind, [])
    with kind(tmp_path, *map(request.getfixturevalue, servers)) as site:
        (site.project / "code/train.sh").write_text(SCRIPT)
        site.variables["API_TOKEN"] = "hunter2-hunter2"
        site.group["env.API_TOKEN"] = "env:API_TOKEN"

        site.up(command="sh train.sh", summary="model", retries=0)
        site.until(site.has_ended, "the job fails")

        for shown in (
            site.said(),
            *map(site.run, ["status", "results"]),
            site.run("results", "--all"),
        ):
            assert CAUSE in shown
            assert "is missing" not in shown
            assert "hunter2" not in shown
