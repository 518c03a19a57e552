"""Sites with limits, unfit hosts, an old Python, a cleaner, and rules for comments."""

import time

import pytest

from tests.kits.process.process_kit import paths_under
from tests.kits.schedulers.alice import PROGRAM, Alice
from tests.kits.schedulers.box import HOME
from tests.kits.schedulers.queued_jobs import (
    HELD,
    run_to_the_end,
    runs,
    submit_and_leave,
    write,
)
from tests.kits.schedulers.slurm_cluster import CONFIG
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.server, pytest.mark.timeout(300)]
proof = pytest.mark.proof
SLURM = {"hosts": 3}

JOB = 'restart = "never"\ncommand = "hostname >>~/runs"'
GANG = "count = 2\ntogether = true"
OLD_PYTHON = """[ "$1" = -V ] && echo Python 3.6.8 && exit
echo a node needs Python 3.8 or later, found 3.6.8 >&2; exit 1"""
either_way = pytest.mark.parametrize("top", ["", *proofs("unattended = 0")])


@pytest.fixture
def alice(running_slurm):
    with Alice(running_slurm) as made:
        yield made
    running_slurm.clear()


def install(alice, name, script):
    (alice.own_programs / name).write_text(f"#!/bin/sh\n{script}\n")
    (alice.own_programs / name).chmod(0o755)


def remove_from(alice, hosts, name):
    """Make the program fail as a missing one does, on the hosts that match a shell pattern."""
    missing = f"case $(hostname) in {hosts}) echo {name}: not found >&2; exit 127 ;; esac"
    install(alice, name, f'{missing}\nexec /usr/bin/{name} "$@"')


def write_with_python(alice, group, top):
    text = f'{top}\n[groups.job]\nprovider = "cluster"\n{group}'
    alice.write(text, f'python = "{HOME}/bin/python3"')


def said_by(alice, line, code):
    words = "sh", "-c", f"timeout {DEADLINE_S} {PROGRAM} {line} 2>&1"
    return " ".join(alice.run(*words, code=code).split())


@either_way
@pytest.mark.parametrize("keys", [HELD, *proofs("")])
def test_a_time_above_the_partitions_limit_is_refused_whatever_reason_slurm_gives(alice, top, keys):
    write(alice, f'{JOB}\n{keys}\ntime = "2h"', top)

    assert "above the partition's limit of 1:00:00" in said_by(alice, "up -d", code=2)
    assert alice.machines() == []


@either_way
@pytest.mark.parametrize(
    ("program", "keys"), [("python3", GANG), *proofs(("python3", ""), ("scontrol", GANG))]
)
def test_a_host_that_lacks_a_program_is_avoided_at_no_cost_of_a_try(alice, top, program, keys):
    remove_from(alice, "none", "python3")
    remove_from(alice, "n1", program)
    write_with_python(alice, f"{JOB}\n{keys}", top)

    assert program in said_by(alice, "up", code=0)
    assert sorted(runs(alice)) == (["n2", "n3"] if keys else ["n2"])


@either_way
@pytest.mark.parametrize(("program", "keys"), [("python3", ""), *proofs(("python3", GANG))])
def test_a_job_fails_with_the_cause_after_three_unfit_hosts(alice, top, program, keys):
    remove_from(alice, "none", "python3")
    remove_from(alice, "n?", program)
    write_with_python(alice, f"{JOB}\n{keys}", top)
    before = alice.cluster.jobs("all")

    said = said_by(alice, "up", code=5)

    assert program in said.partition("3 machines in a row were unusable")[2]
    # With too few hosts left, each member of a gang gets jobs of its own.
    assert 3 <= len(alice.cluster.jobs("all").keys() - before.keys()) <= (6 if keys else 3)


