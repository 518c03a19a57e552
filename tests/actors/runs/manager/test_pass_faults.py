"""What passes do about bad hosts, holds and refusals.  Shell scripts stand in for Slurm."""

import os
import subprocess
import sys
from contextlib import closing
from functools import partial
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.leaving import managed_run_power_off_advice
from cluster_reconciler.actors.runs.control.api.reports import NodeView
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.passes import (
    cached_slurm_queue,
    why_passes_are_stuck,
)
from cluster_reconciler.actors.runs.manager import passes
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.slurm.chain import (
    FAILURES_FILE,
    FAILURES_MAX,
    PassTrigger,
    ReconcilerJobChain,
)
from cluster_reconciler.executors.providers.slurm.jobs import Job
from cluster_reconciler.executors.providers.slurm.request import (
    SlurmOptions,
    reconciler_sbatch_options,
)

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(sys.platform != "linux", reason="Slurm runs on Linux"),
]
HELD = "launch failed requeued held"
REFUSE = "echo Access/permission denied >&2; exit 1"


class Site:
    def __init__(self, folder):
        self.folder = folder
        for name in "squeue", "scontrol", "scancel":
            self.program(name, "")
        self.program("sbatch", "cat >script; env >environment; echo 9")

    def program(self, name, line):
        (self.folder / f"{name}.calls").touch()
        file = self.folder / name
        file.write_text(f'#!/bin/sh\ncd "{self.folder}"\necho "$*" >>{name}.calls\n{line}\n')
        file.chmod(0o755)

    def calls(self, name):
        return (self.folder / f"{name}.calls").read_text().splitlines()

    def queue(self, *jobs):
        """Lists these jobs.  One without a reason to wait is running."""
        blank = Job._make([""] * len(Job._fields))
        rows = (
            blank._replace(
                id=job, name=name, reason_code=why, state="PENDING" if why else "RUNNING"
            )
            for job, name, why in jobs
        )
        self.program("squeue", "\n".join(f"echo '{'|'.join(row)}'" for row in rows))


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("TOKEN", "a-secret")
    return Site(tmp_path)


@pytest.fixture
def chain(site):
    options = reconciler_sbatch_options("", SlurmOptions(sbatch="--exclude=n0"))
    with closing(ReconcilerJobChain("pass", {}, "1")) as made:
        made.configure_passes(options, site.folder, ["true"], "")
        yield made


@pytest.fixture
def run(site, chain, monkeypatch):
    monkeypatch.setattr(passes, "ReconcilerJobChain", lambda *_: chain)
    folder = Mock(path=site.folder)
    folder.record().label = "night"
    return Mock(folder=folder)


@pytest.mark.parametrize(("tried", "excluded"), [(1, ["--exclude=n0,n1,n2"]), (FAILURES_MAX, [])])
def test_a_pass_that_cannot_write_tries_a_few_other_hosts(site, chain, tried, excluded):
    chain.schedule_next_pass(PassTrigger(seconds=0))
    site.program("sbatch", "")
    (site.folder / FAILURES_FILE).mkdir()

    words = "env", "SLURMD_NODENAME=n2", "sh", "script", *["n1"] * tried
    subprocess.run(words, cwd=site.folder, check=False)

    assert [call.split()[-4] for call in site.calls("sbatch")[1:]] == excluded


def test_slurm_gets_no_secret_in_the_environment_of_a_pass(site, chain):
    chain.schedule_next_pass(PassTrigger(seconds=0))
    assert "a-secret" not in (site.folder / "environment").read_text()


def test_a_held_pass_is_replaced_and_the_backup_does_not_wait_for_a_pass_alone(site, chain):
    site.queue(("2", "pass", HELD), ("3", "task", "Priority"))

    chain.schedule_next_pass(PassTrigger(("3",)), adds_backup=True)

    assert site.calls("scancel") == ["--quiet --state=PENDING 2"]
    waits = [call.partition("--dependency=")[2] for call in site.calls("sbatch")]
    assert waits == ["afterany:3", "afterany:9?after:3+60"]


