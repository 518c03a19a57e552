"""`trace --timeline` draws a run, says when the picture may be wrong, and damages no file."""

import json
import os
import shutil
from pathlib import Path

import pytest

from cluster_reconciler import Group
from cluster_reconciler import messages as msg
from cluster_reconciler.actors.testing.cluster import SteppingCluster
from cluster_reconciler.actors.testing.words import NO_JITTER, group, shape
from cluster_reconciler.actors.trace import replay
from cluster_reconciler.actors.trace.reader import read_trace
from tests.kits.trace.replay_kit import replayed, sealed
from tests.kits.trace.timeline_kit import (
    draw,
    record_failover,
    record_sweep,
    record_tight_budget,
    recorded_world,
)
from tests.kits.trace.trace_kit import trace

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]

RELEASED = Path(__file__).parents[4] / "compat" / "data"

OLDER = '{"otherData":{"started_at":"earlier"}}'


@pytest.fixture
def log(tmp_path):
    return tmp_path / "run.jsonl"


@pytest.fixture
def old(log):
    """An older timeline beside a recorded trace."""
    record_tight_budget(log)
    path = log.with_name("old.json")
    path.write_text(OLDER)
    return path


def one_worker(log, **keys):
    return recorded_world(log, Group("w", **{"command": "serve", "provider": "memory"} | keys))


def test_a_failover_shows_attempts_with_their_stages_calls_and_failures(log):
    record_failover(log)

    picture = draw(log)

    attempts = picture.of("worker-0", "attempt")
    assert [one.name.split()[-1] for one in attempts] == ["lab", "lab", "cloud", "lab"]
    assert [one.details.get("unfinished") for one in attempts] == [None, None, None, True]
    create = picture.of("worker-0", "call")[0]
    assert (create.name, create.begin, create.end) == ("create_lease", 0, 15)
    assert create.inside == ("attempt 1 on lab", "its machine is requested")
    [failure] = [one for one in picture.of("worker-0 marks", "mark") if one.name == "failed"]
    assert failure.begin == 300
    assert "its heartbeats have stopped" in failure.details["text"]
    assert [count for _, count in picture.counters["ready"]] == [0, 1, 2, 1, 0, 1, 2, 1, 2, 1, 2]
    assert picture.counters["desired"] == [(0, 2)]


@pytest.mark.parametrize("reuse", [False, True])
def test_a_sweep_shows_each_try_and_leaves_nothing_unfinished(log, reuse):
    record_sweep(log, reuse=reuse)

    picture = draw(log)

    assert picture.names("task-2", "stage").count("running") == 2
    assert picture.names("task-2 marks", "mark")[-2:] == ["failed", "succeeded"]
    assert "setup" in picture.names("task.pool-0" if reuse else "task-0", "stage")
    assert [one for one in picture.drawn if "unfinished" in one.details] == []


def test_a_wait_for_money_lies_inside_its_attempt(log):
    record_tight_budget(log)

    picture = draw(log)

    waits = picture.of("worker-2", "wait")
    assert {(one.details["cause"], one.inside[0]) for one in waits} == {
        ("budget_per_hour", "attempt 3 on cloud")
    }
    assert sum(one.end - one.begin for one in waits) == pytest.approx(600, abs=1)


def test_a_node_waits_before_its_first_attempt_until_that_begins(log):
    job = {"command": "work", "provider": "memory", "restart": "never"}
    world = recorded_world(
        log, Group("a", count=2, parallel=1, **job), Group("b", after=["a"], **job)
    )

    for task in "a-0", "a-1", "b-0":
        world.run(10)
        world.end_command(task)
    world.settle()

    waits = [one for one in draw(log).drawn if one.category == "wait"]
    assert sorted((w.track, w.details["cause"], w.begin, w.end, w.inside) for w in waits) == [
        ("a-1", "parallel", 0, 10, ()),
        ("b-0", "after", 0, 20, ()),
    ]


def test_a_call_that_outlasts_its_stage_is_drawn_in_parts(log):
    world = one_worker(log)
    world.slow(world.provider.script.create(), 20)
    world.run(5)

    world.cluster.scale(w=0)
    world.run(60)
    world.close()

    parts = [one for one in draw(log).of("w-0", "call") if one.name == "create_lease"]
    assert [(one.begin, one.end, one.inside[1]) for one in parts] == [
        (0, 5, "its machine is requested"),
        (5, 20, "stopping"),
    ]


def test_a_node_that_is_removed_and_returns_keeps_its_track(log):
    world = one_worker(log)

    for count in 1, 0, 1:
        world.cluster.scale(w=count)
        world.run(10)

    picture = draw(log)
    assert sorted(picture.tracks.values()) == ["events", "w-0"]
    assert picture.counters["desired"] == [(0, 1), (10, 0), (20, 1)]


def test_refused_messages_are_marks_of_their_node_or_else_of_the_cluster(log):
    world = one_worker(log)
    world.settle()

    world.cluster.observe("w-0", 7, msg.NodeLost("late"))
    world.cluster.observe("nobody", 1, msg.NodeLost("unknown"))
    world.cluster.tell("hello")
    world.settle()

    picture = draw(log)
    [late] = picture.of("w-0 marks", "mark")
    assert (late.name, late.details["refusal"]) == ("refused", "other_attempt")
    assert picture.names("events", "mark") == ["refused", "unrecorded message", "the trace ends"]


