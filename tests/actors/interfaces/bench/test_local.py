"""`bench --only local` measures real nodes."""

import json

import pytest

from cluster_reconciler import ProviderError
from cluster_reconciler.actors.interfaces.bench import local
from cluster_reconciler.actors.interfaces.bench.figures import FIGURES
from cluster_reconciler.actors.interfaces.cli.arguments import make_parser
from cluster_reconciler.actors.interfaces.cli.main import main
from tests.kits.cli.process_kit import command

__all__ = ["command"]


@pytest.mark.process
def test_the_benchmark_of_local_nodes_reports_every_measurement_and_cleans_up(command, tmp_path):
    (folder := tmp_path / "state").mkdir()

    running = command("bench", "--only", "local", "--quick", "--json", TMPDIR=str(folder))

    assert running.wait() == 0
    found = {value["figure"]: value["value"] for value in json.loads(running.out)["values"]}
    assert set(found) == {figure.name for figure in FIGURES if figure.measure == "local"}
    assert min(found["local_memory"], found["flood_memory"]) > 1
    assert (running.processes(), list(folder.iterdir())) == ([], [])


def test_bench_command_skips_the_benchmark_of_local_nodes_by_default():
    assert "local" not in make_parser().parse_args(["bench"]).only


def test_the_benchmark_of_local_nodes_exits_2_on_an_unsupported_platform(monkeypatch, capsys):
    def refuse(_folder):
        raise ProviderError("nodes on this machine need Linux")

    monkeypatch.setattr(local, "ProcessProvider", refuse)

    assert main(["bench", "--only", "local"]) == 2
    assert "need Linux; leave it out of --only" in capsys.readouterr().err
