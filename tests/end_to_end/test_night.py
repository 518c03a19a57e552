"""A night without the reconciler or its terminal, through the command line and scaled down."""

import fcntl
import json
import os
import pty
import shlex
import signal
import subprocess
import termios
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from cluster_reconciler.actors.runs.control.run_dir.folder import active_run_folders
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs
from tests.kits.exec_kit import PIPES, PROGRAM, User
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.ssh.outage_clock import OutageClock
from tests.kits.ssh.pings import STEPPED_PYTHON, host_clock
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

FINISH = 'unattended = "finish"'
TIMEOUTS = f"""
retry.endpoint_timeout = {NEVER_S}
retry.join_timeout = {NEVER_S}
retry.operation_timeout = {100 * NEVER_S}
"""
"""The steps of a test's clock pass the first two timeouts, and never reach the third."""
SHAPE = """\
name = "night"
{top}
retry.initial_delay = "20ms"
{provider}
[groups.job]
provider = "{kind}"
restart = "on-failure"
outputs = ["model"]
command = '''
echo x >>{seen}/starts
until test -f {seen}/go; do echo x >>{seen}/beats; sleep 0.1; done
echo weights >model; echo trained; echo >{seen}/done
'''
{more}
"""
OUTLAST_S = {"process": 1.0, "ssh": 1.0, "docker": 5.0}
"""Longer than a node with `unattended = 0` goes on, once the reconciler has ended."""


class Night(User):
    def __init__(self, folder, kind, stack):
        super().__init__(folder)
        self.kind, self.seen, self._stack, self.provider = kind, folder / "seen", stack, ""
        self.seen.mkdir()
        if kind == "ssh":
            lab = stack.enter_context(Lab(folder / "lab", QUICK))
            self.hosts = [lab.host()]
            self.lab, self._ssh_keys = lab, "lost_after = 1"
        elif kind == "docker":
            from tests.kits.docker.engines import IMAGE, own_engine

            host = stack.enter_context(own_engine()).host
            self.provider = (
                f"[providers.docker]\nhost = '{host}'\nimage = '{IMAGE}'\nnetwork = 'host'\n"
                f"lost_after = 2\nmounts = ['{self.seen}:{self.seen}']"
            )
        stack.callback(self._clean_up)

    def _clean_up(self):
        for pid in filter(None, (folder.pid() for folder in active_run_folders())):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
        subprocess.run([*PROGRAM, "down", "--timeout=20"], capture_output=True, check=False)

    def stepped_clock(self, monkeypatch):
        """Return a clock for the reconcilers and the first SSH host.  Call this before `write`."""
        clock = OutageClock(self.folder / "clock", self.hosts[0])
        monkeypatch.setenv("PYTHONPATH", str(clock.folder), prepend=os.pathsep)
        self._ssh_keys = f"lost_after = {NEVER_S}\npython = '{STEPPED_PYTHON}'"
        return clock

    def write(self, top="", more=""):
        if self.kind == "ssh":
            self.provider = (
                f"[providers.ssh]\nhosts = {[one.name for one in self.hosts]}\n{self._ssh_keys}\n"
                f"ssh_config = '{self.lab.config}'"
            )
        fields = {"provider": self.provider, "kind": self.kind, "seen": self.seen}
        Path("cluster.toml").write_text(SHAPE.format(top=top, more=more, **fields))

    def up(self, *options):
        """In the foreground, where other nodes end with the reconciler."""
        log = self._stack.enter_context((self.folder / "up.log").open("ab"))
        process = self._stack.enter_context(self.starts("up", *options, stdout=log, stderr=log))
        self.works_for(0)
        return process

    def count(self, name):
        return len(path.read_text().split()) if (path := self.seen / name).exists() else 0

    def works_for(self, seconds):
        """The job still makes progress after so long."""
        time.sleep(seconds)
        before = self.count("beats")
        until(lambda: self.count("beats") > before, lambda: self.count("starts"))

    def works_beyond_timeouts(self, clock):
        """Step past the timeouts of the agent and the keeper, which start in turn."""
        for _ in range(3):
            clock.advance(int(2 * NEVER_S))
            self.works_for(OUTLAST_S[self.kind])

    def let_it_end(self):
        (self.seen / "go").touch()
        until((self.seen / "done").exists)

    def has_the_model_made_once(self):
        model = self.folder / "outputs/job-0/model"
        return (model.read_text(), self.count("starts")) == ("weights\n", 1)

    def info(self):
        (run,) = json.loads(self("ps --json").out)["runs"]
        return run


