"""A start takes four steps in order, and none of them calls another."""

from pathlib import Path

import pytest

from cluster_reconciler import Cluster, load_shape
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.runs.manager.changes.desired_shape import ShapeFileApplier
from cluster_reconciler.actors.runs.manager.control_handler import ControlHandler
from cluster_reconciler.actors.runs.start import program_run, reconciler
from cluster_reconciler.actors.runtime.launch import PreparedStart
from cluster_reconciler.executors.providers.process import ProcessProvider

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("user")]

FILE = "cluster.toml"
STEPS = [
    ("plan", reconciler, "follow_start_rules"),
    ("plan", program_run, "follow_start_rules"),
    ("listen", ControlHandler, "listen"),
    ("start", PreparedStart, "begin"),
    ("attach", ShapeFileApplier, "__init__"),
]


def foreground_up():
    assert main(["up"]) == 0


def served_file():
    Cluster.from_file(FILE, serve=True).close()


def served_program():
    Cluster.start(load_shape(FILE).shape, providers=[ProcessProvider()], serve="job").close()


@pytest.mark.parametrize("start", [foreground_up, served_file, served_program])
def test_a_start_plans_then_listens_then_starts_the_cluster_then_attaches_it(monkeypatch, start):
    Path(FILE).write_text('[groups.w]\ncommand = "true"\nrestart = "never"\n')
    seen = []

    def recorded(step, function):
        def call(*arguments, **options):
            seen.append(f"{step} begins")
            result = function(*arguments, **options)
            seen.append(f"{step} ends")
            return result

        return call

    for step, owner, name in STEPS:
        monkeypatch.setattr(owner, name, recorded(step, getattr(owner, name)))

    start()

    order = ["plan", "listen", "start", "attach"]
    assert seen == [f"{step} {edge}" for step in order for edge in ("begins", "ends")]
