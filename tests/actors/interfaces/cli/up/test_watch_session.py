"""`up --watch`: what an edit does to a cluster that runs, what it says, and what interrupts it."""

import pytest

from cluster_reconciler.actors.interfaces.cli.up.screen import UpScreen
from cluster_reconciler.actors.runs.manager.changes import file_watcher
from cluster_reconciler.actors.runs.manager.changes.desired_shape import ShapeFileApplier
from cluster_reconciler.actors.runtime.errors import ClusterError
from cluster_reconciler.messages import ShapeRefused
from tests.kits.cli.cli_watch_kit import (
    SHAPE,
    asked,
    converged,
    heard,
    json_lines,
    watch,
    with_count,
)
from tests.kits.clocks import SteppedClock
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

pytestmark = pytest.mark.slow

__all__ = ["converged", "heard", "watch"]

RETRY = "retry: {jitter: 0.25}\n"
SWARM = "swarm: {grace: 9s}\n"
OTHER_RUN = SHAPE.replace("run_id: 7", "run_id: 8")
NOT_USED = "the edit was not applied"


def shape_lines(heard):
    return [line for line in json_lines(heard.out) if line["type"] == "shape"]


class TestAnEdit:
    def test_watch_mode_prints_the_plan_for_a_valid_edit_and_then_applies_the_edit(
        self, converged, heard
    ):
        watched, cluster = converged()
        watched.save(with_count(3, RETRY + SWARM))
        heard.wait_for("converged: 3 of 3 nodes are running; Ctrl-C stops them")
        # then the shape has the next generation, and each is told once
        assert (watched.end(), asked(cluster), cluster.drained) == (130, [(2, 3), 0.25], True)
        name = str(watched.file)
        assert heard.err.splitlines()[2:9] == [
            "converged: 1 of 1 nodes are running; Ctrl-C stops them",
            f"{name}: 1 kept, 2 added",
            "  + w-1..w-2: added",
            "  retry.jitter: 0.5 -> 0.25",
            f"{name}: these changes take effect only when you start `up` again:",
            '  swarm.grace: "5s" -> "9s"',
            "converged: 3 of 3 nodes are running; Ctrl-C stops them",
        ]

    def test_an_invalid_edit_is_reported_once_and_changes_nothing(self, converged, heard):
        watched, cluster = converged()
        # when a wrong edit, the file's absence and its repair follow each other
        watched.save(with_count("two"))
        heard.wait_for(NOT_USED)
        watched.file.unlink()
        heard.wait_for(NOT_USED, times=2)
        watched.save(SHAPE)
        heard.wait_for("1 kept")
        watched.end()
        assert asked(cluster) == []
        assert [line.removeprefix(f"{watched.file}:") for line in heard.err.splitlines()[3:8]] == [
            '5:3: groups[0].count: expected an integer from 0 to 1000000, found "two"',
            f" {NOT_USED}: the file has errors",
            " expected a file, found nothing there",
            f" {NOT_USED}: the file has errors",
            " 1 kept",
        ]

    def test_watch_mode_reports_convergence_once_after_applying_several_edits_made_during_startup(
        self, watch, heard
    ):
        watched, cluster = watch(converges=False)
        for count in (2, 3):
            watched.save(with_count(count))
            until(lambda count=count: asked(cluster)[-1:] == [(count, count)])
        cluster.may_converge.set()
        heard.wait_for("converged: 3 of 3")
        watched.end()
        assert heard.err.count("converged: ") == 1

    def test_an_edit_that_converges_immediately_is_reported_as_converged_once(
        self, watch, heard, monkeypatch
    ):
        # given an edit that returns only when the wait for the first shape has seen it converge
        watched, cluster = watch(converges=False)
        use = ShapeFileApplier.apply_file

        def use_slowly(*given, **options):
            is_new = use(*given, **options)
            cluster.may_converge.set()
            heard.wait_for("converged: 2 of 2")
            return is_new

        monkeypatch.setattr(ShapeFileApplier, "apply_file", use_slowly)
        watched.save(with_count(2))
        until(lambda: len(cluster.waits) == 2)
        watched.save(with_count(3))
        heard.wait_for("converged: 3 of 3")
        watched.end()
        assert heard.err.count("converged: 2 of 2") == 1

    def test_watch_mode_skips_a_file_edit_that_the_cluster_rejects_and_prints_the_reason(
        self, converged, heard
    ):
        watched, cluster = converged()
        cluster.refusals = [ShapeRefused("not on a Monday\x1b[31m")]
        # when a shape and a policy are edited, and then the shape once more
        watched.save(with_count(2, RETRY))
        heard.wait_for(f"{NOT_USED}: not on a Monday\\x1b[31m")
        watched.save(with_count(3))
        heard.wait_for("converged: 3 of 3")
        # then neither the policy was used nor the generation used up
        watched.end()
        assert asked(cluster) == [(2, 3)]

    def test_watch_mode_continues_after_applying_an_edit_times_out(self, converged, heard):
        watched, cluster = converged()
        cluster.refusals = [ClusterError("the driver has not answered")]
        watched.save(with_count(2))
        heard.wait_for(f"{NOT_USED}: the driver has not answered")
        watched.save(with_count(3))
        heard.wait_for("converged: 3 of 3")
        watched.end()
        assert asked(cluster) == [(2, 3)]


