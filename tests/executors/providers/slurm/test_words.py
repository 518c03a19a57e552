"""What is said to Slurm, and how its answers are read.  No cluster runs."""

import pytest

from cluster_reconciler import CommandAddress, ProviderError
from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.providers.remote.transport.programs import (
    ProgramResult,
    ProgramRunner,
)
from cluster_reconciler.executors.providers.slurm import partitions
from cluster_reconciler.executors.providers.slurm.clients import failure_of_sbatch
from cluster_reconciler.executors.providers.slurm.jobs import BLANK, Job
from cluster_reconciler.executors.providers.slurm.limits import QueueLimits
from cluster_reconciler.executors.providers.slurm.request import (
    SlurmOptions,
    can_share_slurm_job,
    parse_time_as_minutes,
    sbatch_options,
)
from cluster_reconciler.messages import Disposition
from tests.kits.cli.shape_file_kit import read, told

FILE = '[providers.slurm]\n{}\n[groups.w]\nprovider = "slurm"\ncommand = "serve"\n{}\n'
ADDRESS = CommandAddress(("srun",))


def options(group, provider=""):
    [spec] = read(FILE.format(provider, group)).loaded.shape.groups
    return sbatch_options(SlurmOptions.of(spec.shape.options))


def test_a_slurm_group_without_settings_adds_no_sbatch_options():
    assert options("") == []


def test_a_slurm_group_can_override_its_providers_defaults_and_unset_them_with_an_empty_string():
    provider = 'partition = "a"\naccount = "lab"\nqos = "low"\ntime = "1h30m"'
    group = 'partition = "b,c"\nqos = ""\ncpus = 1.5\nmemory = "1.5g"'
    assert options(group, provider) == [
        "--partition=b,c", "--account=lab", "--time=90", "--cpus-per-task=2", "--mem=1536M",
    ]  # fmt: skip


def test_the_users_sbatch_flags_are_passed_through_and_the_gpu_count_is_added_to_their_gres_flag():
    given = """["--gres=scratch:9", "--nodes=2", "--exclusive", "--wckey='a $b'", "--time-min=5"]"""
    assert options(f"gpu = 2\nsbatch = {given}") == [
        "--gres=gpu:2,scratch:9", "--nodes=2", "--exclusive", "--wckey=a $b", "--time-min=5",
    ]  # fmt: skip


def test_slurm_time_accepts_durations_and_slurm_notation():
    expected = {
        "4h": 240, "61s": 2, "04:00:00": 240, "0:00:30": 1, "2-0": 2880, "1-01:30": 1530,
        "1-00:00:01": 1441, "UNLIMITED": 0,
    }  # fmt: skip
    assert {text: parse_time_as_minutes(text) for text in expected} == expected


@pytest.mark.parametrize(
    ("keys", "fault"),
    [
        ('time = "4:00"', "a time with its units"),
        ('time = "60"', "a time with its units"),
        ("time = 60", '"4h"'),
        ('time = "0s"', "a time above 0"),
        ('time = "soon"', '"2-00:00:00"'),
        ('partition = "a b"', "a name without spaces"),
        ('sbatch = ["-C", "ib"]', "long options"),
        ('sbatch = "--constraint ib"', "long options"),
        ('sbatch = "--job=x"', "finds its jobs by their names"),
        ('sbatch = "--array=1-4"', "set count"),
        ('sbatch = "--wckey=\'"', "a closing quote"),
        ('gpu = 1\nsbatch = "--gres=gpu:2"', "both gpu and --gres"),
        ('memory = "1g"\nsbatch = "--mem-per-cpu=1G"', "both memory and --mem-per-cpu"),
    ],
)
def test_invalid_slurm_group_keys_are_rejected_with_a_reason(keys, fault):
    [said] = told(FILE.format("", keys))
    assert fault in said


def test_slurm_login_rejects_a_value_that_looks_like_an_ssh_option():
    [said] = told(FILE.format('login = "-oProxyCommand=x"', ""))
    assert "expected a host" in said


@pytest.mark.parametrize(("keys", "warnings"), [("", 1), ('sbatch = "--exclusive"', 0)])
def test_slurm_replicas_that_use_the_same_port_cause_a_warning_unless_each_gets_a_host_to_itself(
    keys, warnings
):
    loading = read(FILE.format("", f"count = 2\nready.port = 8000\n{keys}"))
    assert ["same host" in str(one) for one in loading.cautions] == [True] * warnings