@pytest.mark.parametrize(
    ("why", "seconds", "wait"),
    [
        ("", 90, "Dependency=afterany:3?after:3+2 StartTime=now+0"),
        ("Priority", 300, "Dependency=afterany:3?after:3+5 StartTime=now+0"),
        ("JobHeldUser", 90, "Dependency= StartTime=now+90"),
        ("PartitionTimeLimit", 3600, "Dependency= StartTime=now+300"),
    ],
)
def test_the_first_pass_gets_the_timer_if_slurm_refuses_the_backup(site, chain, why, seconds, wait):
    site.queue(("2", "pass", "Dependency"), ("3", "task", why))
    site.program("sbatch", REFUSE)

    chain.schedule_next_pass(PassTrigger(("3",), seconds=seconds), adds_backup=True)

    assert site.calls("scontrol")[-1] == f"update JobId=2 {wait}"


def test_a_pass_waits_for_both_its_dependency_and_its_earliest_time(site, chain):
    site.queue(("3", "task", "Priority"))

    chain.schedule_next_pass(PassTrigger(("3",), earliest=120))

    assert site.calls("sbatch")[0].endswith("--dependency=afterany:3 --begin=now+120")


@pytest.mark.parametrize(("sbatch", "follows"), [("", "1"), (REFUSE, "")])
def test_the_batch_script_says_whether_it_has_queued_a_successor(site, chain, sbatch, follows):
    chain.configure_passes(
        [], site.folder, ["sh", "-c", "printf %s $CLUSTER_RECONCILER_PASS_FOLLOWS"], ""
    )
    chain.schedule_next_pass(PassTrigger(seconds=0))
    site.program("sbatch", sbatch)

    said = subprocess.check_output(["sh", "script"], cwd=site.folder, text=True)

    assert said.split("\n")[-1] == follows


def test_the_old_passes_stay_if_slurm_refuses_the_new_one(site, chain):
    site.queue(("2", "pass", "Dependency"))
    site.program("sbatch", REFUSE)

    with pytest.raises(ProviderError):
        chain.replace_passes(30)

    assert site.calls("scancel") == []


def test_a_pass_that_cannot_postpone_its_successor_counts_as_failed(site, run, monkeypatch):
    site.queue(("2", "pass", "Dependency"))
    site.program("scontrol", REFUSE)
    (site.folder / FAILURES_FILE).write_text("1\n")
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    monkeypatch.setattr(passes, "SOON_S", -1)

    with pytest.raises(ProviderError):
        passes.SlurmPassScheduler(run.folder, print, is_job=True).defer_to_lock_holder()

    assert (site.folder / FAILURES_FILE).exists()


def test_a_poll_interval_that_is_lowered_during_a_pass_moves_the_next_pass(site, run, monkeypatch):
    # given a pass that has queued its successor for an hour from now
    site.queue(("2", "pass", "BeginTime"))
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    monkeypatch.setattr(passes, "monotonic", lambda: now)
    job = NodeView("t-0", "t", "p", "starting", machine="8", wait_kind="scheduler")
    status = Mock(finished=False, nodes=[replace(job, starts_alone=True)])
    settings = {"poll_interval": 3600}
    file = Mock(shape=Mock(groups=[Mock(provider="p")]), providers={"p": Mock(settings=settings)})
    is_done = partial(
        passes.SlurmPassScheduler(run.folder, print, is_job=True).reschedule_and_may_exit, run, file
    )
    for now in 1, 2:
        assert is_done(lambda: status) == (now == 2)

    # when
    now, settings["poll_interval"] = 3, 5
    assert is_done(lambda: status)

    # then
    times = [call.partition("StartTime=")[2] for call in site.calls("scontrol")]
    assert times == ["now+3600", "now+5"]
    run.update.assert_called_with(pass_interval=5)


