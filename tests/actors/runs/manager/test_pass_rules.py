"""The rules of `reconciler = "job"`: when a pass ends, what it asks for, and what is refused."""

import asyncio
import fcntl
import socket
import sys
from datetime import UTC, datetime, timedelta
from unittest.mock import AsyncMock, Mock

import pytest

from cluster_reconciler.actors.interfaces.cli.running.tables import status_lines
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunInfo, RunStatus
from cluster_reconciler.actors.runs.control.run_dir import folder as folders
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.passes import SlurmQueueState
from cluster_reconciler.actors.runs.manager.changes import file_edits
from cluster_reconciler.actors.runs.manager.changes.desired_shape import describe_setting_changes
from cluster_reconciler.actors.runs.manager.changes.live_settings import (
    with_immediate_poll_interval,
)
from cluster_reconciler.actors.runs.manager.passes import (
    AGAIN_S,
    IDLE_S,
    SETUP_S,
    InheritedSettings,
    next_pass_trigger,
)
from cluster_reconciler.actors.runs.shape_files.comparison import plan_shape_file_changes
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.executors.providers.remote.agent.node import RemoteNode
from cluster_reconciler.executors.providers.slurm.chain import PassTrigger
from cluster_reconciler.executors.providers.slurm.records import Submissions
from cluster_reconciler.executors.providers.slurm.request import (
    SlurmOptions,
    reconciler_sbatch_options,
)
from cluster_reconciler.executors.redaction.handed_over import Secrets

NOW = datetime(2026, 1, 1, tzinfo=UTC)


def node(state, machine=None, wait=None, seconds=0, **fields):
    until = NOW + timedelta(seconds=seconds)
    return NodeView("t-0", "t", "p", state, machine=machine, wait_kind=wait, until=until, **fields)


def status(*nodes):
    return RunStatus(RunInfo("run", "1", "", "running", 1), NOW, nodes=nodes)


@pytest.mark.parametrize(
    ("other", "trigger"),
    [
        (node("queued", wait="parallel"), PassTrigger(("7",))),
        (node("running", "7-1"), PassTrigger(("7",))),
        (node("starting", "8", "queue", starts_alone=True), PassTrigger(("7", "8"))),
        (node("starting", "8", "queue"), PassTrigger(("7", "8"), ("8",))),
        (node("starting", wait="queue"), PassTrigger(("7",), seconds=AGAIN_S)),
        (node("starting", wait="poll", needs_user=True), PassTrigger(("7",), seconds=AGAIN_S)),
        (node("restarting", wait="restart", seconds=40), PassTrigger(("7",), seconds=40)),
        (node("restarting", wait="restart", seconds=2), None),
        (node("starting", "8", "restart", seconds=40), PassTrigger(("7",), seconds=40)),
        (node("starting", "8", "gang"), PassTrigger(("7", "8"))),
        (node("setup", "8"), PassTrigger(("7", "8"), seconds=SETUP_S)),
        (node("setup", "8", "poll"), None),
        (node("starting"), None),
        (node("finishing", "8", "fetch"), None),
    ],
)
def test_a_pass_ends_when_only_slurm_has_work_left(other, trigger):
    assert next_pass_trigger(status(node("running", "7-0"), other)) == trigger


@pytest.mark.parametrize(
    ("other", "trigger"),
    [
        (node("queued", wait="parallel"), PassTrigger(("7",), earliest=120)),
        (node("restarting", wait="restart", seconds=40), PassTrigger(seconds=120)),
        (node("restarting", wait="restart", seconds=400), PassTrigger(("7",), (), 400, 120)),
        (node("starting", "8", "scheduler", starts_alone=True), PassTrigger(seconds=120)),
        (node("starting", "8", "scheduler"), PassTrigger(("7", "8"), ("8",), 120)),
        (node("starting", "8", "queue"), PassTrigger(("7", "8"), ("8",))),
        (node("setup", "8"), PassTrigger(("7", "8"), seconds=SETUP_S)),
    ],
)
def test_the_next_pass_obeys_the_poll_interval_unless_a_job_would_sit_idle(other, trigger):
    assert next_pass_trigger(status(node("running", "7-0"), other), poll_s=120) == trigger


