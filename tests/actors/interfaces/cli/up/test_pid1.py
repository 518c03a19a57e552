"""`up` as process 1 of a container."""

import os
import pty
import signal
import subprocess
from pathlib import Path

import pytest

from tests.kits.cli.process_kit import command
from tests.kits.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.real_start]


__all__ = ["command"]

UNSHARE = "unshare --fork --pid --mount-proc" + " --map-root-user" * (os.getuid() != 0)
SOON = 'shape.options.join_after = "100ms"'


@pytest.fixture
def contained(command, tmp_path):
    if subprocess.run(f"{UNSHARE} true", shell=True, capture_output=True, check=False).returncode:
        pytest.skip("this machine allows no pid namespace")

    def start(*words, node="exec sleep 1000", entry="exec", **options):
        """`entry`: the shell's words before the program."""
        (tmp_path / "cluster.toml").write_text(f'[groups.w]\ncommand = "{node}"\n{SOON}')
        shell = [*UNSHARE.split(), "sh", "-c", f'{entry} "$0" -m cluster_reconciler up "$@"']
        text = f"import os, sys; os.execvp('unshare', [*{shell}, sys.executable, *sys.argv[1:]])"
        return command(*words, program=("-c", text), **options)

    return start


def children(pid):
    return [int(each) for each in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def test_up_as_pid_1_reaps_orphaned_processes(contained):
    running = contained(entry="(sleep 1000 & sleep 1000 & sleep 1000 &); exec")
    running.wait_for("converged")
    (one,) = children(running.process.pid)
    orphans = {pid for pid in children(one) if Path(f"/proc/{pid}/comm").read_text() == "sleep\n"}
    assert len(orphans) == 3

    for pid in orphans:
        os.kill(pid, signal.SIGKILL)

    until(lambda: orphans.isdisjoint(children(one)))


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_up_as_pid_1_drains_on_a_signal_and_exits_with_128_plus_its_number(contained, number):
    running = contained()
    running.wait_for("converged")

    os.kill(*children(running.process.pid), number)

    assert running.wait() == 128 + number
    assert "drained: nothing is left" in running.errors


def test_up_as_pid_1_receives_a_terminal_ctrl_c_only_once(contained):
    ours, theirs = pty.openpty()
    with open(ours, "wb", buffering=0) as keys, open(theirs):
        running = contained(entry="exec setsid --ctty", stdin=theirs)
        running.wait_for("converged")

        keys.write(b"\x03")

        assert running.wait() == 130
    assert "again" not in running.errors


def test_up_as_pid_1_reports_the_exit_code_of_a_node(contained):
    contained(node="exit 7").wait_for("exited with code 7")


@pytest.mark.parametrize(("word", "code"), [("--once", 0), ("absent.toml", 2)])
def test_up_as_pid_1_passes_its_exit_code_to_the_container(contained, word, code):
    assert contained(word).wait() == code
