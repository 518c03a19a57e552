"""`up --once` in this process, on a real cluster with a provider in memory."""

from contextlib import ExitStack
from pathlib import Path

import pytest
from loguru import logger

from cluster_reconciler.actors.embedding.cluster import Cluster
from cluster_reconciler.actors.interfaces.cli.arguments import Options, make_parser
from cluster_reconciler.actors.interfaces.cli.exit_codes import INVALID, LEFT_OR_DIED
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.interfaces.cli.up.command import up
from cluster_reconciler.actors.interfaces.cli.up.screen import UpScreen
from cluster_reconciler.actors.runtime.launch import PreparedStart
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import AttemptIdentity
from tests.kits.background import refusing_threads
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


@pytest.mark.parametrize("refused", ["supervisor", ""], ids=["of up", "any"])
def test_up_warns_and_waits_while_no_thread_can_be_started(run, monkeypatch, refused):
    # given a machine that has no more threads from the cluster's start until `up` warns of that
    start_cluster, warn, shortage = PreparedStart.begin, UpScreen.warn, ExitStack()

    def start(*given, **options):
        cluster = start_cluster(*given, **options)
        cluster.wait_converged(timeout=DEADLINE_S)
        shortage.enter_context(refusing_threads(refused))
        return cluster

    def warn_and_end_shortage(screen, text):
        warn(screen, text)
        shortage.close()

    monkeypatch.setattr(PreparedStart, "begin", start)
    monkeypatch.setattr(UpScreen, "warn", warn_and_end_shortage)
    with shortage:
        code, report, errors = run(MemoryProvider("process"))

    # then the run goes on to its normal end
    assert (code, report.error, report.drained) == (0, None, True)
    assert "events cannot start, because the system refuses a new thread" in errors


def test_up_gives_cause_and_remedy_if_the_cluster_gets_no_thread(run):
    with refusing_threads("driver"):
        code, report, _ = run(MemoryProvider("process"))
    assert code == INVALID
    assert "can't start new thread: this computer is out of processes" in report.error
    assert report.error.endswith("`pids.max`), and run `up` again")


def test_up_with_the_once_flag_reports_a_machine_that_belongs_to_no_node(run):
    class Generous(MemoryProvider):
        def create_lease(self, identity, spec):
            if identity.attempt == 1:
                super().create_lease(AttemptIdentity(identity.run_id, "stray-0", 99), spec)
            return super().create_lease(identity, spec)

    code, report, _ = run(Generous("process"))
    assert (code, [left.node for left in report.left]) == (LEFT_OR_DIED, ["stray-0"])
    assert report.error == "there are machines of this run that no node has"
