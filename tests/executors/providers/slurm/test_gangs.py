"""A gang in one job, on a real cluster with three hosts and accounting."""

import re
import shutil
from contextlib import contextmanager

import pytest

from tests.kits.schedulers.slurm_kit import project
from tests.kits.variants import proofs
from tests.kits.waiting import until

pytestmark = pytest.mark.server


__all__ = ["project"]

proof = pytest.mark.proof

SLURM = {"hosts": 3, "accounting": True}
FACTS = "echo $RANK/$WORLD_SIZE $(uname -n) $MASTER_ADDR"
WAITS = "echo $RANK >> ~/starts; until [ -e ~/go ]; do sleep 0.1; done"


def gang(command=f"{FACTS} > result", count=2, more=""):
    keys = f'count = {count}\ntogether = true\nrestart = "never"\noutputs = ["result"]\n{more}'
    return f"{keys}\ncommand = '''{command}'''"


def results(project):
    return [path.read_text().strip() for path in sorted(project.folder.glob("outputs/w-*/result"))]


def starts(slurm):
    return sorted(path.read_text().split()) if (path := slurm.home / "starts").exists() else []


def until_started(slurm, count=2):
    until(lambda: len(starts(slurm)) >= count, lambda: slurm.admin("squeue"))


@pytest.fixture
def submitted(slurm):
    """The number of hosts of each job that the test has submitted, in order."""
    before = slurm.jobs("all")

    def sizes():
        listed = slurm.admin("squeue", "-ho%i %D %T %r", "--states=all", "--sort=i")
        # Slurm also lists the jobs that it has refused.
        found = re.findall(r"(?m)^(\d+) (\d+) (?!FAILED (?:BadConstraints|Partition))", listed)
        return [int(size) for job, size in found if job not in before]

    return sizes


@contextmanager
def partition(slurm, rule):
    slurm.admin("scontrol", "create", "PartitionName=ruled", "Nodes=ALL", rule)
    try:
        yield 'partition = "ruled"'
    finally:
        slurm.clear()
        slurm.admin("scontrol", "delete", "PartitionName=ruled")


def test_a_gang_runs_as_a_single_slurm_job_under_a_per_user_job_limit(project, slurm, submitted):
    slurm.limit("MaxJobsPerUser=1")
    facts = f"{FACTS} $CUDA_VISIBLE_DEVICES $SLURM_NNODES/$SLURM_NTASKS $(srun uname -n)"
    project.write(gang(f"{facts} > result", more="gpu = 2"))

    project.run("up")

    assert results(project) == ["0/2 n1 n1 0,1 1/ n1", "1/2 n2 n1 0,1 1/ n2"]
    assert (submitted(), slurm.jobs()) == ([2], {})


@pytest.mark.parametrize(("gpus", "jobs"), [("GPUS_PER_NODE", [2]), ("GPUS", [1, 1])])
def test_each_gang_member_gets_the_settings_of_the_shell(project, submitted, gpus, jobs):
    project.write(
        gang("srun sh -c 'echo $RANK $PMI_SIZE $SLURM_GPUS_ON_NODE $SLURM_CPU_BIND_TYPE' >result")
    )
    shell = {"SLURM_MPI_TYPE": "pmi2", "SLURM_CPU_BIND": "none", f"SBATCH_{gpus}": "2"}

    project.run("up", **shell)

    assert (results(project), submitted()) == (["0 1 2 none", "1 1 2 none"], jobs)


@proof
@pytest.mark.parametrize("where", ["on a login node", "through ssh"])
def test_the_logs_and_exec_commands_reach_the_named_gang_member_within_a_shared_slurm_job(
    project, slurm, where
):
    with partition(slurm, "MinNodes=2") as key:
        login = project.through_login() if where == "through ssh" else ""
        project.write(gang(f"{FACTS}; {WAITS}", 3, f'{key}\nsbatch = "--export=NONE"'), login)
        assert "group w: Slurm would accept the group's jobs" in project.run("doctor")
        project.run("up", "-d")
        nodes = project.until_ready()

        [job] = slurm.jobs()
        assert [node["machine"] for node in nodes] == [f"{job}-{n}" for n in range(3)]
        assert "n3" in project.run("exec", "w-2", "--", "uname", "-n")
        assert re.findall(r"\d/3 n\d", project.run("logs", "w-1")) == ["1/3 n2"]
        project.run("down")
        assert slurm.jobs() == {}


