"""The trace file: the reader returns what was written, also when the end of the file is missing."""

import os
import stat
import threading
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.trace import writer
from cluster_reconciler.actors.trace.checksums import state_checksums
from cluster_reconciler.actors.trace.format import (
    TRACE_VERSION,
    IncompleteLastLine,
    OpaqueMessage,
    SubmitAnswer,
    TraceLine,
    TraceVersionError,
)
from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.actors.trace.recording import HandledMessage
from cluster_reconciler.actors.trace.writer import TraceWriter
from cluster_reconciler.decider import ClusterState, RetryPolicy
from cluster_reconciler.messages import (
    BootSpec,
    BootstrapObserved,
    BootstrapStage,
    ClusterShape,
    DeadlineDue,
    DestroyHandle,
    Disposition,
    EffectError,
    ExecutorResult,
    LeaseCreated,
    LeaseFacts,
    LocalEndpoint,
    NodeLost,
    NodeObserved,
    OperationFailed,
    OperationId,
    ProviderLimits,
    RunNodeGroupSpec,
    RunPass,
    SafetyTick,
    Trigger,
    UpdateDesired,
)
from tests.kits.log_kit import logged
from tests.kits.waiting import DEADLINE_S, until

NOW = datetime(2026, 1, 1, 12, 30, 1, 234_567, tzinfo=UTC)
NODE, KIND = "worker-0", "memory"
ATTEMPT = 2**64 - 1
OPERATION = OperationId(ATTEMPT, 2)
BOOT = BootSpec(env={"KEY": "env:KEY"})
GROUP = RunNodeGroupSpec(7, "worker", "w", 2, KIND, boot=BOOT)
SHAPE = ClusterShape(7, 3, (GROUP,), {KIND: ProviderLimits(3)})
POLICY = RetryPolicy(initial_delay=timedelta(milliseconds=5), seed=11)
ERROR = EffectError("no capacity", Disposition.AMBIGUOUS, timedelta(seconds=30))
LEASE = LeaseFacts(KIND, "lease-1", destroy_handle=DestroyHandle(KIND, "lease-1"))
LOST = NodeObserved(NODE, ATTEMPT, NodeLost("gone"))
MESSAGES = (
    UpdateDesired(SHAPE),
    LOST,
    NodeObserved(NODE, ATTEMPT, OperationFailed(OPERATION, ERROR)),
    NodeObserved(NODE, ATTEMPT, BootstrapObserved(5, BootstrapStage.BOOT_CHECKING, 1, 2, "marker")),
    ExecutorResult(NODE, OPERATION, LeaseCreated(LEASE, LocalEndpoint("/somewhere"))),
    ExecutorResult(NODE, OPERATION, None, ERROR),
    Trigger(),
    RunPass(),
    DeadlineDue(judged=True),
    SafetyTick(),
)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "trace.jsonl"


@pytest.fixture
def log():
    with logged("TRACE") as lines:
        yield lines


@pytest.fixture
def starved(monkeypatch):
    """The writer's thread gets no time to encode, until this is set."""
    free = threading.Event()
    monkeypatch.setattr(writer, "sleep", lambda _seconds: free.wait(DEADLINE_S))
    yield free
    free.set()


def handled(sequence, calls=()):
    return HandledMessage(sequence, NOW, "driver", calls, next_attempt=1, generation=0, changed={})


def begin(path, *messages, calls=(), **options):
    """A writer that has written these messages."""
    writer = TraceWriter(path, shape=SHAPE, policy=POLICY, started_at=NOW, **options)
    for sequence, message in enumerate(messages, 1):
        writer.add(message, handled(sequence, calls))
    return writer


def written(path, *messages, **options):
    """What the reader finds after these messages."""
    begin(path, *messages, **options).close()
    return list(read_trace(path))


