"""`replay` names the first line of a trace that was changed, or that differs from the replay.

`sealed` gives a changed trace checksums that fit, so that only the replay can notice the change.
"""

import random
from datetime import timedelta

import msgspec
import pytest

from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.messages import Trigger
from tests.kits.seeds import SEED
from tests.kits.trace.replay_kit import replay, report, sealed
from tests.kits.trace.trace_kit import POLICY, Recording

pytestmark = pytest.mark.slow

EARLIER = "2026-01-02T03:04:05+00:00"

LINES = {
    "header": lambda line: line["type"] == "header",
    "refusal": lambda line: "sold out" in str(line["message"]),
    "lease": lambda line: "lease-1" in str(line["message"]),
    "trigger": lambda line: line["message"]["type"] == "Trigger",
    "pass": lambda line: "Insert" in line.get("plan", {}).get("actions", ()),
    "submit": lambda line: any("effect" in answer for answer in line.get("answers", ())),
    "change": lambda line: line.get("nodes"),
}
"""How the lines that the tests change are found."""


@pytest.fixture
def log(tmp_path):
    """Two nodes; one create is refused, both become ready, one is lost."""
    run = Recording(tmp_path / "run.jsonl", shape(group(count=2)))
    first, second = run.begin()
    run.clock.advance(timedelta(seconds=1))
    run.fail(second, "sold out")
    run.settle([first])
    run.settle(run.wait(5))
    run.tell(Trigger())
    run.lose(first, "its power failed")
    return run.close()


def lines_of(log):
    return log.read_bytes().splitlines(keepends=True)


def number_of(log, which):
    """The number of the first such line; the header is line 1."""
    lines = [msgspec.json.decode(line) for line in lines_of(log)]
    start = 0 if which == "header" else 1
    return next(n for n, line in enumerate(lines[start:], start + 1) if LINES[which](line))


def changed(log, which, place, value):
    """The line's number, and the report after `value` was put at `place` and the log was sealed."""
    number, lines = number_of(log, which), lines_of(log)
    line = msgspec.json.decode(lines[number - 1])
    *way, last = [int(key) if key.isdecimal() else key for key in place.split(".")]
    part = line
    for key in way:
        part = part[key]
    part[last] = value
    lines[number - 1] = msgspec.json.encode(line)
    log.write_bytes(sealed(lines))
    found = report(log)
    assert (found.altered_line, found.exit_code) == (None, 1)
    return number, found


def test_replay_reports_an_unchanged_trace_as_equal(log):
    for _ in range(2):
        found = report(log)
        assert (found.exit_code, found.equal, found.messages) == (0, True, len(lines_of(log)) - 1)
        log.write_bytes(sealed(lines_of(log)))


def test_replaying_a_corrupted_trace_reports_which_line_was_changed(log):
    dice, lines = random.Random(SEED), lines_of(log)
    for number, line in enumerate(lines, 1):
        for place in (0, dice.randrange(len(line) - 1), len(line) - 3):
            other = bytes([(line[place] + dice.randint(1, 90)) % 256])
            if other in b"\n\r":
                continue
            broken = line[:place] + other + line[place + 1 :]
            log.write_bytes(b"".join([*lines[: number - 1], broken, *lines[number:]]))

            # The checksum is wrong, or the line cannot be read at all.
            found = report(log)
            about = f"line {number}, byte {place}, {other!r}: {found}"
            assert not found.equal, about
            places = {found.altered_line, found.difference and found.difference.line}
            assert found.error is not None or number in places, about


@pytest.mark.parametrize("what", ["removed", "doubled", "swapped"])
def test_replay_detects_removed_duplicated_or_swapped_lines_in_a_trace(log, what):
    # Given the cycle after a trigger, which decided nothing
    lines, at = lines_of(log), number_of(log, "trigger") - 1
    moved = {
        "removed": lines[at + 1 : at + 2],
        "doubled": [lines[at], lines[at], lines[at + 1]],
        "swapped": [lines[at + 1], lines[at]],
    }[what]
    log.write_bytes(b"".join([*lines[:at], *moved, *lines[at + 2 :]]))

    place = at + 2 if what == "doubled" else at + 1
    found, said = report(log), replay(log)
    assert (found.exit_code, found.equal, found.altered_line, found.difference) == (
        1, False, place, None,
    )  # fmt: skip
    assert "the unedited trace" in found.advice
    assert said.code == 1
    assert f"ALTERED: line {place} is not as it was written" in said.out


