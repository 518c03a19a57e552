"""What a trace holds for questions, unknown messages and values without a checksum."""

from concurrent.futures import Future

import pytest

from cluster_reconciler.actors.driver.interfaces import Asked, StatusQuery, UpdateRetry
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.actors.trace.format import (
    BadLineChecksum,
    ChecksumChain,
    IncompleteLastLine,
    OpaqueMessage,
)
from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.messages import Drain, RunPass, Trigger, UpdateDesired, kind_of
from tests.kits.log_kit import logged
from tests.kits.trace.replay_kit import closed, lines_of, proved, replayed, report
from tests.kits.trace.trace_kit import Recording
from tests.kits.waiting import until


@pytest.fixture
def run(tmp_path):
    return Recording(tmp_path / "run.jsonl", shape())


def test_requests_that_expect_a_reply_are_written_to_the_trace_as_plain_messages(run):
    replies = {}

    def ask(name, message, *, cancelled=False):
        replies[name] = reply = Future()
        if cancelled:
            reply.cancel()
        run.tell(Asked(message, reply))

    run.begin()
    ask("accepted", UpdateDesired(shape(group(count=2), generation=2)))
    ask("refused", UpdateDesired(shape(group(count=3), generation=1)))
    ask("cancelled", UpdateDesired(shape(group(count=9), generation=9)), cancelled=True)
    ask("policy", UpdateRetry(RetryPolicy(seed=5)))
    ask("status", StatusQuery())  # It is not recorded.
    ask("no question", RunPass())
    ask("drain", Drain())
    path = run.close()

    assert isinstance(replies["no question"].exception(), TypeError)
    told = [line.message for line in lines_of(path) if not isinstance(line.message, RunPass)]
    assert [type(message).__name__ for message in told] == [
        "SafetyTick", "UpdateDesired", "UpdateDesired", "OpaqueMessage", "UpdateRetry",
        "OpaqueMessage", "Drain",
    ]  # fmt: skip
    assert told[3] == told[5] == OpaqueMessage("NoneType")
    assert proved(path).status.generation == 3


def test_replaying_a_trace_reconstructs_the_runs_provider_calls_and_events(run):
    [create] = run.begin()
    run.answer(create)
    _, told = replayed(run.close())
    effects = [(str(e.operation), kind_of(e.command).value) for one in told for e in one.effects]
    assert effects == [("op(1,1)", "create_lease"), ("op(1,2)", "start_bootstrap")]
    events = [event.text for one in told for event in one.events]
    assert events == ["starting", "its machine is requested", "its machine can be reached"]


@pytest.mark.parametrize(
    ("name", "text", "missing"),
    [
        (
            "effect_checksum",
            "trace: cannot compute the checksum of operation op(1,1): TypeError('strange')",
            (0, 0, 1),
        ),
        (
            "change_checksums",
            "checksum of the state after message 2: TypeError('strange')",
            (3, 2, 0),
        ),
        ("plan_checksum", "checksum of the state after message 2: TypeError('strange')", (0, 2, 0)),
    ],
)
def test_a_trace_still_replays_when_computing_a_checksum_raised_an_exception_during_the_run(
    run, monkeypatch, name, text, missing
):
    def fails(*_):
        raise TypeError("strange")

    monkeypatch.setattr(f"cluster_reconciler.actors.trace.recording.{name}", fails)
    with logged("ERROR") as errors:
        [create] = run.begin()
        until(lambda: run.path.read_bytes().count(b"\n") == 4, "the first lines")
        monkeypatch.undo()
        run.settle([create])
        assert any(text in error for error in errors)

    assert all(node.record.ready for node in run.driver.state.nodes.values())
    found = report(run.close())
    assert found.equal
    assert (
        found.messages - found.compared,
        found.passes - found.plans_compared,
        found.effects - found.effects_compared,
    ) == missing


def test_a_trace_records_only_the_class_name_for_an_unknown_subclass_of_a_message_type(run):
    class Trigger2(Trigger, frozen=True, tag=True):
        pass

    run.begin()
    run.tell(Trigger2())
    messages = [line.message for line in lines_of(run.close())]
    assert [m for m in messages if isinstance(m, OpaqueMessage)] == [OpaqueMessage("Trigger2")]


# -- the running checksum -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("order", "fit"),
    [
        ((0, 1, 2), (True, True, True)),
        ((0, 2), (True, False)),
        ((0, 0, 1), (True, False, True)),
        ((1, 0, 2), (False, False, False)),
    ],
)
def test_trace_lines_pass_checksum_verification_only_in_their_original_order(order, fit):
    chain = ChecksumChain()
    lines = [closed(chain, b'{"n":%d}' % number) for number in range(3)]
    reader, bare = ChecksumChain(), ChecksumChain()
    assert tuple(reader.verify_line(lines[number]) for number in order) == fit
    assert tuple(bare.verify_line(lines[number].rstrip()) for number in order) == fit


@pytest.mark.parametrize("raw", [b"", b"\n", b"{}\n", b'{"n":1,"chain":"zzzzzzzz"}\n'])
def test_a_trace_line_without_a_valid_checksum_fails_verification(raw):
    assert not ChecksumChain().verify_line(raw)


def test_reading_a_trace_reports_an_edited_line_as_altered_but_not_the_lines_after_it(run):
    run.begin()
    path = run.close()
    lines = path.read_bytes().splitlines(keepends=True)
    lines[2] = lines[2].replace(b'"actor":"driver"', b'"actor":"drover"')
    path.write_bytes(b"".join(lines) + b"{")
    items = list(read_trace(path))
    assert items[3] == BadLineChecksum(3)
    assert [type(item) for item in items[4:]].count(BadLineChecksum) == 0
    assert isinstance(items[-1], IncompleteLastLine)