def test_a_queued_slurm_gang_holds_no_gpu_until_all_members_can_start(project, slurm):
    words = "--output=/dev/null", "--nodes=2", "--gres=gpu:4", "--wrap=sleep 500"
    other = slurm.admin("sbatch", "--parsable", *words).strip()
    slurm.until(lambda: slurm.jobs("RUNNING"))
    project.write(gang(more="gpu = 4"))
    up = project.start("up")

    project.until_waiting("it waits for free resources")
    assert [*slurm.jobs("RUNNING")] == [other]
    slurm.admin("scancel", other)

    assert up.wait() == 0 and len(results(project)) == 2


@pytest.mark.parametrize("host", ["n1", *proofs("n2")])
@pytest.mark.own_slurm
def test_a_slurm_gang_resumes_from_its_outputs_after_a_host_failure(
    project, slurm, submitted, host
):
    command = gang(f"echo try $CLUSTER_RECONCILER_TRY >> result; {WAITS}")
    project.write(command.replace('"never"', '"on-failure"'), project.through_login())
    up = project.start("up")
    until_started(slurm)

    slurm.fail_host(host)
    until_started(slurm, 4)
    (slurm.home / "go").touch()

    assert up.wait() == 0, up.errors
    assert "a host of its gang has failed (NODE_FAIL)" in up.out + up.errors
    assert (results(project), len(submitted())) == (["try 1\ntry 2"] * 2, 2)


@proof
def test_nodes_that_share_a_slurm_job_are_resubmitted_together_if_one_node_is_killed(
    project, slurm, submitted
):
    project.write(gang(f"{WAITS}; {FACTS} > result").replace('"never"', '"on-failure"'))
    up = project.start("up")
    until_started(slurm)

    first = slurm.on_host("n2", "pgrep", "-of", "^python3 .*class FirstProcess").strip()
    slurm.on_host("n2", "kill", "-KILL", first)
    until_started(slurm, 4)
    (slurm.home / "go").touch()

    assert up.wait() == 0, up.errors
    assert "its part of the job has ended on n2" in up.out + up.errors
    assert "its gang needs a new Slurm job, because w-1 has left it" in up.out + up.errors
    assert (submitted(), slurm.jobs()) == ([2, 2], {})


@proof
def test_a_failed_gang_command_is_retried_in_the_same_slurm_job(project, submitted):
    command = gang(f"[ $RANK$CLUSTER_RECONCILER_TRY != 11 ] && {FACTS} > result")
    project.write(command.replace('"never"', '"on-failure"'))
    project.run("up")
    assert (len(results(project)), submitted()) == (2, [2])


def test_a_gang_cancelled_with_scancel_has_time_to_save_its_outputs(project, slurm):
    command = f"trap 'sleep 1; echo saved > result; exit 1' TERM; {WAITS}"
    project.write(gang(command), project.through_login())
    up = project.start("up")
    until_started(slurm)

    slurm.admin("scancel", *slurm.jobs())

    assert up.wait() != 0 and "it was cancelled (CANCELLED)" in up.out + up.errors
    assert results(project) == ["saved"] * 2


@proof
@pytest.mark.timeout(300)
def test_a_gang_resumes_in_a_new_slurm_job_after_its_wall_time(project, slurm, submitted):
    slurm.limit("MaxJobsPerUser=1")
    command = f"[ -e result ] && echo resumed >> result && exit; echo saved > result; {WAITS}"
    project.write(gang(command, more='time = "1m"\nretries = 0').replace("never", "on-failure"))
    up = project.start("up")

    until(lambda: len(submitted()) == 2, lambda: up.errors)

    assert up.wait() == 0, up.errors
    assert (results(project), submitted()) == (["saved\nresumed"] * 2, [2, 2])


@pytest.mark.parametrize(("before", "after"), [(1, 2), *proofs((2, 3), (3, 2))])
def test_a_resized_gang_continues_with_its_files_in_a_new_slurm_job(
    project, slurm, submitted, before, after
):
    slurm.limit("MaxJobsPerUser=1")
    command = (
        f"echo $WORLD_SIZE >> own; [ $WORLD_SIZE = {after} ] && cp own result && exit; {WAITS}"
    )
    project.write(gang(command, before))
    up = project.start("up")
    until_started(slurm, before)

    project.write(gang(command, after))
    project.run("apply", "--no-wait", "--yes")

    assert up.wait() == 0, up.errors
    assert (results(project)[0], submitted()) == (f"{before}\n{after}", [before, after])


