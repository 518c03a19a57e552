"""The keeper alone, as on another host: its source goes to a bare Python on standard input.

KEEPER_PYTHONS names further Pythons to try, separated by colons.
"""

import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, chdir

import pytest

from cluster_reconciler.executors.node.keeper.life import unread_output
from cluster_reconciler.executors.node.keeper.logs import encode_json_line
from cluster_reconciler.executors.node.keeper.wall_time import NOTICE, schedule_wall_time_stop
from cluster_reconciler.executors.node.machine import read_proc
from cluster_reconciler.executors.node.reasons import DETAILS
from cluster_reconciler.executors.providers.common.keeper_program import (
    ARGUMENTS,
    agent_program,
    keeper_program,
)
from cluster_reconciler.executors.providers.process.processes import (
    kill_processes_of_node,
    pids_of_node,
)
from tests.kits.process.process_kit import SLEEP, STUBBORN
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

pytestmark = pytest.mark.process

FURTHER_PYTHONS = [*filter(None, os.environ.get("KEEPER_PYTHONS", "").split(":"))]
PYTHONS = [*proofs(sys.executable), *FURTHER_PYTHONS] if FURTHER_PYTHONS else [sys.executable]
"""Beside a further Python, ours is a proof: every test with a local node runs the keeper on it."""
HELLO = {"t": "hello", "owner": "me", "epoch": 1, "position": 0, "silence": None}
STOP = encode_json_line({"t": "stop"})
READY = {"port": None, "command": "test -e up", "output": "", "timeout": 20, "every": None}
READY |= {"failures": 1, "check_time": 10}
JOB = {"number": 1, "digest": "d", "may_end": True, "results": [], "in_gang": False}
SPEC = {
    "verify": [],
    "verify_time": NEVER_S,
    "env": {"PATH": os.defpath},
    "secrets": [],
    "sources": {},
    "ready": None,
    "ready_after": 0,
    "stop_time": 0.2,
    "orphan_after": 0,
    "open_files": None,
    "owner_pidfd": None,
    "swarm": None,
}


class Connection:
    def __init__(self, reads, writes):
        self.reads, self.writes, self.reports = reads, writes, []

    def send(self, data):
        self.writes.write(data)
        self.writes.flush()

    def until(self, **wanted):
        """The next report with these values."""
        for line in filter(bytes.strip, self.reads):
            self.reports.append(json.loads(line))
            if wanted.items() <= self.reports[-1].items():
                return self.reports[-1]
        raise AssertionError(f"it ended before {wanted}: {self.reports[-3:]}")


class Host:
    def __init__(self, python, folder, opened):
        self.python, self.folder, self.opened = python, folder, opened

    def run(self, before=""):
        arguments = [before + word if "exec(" in word else word for word in ARGUMENTS]
        self.process = self.opened.enter_context(
            subprocess.Popen([self.python, *arguments], stdin=-1, stdout=-1, env={}, cwd="/")
        )
        self.opened.callback(self.process.terminate)
        return Connection(self.process.stdout, self.process.stdin)

    def start(self, command=SLEEP, before="", then=b"", hello=HELLO, **spec):
        spec = {**SPEC, "folder": str(self.folder), "command": command, **spec}
        connection = self.run(before)
        connection.send(keeper_program(compiled=False))
        connection.send(encode_json_line(spec) + encode_json_line(hello) + then)
        return connection

    def attach(self, **hello):
        line = self.opened.enter_context(socket.socket(socket.AF_UNIX))
        with chdir(self.folder):
            line.connect("sock")
        file = self.opened.enter_context(line.makefile("rwb"))
        connection = Connection(file, file)
        connection.send(encode_json_line(HELLO | hello))
        return connection

    def last_state(self):
        self.process.wait(DEADLINE_S)
        assert pids_of_node(str(self.folder)) == []
        return json.loads((self.folder / "state.json").read_text())


@pytest.fixture(params=PYTHONS)
def host(request, tmp_path):
    folder = tmp_path / ("too long for a socket " * 6)
    with ExitStack() as opened:
        yield Host(request.param, folder, opened)
    kill_processes_of_node(str(folder), 1)


