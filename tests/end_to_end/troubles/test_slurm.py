"""The table of troubles on a real Slurm cluster."""

import pytest

from tests.kits.troubles.absence import nights
from tests.kits.troubles.slurm import Slurm, SlurmWithSharedDisk
from tests.kits.troubles.table import cells, expect, start_and_hold
from tests.kits.waiting import until

pytestmark = pytest.mark.server

SLURM = {"hosts": 2}
IN_FULL_CI = ("a_bad_host_is_left_for_a_healthy_one_without_using_a_try",)


@pytest.mark.parametrize("trouble", cells(Slurm, *IN_FULL_CI))
def test_on_slurm(trouble, tmp_path, slurm):
    with Slurm(tmp_path, slurm) as site:
        trouble(site)


@pytest.mark.parametrize("trouble", cells(SlurmWithSharedDisk))
def test_on_slurm_with_a_shared_disk(trouble, tmp_path, slurm):
    with SlurmWithSharedDisk(tmp_path, slurm) as site:
        trouble(site)


def test_a_suspected_host_is_used_again_if_the_only_other_one_is_drained(tmp_path, slurm):
    other = f"nodename={slurm.hosts[1]}"
    with SlurmWithSharedDisk(tmp_path, slurm) as site:
        slurm.admin("scontrol", "update", other, "state=drain", "reason=repair")
        site.callback(slurm.admin, "scontrol", "update", other, "state=resume")

        with site.break_machines_for_a_while():
            site.up(retries=0)
            site.until_failures(2)

        expect(site, succeeds=True, runs=[1], machines=range(3, 8))


def test_an_unreadable_output_on_the_shared_disk_does_not_repeat_the_job(tmp_path, slurm):
    with SlurmWithSharedDisk(tmp_path, slurm) as site:
        group = {"retries": 2, "command": f"{site.stage.command} && chmod 000 model"}
        start_and_hold(site, "command", **group)
        site.process.kill()
        site.process.wait()
        site.stage.release("command")
        until(lambda: not slurm.admin("squeue", "--noheader").strip(), "the Slurm job ends")

        site.up(**group)

        expect(site, succeeds=False, runs=[1], machines={1}, cause="is kept on")


@pytest.mark.parametrize("night", nights("finished-sleep"))
def test_a_night_on_slurm(night, tmp_path, slurm):
    with Slurm(tmp_path, slurm) as site:
        night(site.for_a_night())


@pytest.mark.parametrize("night", nights("running-kill"))
def test_a_night_on_slurm_with_a_shared_disk(night, tmp_path, slurm):
    with SlurmWithSharedDisk(tmp_path, slurm) as site:
        night(site.for_a_night())