def test_the_trace_reader_returns_the_header_and_messages_that_were_written(path):
    result = ExecutorResult(NODE, OPERATION, None, ERROR)
    answers = SubmitAnswer(OPERATION, result), SubmitAnswer(OPERATION, raised="it is closed")
    header, *lines = written(path, *MESSAGES, calls=answers)
    assert (header.shape, header.policy, header.seed, header.started_at, header.version) == (
        SHAPE, POLICY, 11, NOW, TRACE_VERSION,
    )  # fmt: skip
    assert [*header.versions] == ["cluster-reconciler", "msgspec", "platform", "pykka", "python"]
    assert lines == [
        TraceLine(sequence, NOW, "driver", message, answers, "18cd84cd")
        for sequence, message in enumerate(MESSAGES, 1)
    ]


def test_a_trace_line_is_read_back_with_every_field_unchanged(path):
    traced = begin(path, Trigger())
    traced.add(LOST, replace(handled(2), raised="odd"))
    traced.close()
    _, _, line = read_trace(path)
    assert line == TraceLine(2, NOW, "driver", LOST, (), "18cd84cd", raised="odd")


def test_the_trace_is_flushed_while_it_is_still_open(path):
    traced = begin(path, Trigger())
    # A killed process loses what is younger than this.
    until(lambda: path.read_bytes().count(b"\n") == 2, "both lines")
    traced.close()


def test_only_its_owner_can_read_the_trace(path):
    begin(path, Trigger()).close()

    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_a_closed_trace_ignores_writes_and_a_second_close(path):
    traced = begin(path, Trigger())
    traced.close()

    traced.close()
    traced.add(Trigger(), handled(2))

    assert len(list(read_trace(path))) == 2


def test_the_traces_of_earlier_runs_are_kept(path, log):
    place = path.with_name("on_another_disk.jsonl")
    place.touch()
    path.symlink_to(place)
    for _run in range(3):
        begin(path, Trigger()).close()
    assert sorted(file.name for file in path.parent.iterdir()) == [
        "on_another_disk.jsonl", "on_another_disk.jsonl.1", "on_another_disk.jsonl.2", path.name,
    ]  # fmt: skip
    assert "is kept as on_another_disk.jsonl.2" in log[-1]


def test_the_trace_writer_refuses_to_overwrite_a_file_that_is_not_a_trace(path):
    path.write_text("[groups.worker]\n")
    with pytest.raises(FileExistsError, match="is not a trace; choose another name"):
        begin(path, Trigger())
    assert [file.read_text() for file in path.parent.iterdir()] == ["[groups.worker]\n"]


def test_the_trace_file_stores_only_the_type_name_of_an_unknown_or_unencodable_message(path, log):
    foreign = NodeObserved(NODE, ATTEMPT, NodeLost(object()))
    _, query, observed, trigger = written(path, {"secret": "hunter2"}, foreign, Trigger())
    assert (query.message, observed.message, trigger.message) == (
        OpaqueMessage("dict"), OpaqueMessage("NodeObserved"), Trigger(),
    )  # fmt: skip
    assert b"hunter2" not in path.read_bytes()
    assert "a message cannot be encoded" in "".join(log)


def test_the_trace_writer_redacts_the_cluster_definition_and_messages_before_writing(
    path,
):
    bare = msgspec.structs.replace(SHAPE, groups=())

    def redact(value):
        return {ClusterShape: bare, UpdateDesired: UpdateDesired(bare)}[type(value)]

    header, update, trigger = written(path, UpdateDesired(SHAPE), Trigger(), redact=redact)
    assert (header.shape, update.message) == (bare, UpdateDesired(bare))
    assert trigger.message == OpaqueMessage("Trigger")  # The hook has raised.
    with pytest.raises(TypeError, match="redact function must return a ClusterShape"):
        begin(path, redact=lambda _: None)