@pytest.fixture
def clock(monkeypatch):
    """The paused clock by which `--timeout` passes."""
    clock = SteppedClock()
    clock.pause()
    monkeypatch.setattr("cluster_reconciler.actors.runs.manager.startup.monotonic", clock.monotonic)
    return clock


def test_editing_a_watched_shape_file_before_the_first_convergence_restarts_the_startup_timeout(
    watch, heard, clock
):
    # given an edit shortly before the timeout
    watched, cluster = watch("--timeout", "100ms", converges=False)
    until(lambda: cluster.waits)
    clock.advance(0.09)
    watched.save(with_count(2))
    until(lambda: len(cluster.waits) == 2)

    # when the first timeout has passed, then `up` still takes edits
    clock.advance(0.09)
    watched.save(with_count(3))
    until(lambda: len(cluster.waits) == 3)
    assert asked(cluster) == [(2, 2), (3, 3)]

    # when the whole time has passed since the last edit, then the latest shape is named
    clock.advance(0.11)
    watched.thread.join(DEADLINE_S)
    assert watched.end() == 4
    assert "not all nodes are running in time: 3 of 3" in heard.err


def test_watch_mode_ignores_the_timeout_flag_once_the_cluster_has_first_converged(converged, clock):
    watched, cluster = converged("--timeout", "100ms")
    cluster.may_converge.clear()
    waits = len(cluster.waits)
    watched.save(with_count(2))
    until(lambda: len(cluster.waits) > waits)
    clock.advance(NEVER_S)
    watched.save(with_count(3))
    until(lambda: asked(cluster) == [(2, 2), (3, 3)])
    assert watched.end() == 130


def test_watch_mode_delays_a_large_scale_down_so_that_another_edit_can_cancel_it(
    converged, heard, monkeypatch
):
    def edit_at_the_warning(screen, text, warn=UpScreen.warn):
        warn(screen, text)
        if "3 of 5 nodes are removed" in text:
            watched.save(with_count(4))

    monkeypatch.setattr(file_watcher, "UNDO_WINDOW_S", 0.1)
    monkeypatch.setattr(UpScreen, "warn", edit_at_the_warning)
    watched, cluster = converged("--json")
    watched.save(with_count(5))
    heard.wait_for("converged: 5 of 5")
    watched.save(with_count(2))
    heard.wait_for("3 of 5 nodes are removed in 0.1 s, unless the file changes again")
    heard.wait_for("converged: 4 of 4")
    until(lambda: len(shape_lines(heard)) == 3)  # Another thread writes the line of an edit.
    assert [(line["accepted"], line["reason"]) for line in shape_lines(heard)] == [
        (True, None),
        (False, "the file has changed again"),
        (True, None),
    ]
    watched.save(with_count(1))
    heard.wait_for("converged: 1 of 1", times=2)
    watched.end()
    assert asked(cluster) == [(2, 5), (3, 4), (4, 1)]