@pytest.mark.parametrize(
    ("only", "trigger"),
    [
        (node("unreachable", "8"), PassTrigger(("8",), seconds=AGAIN_S)),
        (node("stopped"), PassTrigger(seconds=IDLE_S)),
        (node("finishing", "8", "fetch"), None),
    ],
)
def test_a_pass_in_which_nothing_moves_ends_unless_it_copies_files(only, trigger):
    assert next_pass_trigger(status(only), is_stuck=True) == trigger


def test_a_gang_whose_job_has_ended_waits_only_for_its_retry():
    gang = node("starting", "8-0", "restart", seconds=40), node("starting", "8-1", "gang")
    without_its_job = SlurmQueueState("Slurm job 9 is queued", {})

    assert next_pass_trigger(status(*gang)) == PassTrigger(seconds=40)
    assert without_its_job.with_slurm_job_states(gang) == gang


def test_a_gang_that_awaits_no_retry_shows_that_its_job_has_ended():
    gang = node("starting", "8-0", "gang"), node("setup", "8-1")
    without_its_job = SlurmQueueState("Slurm job 9 is queued", {})

    shown = without_its_job.with_slurm_job_states(gang)

    assert [member.state for member in shown] == ["finishing", "finishing"]


@pytest.mark.parametrize("is_early", [True, False])
def test_a_pass_ends_during_a_setup_that_starts_the_command_by_itself(is_early):
    # given a setup that is reported with the answer to `attach`, or later
    session = Mock(key=1, end=None, sets_up=False, track_log_download=lambda _: None)
    session.spec = {"setup": {}}
    remote = Mock(_has_lived=True, session=session, timeout=Mock(await_machine=AsyncMock()))
    remote._attach_or_start_despite_shortage = AsyncMock()
    remote._detached.wait = AsyncMock(side_effect=asyncio.CancelledError)

    def report(*_):
        RemoteNode._handle_report(remote, {"t": "state", "key": 1, "sets_up": True})

    if is_early:
        remote._attach_or_start_despite_shortage.side_effect = report

    # when
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(RemoteNode._start_and_monitor(remote, session))
    if not is_early:
        report()

    # then
    [wait] = remote.show_wait.call_args.args
    shown = node("starting", "8", wait.kind, starts_alone=wait.starts_alone)
    assert next_pass_trigger(status(shown)) == PassTrigger(("8",))


def test_a_run_without_a_shape_file_misses_none_between_passes(monkeypatch):
    monkeypatch.setattr(
        file_edits, "read_stored_state", lambda _: Mock(nodes_with_lives=lambda _: {})
    )
    monkeypatch.setattr(
        file_edits, "stored_shape_file", lambda _: Mock(file="", default_provider=None)
    )
    monkeypatch.setattr(file_edits, "find_edits_of_stored_run", lambda *_: {})
    monkeypatch.setattr(file_edits, "hint", Mock())

    assert file_edits.with_unapplied_edit_notes(status(), Mock()).differences == ()


def test_a_pass_takes_the_groups_account_but_not_its_resources():
    group = SlurmOptions(partition="gpu", account="lab", qos="long", gpu="4", sbatch="--exclusive")
    expected = "--nodes=1 --ntasks=1 --requeue --account=lab --time=15 --partition=cpu"
    assert reconciler_sbatch_options("--partition=cpu", group) == expected.split()