@pytest.fixture
def night(kind, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with ExitStack() as stack:
        yield Night(tmp_path, kind, stack)


@pytest.mark.parametrize(
    ("kind", "number", "morning"),
    [
        ("process", signal.SIGKILL, "wait"),
        ("process", signal.SIGKILL, "up"),
        ("process", signal.SIGKILL, "down"),
        pytest.param("ssh", signal.SIGTERM, "up", marks=pytest.mark.server),
        pytest.param("docker", signal.SIGKILL, "wait", marks=pytest.mark.server),
        *proofs(
            ("ssh", signal.SIGKILL, "down"),
            ("docker", signal.SIGKILL, "down"),
        ),
    ],
)
def test_a_job_finishes_after_its_reconciler_is_killed(night, kind, number, morning):
    night.write()
    up = night.up()

    up.send_signal(number)
    up.wait(DEADLINE_S)
    # A host waits 10 s for a reconciler that has not said goodbye.
    night.works_for(12 if (kind, number) == ("ssh", signal.SIGKILL) else OUTLAST_S[kind])
    night.let_it_end()

    assert "jobs that have started run to their end; " in night("status", code=1).out
    night(morning)
    assert night.has_the_model_made_once()
    assert not [*active_run_folders()]


SWEEP = "count = 2\nparallel = 1"
SERVICE = "[groups.db]\ncommand = 'exec sleep 300'"


def finish_and_show_results_once(night, morning, starts=1):
    """Let the jobs end with nobody watching, and check that `morning` shows their results."""
    night.let_it_end()
    until(lambda: not [*active_run_folders()], lambda: night.count("starts"))
    assert "succeeded" in night(morning).out
    models = [path.read_text() for path in night.folder.glob("outputs/job-*/model")]
    assert (models, night.count("starts")) == (["weights\n"] * starts, starts)


@pytest.mark.real_start
@pytest.mark.parametrize(
    ("kind", "line", "more", "morning"),
    [
        ("process", "up", "", "up"),
        ("process", "up 2>&1 | tee log", SERVICE, "wait"),
        pytest.param("ssh", "up", "", "up", marks=pytest.mark.server),
    ],
    ids=["pty", "tee-and-service", "ssh"],
)
def test_a_sweep_goes_on_after_its_terminal_is_closed(night, line, more, morning):
    # given a sweep with a queued task, typed at a shell
    night.write(more=f"{SWEEP}\n{more}")
    ours, theirs = pty.openpty()
    with subprocess.Popen(
        ["bash", "--norc", "-i"],
        env=os.environ | {"TERM": "xterm"},
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),  # noqa: PLW1509
        **dict.fromkeys(("stdin", "stdout", "stderr"), theirs),
    ):
        os.close(theirs)
        with open(ours, "wb", buffering=0) as terminal:
            terminal.write(f"{shlex.join(PROGRAM)} {line}\n".encode())
            night.works_for(0)

    # when the terminal has been closed, and its shell has ended
    night.works_for(0)

    # then
    assert "get its results with `wait`" in night("up", code=2).said.replace(" -r night", "")
    finish_and_show_results_once(night, morning, starts=2)


