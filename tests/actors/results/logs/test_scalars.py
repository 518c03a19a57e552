"""The numbers in a job's log are exact, or a note says why they may not be."""

import errno
from collections import Counter
from datetime import UTC, datetime, timedelta
from math import inf, isnan

import pytest

from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.results.logs import journal
from cluster_reconciler.actors.results.logs.journal import UNREAD, Journal, node_log_folder
from cluster_reconciler.actors.results.logs.scalars import PrintedMetrics, read_printed_metrics
from cluster_reconciler.actors.results.records.format import decode_record, encode_record
from cluster_reconciler.actors.results.series.printed import RICH_NOTE, MetricScanner
from cluster_reconciler.actors.runs.control.api.reports import RunEvent
from cluster_reconciler.executors.node.keeper.recent_output import REDRAWN, RENUMBERED
from cluster_reconciler.executors.node.keeper.streams import LineSplitter, SecretMask
from cluster_reconciler.messages.records import JobRecord

PATTERNS = {"step": "step {}", "loss": "loss {}"}
BUFFER = "x" * 4096 + "\n"
GAP = "the log lacks lines, so min and max may be wrong"


class Log:
    """Passes a job's output through the keeper's line splitter into a journal."""

    def __init__(self, folder):
        self.journal = Journal(folder, is_job=lambda _: True)
        self.folder = node_log_folder(folder, "t-0")
        self.at, self.attempt, self.numbers = datetime(2026, 1, 1, tzinfo=UTC), 1, Counter()
        self.lines = LineSplitter(SecretMask([]))
        self.lines.whole.append(self._store)

    def _store(self, text):
        for line in (text + REDRAWN * self.lines.is_redrawn).split("\n"):
            self.numbers[self.attempt] += 1
            self.at += timedelta(seconds=1)
            about = {"stream": "stderr", "line_number": self.numbers[self.attempt], "line": line}
            event = ClusterEvent(self.at, EventKind.OUTPUT, "t-0", self.attempt, "", **about)
            self.journal.add_output(event)

    def prints(self, *pieces):
        """Print the pieces with a pause after each, in which the reconciler reads the log."""
        for piece in pieces:
            self.lines.feed(piece.encode())
            self.lines.tick(inf)
            self.read()

    def restarts(self, *, same_machine=True):
        self.attempt += not same_machine
        self.at += timedelta(seconds=1)
        event = RunEvent(self.at, "restarted", "t-0", self.attempt, "", same_machine=same_machine)
        self.journal.add(event)

    def read(self, patterns=PATTERNS):
        self.journal.flush()
        return read_printed_metrics(self.folder, patterns, self.attempt, is_over=True, saves=True)

    def last_min_and_notes(self):
        printed = self.read()
        return printed.series["loss"].last, printed.series["loss"].min, *printed.doubts


@pytest.fixture
def log(tmp_path):
    return Log(tmp_path)


@pytest.mark.parametrize(
    ("pattern", "line", "number"),
    [
        ("val loss {}", "step 5: train loss 4.2, val loss 4.3", 4.3),
        ("loss={}", "val_loss=1, loss=-2.5e-3]", -2.5e-3),
        ("loss={}", "val_loss=1", None),
        ("acc: {}", "top5acc: 0.99", None),
        ("acc: {}", "top5acc: 0.99 acc: 0.7", 0.7),
        ("1 acc {}", "top 11 acc 0.99", None),
        ("rate {}", "Fehlgrößenärate 1", None),
        ("loss: {}", "train/loss: 2", 2),
        ("损失: {}", "批次10损失: 0.5", 0.5),
        ("loss: {}", "\x1b[1mloss:\x1b[0m \x1b[32m.5\x1b[0m.", 0.5),
        ("| reward | {}", "|    reward     |    22.5 |", 22.5),
        ("step {}/", "step 12,000/50,000", 12000),
        ("step {}", "step 1.5k of 9k", 1500),
        ("mem {}G", "mem 4.5G", 4.5),
        ("time {}", "time 12ms", 12),
        ("loss {}", "loss 0.5,0.7", 0.5),
        ("loss {}", "loss 0,5", None),
        ("loss {}", "loss -0,523, val loss 2", None),
        ("loss={}", "loss=1,5e-3,acc=0,9", None),
        ("{}%", "acc 97,5%", None),
        ("loss={}", "loss=0,acc=1", 0),
        ("step {}", "step 3,loss", 3),
        ("row {}", "row 3,0.52", 3),
        ("row {}", "row 3,4,5", 3),
        ("row {},", "row 3,4", 3),
        ("{}%", "0.5,97%", 97),
        ("loss {}", "loss 1.5D-03", 1.5e-3),
        ("acc: tensor({})", "acc: tensor(1.)", 1),
        ("acc: tensor({}, device", "acc: tensor(-2., device='cuda:0')", -2),
        ("acc [{}]", "acc [1. ]", 1),
        ("acc is {}.", "acc is 1.", 1),
        ("eta {}", "eta 1d12h", 1),
        ("loss {}", "loss -Inf", -inf),
        ("loss {}", "loss info", None),
        ("loss {}", "loss2 7", None),
        ("torch {}", "torch 2.10.1", None),
        ("{}it/s", "[00:01, 112.5it/s]", 112.5),
        ("a.*(b) [{}]", "a.*(b) [1.e-05]", 1e-5),
        pytest.param("{} x", "1" * 65000, None, id="endless digits"),
        pytest.param("a b {}", "a" + " " * 65000, None, id="endless spaces"),
    ],
)
def test_a_pattern_finds_the_whole_number_or_none(pattern, line, number):
    scanner = MetricScanner({"x": pattern})

    scanner.scan_line(line)

    assert [series.last for series in scanner.series().values()] == [number] * (number is not None)