HOSTS = partitions.parse_sinfo("""Welcome!
hosts|cpu*|1-00:00:00|90|(null)|intel,v100
hosts|gpu|infinite|2|gpu:A100_80GB:8(S:0-1),shard:A100_80GB:64(S:0,1)|(null)
hosts|gpu|infinite|9|gpu:nvidia_a100-pcie-40gb:2(S:0),gpu:a10:1|(null)
hosts|gpu|infinite|50|gpu:a100_3g.20gb:8|a100
hosts|old|infinite|5|gpu:4(S:0-1),tmp:100|ib,V100
""")


@pytest.mark.parametrize(
    ("partition", "model", "count", "found"),
    [
        ("gpu", "A100", 2, ("nvidia_a100-pcie-40gb", "")),
        ("gpu", "A100", 4, ("A100_80GB", "")),
        ("", "a100 80GB", 1, ("A100_80GB", "")),
        ("old,gpu", "A10", 1, ("a10", "")),
        ("", "Tesla V100", 4, ("", "V100")),
    ],
)
def test_a_gpu_model_maps_to_the_sites_gres_type_or_feature(partition, model, count, found):
    assert partitions.slurm_name_of_gpu_model(HOSTS, partition, model, count) == found


def test_a_gpu_model_missing_from_the_partition_is_refused_with_the_available_models():
    with pytest.raises(ProviderError, match=r"partition old has A100:1 .*without a type:4"):
        partitions.slurm_name_of_gpu_model(HOSTS, "old", "A100", 1)


def machine(state, reason="None", *, left="1:00", start="N/A", preempted="N/A", status=0, more=""):
    line = f'7|{state}|n1|{left}|4:00:00|{start}|9|{preempted}|0|{status}|p|5|u|q|a|node=1|{reason}|cr|{{"a":"|"}}{more}|'
    return Job.from_squeue_line(line).to_machine(ADDRESS)


def test_squeue_parser_skips_non_job_lines_and_ignores_invalid_comments():
    fields = "7|RUNNING|n1|1:00|1:00|1|2|N/A|0|0|p|5|u|q|a|node=1|None|name|"
    lines = "CLUSTER: a", "", f"7_[1-3]{fields[1:]}{{}}|"
    assert [Job.from_squeue_line(line) for line in lines] == [None] * 3
    assert [Job.from_squeue_line(fields + comment).tags for comment in ("(null)|", "{broken|")] == [
        {},
        {},
    ]


def test_the_squeue_line_of_a_running_job_is_parsed_into_its_tags_address_and_remaining_time():
    found = machine("RUNNING", left="1-02:03:04", more=" added by the site")
    assert (found.tags, found.address, found.time_left) == ({"a": "|"}, ADDRESS, 93_784)
    assert [machine("RUNNING", left=left).time_left for left in ("UNLIMITED", "INVALID")] == [
        None,
        0,
    ]


def test_a_pending_slurm_job_shows_its_reason_code_explanation_and_expected_start():
    found = machine("PENDING", "Priority", start=4_102_488_000)
    assert "7 is queued: other jobs come first (Priority), expected to start Jan 0" in found.waiting
    assert (found.alive, found.is_queued, found.address) == (True, True, None)
    assert machine("PENDING", "NewCode").waiting == "Slurm job 7 is queued (NewCode)"


def test_only_permanent_pending_reasons_mark_a_slurm_job_as_unable_to_start():
    never = {
        "PartitionTimeLimit", "PartitionConfig", "QOSMaxWallDurationPerJobLimit", "QOSMinGRES",
        "AssocMaxCpuPerJobLimit", "QOSMaxGRESPerJob", "DependencyNeverSatisfied",
        "Job's account not known, so it can't use this partition (owners allows rich)",
        "Job's account not permitted to use this partition (p denies a including a)",
        "Job's QOS not permitted to use this partition (p allows high not low)",
    }  # fmt: skip
    passing = {
        "QOSMaxGRESPerUser", "QOSMaxJobsPerUserLimit", "AssocGrpGRES", "AssocMaxJobsLimit",
        "JobHeldAdmin", "PartitionDown", "ReqNodeNotAvail, UnavailableNodes:n[1-2]",
    }  # fmt: skip
    assert {code for code in never | passing if machine("PENDING", code).never_starts} == never