def test_mutating_a_message_after_handling_does_not_change_its_trace_line(path, starved):
    lease = LeaseFacts(KIND, "lease-1", provider_metadata={"zone": "a"})
    traced = begin(path, ExecutorResult(NODE, OPERATION, LeaseCreated(lease)))
    lease.provider_metadata["zone"] = "b"
    starved.set()
    traced.close(DEADLINE_S)
    _, line = read_trace(path)
    assert line.message.outcome.lease.provider_metadata == {"zone": "a"}


def test_the_trace_queue_stays_bounded_and_loses_no_line_when_its_thread_lags(
    path, starved, monkeypatch
):
    monkeypatch.setattr(writer, "WAITING_MAX", 50_000)
    traced = begin(path, *[LOST] * 2_000)
    assert len(traced._waiting) <= 50
    starved.set()
    traced.close(DEADLINE_S)
    _, *lines = read_trace(path)
    assert [line.sequence for line in lines] == [*range(1, 2_001)]


def test_a_message_is_still_traced_when_its_results_cannot_be_serialized(path, log):
    _, line = written(path, RunPass(), calls=[SubmitAnswer(OPERATION, object())])
    assert (line.message, line.answers) == (RunPass(), ())
    assert "a line cannot be encoded" in "".join(log)


def test_tracing_stops_and_records_why_instead_of_blocking_when_the_disk_hangs(
    path, log, monkeypatch
):
    # given a pipe that nobody reads, in place of a disk that hangs
    monkeypatch.setattr(writer, "BYTES_MAX", 50_000)
    monkeypatch.setattr(writer, "WAITING_MAX", 50_000)
    pipe = path.with_name("pipe")
    os.mkfifo(pipe)
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)

    # when more is traced than there is room for
    traced = begin(pipe, *[LOST] * 2_000)
    assert (
        sum(
            "ends here: recording stopped because the disk is too slow or hangs" in line
            for line in log
        )
        == 1
    )

    # then, once the disk goes on, the trace has every line up to there, and says why it ends
    os.set_blocking(reader, True)
    with open(reader, "rb") as disk:
        path.write_bytes(disk.read())
    traced.close()
    _, *lines, torn = read_trace(path)
    assert 0 < len(lines) < 2_000
    assert [line.sequence for line in lines] == [*range(1, len(lines) + 1)]
    assert torn.reason.endswith(f"line {len(lines) + 2}: the disk was too slow, or hung")


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no device here that is always full")
def test_the_trace_writer_logs_once_and_stops_without_raising_when_the_disk_is_full(log):
    begin(Path("/dev/full"), Trigger()).close()
    assert sum("ends here, because the file cannot be written" in line for line in log) == 1


def test_a_truncated_trace_is_readable_up_to_the_cut(path):
    complete = written(path, Trigger(), LOST)
    whole = path.read_bytes()
    ends = [place for place, byte in enumerate(whole) if byte == ord("\n")]
    near_ends = (end + beside for end in ends for beside in (-1, 0, 1, 2))
    for length in sorted({*range(1, len(whole), 17), *near_ends}):
        path.write_bytes(whole[:length])
        *read, last = read_trace(path)
        if isinstance(last, IncompleteLastLine):
            assert (read, last.line) == (complete[: len(read)], len(read) + 1)
            assert "breaks off in" in last.reason
        else:  # Only a newline is missing, or nothing.
            assert [*read, last] == complete[: len(read) + 1]


def test_an_unsupported_trace_format_is_refused_with_both_version_numbers(path):
    path.write_bytes(b'{"type":"header","version":99,"something":"new"}\n')
    with pytest.raises(
        TraceVersionError, match="format 99, this program reads formats 2 to 3"
    ) as raised:
        list(read_trace(path))
    assert (raised.value.found, raised.value.expected) == (99, TRACE_VERSION)


def test_state_digests_are_stable_and_differ_between_states():
    states = ((0, 1, ()), (1, 1, ()), (0, 2, ()), (0, 1, (NODE,)))
    found = [state_checksums(ClusterState(*counters), names)[0] for *counters, names in states]
    assert found[0] == "18cd84cd"
    assert len(set(found)) == 4