@pytest.mark.parametrize("kind", ["process"])
def test_a_sweep_goes_on_after_the_reader_of_stdout_has_gone(night):
    night.write(more=SWEEP)
    with (log := night.folder / "log").open("w") as errors, night.starts("up", stderr=errors) as up:
        up.stdout.readline()
        up.stdout.close()  # As `head -1` does.
        until(lambda: "closed, but the jobs go on" in log.read_text(), log.read_text)

        finish_and_show_results_once(night, "up", starts=2)
        assert up.wait(DEADLINE_S) == 141


@pytest.mark.server
@pytest.mark.parametrize("kind", ["ssh"])
@pytest.mark.parametrize("flag", ["-T", "-tt"])
def test_a_sweep_that_was_started_through_ssh_goes_on_after_the_client_is_killed(night, flag):
    night.write(more=SWEEP)
    variables = [f"{name}={os.environ[name]}" for name in ("HOME", "XDG_STATE_HOME")]
    line = f"cd {night.folder} && {shlex.join(['env', *variables, *PROGRAM, 'up'])}"
    words = "ssh", flag, "-F", night.lab.config, night.lab.host().name, line
    with subprocess.Popen(words, stdin=subprocess.PIPE, **PIPES) as client:
        try:
            night.works_for(0)
        finally:
            client.kill()

    night.works_for(1)

    finish_and_show_results_once(night, "up", starts=2)


@pytest.mark.parametrize("kind", ["process"])
@pytest.mark.parametrize(
    ("top", "number"),
    [("", signal.SIGTERM), ("", signal.SIGINT), ("unattended = 60", signal.SIGHUP)],
)
def test_a_signal_that_is_an_order_to_stop_ends_local_jobs(night, top, number):
    night.write(top)
    up = night.up()

    up.send_signal(number)

    assert up.wait(DEADLINE_S) in {128 + number, -number}
    assert not [*active_run_folders()]


@pytest.mark.parametrize("kind", ["process"])
def test_ctrl_c_after_a_hangup_is_the_first_signal_and_ends_the_run(night):
    night.write()
    up = night.up()

    up.send_signal(signal.SIGHUP)
    night.works_for(0)
    up.send_signal(signal.SIGINT)

    up.wait(DEADLINE_S)
    assert "exiting at once" not in (night.folder / "up.log").read_text()
    assert not [*active_run_folders()]


@pytest.mark.parametrize("kind", ["process"])
@pytest.mark.parametrize("order", ["down", "cancel job"])
def test_an_order_ends_a_run_whose_terminal_was_closed(night, order):
    night.write()
    up = night.up()
    up.send_signal(signal.SIGHUP)
    night.works_for(0)

    subprocess.run([*PROGRAM, *order.split()], timeout=DEADLINE_S, check=False, **PIPES)

    up.wait(DEADLINE_S)
    assert not [*active_run_folders()]


@pytest.mark.parametrize("kind", ["process"])
@pytest.mark.parametrize(
    ("option", "number"), [("--keep", signal.SIGHUP), ("--unattended=finish", signal.SIGTERM)]
)
def test_a_reconciler_that_leaves_its_jobs_says_how_to_return(night, option, number):
    night.write()
    up = night.up(option)

    up.send_signal(number)

    assert up.wait(DEADLINE_S) == 128 + number
    said = (night.folder / "up.log").read_text()
    assert "jobs that have started run to their end; `wait` collects the results" in said
    night.let_it_end()
    night("wait")
    assert night.has_the_model_made_once()


@pytest.mark.parametrize("kind", ["process"])
def test_a_reconciler_that_leaves_because_its_reader_has_gone_gives_that_reason(night):
    night.write()
    with night.starts("up", "--keep") as up:
        night.works_for(0)

        up.stdout.close()

        assert up.wait(DEADLINE_S) == 141
    assert "for the next one: its stdout cannot be written" in night("events").out