class TestASignal:
    def test_ctrl_c_while_an_edit_is_being_applied_drains_the_cluster(self, converged, heard):
        watched, cluster = converged()
        cluster.may_update.clear()
        watched.save(with_count(2))
        heard.wait_for("1 kept, 1 added")
        code = watched.end()
        cluster.may_update.set()
        assert (code, cluster.drained) == (130, True)
        assert "drained: nothing is left" in heard.err


def test_watch_mode_ignores_an_edit_during_the_drain(converged, monkeypatch):
    watched, cluster = converged()
    monkeypatch.setattr(cluster, "drain", lambda timeout: watched.save(with_count(5)))
    watched.end()
    assert asked(cluster) == []


def test_up_command_ignores_shape_file_edits_without_the_watch_flag(converged):
    watched, cluster = converged(watches=False)
    watched.save(with_count(3))
    assert (watched.end(), asked(cluster)) == (130, [])


def test_watch_mode_with_the_json_flag_prints_one_json_line_for_each_edit(converged, heard):
    watched, cluster = converged("--json")
    for text, said in (
        (with_count("two"), NOT_USED),
        (OTHER_RUN, "a run cannot change its name or run_id"),
        (with_count(2, SWARM + RETRY), "converged: 2 of 2"),
    ):
        watched.save(text)
        heard.wait_for(said)
    until(lambda: len(shape_lines(heard)) == 3)  # Another thread writes the line of an edit.
    watched.end()
    assert asked(cluster) == [(2, 2), 0.25]
    *lines, report = json_lines(heard.out)
    told = [line for line in lines if line["type"] == "shape"]
    for line in told:
        assert line.pop("at")
        line["faults"] = [fault["path"] for fault in line["faults"]]
        line["reason"] = line["reason"] and line["reason"][:11]
    same = {"type": "shape", "file": str(watched.file), "warnings": [], "quote": None}
    nothing = {"accepted": False, "generation": 1, "plan": None, "takes_effect": []}
    plan = {"kept": 1, "added": 1, "removed": 0, "replaced": 0, "groups": ["+ w-1: added"]}
    assert told == [
        {**same, **nothing, "faults": ["groups[0].count"], "reason": None, "needs_restart": []},
        {**same, **nothing, "faults": ["run_id"], "reason": None, "needs_restart": []},
        {
            **same,
            "accepted": True,
            "generation": 2,
            "plan": plan,
            "faults": [],
            "reason": None,
            "takes_effect": ["retry.jitter: 0.5 -> 0.25"],
            "needs_restart": ['swarm.grace: "5s" -> "9s"'],
        },
    ]
    assert (report["type"], report["generation"], report["converged"]) == ("report", 2, True)
    assert report["counts"]["wanted"] == 2


def test_the_final_report_of_watch_mode_shows_that_the_last_edit_has_not_converged(
    converged, heard
):
    watched, cluster = converged("--json")
    cluster.may_converge.clear()
    watched.save(with_count(2))
    until(lambda: '"accepted":true' in heard.out)
    watched.end()
    report = json_lines(heard.out)[-1]
    told = (report["generation"], report["converged"], report["counts"]["wanted"])
    assert told == (2, False, 2)


def test_watch_mode_with_the_quiet_flag_hides_the_plan_but_shows_warnings_and_errors(watch, heard):
    watched, cluster = watch("-q")
    watched.save(with_count(2, SWARM))
    until(lambda: asked(cluster) == [(2, 2)])
    watched.save("")
    heard.wait_for(NOT_USED)
    watched.end()
    name = str(watched.file)
    assert heard.err.splitlines()[:4] == [
        f"{name}: these changes take effect only when you start `up` again:",
        '  swarm.grace: "5s" -> "9s"',
        f"{name}: expected a shape with groups, found an empty file",
        f"{name}: {NOT_USED}: the file has errors",
    ]
