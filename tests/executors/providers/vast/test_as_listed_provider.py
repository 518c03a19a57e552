"""The fake Vast.ai as the second entry of a job's list of providers."""

import subprocess
import sys
import time

import pytest

from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.server

WAIT_S = 4
LIST = (
    f"[{{ name = 'process', parallel = 1 }}, {{ name = 'vast', wait = '{WAIT_S}s', parallel = 1 }}]"
)


def test_a_paid_second_entry_rents_nothing_without_consent_or_before_its_wait(tmp_path):
    with project_at_vast(tmp_path, speed=20) as project:
        # given two tasks, and one free place
        job = "count = 2\nrestart = 'never'\ncommand = 'exec sleep 1000'"
        machine = "image = 'pytorch/pytorch'\ngpu = 'RTX 4090:1'\nmax_price = 0.60"
        project.write(job, "budget = { total = 5 }", machine)
        file = project.folder / "cluster.toml"
        file.write_text(file.read_text().replace("provider = 'vast'", f"provider = {LIST}"))

        # when a program starts it without accepting the price
        refused = subprocess.run(
            [sys.executable, "-c", "import cluster_reconciler as c; c.up('cluster.toml')"],
            cwd=project.folder, env=project.env, capture_output=True, text=True,
            timeout=DEADLINE_S, check=False,
        )  # fmt: skip

        # then it gets the quote, and no machine
        assert "worker on vast: up to 1 new machine" in refused.stderr
        assert f"has waited {WAIT_S}s, for at most $0.60 per hour" in refused.stderr
        assert (refused.returncode, len(project.fake.rentals)) == (1, 0)

        # when the user agrees, then a machine is rented only after the wait
        began = time.monotonic()
        project.start("up", "--yes")
        try:
            project.until(lambda: project.fake.rentals, "a machine is rented", takes_s=WAIT_S)
            assert time.monotonic() - began >= WAIT_S
        finally:
            project.run("down")
        assert not project.fake.existing()