@pytest.mark.parametrize("kind", ["process"])
@pytest.mark.parametrize(
    ("options", "jobs"),
    [((), UnattendedJobs.FINISH_BY_DEFAULT), (["--unattended=finish"], UnattendedJobs.FINISH)],
)
def test_a_takeover_by_wait_keeps_whether_finishing_was_asked_for(night, options, jobs):
    night.write()
    up = night.up(*options)
    up.kill()
    up.wait()

    night("wait --timeout=1", code=4)

    (folder,) = active_run_folders()
    assert folder.pid()
    assert folder.record().unattended_jobs is jobs


@pytest.mark.parametrize("kind", ["process"])
def test_removing_finish_from_the_file_shows_no_change_but_takes_effect(night):
    night.write(FINISH)
    night.up()
    (folder,) = active_run_folders()
    assert folder.record().unattended_jobs is UnattendedJobs.FINISH

    night.write()

    assert "unattended" not in night("apply --dry-run").out
    night("apply -y")
    assert folder.record().unattended_jobs is UnattendedJobs.FINISH_BY_DEFAULT


@pytest.mark.parametrize("kind", ["process"])
def test_the_job_of_a_killed_run_command_is_collected_by_wait(night):
    script = "echo x >>starts; until test -f go; do sleep 0.1; done; echo >done"
    with night.starts("run -- sh -c", f"cd {night.seen}; {script}"):
        until(lambda: night.count("starts"))

    night.let_it_end()

    assert "succeeded" in night("wait").out
    assert night.count("starts") == 1


@pytest.mark.parametrize("kind", ["process", *proofs("docker")])
def test_a_job_runs_to_completion_while_its_reconciler_is_suspended_by_sigstop(night, kind):
    night.write()
    up = night.up()

    up.send_signal(signal.SIGSTOP)
    night.works_for(OUTLAST_S[kind])
    night.let_it_end()
    up.send_signal(signal.SIGCONT)

    assert up.wait(DEADLINE_S) == 0
    assert night.has_the_model_made_once()


@pytest.mark.server
@pytest.mark.parametrize("kind", ["ssh"])
def test_an_ssh_job_runs_once_although_one_reconciler_is_killed_and_the_next_is_frozen(night):
    # given a job that has lost its first reconciler, and gets "finish" from an option
    night.write(top="unattended = 1")
    first = night.up("--unattended=finish")
    first.kill()
    first.wait()
    second = night.up("--unattended=finish")
    until(lambda: night.info()["running"] == 1)

    # when the next one is frozen until the host has hung up, and the period has passed
    second.send_signal(signal.SIGSTOP)
    night.works_for(13)
    night.let_it_end()
    second.kill()
    second.wait()

    # then
    assert "job-0" in night("wait").out
    assert night.has_the_model_made_once()


@pytest.mark.parametrize("kind", [*proofs("ssh")])
def test_a_reconciler_frozen_for_a_minute_still_fetches_the_result_from_an_ssh_host(
    night, monkeypatch
):
    clock = night.stepped_clock(monkeypatch)
    night.write(FINISH + TIMEOUTS, f"fetch_timeout = {NEVER_S}")
    up = night.up()

    up.send_signal(signal.SIGSTOP)
    night.works_beyond_timeouts(clock)
    night.let_it_end()
    clock.advance(int(2 * NEVER_S))  # Beyond the time after which any other node is given up.
    up.send_signal(signal.SIGCONT)

    assert up.wait(DEADLINE_S) == 0
    assert night.has_the_model_made_once()


@pytest.mark.parametrize("kind", ["process", *proofs("ssh", "docker")])
def test_a_job_switched_to_unattended_mode_while_running_survives_the_reconcilers_exit(night, kind):
    night.write(top="unattended = 0")
    up = night.up()
    assert not night.info()["finishes_jobs"]

    night.write(FINISH)
    assert "new start" not in night("apply -y").out
    assert " finish " in night("ps").out
    night.works_for(1)  # A container hears of it with its next heartbeat.
    up.send_signal(signal.SIGTERM)
    up.wait(DEADLINE_S)

    night.works_for(OUTLAST_S[kind])
    night.let_it_end()
    night("wait")
    assert night.has_the_model_made_once()