def test_a_new_poll_interval_needs_no_new_start_of_passes(tmp_path):
    def loading(interval):
        (file := tmp_path / "cluster.toml").write_text(
            f'[providers.c]\nkind = "slurm"\nreconciler = "job"\npoll_interval = "{interval}"\n'
            '[groups.t]\nprovider = "c"\ncommand = "true"\nrestart = "never"\n'
        )
        return load(str(file))

    report = with_immediate_poll_interval(plan_shape_file_changes(loading("1h"), loading("5s")))

    assert describe_setting_changes(report) == (('providers.c.poll_interval: "1h" -> "5s"',), ())


def test_each_batch_script_hides_the_secrets_with_a_pad_of_its_own(tmp_path):
    folder = RunFolder(tmp_path)
    given = InheritedSettings({"ODD": "\udcff"}, Secrets({"TOKEN": "secret"}, {"key": b"\xff"}), ())
    texts = given.encrypt(folder), given.encrypt(folder)
    assert len({text.partition(":")[2] for text in texts}) == 2
    assert [InheritedSettings.decrypt(folder, text) for text in texts] == [given, given]


@pytest.mark.skipif(sys.platform != "linux", reason="Slurm runs on Linux")
def test_passes_exclude_each_other_on_a_disk_that_shares_only_posix_locks(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", lambda *_: None)
    first, second = RunFolder(tmp_path), RunFolder(tmp_path)
    assert first.acquire()
    first.add_posix_lock()
    assert second.pid() is not None
    assert not second.acquire()
    first.release()
    assert second.acquire()
    assert first.pid() is not None
    second.release()


@pytest.mark.parametrize(("ended", "holder"), [("7", None), ("8", "n1")])
def test_a_killed_pass_frees_the_run_once_its_own_job_has_ended(
    tmp_path, monkeypatch, ended, holder
):
    # given the lock file that a killed pass has left on another host
    folder = RunFolder(tmp_path)
    assert folder.acquire()
    with monkeypatch.context() as patch:
        patch.setattr(socket, "gethostname", lambda: "n1")
        patch.setattr(folders, "boot_id", lambda: "another")
        folder.write_lock_holder("7")
    left = folder.lock.read_bytes()
    folder.release()
    folder.lock.write_bytes(left)

    # when
    folder.release_lock_of_ended_job({ended})

    # then
    assert folder.host() == holder


def test_a_finished_run_that_is_kept_names_down_and_no_pid_between_passes(tmp_path):
    run = RunInfo("run", "1", str(tmp_path), "running", 1, next_pass="Slurm job 7")
    text = "\n".join(status_lines(RunStatus(run, NOW, finished=True)))
    assert "down" in text.partition("the run stays up")[2]
    assert ", pid" not in text


def test_the_next_pass_knows_whether_a_submission_was_answered(tmp_path):
    records = Submissions(tmp_path)
    record = records.begin("t-0", {"cluster-reconciler-run": "1"}, frozenset(), must_save=False)
    assert Submissions(tmp_path).has_unanswered_sbatch(1)
    records.discard(record)
    assert not Submissions(tmp_path).has_unanswered_sbatch(1)


@pytest.mark.parametrize(
    ("line", "fault"),
    [
        ('unattended = "1h"', "remove `unattended`"),
        ('providers.slurm.login = "hpc"', 'controller = "hpc"'),
        ('providers.slurm.reconciler_sbatch = "--hold"', "other than --hold"),
        ("groups.t.reuse = true", "group t has `reuse`"),
        ('groups.s = { provider = "slurm", command = "true" }', "group s is a service"),
        ('groups.s = { restart = "never", command = "true" }', "group s is not on Slurm"),
    ],
)
def test_a_shape_that_cannot_run_in_passes_is_refused(tmp_path, line, fault):
    keys = 'provider = "slurm"', 'command = "true"', 'restart = "never"', "count = 2"
    lines = 'providers.slurm.reconciler = "job"', *(f"groups.t.{key}" for key in keys), line
    (file := tmp_path / "cluster.toml").write_text("\n".join(lines))
    assert fault in "".join(map(str, load(str(file)).faults))
