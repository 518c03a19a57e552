"""Ctrl-C while machines are being created: real signals and the real runtime, with a provider in
memory whose creates hang until the test lets them go."""

import re
import signal
import subprocess

import msgspec
import pytest

from cluster_reconciler.actors.runs.manager.report import UpReport
from tests.kits.cli.fake_internals import IMPORT_START_WITH
from tests.kits.cli.process_kit import command

pytestmark = [pytest.mark.process, pytest.mark.real_start]


__all__ = ["command"]

SHAPE = "run_id: 7\ngroups:\n- {group_id: w, role: r, count: 5, provider: process}\n"

PROGRAM = """
import sys, threading, time
from cluster_reconciler.actors import Cluster
from cluster_reconciler.actors.interfaces.cli.arguments import Options, make_parser
from cluster_reconciler.actors.interfaces.cli.output import Output, open_missing_std_streams
from cluster_reconciler.actors.interfaces.cli.up.command import up
from cluster_reconciler.executors.providers.memory import MemoryProvider
from tests.kits.waiting import NEVER

provider = MemoryProvider("process")
hangs = [provider.script.create(node).hang(limit=NEVER) for node in ("w-2", "w-3", "w-4")]
refused, hung = sys.argv[1:3]
provider.script.destroy(refused).refuse("the cloud says no", times=None)
provider.script.destroy(hung).hang(limit=NEVER)

def start(loaded, trace, drain_timeout):
    cluster = Cluster.start(loaded.shape, providers=[provider], retry=loaded.retry,
                            drain_timeout=drain_timeout)
    def tell():
        for hang in hangs:
            hang.wait_until_reached()
        while provider.world.size < 2:
            time.sleep(0.01)
        print("three creates are in flight", file=sys.stderr, flush=True)
        sys.stdin.readline()
        for hang in hangs:
            hang.release()
    threading.Thread(target=tell, daemon=True).start()
    return cluster

open_missing_std_streams()
start_with(start)
code = up(make_parser().parse_args(sys.argv[3:], Options()), Output(colour=True))
print(f"machines: {provider.world.creations()} made, {provider.world.size} left", file=sys.stderr)
sys.exit(code)
"""


def interrupted(command, tmp_path, refused="-", hung="-"):
    """`up` after Ctrl-C, with three creates in flight."""
    (tmp_path / "shape.yaml").write_text(SHAPE)
    words = refused, hung, "up", "shape.yaml", "--json"
    up = command(*words, program=("-c", IMPORT_START_WITH + PROGRAM), stdin=subprocess.PIPE)
    up.wait_for("three creates are in flight")
    up.send(signal.SIGINT)
    up.wait_for("stopping all nodes, for at most 2m")
    return up


def let_the_creates_go(up):
    up.process.stdin.write(b"go\n")
    up.process.stdin.flush()


def report_of(up):
    """Once it has ended."""
    code = up.wait()
    report = msgspec.json.decode(up.out.splitlines()[-1], type=UpReport)
    assert report.exit_code == code
    return report


def test_the_first_ctrl_c_waits_for_machines_still_being_created_and_then_destroys_all_machines(
    command, tmp_path
):
    up = interrupted(command, tmp_path)
    let_the_creates_go(up)
    report = report_of(up)
    assert (report.exit_code, report.signal, report.drained, report.left) == (
        130, "SIGINT", True, (),
    )  # fmt: skip
    assert "drained: nothing is left" in up.errors
    assert "machines: 5 made, 0 left" in up.errors


def test_the_second_ctrl_c_exits_at_once_and_lists_machines_that_may_be_left(command, tmp_path):
    up = interrupted(command, tmp_path, refused="w-1", hung="w-0")
    up.wait_for("the cloud says no")
    assert up.insist(signal.SIGINT) == 1
    report = report_of(up)
    assert (report.exit_code, report.drained) == (1, False)
    unknown = [left for left in report.left if not left.certain]
    assert [(left.node, left.lease_id) for left in unknown] == [
        ("w-2", None), ("w-3", None), ("w-4", None),
    ]  # fmt: skip

    said = re.sub(r"\d+\.\d s", "N s", re.sub(r"op\((\d+),\d+\)", r"op(\1)", up.errors))
    end = said[said.index("Ctrl-C again:") :].splitlines()
    assert end[1] == "5 machines left, or perhaps left:"
    assert [line.partition(" (")[2] for line in end[2:-1]] == [
        "asked to end its machine, the provider has not answered for N s)",
        "the cloud says no; its end is asked for again after a wait)",
        "asked to make its machine, the provider has not answered for N s)",
        "asked to make its machine, the provider has not answered for N s)",
        "asked to make its machine, the provider has not answered for N s)",
    ]
    assert (
        end[-1] == "the next `up` of this run lists these machines and reclaims those that it can"
    )