@pytest.mark.parametrize("kind", ["process"])
def test_after_an_unattended_time_is_applied_killing_the_reconciler_stops_the_running_job(
    night,
):
    night.write()
    up = night.up()

    night.write(top="unattended = 0")
    night("apply -y")
    up.kill()

    def stands_still():
        before = night.count("beats")
        time.sleep(1)
        return night.count("beats") == before

    until(stands_still)
    assert not night.info()["finishes_jobs"]


@pytest.mark.parametrize("kind", ["process"])
def test_wait_command_refuses_to_take_over_a_run_whose_shape_file_was_edited(night):
    night.write()
    night.up().kill()
    night.let_it_end()
    night.write(more="env.NEW = 'x'")

    assert "`wait` does not take over" in night("wait", code=1).said
    night("down")
    assert night.has_the_model_made_once()


@pytest.mark.server
@pytest.mark.parametrize("kind", ["ssh"])
@pytest.mark.parametrize("returns", [True, *proofs(False)])
def test_a_job_on_an_unreachable_host_moves_only_after_the_host_is_declared_gone(
    night, returns, monkeypatch
):
    # given a job on a host that is silent at a takeover, beside a free one
    night.hosts = [silent := night.lab.isolated_host()]
    clock = night.stepped_clock(monkeypatch)
    clock.stay_awake()
    night.write(FINISH + TIMEOUTS)
    first = night.up()
    silent.plug(is_in=False)
    first.kill()
    first.wait()
    night.hosts.append(free := night.lab.host())
    host_clock(free)
    night.write(FINISH + TIMEOUTS)
    (log := night.folder / "up.log").write_text("")
    second = night.up()
    until(lambda: "hosts gone" in log.read_text(), log.read_text)
    until(lambda: "a response from" in night("status").out, log.read_text)

    # when any other node would have been given up
    night.works_beyond_timeouts(clock)

    # then
    status = night("status")
    assert night.count("starts") == 1
    assert all(way in status.out + status.said for way in ("hosts gone", "replace_after", "time_l"))
    if returns:
        silent.plug(is_in=True)
        night.let_it_end()
        assert second.wait(DEADLINE_S) == 0
        assert night.has_the_model_made_once()
    else:
        night("hosts gone", silent.name)
        until(lambda: night.count("starts") == 2)
        silent.plug(is_in=True)
        night.let_it_end()
        second.wait(DEADLINE_S)


@pytest.mark.server
@pytest.mark.parametrize("kind", ["ssh"])
@pytest.mark.parametrize("is_killed", [True, *proofs(False)])
def test_a_job_runs_once_although_its_host_becomes_unreachable_during_the_start(
    night, is_killed, monkeypatch
):
    # given a host that falls silent before it can tell that the job's command has begun
    night.hosts = [silent := night.lab.isolated_host()]
    clock = night.stepped_clock(monkeypatch)
    clock.stay_awake()
    check = f"touch {night.seen}/checks; until test -f {night.seen}/cut; do sleep 0.1; done"
    night.write(FINISH + TIMEOUTS, f"verify = ['{check}']\nverify_time = {NEVER_S / 4}")
    with night.starts("up", stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as up:
        until((night.seen / "checks").exists)
        silent.plug(is_in=False)
        (night.seen / "cut").touch()
        night.works_for(0)

        # when it returns long after join_timeout
        for _ in range(4):
            clock.advance(int(NEVER_S / 2))
            clock.await_join_renewal()
        night.works_for(0)
        if is_killed:
            up.kill()
            up.wait()
            up = night.up()  # noqa: PLW2901 - its successor
        silent.plug(is_in=True)
        until(lambda: night.info()["running"] == 1)
        night.let_it_end()

        # then
        assert up.wait(DEADLINE_S) == 0
    assert night.has_the_model_made_once()