@pytest.mark.parametrize("reason", ["Reservation night was deleted", "Reservation a is invalid"])
def test_a_queued_slurm_job_whose_reservation_is_gone_is_reported_as_unable_to_ever_start(reason):
    found = machine("RESV_DEL_HOLD", reason)
    assert ("its reservation is gone" in found.waiting, found.never_starts) == (True, True)


@pytest.mark.parametrize(("flags", "is_misfit"), [("", True), ("DenyOnLimit,Relative", False)])
def test_a_slurm_qos_limit_given_as_a_percentage_is_not_mistaken_for_a_number_of_cpus(
    flags, is_misfit
):
    line = "7|PENDING|n/a|1:00|1:00|N/A|N/A|N/A|0|0|p|5|u|q|a|cpu=32|QOSMaxCpuPerUserLimit|cr|{}|"
    limits = QueueLimits(lambda *_: f"q|{flags}|cpu=20", list)
    assert bool(limits.describe_exceeded_limit(Job.from_squeue_line(line))) == is_misfit


def test_a_slurm_job_over_one_partitions_time_limit_keeps_waiting_if_it_may_also_use_another():
    job = Job.from_squeue_line(
        "7|PENDING|n/a|1:00|1:00|N/A|N/A|N/A|0|0|a,b|5|u|q|a|node=1|PartitionTimeLimit|cr|{}|"
    )
    assert not job.to_machine(ADDRESS).never_starts
    assert "PartitionTimeLimit" in job.to_machine(ADDRESS).waiting


@pytest.mark.parametrize(
    ("found", "cause", "is_over"),
    [
        (machine("TIMEOUT"), "wall time of 4:00:00 (TIMEOUT)", True),
        (machine("COMPLETING", "TimeLimit"), "wall time", False),
        (machine("COMPLETING", preempted="5"), "preempted", False),
        (machine("OUT_OF_MEMORY"), "out of memory", True),
        (machine("FAILED", status=1 << 8), "exit code 1; set `python`", True),
        (machine("FAILED", status="1:0"), "exit code 1; set `python`", True),
        (machine("FAILED", status="75:0"), "no reconciler was there", True),
        (machine("COMPLETING", "RaisedSignal:9(Killed)", status="0:9"), "with signal 9", False),
        (machine("FAILED", "JobLaunchFailure", status=""), "failed (FAILED, JobLaunch", True),
        (machine("FAILED", status=75 << 8), "no reconciler was there", True),
        (machine("FAILED", "JobLaunchFailure", status=53), "53 (FAILED, JobLaunchFailure)", True),
    ],
)
def test_slurm_end_states_are_translated_into_failure_causes(found, cause, is_over):
    assert cause in found.cause
    assert (found.alive, found.is_over) == (False, is_over)


