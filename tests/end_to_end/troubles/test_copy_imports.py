"""A remote node that can see the original folder imports its copy."""

from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.kits.troubles.slurm import SlurmWithSharedDisk
from tests.kits.troubles.ssh import Ssh
from tests.kits.variants import proofs


@pytest.mark.parametrize("kind", proofs(Ssh, SlurmWithSharedDisk))
def test_an_edit_of_the_original_does_not_reach_the_job(kind, tmp_path, request):
    servers = [] if kind is Ssh else [request.getfixturevalue("slurm")]
    with kind(tmp_path, *servers) as site:
        # Slurm's hosts have a /tmp of their own, and another user.
        site.project = Path(site.enter_context(TemporaryDirectory(dir="/var/tmp")))
        site.project.chmod(0o755)
        module = site.project / "code/src/lab.py"
        module.parent.mkdir(parents=True)
        module.write_text("print('copied')")
        module.chmod(0o666)
        site.group["env.PYTHONPATH"] = str(module.parent)

        site.up(command=f"echo 'print(1)' >{module}; python3 -c 'import lab' >model", retries=0)
        site.until(site.has_ended, "the job ends")

        assert (site.project / "outputs/job-0/model").read_text() == "copied\n"