@proof
def test_scaling_a_queued_gang_replaces_its_slurm_job(project, slurm, submitted):
    project.write(gang(count=3, more='sbatch = "--hold"'))
    project.start("up")
    project.until_waiting("JobHeldUser")

    project.run("scale", "w=2", "--no-wait")

    until(lambda: submitted() == [3, 2] and len(slurm.jobs()) == 1, submitted)


@proof
@pytest.mark.parametrize("key", ["", 'partition = "p,small"'])
def test_a_gang_with_more_members_than_hosts_gets_a_slurm_job_per_member(project, submitted, key):
    project.write(gang(count=4, more=key))
    assert "so each member would get a job of its own" in " ".join(project.run("doctor").split())

    said = project.run("up")

    assert "each member of w gets a Slurm job of its own: " in said
    assert len(results(project)) == 4
    assert submitted() in ([1] * 4, [4, 1, 1, 1, 1])  # Some releases accept the first job.


@proof
@pytest.mark.parametrize("rule", ["MaxNodes=1", "MaxTRESPerJob=gres/gpu=1"])
def test_a_gang_exceeding_per_job_limits_falls_back_to_a_slurm_job_per_member(
    project, slurm, submitted, rule
):
    if "TRES" in rule:
        slurm.limit(rule)
    with partition(slurm, "State=UP" if "TRES" in rule else rule) as key:
        project.write(gang(more=f"gpu = 1\n{key}"))
        project.run("up", "--timeout", "60s")
        assert (len(results(project)), submitted()) == (2, [2, 1, 1])


@proof
@pytest.mark.parametrize(
    ("srun", "key"), [("srun", 'sbatch = "--ntasks=2"'), ("srun -n2 -c1", "cpus = 2")]
)
def test_each_node_gets_its_own_slurm_job_if_its_command_line_starts_several_tasks_with_srun(
    project, submitted, srun, key
):
    project.write(gang(f"{srun} echo task > result", more=key), top="allow = ['ignored-setting']")
    project.run("up")
    assert (results(project), submitted()) == (["task\ntask"] * 2, [1, 1])


@proof
def test_each_node_gets_its_own_slurm_job_if_its_script_file_starts_several_tasks_with_srun(
    project, submitted
):
    (project.folder / "code").mkdir()
    (project.folder / "code/t.sh").write_text("srun -n2 -c1 echo task > result")
    project.write(gang("sh t.sh", more='cpus = 2\ncopy = "code"'))
    project.run("up")
    assert (results(project), submitted()) == (["task\ntask"] * 2, [1, 1])


@proof
@pytest.mark.own_slurm
def test_status_suggests_one_slurm_job_per_node_when_a_gang_scheduled_job_waits_for_a_host_that_is_down(
    project, slurm
):
    slurm.fail_host("n3")
    project.write(gang(count=3))
    project.start("up")
    assert len(project.until_waiting('sbatch = "--nodes=1"')) == 3


@proof
def test_up_command_fails_and_queues_nothing_if_a_gang_scheduled_job_names_an_invalid_slurm_account(
    project, slurm
):
    project.write(gang(more='account = "nobody"'))
    assert "check `account`" in project.run("up", code=2)
    assert slurm.jobs() == {}


@proof
def test_the_error_for_missing_python_in_a_slurm_gang_suggests_setting_its_path(project):
    project.write(gang(), 'python = "/opt/none/python3"')
    project.start("up")

    # The first member's login fails, which stops the run before the other member fails too.
    nodes = project.until(lambda nodes: all(node["state"] == "stopped" for node in nodes))

    failures = "\n".join(node["last_failure"] or "" for node in nodes)
    assert "/opt/none/python3: not found; install Python 3.8 or later there" in failures
    assert "set `python` to its path" in failures


@pytest.mark.parametrize("delay", [0, *proofs(15)])
def test_a_gangs_sbatch_is_not_repeated_when_its_reply_is_lost(project, slurm, submitted, delay):
    late = f'(sleep {delay}; $real "$@" < script) >/dev/null 2>&1 &'
    lost = "echo 'sbatch: error: Socket timed out on send/recv operation' >&2; exit 1"
    project.before("sbatch", f"cat > script; {late} {lost}")
    project.write(gang())
    project.run("up")
    assert (len(results(project)), submitted(), slurm.jobs()) == (2, [2], {})


@pytest.mark.parametrize("then", ["up", "down"])
def test_a_reconciler_killed_during_sbatch_neither_leaks_nor_duplicates_the_gangs_job(
    project, slurm, submitted, then
):
    project.before("sbatch", '$real "$@"; touch called; exec sleep 60')
    project.write(gang(f"echo $RANK >> ~/starts; {FACTS} > result"))
    project.start("up")
    until((project.folder / "called").exists)

    project.kill()
    project.run(then)

    assert (submitted(), slurm.jobs()) == ([2], {})
    assert starts(slurm) == ["0", "1"] * (then == "up")


