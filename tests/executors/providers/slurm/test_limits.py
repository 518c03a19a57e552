"""Jobs under the limits of a real Slurm cluster with accounting."""

import re
from contextlib import closing, contextmanager

import pytest

from cluster_reconciler.executors.providers.slurm.clients import SlurmCommands
from cluster_reconciler.executors.providers.slurm.machines import SlurmMachines
from tests.kits.schedulers.slurm_kit import SERVICE, project
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, until

__all__ = ["project"]

pytestmark = pytest.mark.server
JOB = 'command = "true"\nrestart = "never"'
PARTITIONS = "PartitionName=wide Nodes=ALL MinNodes=2\nPartitionName=narrow Nodes=ALL MaxNodes=1"
SLURM = {"hosts": 2, "accounting": True, "settings": f"{PARTITIONS}\nAccountingStoreFlags=job_env"}


def submit(slurm, *options):
    words = "--parsable", "--output=/dev/null", "--wrap=sleep 500", '--comment={"a":"b"}', *options
    return slurm.run("SLURM_CONF=/run/box/slurm.conf", "sbatch", *words, user=True).strip()


def listed(slurm, *jobs):
    """As the provider lists them, once Slurm has looked at them."""

    def have_reasons():
        reasons = slurm.admin("squeue", "-ho%r", f"--jobs={','.join(jobs)}").split()
        return {"None", "Priority"}.isdisjoint(reasons)

    slurm.until(have_reasons)
    clients = SlurmCommands(None, "python3", None)
    with closing(
        SlurmMachines(clients, python="python3", poll_s=0, timeout=DEADLINE_S)
    ) as machines:
        found = {one.id: one for one in machines.list({"a": "b"})}
    return [found[job] for job in jobs]


@contextmanager
def changed(slurm, do, undo):
    slurm.admin(*do.split())
    try:
        yield
    finally:
        slurm.clear()
        slurm.admin(*undo.split())


def test_up_command_fails_if_a_single_slurm_job_exceeds_the_per_user_gpu_limit(project, slurm):
    slurm.limit("MaxTRESPerUser=gres/gpu=1")
    project.write(f'gpu = "A100:2"\n{JOB}')

    said = " ".join(project.run("up", code=2).split())

    assert "it asks for gres/gpu=2, and the QoS normal allows a user gres/gpu=1" in said
    assert slurm.jobs() == {}


@pytest.mark.parametrize(
    ("limit", "fits", "too_much", "words"),
    [
        ("MaxTRESPerUser=cpu=2", "--cpus-per-task=2", "--cpus-per-task=3", "allows a user cpu=2"),
        ("MaxTRESPerAccount=mem=1G", "--mem=1024M", "--mem=1100M", "allows an account mem=1G"),
        ("GrpTRES=gres/gpu=1", "--gres=gpu:1", "--gres=gpu:2", "its jobs together gres/gpu=1"),
    ],
)
def test_a_slurm_job_within_a_qos_limit_waits_and_a_job_above_the_limit_never_starts(
    slurm, limit, fits, too_much, words
):
    slurm.limit(limit)
    first = submit(slurm, fits)
    slurm.until(lambda: first in slurm.jobs("RUNNING"))

    waits, never = listed(slurm, submit(slurm, fits), submit(slurm, too_much))

    assert "a limit of its QoS or account is reached" in waits.waiting
    assert words in never.waiting
    assert (waits.never_starts, never.never_starts) == (False, True)


@pytest.mark.parametrize("whose", ["user alice", "account lab"])
def test_a_job_that_exceeds_its_slurm_accounts_cpu_limit_is_reported_as_unable_to_ever_start(
    slurm, whose
):
    limit = f"sacctmgr -i modify {whose} set GrpTRES=cpu="
    with changed(slurm, f"{limit}2", f"{limit}-1"):
        slurm.until(lambda: "GrpTRES=cpu=2" in slurm.admin("scontrol", "show", "assoc"))
        [found] = listed(slurm, submit(slurm, "--cpus-per-task=3"))
    assert "it asks for cpu=3, and the account lab allows you cpu=2" in found.waiting
    assert found.never_starts


@pytest.mark.parametrize("room", ["LimitFactor=2", "GrpTRES=cpu=4"])
def test_a_queued_slurm_job_over_the_users_cpu_limit_is_still_expected_to_start_if_its_qos_allows_more(
    slurm, room
):
    slurm.limit(room)
    limit = "sacctmgr -i modify user alice set GrpJobs={} GrpTRES=cpu={}"
    with changed(slurm, limit.format(1, 2), limit.format(-1, -1)):
        slurm.until(lambda: "GrpTRES=cpu=2" in slurm.admin("scontrol", "show", "assoc"))
        first = submit(slurm, "--cpus-per-task=3")
        slurm.until(lambda: first in slurm.jobs("RUNNING"))
        [found] = listed(slurm, submit(slurm, "--cpus-per-task=3"))
    assert ("AssocGrp" in found.waiting, found.never_starts) == (True, False)