def test_a_node_reports_state_changes_and_redacted_output_in_order(
    host,
):
    command, ready = f"echo ü $KEY; {SLEEP}", READY | {"command": f"test -e '{host.folder}/up'"}
    node = host.start(command, verify=["true"], ready=ready, env={"KEY": "k3y!"}, secrets=["k3y!"])
    node.until(text="ü ***")
    (host.folder / "up").touch()
    node.until(stage="ready")

    node.send(STOP)

    ended = node.until(stage="ended", reason=None, code=-15, clean=True)
    told = [report.get("stage") or report["text"] for report in node.reports]
    assert told == ["verifying", "running", "ü ***", "ready", "stopping", "ended"]
    assert host.last_state() == ended
    assert not [file for file in host.folder.glob("*.*") if "k3y!" in file.read_text()]


def test_agent_starts_without_importing_the_typing_module(host):
    agent = host.run(before="import sys; sys.modules['typing'] = None;")

    agent.send(agent_program() + encode_json_line({"t": "ping", "id": 1}))

    assert agent.until(id=1) == {"id": 1}


def test_a_command_never_runs_if_its_start_and_stop_requests_arrive_together(
    host,
):
    host.start("touch started", then=STOP).until(stage="ended")
    assert not (host.folder / "work" / "started").exists()


@pytest.mark.parametrize("length", [0, 2000, None])
def test_nothing_starts_on_a_host_that_receives_a_truncated_startup_program(host, length):
    node = host.run()
    node.send(keeper_program(compiled=False)[:length])
    node.writes.close()
    assert (host.process.wait(DEADLINE_S), host.folder.exists()) == (1, False)


@pytest.mark.parametrize("before", ["", "import sys; sys.modules['_ctypes'] = None;"])
def test_closing_a_nodes_control_pipe_ends_all_its_processes_even_without_ctypes(host, before):
    node = host.start(STUBBORN + SLEEP, before, stop_time=1000)
    node.until(text="stubborn")
    node.writes.close()
    assert host.last_state()["clean"]


def test_starting_a_node_that_is_already_running_is_refused(host):
    host.start().until(stage="ready")
    assert host.start().until(t="refused")["reason"].endswith("runs already")


def test_a_client_that_reconnects_to_a_node_gets_the_output_it_missed(
    host,
):
    command = f"echo one; until [ -e go ]; do sleep 0.01; done; echo two; {SLEEP}"
    first = host.start(command, orphan_after=1000)
    first.until(text="one")
    first.writes.close()
    first.reads.read()
    (host.folder / "work" / "go").touch()

    second = host.attach(owner="another", position=1)

    assert second.until(t="output")["text"] == "two"
    second.send(STOP)
    assert host.last_state()["reason"] is None


def test_only_a_newer_reconciler_with_the_same_owner_can_take_over_a_connected_node(
    host,
):
    first = host.start(orphan_after=1000)
    first.until(stage="ready")

    assert "me keeps this node" in host.attach(owner="you").until(t="refused")["reason"]
    assert "a later start" in host.attach(epoch=0).until(t="refused")["reason"]
    assert host.attach(epoch="nonsense").reads.read() == b""
    assert host.attach(epoch=2).until(t="state")["stage"] == "ready"
    assert "taken this node over" in first.until(t="refused")["reason"]


def test_a_node_whose_reconciler_falls_silent_is_stopped(host):
    host.start(hello=HELLO | {"silence": 0.1}, orphan_after=0.1)
    assert host.last_state()["reason"] == "no reconciler was attached for 0.1 s"


def test_output_that_nobody_reads_is_dropped_and_counted_instead_of_blocking_the_command(host):
    node = host.start(f"seq 3000000; touch printed; {SLEEP}")  # 23 MB
    keeper = node.until(stage="running")["pids"]["keeper"]

    until((host.folder / "work" / "printed").exists, "the end of the output")

    assert int(read_proc(keeper, "status").split(b"VmHWM:")[1].split()[0]) < 20_000
    node.send(STOP)
    node.reports += map(json.loads, node.reads)
    shown = sum(r["text"].count("\n") + 1 for r in node.reports if r["t"] == "output")
    missed = sum(r["lines"] for r in node.reports if r["t"] == "gap")
    assert (shown + missed, shown < 100_000) == (3_000_000, True)
    assert (host.folder / "stdout.log").read_text().endswith("\n3000000\n")