@pytest.mark.parametrize(
    ("pieces", "expected"),
    [
        (["loss 0.1\n", "loss 0.12\n"], (0.12, 0.1)),
        ([f"{BUFFER}loss 0.", "25\n"], (0.25, 0.25)),
        (["loss 0.", "25\n"], (0.25, 0.25)),
        (
            ["loss 2\n", f"{BUFFER}loss 0,", "25\n"],
            (2, 2, "values with a decimal comma are skipped: loss"),
        ),
        ([f"{BUFFER}loss 12,0", "00\n"], (12000, 12000)),
        (["loss 9.5e-".rjust(64 * 1024) + "05\n"], (9.5e-5, 9.5e-5)),
        ([f"{BUFFER}loss 1e", "3\n"], (1000, 1000)),
        (["\rloss 0.125", "\rloss 0.5"], (0.5, 0.125, "sampled from a progress bar: loss")),
        (["\r[loss 3]", "\r[loss 4]", "\r        \r"], (4, 3, "sampled from a progress bar: loss")),
        (["loss 3 ━━━━ 100% 0:00:00\n"], (3, 3, RICH_NOTE)),
        (["Epoch 1/1 ━━━━ 4/4 v_num: 0\n", f"{'':60}loss 3\n"], (3, 3, RICH_NOTE)),
        (["\x1b[2K━━━━ 4/4 loss 3\n"], (3, 3, "sampled from a progress bar: loss")),
        (["┃ Name ┃\n", "━━━━ 4/4 MB\n", "━━━━ loss 3 ━━━━\n"], (3, 3)),
        (["loss 1, loss 2\n"], (1, 1, "the first of several matches in a line is taken: loss")),
        (["loss 1\n", f"{RENUMBERED}\n", "step 2 loss 2\n"], (2, 1, GAP)),
        (["loss 1\n", f"{UNREAD}\n"], (1, 1, GAP.replace("min", "the last values, min"))),
    ],
)
def test_cut_redrawn_and_lost_lines_give_exact_numbers_or_a_note(log, pieces, expected):
    log.prints(*pieces)

    assert log.last_min_and_notes() == expected


@pytest.mark.parametrize(
    ("lines", "kinds"),
    [
        (["train/loss: 1", "val/loss: 2"], '"train/loss: {}" and "val/loss: {}"'),
        (["step 1 loss: 1", "step 1 val-loss: 2"], '"loss: {}" and "val-loss: {}"'),
        (["[train] loss: 1", "INFO val  loss: 2"], '"train loss: {}" and "val loss: {}"'),
        (["1 train/loss: 1", "2 train/loss: 2"], None),
        (["Mon warmup loss: 1", "Tue 0.5s - loss: 2", "done...loss: 3"], None),
    ],
)
def test_a_pattern_that_matches_numbers_of_several_kinds_names_the_mix(log, lines, kinds):
    log.prints(*(f"{line}\n" for line in lines))

    notes = log.read({"loss": "loss: {}"}).doubts

    assert notes == ((f"loss mixes {kinds}; make its pattern longer",) if kinds else ())