def test_up_command_fails_if_the_slurm_partition_excludes_the_users_groups(project, slurm):
    update = "scontrol update PartitionName=narrow AllowGroups="
    project.write(f'partition = "narrow"\n{JOB}')
    with changed(slurm, f"{update}daemon", f"{update}ALL"):
        said = " ".join(project.run("up", "--timeout", "20s", code=2).split())
    assert "`partition`" in said


def test_a_slurm_partitions_qos_limit_takes_precedence_over_the_jobs_qos_limit(
    slurm,
):
    slurm.limit("MaxTRESPerUser=cpu=1")
    slurm.admin("sacctmgr", "-i", "add", "qos", "roomy", "MaxTRESPerUser=cpu=2")
    slurm.until(lambda: "roomy" in slurm.admin("scontrol", "show", "assoc", "flags=qos"))
    update = "scontrol update PartitionName=p QoS="
    with changed(slurm, f"{update}roomy", update):
        jobs = [submit(slurm, f"--cpus-per-task={cpus}") for cpus in (2, 2, 3)]
        waits, never = listed(slurm, *jobs[1:])
    assert "the QoS roomy allows a user cpu=2" in never.waiting
    assert (waits.never_starts, never.never_starts) == (False, True)


def test_a_slurm_job_outside_the_partitions_min_or_max_nodes_reports_that_limit(slurm):
    jobs = submit(slurm, "-pwide", "--nodes=1"), submit(slurm, "-pnarrow", "--nodes=2")

    few, many = listed(slurm, *jobs)

    assert "it asks for 1 host, and partition wide has MinNodes=2" in few.waiting
    assert "it asks for 2 hosts, and partition narrow has MaxNodes=1" in many.waiting
    assert few.never_starts and many.never_starts


@pytest.mark.proof
@pytest.mark.own_slurm
def test_a_slurm_job_stays_queued_while_a_required_host_is_down(slurm):
    slurm.fail_host("n2")
    [found] = listed(slurm, submit(slurm, "--nodes=2"))
    assert (found.is_queued, found.never_starts) == (True, False)


@pytest.mark.proof
def test_nodes_wait_without_failing_at_the_slurm_submit_limit(project, slurm):
    slurm.limit("MaxSubmitJobsPerUser=0")
    project.write(f"count = 3\n{SERVICE}")
    project.start("up")
    project.until_waiting("QOSMaxSubmitJobPerUserLimit")

    slurm.limit("MaxSubmitJobsPerUser=3")

    assert [node["last_failure"] for node in project.until_ready()] == [None] * 3


@pytest.fixture
def closed_partitions(slurm):
    for line in (
        "add qos high,free",
        "add account physics,maths,guest",
        "add account optics parent=physics",
        "add user alice account=maths,guest,optics",
        "modify user alice set qos+=free",
    ):
        slurm.admin("sacctmgr", "-i", *line.split())
    slurm.until(lambda: "optics" in slurm.admin("scontrol", "show", "assoc", "users=alice"))
    rules = {
        "labs": "AllowAccounts=physics,maths", "staff": "DenyAccounts=guest",
        "fast": "AllowQos=high", "paid": "DenyQos=free", "admins": "AllowGroups=daemon",
    }  # fmt: skip
    for name, rule in rules.items():
        slurm.admin("scontrol", "create", f"PartitionName={name}", "Nodes=ALL", rule)
    yield
    for name in rules:
        slurm.admin("scontrol", "delete", f"PartitionName={name}")


@pytest.mark.usefixtures("closed_partitions")
def test_doctor_command_reports_a_slurm_partition_that_denies_the_users_account_or_qos_or_unix_group(
    project,
):
    groups = {
        "a": ("labs", "guest", ""), "b": ("staff", "guest", ""), "c": ("fast", "", "free"),
        "d": ("paid", "", "free"), "e": ("admins", "", ""), "f": ("labs", "", ""),
        "g": ("labs", "Maths", ""), "h": ("labs,p", "guest", ""), "i": ("labs", "optics", ""),
    }  # fmt: skip
    table = '[groups.{}]\nprovider = "hpc"\npartition = "{}"\naccount = "{}"\nqos = "{}"\n{}\n'
    project.write(f"{JOB}\n" + "".join(table.format(n, *keys, JOB) for n, keys in groups.items()))

    said = " ".join(project.run("doctor", code=1).split())

    assert "a: partition labs does not allow the account guest (AllowAccounts=physics," in said
    assert "b: partition staff denies the account guest" in said
    assert "c: partition fast does not allow the QoS free (AllowQos=high)" in said
    assert "d: partition paid denies the QoS free" in said
    assert re.search("e: (partition admins allows none of your|[^>]*User's group not permit)", said)
    assert "f: partition labs does not allow every account" in said
    assert "change `account` or `partition`" in said
    assert "change `qos` or `partition`" in said
    assert re.findall(r"group (\w): Slurm would accept", said) == ["w", "g", "h", "i"]