class GraceClock:
    """A keeper's clock that stands still until the test advances it in a job's grace period.

    It runs from the end of that period on, since the keeper may just have begun a short wait.
    """

    def __init__(self, folder):
        self._file = folder / "grace-period"
        source = f"""
import os, sys, time
def monotonic(file={str(self._file)!r}, start=int(time.monotonic()), real=time.monotonic):
    if os.path.exists(file):
        seconds = os.path.getsize(file)
        return start + seconds if seconds < 5 else real() + seconds
    if sys._getframe(1).f_code.co_name == "_await_background_processes":
        open(file, "a").close()
    return start
time.monotonic = monotonic
"""
        self.preamble = f"exec({source!r}, {{}});"

    def advance_to(self, seconds):
        until(self._file.exists, "the grace period begins")
        os.truncate(self._file, seconds)


def printed(reports):
    return [line for r in reports if r["t"] == "output" for line in r["text"].split("\n")]


def test_a_job_neither_blocks_nor_loses_output_when_its_output_is_read_slowly(host):
    node = host.start("seq -f %099g 20000; touch printed", life=JOB)

    until((host.folder / "work" / "printed").exists, "the end of the output")

    while "end" not in node.until(t="state"):
        pass
    assert [*map(int, printed(node.reports))] == [*range(1, 20001)]


def test_output_that_a_connected_reconciler_has_not_read_is_saved_when_the_keeper_exits(host):
    node = host.start(f"seq 30000; touch printed; {SLEEP}")
    until((host.folder / "work" / "printed").exists, "the end of the output")

    node.send(STOP)
    host.last_state()

    *whole, _cut_off = node.reads.read().split(b"\n")
    sent = printed(map(json.loads, filter(None, whole)))
    saved = printed(unread_output(str(host.folder), len(sent)))
    assert saved and [*map(int, sent + saved)] == [*range(1, 30001)]


def test_huge_job_output_keeps_its_first_and_last_lines_while_memory_and_disk_use_stay_bounded(
    host,
):
    command = f"echo error >&2; seq -f %0999g 60000; touch printed; {SLEEP}"
    node = host.start(command, life=JOB)
    keeper = node.until(stage="running")["pids"]["keeper"]
    until((host.folder / "work" / "printed").exists, "the end of the output")
    assert int(read_proc(keeper, "status").split(b"VmHWM:")[1].split()[0]) < 20_000

    node.send(STOP)
    node.reads.read()

    numbers = [*printed(unread_output(str(host.folder)))]
    assert "error" in numbers[:30000]  # Two streams have no order between them.
    numbers.remove("error")
    assert [*map(int, numbers[:30000])] == [*range(1, 30001)]
    assert [*map(int, numbers[-3500:])] == [*range(56501, 60001)]
    assert sum(part.stat().st_size for part in host.folder.glob("spool.*")) < 40 * 2**20


def test_a_job_is_reported_as_finished_only_after_its_background_process_has_exited(host):
    node = host.start("(while [ -e /proc/$$ ]; do sleep 0.01; done; echo whole >file) &", life=JOB)

    end = node.until(stage="ended")["end"]

    assert (end["code"], (host.folder / "work" / "file").read_text()) == (0, "whole\n")
    assert "warning" not in {report["t"] for report in node.reports}


def test_background_processes_still_running_5_seconds_after_a_job_exits_are_killed_with_a_warning(
    host, tmp_path
):
    clock = GraceClock(tmp_path)
    command = "sleep 98765 & until grep -qx sleep /proc/$!/comm; do sleep 0.01; done; echo"
    node = host.start(command, clock.preamble, life=JOB, verify=["sleep 99 &"], secrets=["8765"])

    clock.advance_to(5)
    warning, end = node.until(t="warning")["text"], node.until(stage="ended")["end"]

    assert warning.startswith("killed what still ran 5 s after its command's exit: `sleep 9***`; ")
    assert (end["code"], end["ran"] < 5, warning in printed(node.reports)[-1]) == (0, True, True)
    assert host.last_state()["clean"]


@pytest.mark.parametrize("by", ["a stop", "the wall time"])
def test_a_job_that_exited_with_0_succeeds_even_if_stopped_while_its_background_processes_run(
    host, by
):
    linger = f"while [ -e /proc/$$ ]; do sleep 0.01; done; echo alone; {SLEEP}"
    node = host.start(f"({linger}) &", life=JOB, may_expire=True)
    node.until(text="alone")

    node.send(STOP) if by == "a stop" else schedule_wall_time_stop(str(host.folder), 0)

    assert node.until(t="warning")["text"].startswith("killed what still ran")
    assert node.until(stage="ended")["end"].items() >= {"cause": "exit", "code": 0}.items()