@pytest.mark.parametrize("then", ["up", "gc"])
def test_the_up_and_gc_commands_find_a_gangs_slurm_job_after_the_local_state_is_lost(
    project, slurm, submitted, then
):
    project.write(gang(f"{WAITS}; {FACTS} > result", 3))
    project.start("up")
    until_started(slurm, 3)

    project.kill()
    for name in ("runs", "slurm-jobs"):
        shutil.rmtree(project.folder / "state/cluster-reconciler" / name)
    if then == "up":
        up = project.start("up")
        project.until_ready()
        (slurm.home / "go").touch()
        assert up.wait() == 0 and len(results(project)) == 3
    else:
        project.run("gc", "cluster.toml", "--yes")

    assert (submitted(), starts(slurm), slurm.jobs()) == ([3], ["0", "1", "2"], {})


@pytest.mark.timeout(300)
@proof
def test_a_slurm_gang_members_failure_during_a_reconciler_outage_is_reported_afterwards(
    project, slurm
):
    project.write(
        gang(f"{WAITS}; [ $RANK = 0 ] && exec sleep 600; exit 3"), project.through_login()
    )
    project.start("up")
    until_started(slurm)
    [job] = slurm.jobs()
    project.kill()

    (slurm.home / "go").touch()
    slurm.until(lambda: "ended: " in slurm.admin("squeue", "-ho%k", "--states=all", f"-j{job}"))
    said = project.run("up", code=5)

    assert "exited with code 3" in said
    assert (starts(slurm), slurm.jobs()) == (["0", "1"], {})


@pytest.mark.timeout(300)
def test_a_finished_gang_releases_its_slurm_job_even_while_the_reconciler_is_down(project, slurm):
    project.write(gang(f"{WAITS}; {FACTS} > result"), project.through_login())
    project.start("up")
    until_started(slurm)
    [job] = slurm.jobs()
    project.kill()

    (slurm.home / "go").touch()
    slurm.until(lambda: not slurm.jobs(), takes_s=200)
    project.run("up")

    assert slurm.record(job) == ("COMPLETED", "0:0")
    assert (starts(slurm), len(results(project))) == (["0", "1"], 2)


@proof
@pytest.mark.parametrize(("code", "record"), [(0, "COMPLETED"), (3, "FAILED")])
def test_slurm_accounting_records_the_gangs_success_or_exit_code(project, slurm, code, record):
    command = f"{WAITS}; >result; [ $RANK = 1 ] && exit {code}; [ {code} = 0 ] || exec sleep 600"
    # With a time, the reconciler starts the members, and its steps must not look like failures.
    project.write(gang(command), project.through_login(), 'unattended = "10m"')
    up = project.start("up")
    until_started(slurm)
    [job] = slurm.jobs()

    (slurm.home / "go").touch()

    assert (up.wait(), slurm.record(job)) == (5 * bool(code), (record, f"{code}:0"))
    steps = slurm.admin("sacct", "-nPj", job, "-oJobName,State")
    assert {*re.findall(r"(?m)^cluster-reconciler\|(\w+)", steps)} == {"COMPLETED"}


def with_one_member_done(project, slurm, provider=""):
    """Returns the job."""
    command = f"[ $RANK = 0 ] || {{ {WAITS}; }}; {FACTS} > result"
    project.write(gang(command), project.through_login() + provider, 'unattended = "10m"')
    project.start("up")
    project.until(lambda nodes: [node["exit_code"] for node in nodes] == [0, None])
    [job] = slurm.jobs()
    return job


@proof
def test_a_slurm_job_ends_as_completed_if_the_reconciler_restarts_after_one_of_its_nodes_finished(
    project, slurm
):
    job = with_one_member_done(project, slurm)
    project.kill()
    up = project.start("up")
    until(lambda: "2 kept" in up.errors, lambda: up.errors)
    project.until(lambda nodes: nodes[1]["state"] == "running")

    (slurm.home / "go").touch()

    assert (up.wait(), slurm.record(job)) == (0, ("COMPLETED", "0:0"))


def test_down_command_cancels_a_partly_finished_gang_scheduled_job_even_if_slurm_is_polled_rarely(
    project, slurm
):
    job = with_one_member_done(project, slurm, 'poll_interval = "11s"')

    project.run("down")

    assert slurm.record(job)[0].startswith("CANCELLED")