def test_doctor_says_that_a_coordinator_can_read_the_secrets_of_jobs_and_one_can(project, slurm):
    project.write(JOB)
    job = submit(slurm, "--export=ALL,TOKEN=hunter2")
    sacct = "sacct", "--allusers", f"--jobs={job}", "--env-vars"
    slurm.until(lambda: "hunter2" in slurm.admin(*sacct))

    def colleague_reads():
        as_colleague = "setpriv", "--reuid=daemon", "--regid=daemon", "--clear-groups"
        return "hunter2" in (slurm.admin(*as_colleague, *sacct, check=False) or "")

    said = " ".join(project.run("doctor").split())

    assert "(AccountingStoreFlags=job_env), so your account's coordinators" in said
    with changed(slurm, "sacctmgr -i add user daemon account=lab", "sacctmgr -i del user daemon"):
        assert not colleague_reads()
        slurm.admin("sacctmgr", "-i", "add", "coordinator", "account=lab", "names=daemon")
        slurm.until(colleague_reads)


NOTIFY = 'notify = [{ command = "cat >>told", on = ["no_machines"] }]'


@contextmanager
def limited(slurm, whose, limit, value=0):
    change = f"sacctmgr -i modify {whose} set {limit}="
    shown = f"{limit.rpartition('=')[2]}={value}("
    with changed(slurm, f"{change}{value}", f"{change}-1"):
        slurm.until(lambda: shown in slurm.admin("scontrol", "show", "assoc"))
        yield
    slurm.until(lambda: shown not in slurm.admin("scontrol", "show", "assoc"))


@pytest.mark.parametrize(
    ("whose", "limit", "code", "words"),
    [
        ("user alice", "MaxSubmitJobs", 1, "set `account`"),
        ("account lab", "GrpTRESMins=billing", 0, "account lab is spent"),
        *proofs(
            ("account lab", "GrpSubmitJobs", 1, "change `account`"),
            ("qos normal", "GrpSubmitJobs", 1, "change `qos`"),
            ("user alice", "GrpTRESMins=cpu", 0, "account lab is spent"),
            ("account root", "GrpWall", 0, "is spent"),
            ("qos normal", "GrpTRESMins=cpu", 0, "change `qos`"),
        ),
    ],
)
def test_a_job_waits_for_a_closed_or_spent_account_and_the_user_is_told(
    project, slurm, whose, limit, code, words
):
    project.write(f'time = "10m"\nqos = "normal"\n{JOB}', top=NOTIFY)
    project.before("id", "echo alice; exit")  # The clients act as her.
    (told := project.folder / "told").touch()

    with limited(slurm, whose, limit):
        assert words in " ".join(project.run("doctor", code=code).split())
        project.run("up", "-d")

        until(lambda: words in told.read_text(), project.nodes)
        [node] = project.until_waiting(words)
        assert (node["wait_kind"], node["needs_user"], node["last_failure"]) == (
            "queue",
            True,
            None,
        )
        assert words in " ".join(project.run("status").split())
        project.run("down", code=None)


def test_a_submit_limit_that_the_users_own_job_fills_is_an_ordinary_wait(project, slurm):
    project.write(JOB)
    with limited(slurm, "user alice", "MaxSubmitJobs", 1):
        submit(slurm)

        assert "`account`" not in project.run("doctor")
        project.start("up")
        [node] = project.until_waiting("AssocMaxSubmitJobLimit")
        assert not node["needs_user"]


@pytest.mark.proof
def test_doctor_ignores_spent_gpu_time_for_a_job_without_gpus(project, slurm):
    project.write(JOB)
    project.before("id", "echo alice; exit")
    with limited(slurm, "account lab", "GrpTRESMins=gres/gpu"):
        assert "spent" not in project.run("doctor")
        project.write(f"gpu = 1\n{JOB}")
        assert "spent" in project.run("doctor")


@pytest.mark.proof
def test_a_job_runs_once_a_hidden_allocation_is_renewed(project, slurm):
    project.write(f'time = "10m"\n{JOB}')
    project.before("scontrol", 'case "$*" in *assoc_mgr*) exit 1; esac')
    with limited(slurm, "account lab", "GrpTRESMins=billing"):
        project.run("up", "-d")
        project.until_waiting("AssocGrpBillingMinutes")
        assert "account lab is spent" in " ".join(project.run("doctor").split())

        slurm.admin("sacctmgr", "-i", "modify", "account", "lab", "set", "GrpTRESMins=billing=9999")

        project.run("wait")
