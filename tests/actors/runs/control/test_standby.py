"""`up -d` forks its reconciler, which must be as detached as a new program."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from cluster_reconciler.actors.runs.control.client.launch import PROGRAM
from cluster_reconciler.actors.runs.control.client.selection import find_run
from tests.kits.waiting import DEADLINE_S

pytestmark = [pytest.mark.process, pytest.mark.real_start]


def up(program=PROGRAM, **options):
    """Run `up -d` until it and all who hold its pipes have ended."""
    return subprocess.run(
        [*program, "up", "-d"], capture_output=True, timeout=DEADLINE_S, check=False, **options
    )


def command_line_of(pid):
    return Path(f"/proc/{pid}/cmdline").read_text().split("\0")


def test_a_forked_reconciler_has_its_own_session_and_none_of_the_callers_descriptors(user):
    # given a caller that hands down an open file
    with open("lock", "w") as lock:
        assert up(input=b"", pass_fds=[lock.fileno()]).returncode == 0

    # then
    pid = find_run(None).pid()
    assert "-d" in command_line_of(pid)
    assert os.getsid(pid) == pid
    assert {os.readlink(f"/proc/{pid}/fd/{number}") for number in range(3)} == {os.devnull}
    held = {os.path.realpath(link) for link in Path(f"/proc/{pid}/fd").iterdir()}
    assert os.path.realpath("lock") not in held
    user.commands(2)


def test_a_program_with_a_second_thread_starts_its_reconciler_without_a_fork(user):
    threaded = """
import sys, threading
from cluster_reconciler.actors.interfaces.cli.program import run
threading.Thread(target=threading.Event().wait, daemon=True).start()
sys.exit(run())
"""

    assert up([sys.executable, "-c", threaded]).returncode == 0

    assert "--service" in command_line_of(find_run(None).pid())


def test_a_file_of_the_project_hides_no_library_from_the_reconciler(user):
    Path("secrets.py").write_text("KEY = 'ours'")

    done = up([sys.executable, "-m", "cluster_reconciler"])

    assert done.returncode == 0, done.stderr
    user.commands(2)


def test_a_refused_start_leaves_no_standby_process(user):
    user.write(top="no_such_key = 1")
    checking = """
import os
from cluster_reconciler.actors.interfaces.cli.program import run
forks = []
os.register_at_fork(after_in_parent=lambda: forks.append("forked"))
code = run()
try:
    os.waitpid(-1, os.WNOHANG)
except ChildProcessError:
    print(code, *forks, "childless")
"""

    assert up([sys.executable, "-c", checking]).stdout == b"2 forked childless\n"


def test_the_quick_exit_after_a_start_runs_exit_handlers_and_loses_no_output(user):
    with_handler = """
import atexit, sys
from cluster_reconciler.actors.interfaces.cli.program import run
atexit.register(print, "handled")
sys.exit(run())
"""

    done = up([sys.executable, "-c", with_handler])

    assert (done.returncode, done.stdout.splitlines()[-1]) == (0, b"handled")


@pytest.mark.parametrize("verb", ["status", "results"])
def test_the_quick_exit_of_a_query_fails_as_python_does_if_buffered_output_is_lost(user, verb):
    # given an ended run, and an exit handler whose output finds the disk full
    Path("cluster.toml").write_text('[groups.w]\ncommand = "true"\nrestart = "never"\n')
    subprocess.run([*PROGRAM, "up"], capture_output=True, timeout=DEADLINE_S, check=True)
    with_handler = """
import atexit, sys
from cluster_reconciler.actors.interfaces.cli.program import run
def late():
    sys.stdout = open("/dev/full", "w")
    print("lost")
atexit.register(late)
sys.exit(run())
"""

    # when
    command = [sys.executable, "-c", with_handler, verb]
    done = subprocess.run(command, capture_output=True, timeout=DEADLINE_S, check=False)

    # then
    assert (done.returncode, b"succeeded" in done.stdout) == (120, True)
