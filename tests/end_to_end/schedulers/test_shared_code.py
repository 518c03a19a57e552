"""The jobs of a run on several hosts of a real Slurm get their code from one place on the disk."""

import random

import pytest

from tests.kits.process.process_kit import paths_under
from tests.kits.schedulers.alice import alice_on
from tests.kits.schedulers.box import HOME
from tests.kits.variants import proofs
from tests.kits.waiting import until

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]
STATE = ".local/state/cluster-reconciler"
NOISE = random.Random(0).randbytes(10**7)
SWEEP = """
name = "sweep"
[groups.t]
provider = "cluster"
copy = "app"
restart = "never"
sbatch = "--exclusive"
outputs = ["seen"]
"""
LOOK_AND_SPOIL = "{ hostname; ls; cat train.py; wc -c <weights; } >seen; echo x | tee train.py own"


def write_app(alice):
    (app := alice.folder / "app").mkdir()
    (app / "weights").write_bytes(NOISE)
    (app / "train.py").write_text("code\n")


def stored(alice):
    return [path.stat().st_size for path in alice.cluster.home.glob(f"{STATE}/machines/code/*/*")]


def bytes_to_hosts(slurm):
    lines = (slurm.on_host(host, "cat", "/proc/net/dev") for host in slurm.hosts)
    return sum(int(one.split("eth0:")[1].split()[0]) for one in lines)


def test_code_is_uploaded_once_for_all_slurm_tasks_and_each_task_gets_an_isolated_copy(tmp_path):
    with alice_on("slurm", tmp_path, hosts=3) as alice:
        write_app(alice)
        # With a time, no task starts by itself, so the upload passes the hosts' network.
        alice.write(f"unattended = 0\n{SWEEP}count = 5\ncommand = '{LOOK_AND_SPOIL}'")
        before = bytes_to_hosts(alice.cluster)

        assert alice.up().outer.wait(300) == 0

        seen = [(alice.folder / f"outputs/t-{n}/seen").read_text().split() for n in range(5)]
        assert len({host for host, *_ in seen}) > 1
        assert {" ".join(rest) for _, *rest in seen} == {"seen train.py weights code 10000000"}
        assert len(NOISE) < bytes_to_hosts(alice.cluster) - before < 2 * len(NOISE)
        assert [one.name for one in alice.cluster.home.glob(f"{STATE}/machines/*")] == ["expiring"]


@pytest.mark.parametrize("verb", ["down", "gc cluster.toml --yes"])
@pytest.mark.parametrize("jobs", ["run", *proofs("have ended")])
def test_the_down_and_gc_commands_remove_the_shared_code_after_the_reconciler_is_killed(
    tmp_path, verb, jobs
):
    with alice_on("slurm", tmp_path, hosts=2) as alice:
        write_app(alice)
        alice.write(f"unattended = '1h'\n{SWEEP}count = 2\ncommand = 'echo up; sleep 600'")
        up = alice.up("--logs")
        until(lambda: alice.log.read_text().count("| up") == 2, "both run")
        up.kill()
        assert sorted(stored(alice)) == [5, len(NOISE)]
        if jobs == "have ended":
            alice.run("scancel", *alice.machines())
            until(lambda: not alice.machines(), "its jobs end")
        if verb != "down":
            alice.run("rm", "-r", f"{HOME}/{STATE}/runs")

        alice(verb)

        assert [*alice.cluster.home.glob(f"{STATE}/machines/*")] == []


@pytest.mark.proof
def test_a_slurm_run_removes_its_uploaded_code_from_every_host_when_state_dir_is_not_shared(
    tmp_path,
):
    with alice_on("slurm", tmp_path, hosts=2) as alice:
        write_app(alice)
        alice.write(f"{SWEEP}count = 2\ncommand = '{LOOK_AND_SPOIL}'")
        with (alice.folder / "cluster.toml").open("a") as file:
            file.write("state_dir = '/dev/shm/own'")

        assert alice.up().outer.wait(300) == 0

        slurm, but_expiring = alice.cluster, ("-name", "expiring", "-prune", "-o", "-print")
        find = "find", "/dev/shm/own/machines", "-mindepth", "1", *but_expiring
        assert [slurm.run(*find), *(slurm.on_host(one, *find) for one in slurm.hosts)] == [""] * 3


@pytest.mark.parametrize("is_lost", [False, *proofs(True)])
def test_queued_slurm_jobs_get_their_code_from_the_shared_disk_after_the_reconciler_is_killed(
    tmp_path, is_lost
):
    with alice_on("slurm", tmp_path, hosts=3) as alice:
        home, held = alice.cluster.home, SWEEP.replace("--exclusive", "--exclusive --hold")
        write_app(alice)
        (alice.folder / "set").write_text("data")
        keys = f"count = 4\ninputs.set = 'set'\ncommand = '{LOOK_AND_SPOIL}'"
        alice.write(held + keys)
        up = alice.up()
        until(lambda: len([*home.glob(f"{STATE}/machines/*/stored-start")]) == 4, "all")
        up.kill()
        assert sorted(stored(alice)) == [5, len(NOISE)]
        assert paths_under(home / STATE / "machines", "weights") == []
        if is_lost:
            alice.run("rm", "-r", f"{HOME}/{STATE}/machines/code")

        alice.cluster.admin("scontrol", "release", ",".join(alice.machines()))
        until(lambda: not alice.machines(), "the jobs have ended")
        alice("wait", code=5 if is_lost else 0)

        seen = [path.read_text().split()[1:] for path in alice.folder.glob("outputs/*/seen")]
        whole = ["seen", "set", "train.py", "weights", "code", "10000000"]
        assert seen == ([] if is_lost else [whole] * 4)
        left = [one.name for one in home.glob(f"{STATE}/machines/*")]
        assert left == ([] if is_lost else ["expiring"])
