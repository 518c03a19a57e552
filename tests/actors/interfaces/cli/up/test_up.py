"""`up` with a fake cluster: output, exit codes and signals.

Runs that end by themselves take place in this process (`up_here`), those that are signalled in one
of their own (`run`).  Real processes as nodes: `test_processes.py`.
"""

import json
import signal

import msgspec
import pytest
from loguru import logger

from cluster_reconciler.actors.interfaces.cli.up.screen import EventLine
from tests.kits.cli.cli_kit import SHAPE, report_of, run, up_here

__all__ = ["run", "up_here"]

EVENT = "03:04:05 w-0 ready | indeed \\x1b[31m"
SAME_FILE = "the shape file, --trace and --log must be different files"
LEFT = "w-0 at provider process: lease-1 (stage x)"


@pytest.fixture(autouse=True)
def quiet():
    yield
    logger.remove()  # `up` restores the log of a new process.


class TestOnce:
    def test_up_command_with_the_once_flag_prints_a_node_table_with_aligned_columns(self, up_here):
        code, out, errors = up_here("--once")
        header, row = out.splitlines()
        assert header.split() == ["NODE", "STATE", "RESTARTS", "AGE", "WAITS", "FOR"]
        assert row.split()[:3] == ["w-0", "running", "0"]
        assert header.index("RESTARTS") == row.index(" 0 ") + 1
        assert (code, "drained: nothing is left" in errors) == (0, True)

    def test_up_with_the_once_and_json_flags_prints_only_the_report_on_stdout(
        self, up_here, monkeypatch
    ):
        monkeypatch.setenv("FORCE_COLOR", "1")
        code, out, errors = up_here("--once", "--json", "-v")
        document = json.loads(out)
        assert (code, out.count("\n"), EVENT in errors) == (0, 1, True)
        assert {key: document[key] for key in (
            "exit_code", "run_id", "generation", "converged", "drained", "left",
        )} == {
            "exit_code": 0, "run_id": 7, "generation": 1, "converged": True, "drained": True,
            "left": [],
        }  # fmt: skip
        assert document["counts"]["ready"] == 1
        assert [node["node"] for node in document["nodes"]] == ["w-0"]

    def test_up_with_the_once_and_quiet_flags_prints_only_nodes_that_are_not_ready(self, up_here):
        assert up_here("--once", "-q") == (0, "", "started\nclosed\n")
        code, out, _ = up_here("--once", "-q", "--timeout", "50ms", converges=False)
        assert (code, len(out.splitlines())) == (4, 2)

    @pytest.mark.parametrize(
        ("flags", "behaviour", "code", "drained", "left", "error"),
        [
            (["--timeout", "50ms"], {"converges": False}, 4, True, 0, "0 of 1 nodes are running"),
            (["--timeout", "0"], {"converges": False}, 4, True, 0, "0 of 1 nodes are running"),
            ([], {"drain": "fails"}, 1, False, 1, LEFT),
            ([], {"dies": True}, 1, False, 1, "internal error: a bug"),
            ([], {"refuses": True}, 2, False, 0, "run 7 is driven by process 42 already"),
        ],
        ids=["late", "at once", "drain fails", "driver dies", "locked"],
    )
    def test_a_failed_up_with_the_once_flag_exits_with_the_code_given_in_its_json_report(
        self, up_here, flags, behaviour, code, drained, left, error
    ):
        ended, out, errors = up_here("--once", "--json", *flags, **behaviour)
        report = report_of(out)
        assert (ended, report.exit_code, report.drained) == (code, code, drained)
        assert [lease.lease_id for lease in report.left] == ["lease-1"] * left
        assert error in errors
        assert report.error is not None

    def test_up_command_exits_0_if_shutdown_fails_at_first_but_the_final_cleanup_removes_all_machines(
        self, up_here
    ):
        code, out, errors = up_here("--once", "--json", drain="fails", close="ends them")
        assert (code, report_of(out).drained, report_of(out).error) == (0, True, None)
        assert "drained: nothing is left" in errors


class TestSignals:
    @pytest.mark.process
    @pytest.mark.parametrize(
        ("number", "code", "converges", "name"),
        [
            (signal.SIGINT, 130, False, "Ctrl-C"),
            (signal.SIGTERM, 143, True, "SIGTERM"),
            (signal.SIGHUP, 129, True, "SIGHUP"),
        ],
    )
    def test_the_first_signal_makes_the_up_command_drain_the_cluster_and_explain_how_to_force_an_exit(
        self, run, number, code, converges, name
    ):
        up = run(converges=converges)
        up.wait_for("converged: 1 of 1 nodes are running" if converges else "started")
        up.send(number)
        ended, out, errors = up.end()
        assert (ended, "drained: nothing is left" in errors) == (code, True)
        second = f"a second {name} ends at once and may leave machines"
        assert f"{name}: stopping; {second}\n" in errors
        assert "stopping all nodes, for at most 2m\n" in errors
        if converges:  # One line for each event, and no output of nodes.
            assert out.splitlines() == [EVENT]

    @pytest.mark.process
    def test_up_command_with_the_json_flag_prints_one_line_per_event_followed_by_the_final_report(
        self, run
    ):
        up = run("--json", "-v")
        up.wait_for("converged")
        up.send(signal.SIGINT)
        code, out, _ = up.end()
        *events, _ = out.splitlines()
        decoded = [msgspec.json.decode(line, type=EventLine).event.text for line in events]
        assert decoded == ["ready\nindeed \x1b[31m", "hello"]
        assert (code, report_of(out).exit_code, report_of(out).signal) == (130, 130, "SIGINT")

    @pytest.mark.process
    def test_a_signal_during_startup_drains_as_soon_as_the_cluster_exists(self, run, tmp_path):
        up = run(start_waits=True)
        up.wait_for("started")
        up.send(signal.SIGINT)
        (tmp_path / "go").touch()
        code, _, errors = up.end()
        assert code == 130
        assert "drained: nothing is left" in errors

    @pytest.mark.process
    def test_a_single_ctrl_c_does_not_abort_a_shutdown_that_the_once_flag_has_already_started(
        self, run
    ):
        up = run("--once", drain="hangs")
        up.wait_for("stopping all nodes")
        up.send(signal.SIGINT)
        up.wait_for("Ctrl-C: stopping")
        assert up.process.poll() is None

    @pytest.mark.process
    def test_the_second_signal_exits_at_once_even_if_nobody_reads_stdout(self, run):
        up = run(floods=True, drain="hangs")  # The next write to the full pipe blocks.
        up.wait_for("converged")
        up.send(signal.SIGINT)
        up.wait_for("Ctrl-C: stopping")
        assert up.send_again(signal.SIGTERM) == 1
        assert LEFT in up.errors.read_text()

    def test_up_command_exits_1_with_an_internal_error_when_the_reconcile_loop_dies(self, up_here):
        code, _, errors = up_here(dies_later=True)
        assert (code, "internal error" in errors) == (1, True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("--trace shape.yaml", SAME_FILE),
        ("--log shape.yaml", SAME_FILE),
        ("--trace x --log x", SAME_FILE),
        ("--log /proc/x", "--log: '/proc/x' cannot be written: No such file or directory"),
    ],
)
def test_up_command_exits_2_before_starting_when_the_log_or_trace_path_is_unusable(
    up_here, tmp_path, flags, error
):
    code, out, errors = up_here(*flags.split(), "--once", "--json")
    assert (code, report_of(out).exit_code) == (2, 2)
    assert errors.splitlines()[-1] == error
    assert "started" not in errors
    assert (tmp_path / "shape.yaml").read_text() == SHAPE
