"""What becomes of the machines that a program no longer attends to."""

import os
import subprocess
import sys
import textwrap

import pykka
import pytest

from cluster_reconciler.actors.runtime import receiver
from tests.kits.log_kit import logged
from tests.kits.runtime.cluster_kit import started
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

PROGRAM = """
import atexit, os, pathlib, signal, sys, threading, loguru, pykka
from cluster_reconciler import Cluster, ClusterActor, ClusterShape, Group
from cluster_reconciler.executors import MemoryProvider

provider = MemoryProvider()
provider.script.destroy("w-0").play(lambda _call, destroy: print("destroyed") or destroy(), 1)
shape = ClusterShape(groups=[Group("w", command="serve", provider="memory")])
cluster = Cluster.start(shape, providers=[provider], **OPTIONS)
cluster.wait_converged(100)
"""
FORK = """
if os.fork() == 0:
    sys.exit()
os.wait()
cluster.close(drain=False)
"""


def run_program(folder, end, options="{}", state=None):
    return run_python(folder, "-c", PROGRAM.replace("OPTIONS", options) + end, state=state)


def run_python(folder, *words, state=None):
    """Return whether the program's machine was named as left, and whether it was destroyed."""
    done = subprocess.run(
        [sys.executable, *words],
        cwd=folder,
        env=os.environ | {"XDG_STATE_HOME": str(state or folder)},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    print(done.stderr)
    return "may keep running: w-0 at provider memory" in done.stderr, done.stdout == "destroyed\n"


@pytest.mark.process
@pytest.mark.parametrize(
    ("end", "warns", "destroys"),
    [
        ("", False, True),
        ("raise KeyError", False, True),
        ("signal.default_int_handler(signal.SIGINT, None)", False, True),
        ("ClusterActor.start(cluster)", False, True),
        ("ClusterActor.start(cluster, drain=False)", True, False),
        ("ClusterActor.start(cluster); pykka.ActorRegistry.stop_all()", False, True),
        ("cluster.close(drain=False)", False, False),
        ("atexit.register(cluster.close, drain=False)", False, False),
        ("cluster.drain()", False, True),
        (FORK, False, False),
        ("loguru.logger.add(lambda _: threading.Event().wait(), level='WARNING')", False, True),
    ],
)
def test_a_cluster_without_a_state_file_drains_when_its_program_ends(
    tmp_path, end, warns, destroys
):
    assert run_program(tmp_path, end) == (warns, destroys)


@pytest.mark.process
def test_a_cluster_with_a_state_file_keeps_and_names_its_machines_when_its_program_ends(tmp_path):
    assert run_program(tmp_path, "", "dict(store=pathlib.Path('run.json'))") == (True, False)


@pytest.mark.process
@pytest.mark.parametrize(
    ("method", "options", "outcome"),
    [
        ("fork", "{}", (False, True)),
        ("forkserver", "{}", (False, True)),
        ("fork", "dict(store=pathlib.Path('run.json'))", (True, False)),
    ],
)
def test_the_end_of_a_multiprocessing_child_counts_as_the_end_of_its_program(
    tmp_path, method, options, outcome
):
    imports, _, body = PROGRAM.replace("OPTIONS", options).partition("\n\n")
    (tmp_path / "parent.py").write_text(
        f"{imports}\nimport multiprocessing\n"
        f"def child():\n{textwrap.indent(body, '    ')}"
        "if __name__ == '__main__':\n"
        f"    multiprocessing.get_context({method!r}).Process(target=child).start()\n"
    )

    assert run_python(tmp_path, "-u", "parent.py") == outcome


@pytest.mark.process
def test_a_program_without_a_usable_state_directory_drains_too(tmp_path):
    (tmp_path / "file").touch()

    assert run_program(tmp_path, "", state=tmp_path / "file" / "state") == (False, True)


class Fragile(pykka.ThreadingActor):
    use_daemon_thread = True

    def on_receive(self, message):
        if message == "crash":
            raise KeyError(message)


def test_a_quiet_cluster_warns_when_the_actor_that_gets_its_events_has_died(monkeypatch):
    monkeypatch.setattr(receiver, "ORDERLY_STOP_S", 0)
    host = Fragile.start()
    with started(on_event=host) as cluster, logged("WARNING") as lines:
        host.tell("crash")

        [warning] = until(lambda: cluster.status().warnings)

        assert "the actor Fragile has stopped" in warning
        until(lambda: any(warning in line for line in lines))
        assert cluster.status().counts.ready == 1


@pytest.mark.parametrize("drain", [True, False])
def test_stopping_the_receiver_just_before_the_cluster_causes_no_warning(monkeypatch, drain):
    monkeypatch.setattr(receiver, "ORDERLY_STOP_S", NEVER_S)
    host = Fragile.start()
    cluster = started(on_event=host)

    with logged("INFO") as lines:
        host.stop()
        cluster.scale(g=2)
        cluster.close(drain)
        until(lambda: any("Fragile has stopped" in line for line in lines))

    assert not [line for line in lines if line.startswith("WARNING")]
