"""A plain service's new machine gets the applied code, on rented machines and on Slurm."""

import pytest

from tests.kits.troubles.clouds import Vast
from tests.kits.troubles.slurm import SlurmWithSharedDisk

pytestmark = pytest.mark.server


def crash_after_an_edit(site):
    runs, script = f"{site.stage.inside}/runs", site.project / "code/serve.sh"

    def write(version):
        script.write_text(
            f"echo {version} >> {runs}; until rm {runs}.crash 2>/dev/null; do sleep 0.1; done"
        )

    # given a service, and an edit that nobody has applied
    write("one")
    del site.group["outputs"]
    site.up(command="sh serve.sh", restart_on="new-machine")
    site.callback(site.run, "down")
    site.until(site.stage.runs, "the first start")
    write("two")

    # when it crashes, then its next machine gets the applied code
    (site.stage.folder / "runs.crash").touch()
    site.until(lambda: len(site.stage.runs()) == 2, "the second start")
    assert (site.stage.runs(), site.machines()) == (["one", "one"], 2)

    site.run("apply", "--yes", "--no-wait")
    site.until(lambda: site.stage.runs()[-1] == "two", "the edit")


def test_on_a_rented_machine(tmp_path):
    with Vast(tmp_path) as site:
        crash_after_an_edit(site)


def test_on_slurm(tmp_path, slurm):
    with SlurmWithSharedDisk(tmp_path, slurm) as site:
        crash_after_an_edit(site)