@pytest.mark.parametrize(
    ("which", "place", "value", "expected"),
    [
        ("refusal", "message.error.disposition", "ambiguous", ("g-1", "other", "", "")),
        ("refusal", "at", EARLIER, (
            "g-1", "retry.next_effect_at", "2026-01-02T03:04:07+00:00", "2026-01-02T03:04:06+00:00",
        )),
        ("lease", "message.outcome.lease.lease_id", "lease-9\x1b", (
            "g-0", "record.lease.lease_id", "lease-1", "lease-9\x1b",
        )),
        ("submit", "answers.0.raised", "it is full", ("g-0", "pending.id.sequence", "1", "0")),
        ("submit", "answers.1.effect", 1, ("g-1", "effects", "", "op(2,1) create_lease")),
        ("pass", "raised", "KeyError: 7", (None, "raised", "raised KeyError: 7", "returned")),
        ("pass", "plan.actions_sum", 1, (None, "plan.actions", "", "2 Insert")),
        ("pass", "plan.actions", {"Insert": 1}, (None, "plan.actions", "1 Insert", "2 Insert")),
        ("pass", "plan.requeue_at", EARLIER, (None, "plan.requeue_at", EARLIER, "none")),
        ("pass", "plan.wake_at", EARLIER, (None, "plan.wake_at", EARLIER, "none")),
        ("pass", "plan.observed_generation", 9, (None, "plan.observed_generation", "9", "1")),
        ("pass", "plan.held_back", 2, (None, "plan.held_back", "2", "0")),
        ("pass", "plan.held_back_sum", 2, (None, "plan.held_back", "", "0")),
        ("pass", "plan.allocator_exhausted", True, (
            None, "plan.allocator_exhausted", "True", "False",
        )),
    ],
)  # fmt: skip
def test_a_replay_difference_names_the_line_node_field_and_both_values(
    log, which, place, value, expected
):
    number, found = changed(log, which, place, value)
    difference = found.difference
    assert (difference.line, difference.node, difference.field) == (number, *expected[:2])
    assert (difference.expected, difference.found) == expected[2:]
    assert "\x1b" not in replay(log).out


@pytest.mark.parametrize(
    ("place", "value", "field"),
    [
        ("policy.jitter", 0.9, "retry.next_effect_at"),
        ("policy.operation_timeout", "PT1S", "pending.deadline"),
        ("policy.join_timeout", "PT1S", "progress.deadline"),
        ("shape.generation", 5, None),
        ("first_attempt", 7, None),
    ],
)
def test_replaying_a_trace_with_an_edited_header_reports_the_state_field_that_the_edit_affects(
    log, place, value, field
):
    _, found = changed(log, "header", place, value)
    assert found.difference is not None
    assert field in (None, found.difference.field)


def test_replaying_a_trace_with_an_altered_random_seed_reports_a_mismatch_at_the_first_retry_delay(
    tmp_path,
):
    policy = msgspec.structs.replace(POLICY, jitter=0.5)
    run = Recording(tmp_path / "run.jsonl", shape(), policy)
    [create] = run.begin()
    run.fail(create, "sold out")
    difference = changed(run.close(), "header", "policy.seed", 12)[1].difference
    assert (difference.message, difference.node, difference.field) == (
        "ExecutorResult", "g-0", "retry.next_effect_at",
    )  # fmt: skip


def test_a_replay_difference_is_shown_with_preceding_messages_and_node_history(log):
    number, found = changed(log, "refusal", "at", EARLIER)
    said = replay(log)
    assert (said.code, said.err) == (1, "")
    *led_to_it, _, verdict, advice = said.out.splitlines()
    assert verdict.startswith(f"DIFFERS at line {number} (message ")
    assert "g-1: retry.next_effect_at: the run had " in verdict
    assert advice == found.advice
    assert "op(2,1) failed after" in led_to_it[-1]
    assert found.before[-1].sequence == found.difference.sequence
    assert {entry.message for entry in found.story} >= {"RunPass", "ExecutorResult"}


def as_older_format(log):
    """Rewrite the trace as format 2, with checksums of the state that no replay would compute."""
    header, *lines = map(msgspec.json.decode, lines_of(log))
    for line in lines:
        line["digest"] = "00000000"
        for node in filter(None, line.get("nodes", {}).values()):
            node[-1] += 1
        for answer in line.get("answers", ()):
            answer["effect"] = 1
        if "plan" in line:
            line["plan"]["actions_sum"] += 1
    log.write_bytes(sealed(map(msgspec.json.encode, [header | {"version": 2}, *lines])))


def test_a_trace_of_an_older_format_replays_without_its_checksums_and_says_so(log):
    as_older_format(log)

    said = replay(log)

    assert (said.code, said.err) == (0, "")
    assert f"{len(lines_of(log)) - 1} messages; the trace has an older format" in said.out


def test_a_trace_of_an_older_format_is_still_compared_by_the_main_fields_of_its_nodes(log):
    as_older_format(log)

    number, found = changed(log, "change", "nodes.g-0.0", 7)

    assert (found.difference.line, found.difference.field) == (number, "attempt")
