"""What Slurm has recorded of a job counts for more than the files on the shared disk."""

import json
import sys

import pytest

from tests.kits.schedulers.alice import Alice, alice_on
from tests.kits.schedulers.box import HOME
from tests.kits.schedulers.queued_jobs import (
    HELD,
    results,
    run_to_the_end,
    runs,
    submit_and_leave,
    up_with,
    write,
)
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.server, pytest.mark.timeout(300)]
proof = pytest.mark.proof
SLURM = {"hosts": 2}

GREEDY = "dd if=/dev/zero of=/dev/null bs=300M count=1"
HIDES = 'allow = ["hidden-failure"]'
ONCE = 'restart = "never"\nmemory = "100m"'
NEXT_STEP = """[groups.report]
provider = "cluster"
after = ["job"]
restart = "never"
command = "echo report >>~/runs"
"""
NO_LAG = """
from cluster_reconciler.executors.providers.remote.batch import stored_starts
stored_starts.LAG_S = 0
"""


@pytest.fixture
def alice(running_slurm):
    with Alice(running_slurm) as made:
        yield made
    running_slurm.clear()


@pytest.fixture
def read_only_home(alice):
    def remount(mode):
        for host in alice.cluster.hosts:
            alice.cluster.on_host(host, "mount", "-o", f"remount,bind,{mode}", HOME)

    remount("ro")
    yield
    remount("rw")


@pytest.mark.parametrize("keys", ["", *proofs("count = 2\ntogether = true")])
def test_a_job_that_exits_0_after_a_workers_oom_kill_fails_before_the_next_step(alice, keys):
    write(alice, f'{ONCE}\n{keys}\ncommand = "{GREEDY} & wait"\n{NEXT_STEP}', top=HIDES)

    alice("up", code=5)

    assert any("ran out of memory" in (node["error"] or "") for node in alice.nodes())
    assert runs(alice) == []


@pytest.mark.parametrize("source", ["squeue", *proofs("sacct")])
def test_status_and_a_later_reconciler_agree_with_slurm_whatever_the_disk_says(tmp_path, source):
    is_forgotten = source == "sacct"
    options = {"settings": "MinJobAge=2", "accounting": True} if is_forgotten else {}
    with alice_on("slurm", tmp_path, **options) as alice:
        # given a success whose records are missing, and a kill that its keeper could not count
        command = f"echo $x >>~/runs; [ $x = good ] || {GREEDY}; true"
        write(alice, f'{HELD}\n{ONCE}\nmatrix.x = ["good", "greedy"]\ncommand = "{command}"')
        alice.cluster.admin("scontrol", "release", ",".join(submit_and_leave(alice, 2)))
        until(lambda: not alice.machines(), "the jobs have ended")
        until(lambda: not (is_forgotten and alice.cluster.jobs("all")), "squeue has forgotten them")
        good, greedy = sorted(alice.cluster.home.glob("**/machines/*/life.json"))
        good.unlink()
        good.with_name("stored-start.taken").unlink()
        record = json.loads(greedy.read_text())
        assert record["end"]["code"] == 137
        record["end"].update(code=0, reason="exited with code 0")
        greedy.write_text(json.dumps(record))

        # when
        before = alice.nodes()
        alice.run(*up_with(NO_LAG), f"--timeout={DEADLINE_S}", code=5)
        after = alice.nodes()

        # then
        assert [node["state"] for node in before] == ["finishing", "failed"]
        assert [node["result"] for node in after] == ["succeeded", "failed"]
        assert all("ran out of memory" in nodes[1]["error"] for nodes in (before, after))
        assert (sorted(runs(alice)), alice.left()) == (["good", "greedy"], [])


@proof
def test_an_oom_kill_still_counts_after_a_slurm_without_accounting_has_forgotten_the_job(tmp_path):
    with alice_on("slurm", tmp_path, settings="MinJobAge=2") as alice:
        write(alice, f'{HELD}\n{ONCE}\ncommand = "{GREEDY} & wait"', top=HIDES)
        alice.cluster.admin("scontrol", "release", *submit_and_leave(alice))

        until(lambda: not alice.cluster.jobs("all"), "Slurm has forgotten it")

        assert "ran out of memory" in results(alice, code=5)[0]["error"]


def test_status_without_a_reconciler_shows_which_jobs_run_wait_or_were_cancelled(alice):
    write(alice, f'{HELD}\n{ONCE}\ncount = 3\ncommand = "echo command >>~/runs; sleep 600"')
    submit_and_leave(alice, 3)
    names = alice.cluster.jobs()
    first, second, _ = sorted(names, key=names.get)

    alice.cluster.admin("scontrol", "release", first)
    alice.cluster.admin("scancel", second)
    until(lambda: runs(alice), "the first runs")

    status = json.loads(alice("status --json", code=1))
    running, cancelled, queued = status["nodes"]
    assert (running["state"], cancelled["state"]) == ("running", "failed")
    assert "CANCELLED" in cancelled["error"] and "JobHeldUser" in queued["waits_for"]
    assert "job-0" not in status["warnings"][0]


@pytest.mark.usefixtures("read_only_home")
@pytest.mark.parametrize("count", [1, *proofs(2)])
def test_a_job_that_cannot_write_to_the_shared_disk_ends_at_once_and_names_state_dir(alice, count):
    gang = f"count = {count}\ntogether = true" * (count > 1)
    write(alice, f'{HELD}\n{ONCE}\n{gang}\ncommand = "true"')

    told_by_slurm = run_to_the_end(alice, submit_and_leave(alice, count))

    node = alice.nodes()[0]
    assert (told_by_slurm, node["state"]) == ([("FAILED", "73:0")], "failed")
    assert "`state_dir`" in node["error"]


@proof
@pytest.mark.usefixtures("read_only_home")
@pytest.mark.parametrize("top", ["", "unattended = 0"])
def test_up_ends_and_names_state_dir_if_compute_nodes_cannot_write_there(alice, top):
    write(alice, f'{ONCE}\ncommand = "true"', top)

    up = alice.up()

    until(lambda: up.outer.poll() is not None, alice.log.read_text)
    assert up.outer.returncode != 0
    assert "state_dir" in alice.log.read_text()
    assert alice.machines() == []


@proof
def test_a_completed_job_whose_outputs_are_gone_runs_once_and_names_them(alice):
    job = 'outputs = ["model"]\ncommand = "echo command >>~/runs; echo weights >model"'
    write(alice, f"{HELD}\n{ONCE}\n{job}\nrequire_outputs = false")
    run_to_the_end(alice, submit_and_leave(alice))
    alice.run("sh", "-c", "find ~/.local/state -name life.json -delete -o -name model -delete")

    said = alice.run(*up_with(NO_LAG), f"--timeout={DEADLINE_S}")

    assert runs(alice) == ["command"]
    assert "missing outputs: model" in said


@proof
def test_a_job_whose_python_exits_0_without_running_anything_has_failed(alice):
    python = alice.cluster.home / "python"
    python.write_text(f'#!/bin/sh\n[ "$SLURM_JOB_ID" ] || exec {sys.executable} "$@"\n')
    python.chmod(0o755)
    write(alice, f'{HELD}\n{ONCE}\ncommand = "true"')
    with (alice.folder / "cluster.toml").open("a") as file:  # The provider's table comes last.
        file.write(f'python = "{HOME}/python"')

    told_by_slurm = run_to_the_end(alice, submit_and_leave(alice))

    assert (told_by_slurm, alice.nodes()[0]["state"]) == ([("FAILED", "1:0")], "failed")