@pytest.mark.parametrize(
    ("code", "error", "meaning"),
    [
        (1, "Socket timed out on send/recv operation", "unknown"),
        (1, "Unable to contact slurm controller (receive failure)", "unknown"),
        (1, "Zero Bytes were transmitted or received", "unknown"),
        (-9, "", "unknown"),
        (2, "\nsh: 3: Cannot fork", "unknown"),
        (
            1,
            "slurm_thread_create: pthread_create error Resource temporarily unavailable",
            "unknown",
        ),
        (137, "Killed", "unknown"),
        (0, "", "unknown"),
        (1, "Connection forced closed by quiesce timeout", "unknown"),
        (1, "Rate limit exceeded, please retry later", "wait"),
        (1, "MaxJobCount limit reached", "wait"),
        (1, "Unable to connect to database", "wait"),
        (-9, "Slurm job queue full, sleeping and retrying", "wait"),
        (1, "Unable to contact slurm controller (connect failure)", "wait"),
        (1, "AssocMaxSubmitJobLimit\nsbatch: error: Job violates accounting/QOS policy", "wait"),
        (1, "QOSMaxGRESPerJob\nJob violates accounting/QOS policy (job submit limit)", "user"),
        (1, "Invalid account or account/partition combination specified", "user"),
        (1, "Protocol authentication error", "again"),
        (255, "unrecognized option '--exlusive'", "user"),
        (255, "Invalid --mail-type specification", "user"),
        (255, "Socket timed out on send/recv operation", "unknown"),
    ],
)
def test_sbatch_errors_are_classified_as_ambiguous_throttled_retryable_or_needing_the_user(
    code, error, meaning
):
    failure = failure_of_sbatch(ProgramResult(code, "", f"sbatch: error: {error}\n"))
    holds = {
        "unknown": failure.error.disposition is Disposition.AMBIGUOUS,
        "wait": isinstance(failure, Throttled),
        "user": failure.error.needs_user,
    }
    assert ([name for name in holds if holds[name]] or ["again"]) == [meaning]


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        ("invalid partition specified: x", "`partition` (Slurm lists cpu, gpu)"),
        ("Invalid account or account/partition combination specified", "`account`, and whether it may use this `partition`"),
        ("Requested time limit is invalid (missing or exceeds some limit)", "`time`"),
        ("Memory specification can not be satisfied\nRequested node configuration is not available", "`memory`"),
        ("Invalid generic resource (gres) specification", "`gpu`"),
        ("QOSMaxCpuPerJobLimit\nJob violates accounting/QOS policy (user's size and/or time limits)", "`cpus`"),
        ("Invalid qos specification", "`qos`"),
        ("Invalid feature specification", "`sbatch`"),
        ("Invalid time specification (pos=0): never\nInvalid --begin specification", "`sbatch`"),
        ("option '--gres' requires an argument", "`sbatch`"),
        ("Unspecified error", "`partition`, `account`, `qos`, `time`, `cpus`, `memory`, `gpu` and `sbatch`"),
    ],
)  # fmt: skip
def test_an_sbatch_refusal_names_the_setting_to_check(error, advice):
    failure = failure_of_sbatch(ProgramResult(1, "", error), lambda: ["cpu", "gpu"])
    assert str(failure).endswith(f"; check {advice}")


def test_whether_a_job_was_submitted_is_unknown_if_ssh_drops_after_sbatch_printed_only_a_notice():
    failure = failure_of_sbatch(ProgramResult(255, "", "sbatch: using your default account\n"))
    assert failure.error.disposition is Disposition.AMBIGUOUS


@pytest.mark.process
def test_a_slurm_command_timeout_names_the_command():
    with pytest.raises(ProviderError, match=r"^`squeue` has not answered"):
        ProgramRunner().run(["env", "sleep", "60"], seconds=0.01, name="squeue")


@pytest.mark.parametrize(
    ("command", "warnings"),
    [("srun python train.py", 1), ("srun torchrun train.py", 0), ("python my-srun x", 0)],
)
def test_a_gang_command_using_srun_without_a_distributed_launcher_gets_a_warning(command, warnings):
    text = FILE.format("", "count = 2\ntogether = true").replace("serve", command)
    assert ['"--nodes=2 --nt' in str(one) for one in read(text).cautions] == [True] * warnings


@pytest.mark.parametrize(
    ("script", "is_one_job"),
    [
        ("  # was: srun -N2 train\ntrain", True),
        ('#!/usr/bin/python3\n"""Usage:\n\n    srun -N2 train\n"""\ntrain()', True),
        ('# Trains.\necho "try #1"; srun -n2 train', False),
        ('"""Trains."""\nos.system("""srun -n2 train""")', False),
    ],
)
def test_gang_members_get_separate_slurm_jobs_only_if_their_script_uses_srun_outside_comments(
    tmp_path, script, is_one_job
):
    (tmp_path / "serve").write_text(script)
    keys = f'count = 2\ntogether = true\ncopy = "{tmp_path}"'
    [group] = read(FILE.format("", keys)).loaded.shape.groups
    assert can_share_slurm_job(group.shape, group.boot) == is_one_job


@pytest.mark.parametrize(
    ("reason", "is_spent"),
    [
        ("AssocGrpBillingMinutes", True),
        ("AssocGrpCPUMinutesLimit", True),
        ("QOSGrpGRESMinutes", True),
        ("AssocGrpWallLimit", True),
        ("AssocGrpBillingRunMinutes", False),
        ("QOSGrpCPURunMinutesLimit", False),
        ("AssocGrpBilling", False),
    ],
)
def test_only_a_limit_on_all_time_used_is_a_spent_allocation(reason, is_spent):
    machine = BLANK._replace(state="PENDING", reason_code=reason).to_machine(None)

    assert (machine.needs_user, "is spent" in machine.waiting) == (is_spent, is_spent)
    assert not machine.never_starts