@proof
def test_reconciler_jobs_share_the_count_of_unfit_hosts_and_find_jobs_with_a_comment(alice):
    fails_in_tasks = "case $SLURM_JOB_NAME in *cr-job*) echo not found >&2; exit 127 ;; esac"
    install(alice, "python3", f'{fails_in_tasks}\nexec /usr/bin/python3 "$@"')
    group = f'[groups.job]\nprovider = "cluster"\n{JOB}\nsbatch = "--comment=x --begin=now+8"'
    alice.write(group, f'reconciler = "job"\npython = "{HOME}/bin/python3"')
    # Slurm gives its jobs another spelling of this path.
    alice.words.append(f"SLURM_CONF=/{CONFIG}")

    alice("up -d")
    until(lambda: not alice.machines(), "the chain has ended")

    assert "3 machines in a row were unusable" in said_by(alice, "wait", code=5)


@either_way
def test_another_python_is_found_if_python3_is_too_old(alice, top):
    for name in ("python3", "python", *(f"python3.{minor}" for minor in range(8, 20))):
        install(alice, name, OLD_PYTHON)
    write(alice, JOB, top)

    said_by(alice, "up", code=0)

    assert len(runs(alice)) == 1


def test_a_chosen_python_that_is_too_old_is_an_error_at_the_start(alice):
    install(alice, "python3", OLD_PYTHON)
    write_with_python(alice, JOB, "")

    assert "found 3.6.8" in said_by(alice, "up -d", code=2)
    assert "found 3.6.8" in said_by(alice, "doctor", code=1)


@pytest.mark.parametrize("top", ["", *proofs('unattended = "1h"')])
def test_a_job_without_a_reconciler_goes_on_if_its_time_limit_was_raised(alice, top):
    command = "echo began >>~/runs; until [ -e ~/go ]; do sleep 0.1; done"
    write(alice, f'time = "10m"\nrestart = "never"\ncommand = "{command}"', top)
    up = alice.up()
    until(lambda: runs(alice) and paths_under(alice.cluster.home, "stop_at"), "it runs")
    up.kill()
    [job], [stop] = alice.machines(), paths_under(alice.cluster.home, "stop_at")

    # when the limit is raised, and the planned stop comes
    alice.cluster.admin("scontrol", "update", f"JobId={job}", "TimeLimit=60")

    def is_put_off():
        left = float(stop.read_text()) - time.time()
        if 0 < left < 600:  # The reconciler's last plan may arrive late.
            stop.write_text(str(time.time()))
        return left > 45 * 60

    # then
    until(is_put_off, "the stop is put off")
    (alice.cluster.home / "go").touch()
    said_by(alice, "up", code=0)
    assert runs(alice) == ["began"]


def test_the_code_of_a_queued_job_outlasts_a_cleaner_of_old_files(alice):
    (alice.folder / "train.sh").write_text("echo ran >>~/runs")
    write(alice, f'{HELD}\ncount = 2\ncopy = "."\nrestart = "never"\ncommand = "sh train.sh"')
    jobs = submit_and_leave(alice, 2)

    old = "(", "-atime", "+21", "-o", "-mtime", "+21", ")"
    alice.run("find", HOME, "-type", "f", *old, "-delete")

    assert run_to_the_end(alice, jobs) == [("COMPLETED", "0:0")] * 2


@either_way
@pytest.mark.parametrize("keys", [GANG, *proofs("count = 2")])
def test_jobs_keep_the_comment_that_the_site_demands_and_are_found_again(alice, top, keys):
    write(alice, f'{JOB}\n{keys}\nsbatch = "--hold --comment=pytorch"', top)
    alice("validate")
    up = alice.up()
    until(lambda: sum(node["wait_kind"] == "queue" for node in alice.nodes()) == 2, "both wait")
    up.kill()
    jobs, before = ",".join(alice.machines()), alice.cluster.jobs("all")

    alice.cluster.admin("scontrol", "release", jobs)
    said_by(alice, "up", code=0)

    comments = alice.cluster.admin("squeue", "-ho%k", "--states=all", f"--jobs={jobs}")
    assert set(comments.splitlines()) == {"pytorch"}
    assert alice.cluster.jobs("all").keys() <= before.keys()
    assert len(runs(alice)) == 2