def test_node_narrows_the_timeline_to_one_track(log):
    record_failover(log)

    whole, narrow = draw(log), draw(log, "--node", "worker-1")

    assert sorted(narrow.tracks.values()) == ["events", "worker-1", "worker-1 marks"]
    assert narrow.of("worker-1", "stage") == whole.of("worker-1", "stage")
    assert narrow.counters == whole.counters


def test_a_timeline_has_no_commands_or_variables(log):
    world = one_worker(log, command="serve hunter2", env={"KEY": "hunter2"}, restart="on-failure")
    world.settle()

    world.end_command("w-0", 1)
    world.run(60)

    assert "failed" in draw(log).names("w-0 marks", "mark")
    assert "hunter2" in log.read_text()
    assert "hunter2" not in log.with_suffix(".timeline.json").read_text()


@pytest.mark.parametrize(
    "released", sorted(RELEASED.rglob("*.jsonl")), ids=lambda path: str(path.relative_to(RELEASED))
)
def test_a_trace_of_a_release_is_drawn_with_its_inherited_nodes_and_final_counts(released, log):
    shutil.copy(released, log)
    inherited = next(read_trace(log)).inherited
    ran, _ = replayed(log, quick=True)

    picture = draw(log, code=1 if ran.difference else 0)

    assert picture.counters["desired"][-1][1] == ran.status.counts.wanted
    assert picture.counters["ready"][-1][1] == ran.status.counts.ready
    at_start = {one.track for one in picture.drawn if one.begin == 0}
    live = [node for node in (inherited.nodes if inherited else ()) if not node.is_gone]
    assert {node.spec.logical_node_id for node in live} <= at_start


@pytest.mark.parametrize(("rest", "ending"), [(30, "is cut off"), (0, "ends")])
def test_a_short_trace_is_drawn_up_to_its_last_message(log, rest, ending):
    record_failover(log)
    lines = log.read_bytes().splitlines(keepends=True)
    log.write_bytes(b"".join(lines[:30]) + lines[30][:rest])

    picture = draw(log)

    [end] = picture.of("events", "mark")
    [attempt] = picture.of("worker-0", "attempt")
    assert end.name == f"the trace {ending}"
    assert (attempt.end, attempt.details) == (end.begin, {"unfinished": True})


@pytest.mark.parametrize(
    ("join", "cause"), [(b"".join, "the trace was altered"), (sealed, "the replay differs")]
)
def test_an_edited_trace_gives_a_warning_in_the_picture_and_exit_code_1(log, join, cause):
    record_failover(log)
    edited = log.read_bytes().replace(b"its heartbeats", b"its lights")
    log.write_bytes(join(edited.splitlines(keepends=True)))

    picture = draw(log, code=1)

    [warning] = picture.of("events", "warning")
    assert warning.begin == 300
    assert warning.name in (f"MAY BE WRONG: {cause}", "MAY BE WRONG: the replay differs")
    assert cause in trace(log, "--timeline", log.with_name("again")).err


@pytest.mark.parametrize("make", [None, os.symlink, os.link, shutil.copy])
def test_a_timeline_never_overwrites_a_trace(log, make):
    record_tight_budget(log)
    before, target = log.read_bytes(), log.with_name("other") if make else log
    if make:
        make(log, target)

    said = trace(log, "--timeline", target)

    assert said.code == 2
    assert "it exists, and is not a timeline" in said.err
    assert log.read_bytes() == target.read_bytes() == before


@pytest.mark.parametrize(
    ("name", "cause"), [("no/file", "No such file"), (".", "it is not a regular file")]
)
def test_a_file_that_cannot_be_written_is_named_with_the_cause(log, name, cause):
    record_tight_budget(log)

    said = trace(log, "--timeline", log.parent / name)

    assert said.code == 2
    assert f"cannot write the timeline to {log.parent / name}: {cause}" in said.err


def test_a_timeline_is_private_and_replaces_no_file_of_another_kind(log, old):
    notes = log.with_name("notes.txt")
    notes.write_text("notes")

    codes = [trace(log, "--timeline", path).code for path in (notes, old)]

    assert (codes, notes.read_text(), old.stat().st_mode & 0o777) == ([2, 0], "notes", 0o600)


def test_a_timeline_replaces_the_file_that_a_link_leads_to(log, old):
    link = log.with_name("link")
    link.symlink_to(old)

    assert trace(log, "--timeline", link).code == 0

    assert link.is_symlink()
    assert json.loads(old.read_text())["traceEvents"]


def test_an_unreadable_line_leaves_the_older_timeline_and_no_draft(log, old):
    log.write_bytes(log.read_bytes() + b"nonsense\n")

    said = trace(log, "--timeline", old)

    assert (said.code, old.read_text()) == (2, OLDER)
    assert set(log.parent.iterdir()) == {log, old}


@pytest.mark.parametrize(
    "flags", ["--json", "--follow", "--summary", "--attempt 0", "--operation 1,1", "--node w-9"]
)
def test_a_flag_that_does_not_fit_is_refused_by_name(log, old, flags):
    said = trace(log, "--timeline", old, *flags.split())

    assert (said.code, old.read_text()) == (2, OLDER)
    assert flags.split()[0] in said.err


def test_a_replay_forgets_old_calls_that_were_never_answered(log, monkeypatch):
    monkeypatch.setattr(replay, "ABANDONED_MAX", 3)
    cluster = SteppingCluster(shape(group()), retry=NO_JITTER)
    cluster.record(log)
    calls = cluster.drive() + cluster.advance(10 * 3600)

    ran, _ = replayed(log)

    assert len(calls) > 20
    assert len(ran._host._began) <= 4