def test_a_job_that_uses_rich_is_told_why_it_has_no_numbers_yet():
    scanner = MetricScanner({"loss": "loss: {}"})

    scanner.scan_line("┃   ┃ Name ┃ Type   ┃ Params ┃")

    assert scanner.accuracy_notes() == [RICH_NOTE]


@pytest.mark.parametrize(
    ("size", "expected"),
    [(4096, (25, 25, "an unfinished number is left out: loss")), (4000, (2, 2))],
)
def test_a_last_number_without_a_newline_counts_unless_a_full_buffer_ends_there(
    log, size, expected
):
    log.prints("loss 25\nloss 2".rjust(size))

    log.lines.flush_last_line()

    assert log.last_min_and_notes() == expected


def test_half_a_step_erases_no_points(log):
    log.prints(f"{BUFFER}loss 3 step 100\nloss 2 step 2", "00\n")

    assert log.read().series["loss"].steps == (100, 200)
    assert log.read().series["loss"].values == (3, 2)


def test_a_number_that_is_printed_long_before_its_newline_is_passed_on_once(log):
    passed_on = []
    log.lines.whole.append(passed_on.append)

    log.prints("loss 42", "\n")

    assert (passed_on, log.last_min_and_notes()) == (["loss 42"], (42, 42))


@pytest.mark.parametrize("same_machine", [True, False])
@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("step 10 loss 5\n", (5, 5)),
        ("step 20 loss 5\n", (5, 5, "only the last try counts, from step 20")),
        ("step 80 loss 5\n", (5, 1, "continues an earlier try from step 80")),
        ("loss 5\n", (5, 5, "only the last try counts")),
    ],
)
def test_an_earlier_try_counts_only_if_the_steps_continue(log, same_machine, line, expected):
    log.prints("step 10 loss 1\nstep 90 loss 2\n")

    log.restarts(same_machine=same_machine)
    assert not log.read().series
    log.restarts(same_machine=same_machine)
    log.prints(line)

    assert log.last_min_and_notes() == expected


@pytest.mark.parametrize("line", ["loss 5\n", "step 80 loss 5\n"])
def test_a_rerun_after_a_success_inherits_no_number_and_gets_no_note(log, line):
    log.prints("step 10 loss 1\nstep 90 loss 2\n")
    read_printed_metrics(log.folder, PATTERNS, 1, is_over=True, saves=True, has_succeeded=True)

    log.restarts(same_machine=False)
    log.prints(line)

    assert log.last_min_and_notes() == (5, 5)


def test_printed_numbers_survive_log_rotation_and_a_damaged_cache_is_rebuilt_from_the_log(
    log, monkeypatch
):
    monkeypatch.setattr(journal, "PART_COST", 1)

    log.prints(*(f"step {n} loss {abs(n - 10)}\n" for n in range(20)))

    assert log.last_min_and_notes() == (9, 0)
    (log.folder / "scalars").write_bytes(b"")
    assert log.last_min_and_notes() == (9, 3, GAP)


def test_the_last_lines_arrive_once_a_full_disk_has_room_again(log, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "full")

    log.prints("step 1 loss 3\n")
    with monkeypatch.context() as patch:
        patch.setattr(journal, "append_to_rotated_log", refuse)
        log.prints("step 2 loss 1\n", "step 3 loss 2\n")

    assert log.last_min_and_notes() == (2, 2, GAP)


def test_a_loss_that_becomes_nan_stays_nan_in_the_record(log):
    log.prints("loss 2\nloss nan\n")

    job = JobRecord(
        id="1", group="t", node="t-0", outcome="failed", printed=log.read().for_record()
    )
    loss = PrintedMetrics.from_record(decode_record(encode_record(job))).series["loss"]

    assert isnan(loss.last)
    assert loss.min == 2


@pytest.mark.parametrize(("name", "pattern"), [("loss", "cost={}"), ("step", "iter {}")])
def test_an_edited_pattern_that_matches_nothing_falls_back_on_the_earlier_one(log, name, pattern):
    log.prints("step 10 loss 3\n")

    log.read(PATTERNS | {name: "typo {}"})
    printed = log.read(PATTERNS | {name: pattern})

    assert (printed.series["loss"].steps, printed.series["loss"].values) == ((10,), (3,))
    assert printed.doubts == (f'only the earlier pattern matches: {name} = "{name} {{}}"',)