def test_a_command_is_not_started_on_a_machine_that_already_has_a_preemption_notice(host, tmp_path):
    before = (
        "import os; exists = os.path.exists;"
        f"os.path.exists = lambda path: path == {NOTICE!r} or exists(path);"
    )

    node = host.start(f"touch '{tmp_path}/ran'", before, life=JOB, may_expire=True)

    end = node.until(stage="ended")["end"]
    assert (end["cause"], end["ran"], end["is_last"]) == ("stopped", None, True)
    assert not (tmp_path / "ran").exists()


def test_a_command_that_ignores_sigterm_is_killed_60_seconds_after_a_preemption_notice(
    host, tmp_path
):
    # given a keeper whose clock is ahead by the size of a file, and a command that ignores TERM
    notice, ahead = tmp_path / "notice", tmp_path / "ahead"
    ahead.touch()
    before = (
        "import os, time; exists, now = os.path.exists, time.monotonic;"
        f"os.path.exists = lambda path: exists({str(notice)!r} if path == {NOTICE!r} else path);"
        f"time.monotonic = lambda: now() + os.path.getsize({str(ahead)!r});"
    )
    command = f"trap '' TERM; while :; do wc -c <'{ahead}'; sleep 0.05; done"
    node = host.start(command, before, life=JOB, may_expire=True, stop_time=600)
    node.until(text="0")

    notice.touch()
    node.until(stage="stopping")
    os.truncate(ahead, 45)
    for _ in range(3):  # The first line wakes the keeper.
        node.until(text="45")
    os.truncate(ahead, 60)

    assert node.until(t="warning")["text"].startswith("killed 60 s after the notice")
    assert node.until(stage="ended")["end"].items() >= {"cause": "lost", "is_last": True}.items()


def test_background_output_after_a_job_fails_does_not_change_its_failure_time_or_reason(
    host, tmp_path
):
    # given a helper that goes on printing after the crash
    clock = GraceClock(tmp_path)
    linger = f"until [ -e {tmp_path}/go ]; do sleep 0.01; done; echo tick >&2"
    node = host.start(f"({linger}) & echo crash >&2; exit 3", clock.preamble, life=JOB)

    clock.advance_to(1)
    (tmp_path / "go").touch()
    end = node.until(stage="ended")["end"]

    # then a gang can tell which member has failed first, and why
    assert (end["reason"].partition(DETAILS)[0][-5:], end["ago"] > 0.1) == ("crash", True)
    assert printed(node.reports) == ["crash", "tick"]


@pytest.mark.parametrize(
    ("script", "cause"),
    [
        ("printf 'crash\\n\\033[31m====\\n' >&2; echo bye", ": crash"),
        ("echo crash; echo ==== >&2", ": crash"),
        ("echo ====", "it printed no error message"),
        ("printf 'crash\\n\\r 80%%|##| 40/50 [00:34<00:08,  1.17it/s]\\n' >&2", ": crash"),
        ("echo crash; echo '7it [1:00:34, 2.1s/it, loss=0.3]' >&2", ": crash"),
        ("echo '0/50 [00:00<?, ?it/s]crash in [1, 2]' >&2", "crash in [1, 2]"),
    ],
)
def test_job_failure_reason_skips_separator_lines_and_progress_bars(host, script, cause):
    node = host.start(f"{script}; exit 1", life=JOB)

    assert node.until(stage="ended")["end"]["reason"].partition(DETAILS)[0].endswith(cause)


@pytest.mark.parametrize("spec", [{}, {"life": JOB, "is_setup": True}])
def test_a_background_process_left_by_a_service_or_by_a_setup_command_causes_no_warning(host, spec):
    node = host.start("sleep 99 &", **spec)

    node.until(stage="ended")

    assert "warning" not in {report["t"] for report in node.reports}


def test_closing_the_control_pipe_stops_a_node_even_if_its_supervising_process_is_suspended(host):
    node = host.start()
    for pid in (node.until(stage="ready")["pids"]["keeper"], host.process.pid):
        os.kill(pid, signal.SIGSTOP)
    node.writes.close()
    assert host.last_state()["clean"]


def test_a_readiness_check_whose_program_is_not_found_causes_an_immediate_warning(host):
    warning = host.start(ready=READY | {"command": "crul x"}).until(t="warning")["text"]
    assert warning.startswith("not ready yet: `ready.command` exited with code 127: ")


def test_inherited_file_descriptors_do_not_leak_to_a_nodes_command(
    host,
):
    host.start("test -e /dev/fd/77; echo $?", "import os; os.dup2(1, 77);").until(text="1")
