"""`up --once` in this process, on a real cluster with a provider in memory."""

import threading
from pathlib import Path

import pytest
from loguru import logger

from cluster_reconciler.actors.cli.arguments import Options, make_parser
from cluster_reconciler.actors.cli.exit_codes import LEFT_OR_DIED
from cluster_reconciler.actors.cli.output import Output
from cluster_reconciler.actors.cli.up.command import up
from cluster_reconciler.actors.embedding.cluster import Cluster
from cluster_reconciler.actors.runtime.launch import PreparedStart
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import AttemptIdentity
from tests.kits.cli.cli_kit import SHAPE, report_of
from tests.kits.cli.fake_internals import start_with
from tests.kits.waiting import DEADLINE_S


class WrongProvider(MemoryProvider):
    def __init__(self, said):
        super().__init__("process")
        self.said = said

    @property
    def settle_time(self):
        if isinstance(self.said, Exception):
            raise self.said
        return self.said


@pytest.fixture
def run(tmp_path, capsys, monkeypatch):
    """Exit code, report and errors of `up --once` with this provider."""

    def run(provider, *flags):
        def start(loaded, trace, drain_timeout):
            return Cluster.start(loaded.shape, drain_timeout=drain_timeout, providers=[provider])

        (tmp_path / "shape.yaml").write_text(SHAPE)
        words = ["up", str(tmp_path / "shape.yaml"), "--once", "--json", "-q", *flags]
        start_with(start, monkeypatch.setattr)
        code = up(make_parser().parse_args(words, Options()), Output(colour=False))
        logger.remove()
        out, errors = capsys.readouterr()
        return code, report_of(out), errors

    return run


@pytest.mark.parametrize(
    ("said", "error"),
    [
        ("soon", ("ValueError: provider 'process': its settle_time must be a timedelta of at least "
                 "0, found 'soon'")),
        (TypeError("not\nyet \x1b[2J"), "TypeError: not | yet \\x1b[2J"),
    ],
    ids=["no timedelta", "it raises"],
)  # fmt: skip
def test_up_command_reports_an_invalid_provider_in_a_single_line_and_exits_2(run, said, error):
    code, report, errors = run(WrongProvider(said))
    assert (code, report.exit_code, report.error, errors) == (2, 2, error, error + "\n")


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no device here that is always full")
def test_a_log_on_a_full_disk_is_reported_once_and_the_run_goes_on(run):
    code, report, errors = run(MemoryProvider("process"), "--log", "/dev/full")
    assert (code, report.exit_code, report.drained) == (0, 0, True)
    assert errors == "--log: '/dev/full' cannot be written: No space left on device\n"


@pytest.mark.parametrize("refused", ["ThreadPoolExecutor", ""], ids=["of up", "any"])
def test_up_still_prints_its_report_when_no_more_threads_can_be_started(run, monkeypatch, refused):
    # given a machine that has no more threads from the moment when the cluster runs
    start_cluster, start_thread = PreparedStart.begin, threading.Thread.start

    def refuse(thread):
        if thread.name.startswith(refused):
            raise RuntimeError("can't start new thread")
        start_thread(thread)

    def start(*given, **options):
        cluster = start_cluster(*given, **options)
        cluster.wait_converged(timeout=DEADLINE_S)
        monkeypatch.setattr(threading.Thread, "start", refuse)
        return cluster

    monkeypatch.setattr(PreparedStart, "begin", start)
    provider = MemoryProvider("process")
    code, report, _ = run(provider, "--drain-timeout", "20s" if refused else "100ms")

    # then it gives the cause, and names what could not be ended
    assert code == report.exit_code == LEFT_OR_DIED
    assert report.error.startswith("the reconciler cannot start a thread: raise the limit")
    assert len(report.left) == provider.world.size
    assert report.drained or not refused


def test_up_with_the_once_flag_reports_a_machine_that_belongs_to_no_node(run):
    class Generous(MemoryProvider):
        def create_lease(self, identity, spec):
            if identity.attempt == 1:
                super().create_lease(AttemptIdentity(identity.run_id, "stray-0", 99), spec)
            return super().create_lease(identity, spec)

    code, report, _ = run(Generous("process"))
    assert (code, [left.node for left in report.left]) == (LEFT_OR_DIED, ["stray-0"])
    assert report.error == "there are machines of this run that no node has"