def test_a_pass_stays_to_hear_of_a_setup_once_it_has_reached_its_job(site, run, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    monkeypatch.setattr(passes, "monotonic", lambda: now)
    file = Mock(shape=Mock(groups=[]))
    is_done = partial(
        passes.SlurmPassScheduler(run.folder, print, is_job=True).reschedule_and_may_exit, run, file
    )

    for now, wait in (1, "poll"), (20, "poll"), (21, "other"), (26, "other"):
        job = NodeView("t-0", "t", "p", "setup", machine="8", wait_kind=wait)
        assert is_done(Mock(return_value=Mock(finished=False, nodes=[job]))) == (now == 26)


def test_a_start_is_refused_if_queued_passes_cannot_be_changed(site, run, monkeypatch):
    # given a site that takes new jobs, but refuses `scontrol update`
    site.queue(("9", "pass", "BeginTime"))
    (site.folder / "squeue").rename(site.folder / "listing")
    site.program("squeue", "[ ! -e script ] || ./listing")
    site.program("scancel", "rm script")
    site.program("scontrol", REFUSE)
    run.folder.slurm_queue.return_value = None
    run.record = None

    with pytest.raises(RequestRefused, match="scontrol has failed"):
        passes.SlurmPassScheduler(run.folder, print).start_scheduling(
            run, Mock(shape=Mock(groups=[])), lambda: False
        )

    assert site.calls("scancel") == ["--quiet 9"]


@pytest.mark.parametrize(
    ("program", "line", "code"),
    [
        ("python", "", 0),
        ("python", 'case "$*" in *supervisor*) exit 137 ;; esac', 11),
        ("python", 'case "$*" in *foreign_state*) exit 1 ;; esac', 15),
        ("scontrol", '[ "$1" != update ] && echo batch_script', 13),
    ],
)
def test_the_trial_job_must_import_the_reconciler_and_update_a_job(
    site, chain, program, line, code
):
    chain.submit_probe(str(site.folder / "python"), site.folder / "lock", [str(site.folder)])
    for name in "python", "sbatch", "scontrol":
        site.program(name, line if name == program else "echo batch_script")

    assert subprocess.run(["sh", "script"], cwd=site.folder, check=False).returncode == code


def test_a_pass_is_told_which_files_the_user_trusts(site, chain, monkeypatch):
    monkeypatch.setenv("CLUSTER_RECONCILER_TRUST", "/lab")

    chain.queue_first_pass(0)

    assert "CLUSTER_RECONCILER_TRUST=/lab\n" in (site.folder / "environment").read_text()


def test_a_refused_start_leaves_the_passes_of_an_earlier_one(site, run):
    site.queue(("2", "pass", "Dependency"))
    second = passes.SlurmPassScheduler(run.folder, print)

    with pytest.raises(RequestRefused, match="up already"):
        second.start_scheduling(run, Mock(), lambda: False)
    second.cancel_after_failed_start()

    assert site.calls("scancel") == []


@pytest.mark.parametrize(
    ("reason", "partition", "begun", "safe"),
    [
        ("Dependency", "up", 1, "now"),
        ("Dependency", "up", 3, "later"),
        (HELD, "up", 0, "later"),
        ("Dependency", "down", 0, "later"),
    ],
)
def test_it_is_too_early_to_leave_while_passes_are_blocked_or_fail(
    site, reason, partition, begun, safe
):
    name = f"{reason}-{begun}"  # Listings are cached by name.
    site.queue(("2", name, reason))
    site.program("sinfo", f"echo {partition}")
    (site.folder / FAILURES_FILE).write_text("1\n" * begun)

    why = why_passes_are_stuck(site.folder, cached_slurm_queue(site.folder, name, {}))

    assert managed_run_power_off_advice("Slurm", (), why).safe == safe


def test_a_controller_promises_no_job_that_cannot_start_and_says_what_bills():
    running = NodeView("t-0", "t", "p", "running", is_job=True)
    stuck = NodeView(
        "t-1", "t", "p", "starting", is_job=True, wait_kind="never_starts", starts_alone=True
    )

    leaving = managed_run_power_off_advice(
        "the controller", (running, stuck), spend=Mock(per_hour=2.5)
    )

    assert (leaving.safe, leaving.finish, leaving.wait) == ("later", ("t-0",), ("t-1",))
    assert "bill $2.50 per hour" in leaving.lines[1]
