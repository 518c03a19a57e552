"""A burst of output is kept whole, and whatever is missing is counted."""

import json
import os
import re
import shutil
import signal
import tracemalloc
from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster_reconciler import ClusterEvent, EventKind, connect
from cluster_reconciler.actors.results.logs import journal
from cluster_reconciler.actors.results.logs.journal import EventReader, Journal, OutputReader
from cluster_reconciler.actors.runs.control.api.reports import RunEvent
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.runtime.subscriptions import Subscriptions
from cluster_reconciler.executors.node.keeper.recent_output import RENUMBERED, RecentOutput
from cluster_reconciler.executors.node.keeper.spool import FIRST_PARTS
from cluster_reconciler.messages import Step
from tests.kits.docker.engines import IMAGE, own_engine
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.waiting import until

NOW = datetime(2026, 1, 1, tzinfo=UTC)
DOCUMENTED = 256 * 1024


def seq(last, first=1):
    return [str(number) for number in range(first, last + 1)]


def accounted(texts):
    """Up to which number the lines of `seq` are either there or counted by a note."""
    number = 0
    for text in texts:
        note = re.fullmatch(r"\[lines that were not kept: (\d+)\]", text)
        number += int(note[1]) if note else 1
        assert note or text.strip() == str(number)
    return number


@pytest.fixture(scope="module", params=["local", "ssh", "docker"])
def place(request, tmp_path_factory):
    """The end of a shape file that puts its group on this kind of provider."""
    head = f'provider = "p"\n[providers.p]\nkind = "{request.param}"\n'
    if request.param == "ssh":
        with Lab(tmp_path_factory.mktemp("lab"), QUICK) as lab:
            yield f'{head}hosts = ["{lab.host().name}"]\nslots = 9\nssh_config = "{lab.config}"'
    elif request.param == "docker":
        with own_engine("dockerd") as engine:
            shared = tmp_path_factory.getbasetemp()
            head += f'mounts = ["{shared}:{shared}"]\n'
            yield f'{head}host = "{engine.host}"\nimage = "{IMAGE}"\nnetwork = "host"'
    else:
        yield ""


def up(user, place, command, count=1):
    (user.folder / "cluster.toml").write_text(
        f'name = "job"\nretry = {{ initial_delay = "50s" }}\n[groups.w]\ncount = {count}\n'
        f"command = {json.dumps(command)}\nready.command = 'true'\n{place}\n"
    )
    user("up -d")


def logs(last, node="w-0", streams=("stdout",)):
    """The lines of each stream, once this one has come on all."""
    run = find_run(None).path
    reader, seen = OutputReader(run), set()

    def has_come():
        seen.update(line.stream for line in reader.read(node) if line.text == last)
        return seen == {*streams}

    def describe():
        ends = {(line.attempt, line.stream): line.number for line in OutputReader(run).read(node)}
        events = [f"{e.at:%T} {e.node} {e.text:.80}" for e in EventReader(run).read()]
        return "\n".join([f"the log of {node} ends at the lines {ends}", *events])

    until(has_come, describe)
    lines = list(connect().logs(node))
    return [[line.text for line in lines if line.stream == stream] for stream in streams]


@pytest.mark.server
def test_output_bursts_on_stdout_and_stderr_are_kept_in_full_even_if_the_command_exits(user, place):
    # given two nodes, of which one exits right after its burst
    wait = f"until [ -e {user.folder}/go ]; do sleep 0.05; done"
    choose = f"mkdir {user.folder}/first 2>/dev/null && next='sleep 99'"
    up(user, place, f"{choose}; {wait}; seq 20000; seq 20000 >&2; $next", count=2)

    (user.folder / "go").touch()

    for node in ("w-0", "w-1"):
        assert logs("20000", node, ("stdout", "stderr")) == [seq(20000)] * 2
    user("down")


@pytest.mark.process
def test_a_service_log_is_complete_even_if_its_keeper_exits_before_the_reconciler_reads_it(user):
    # given a burst that is larger than a socket's buffer, and that no restart repeats
    wait = f"until [ -e {user.folder}/go ]; do sleep 0.05; done; rm {user.folder}/go"
    up(user, "", f"{wait}; seq -f %0999g 250; seq -f %0999g 250 >&2")
    reconciler = find_run(None).pid()

    # when the reconciler reads nothing until the keeper has stopped waiting for it
    os.kill(reconciler, signal.SIGSTOP)
    (user.folder / "go").touch()
    until(lambda: user.processes() <= {reconciler}, user.processes)
    os.kill(reconciler, signal.SIGCONT)

    # then
    lines = [line.zfill(999) for line in seq(250)]
    assert logs(lines[-1], "w-0", ("stdout", "stderr")) == [lines] * 2
    user("down")


@pytest.mark.server
@pytest.mark.parametrize("place", ["ssh"], indirect=True)
def test_a_remote_service_log_has_its_last_lines_if_its_keeper_exits_first(user, place):
    import psutil  # It does not load under the stand-in for macOS.

    # given output that is slow enough to be sent whole, but larger than all buffers on the way
    wait = f"until [ -e {user.folder}/go ]; do sleep 0.05; done; rm {user.folder}/go"
    part = "printf '%999s\\n' $(seq $i $((i + 99))); sleep 0.05"
    up(user, place, f"{wait}; for i in $(seq 1 100 4000); do {part}; done")
    reconciler = find_run(None).pid()
    shells = (one for one in psutil.process_iter(["cmdline"]) if wait in str(one.info["cmdline"]))
    keeper = min(shells, key=psutil.Process.create_time).parent()

    # when the reconciler reads nothing until the keeper has exited
    os.kill(reconciler, signal.SIGSTOP)
    (user.folder / "go").touch()
    until(lambda: not keeper.is_running(), keeper)
    os.kill(reconciler, signal.SIGCONT)

    # then
    (texts,) = logs("4000".rjust(999))
    kept = seq(4000, 4000 - DOCUMENTED // 1000 + 2)
    assert [text.strip() for text in texts[-len(kept) :]] == kept
    assert accounted(texts) == 4000
    user("down")


@pytest.mark.server
def test_a_node_log_over_the_size_limit_keeps_its_newest_lines_across_a_reconciler_restart(
    user, place
):
    # given more than is kept
    lines = "for i in $(seq 6000); do printf '%999s\\n' $i; done"
    up(user, place, f"{lines}; while sleep 0.1; do echo $((i += 1)); done")
    (before,) = logs("6001")
    assert accounted(before) > len(before)

    # when
    user.kill()
    user("up -d")

    # then
    (after,) = logs(str(accounted(before) + 20))
    kept = seq(accounted(after), 6000 - DOCUMENTED // 1000 + 2)
    assert [text.strip() for text in after[-len(kept) :]] == kept
    user("down")


BURST = "{ yes $(printf %099d 0) || true; } | head -n 20000"


def job(user, place, command):
    (user.folder / "cluster.toml").write_text(
        f'name = "job"\n[groups.w]\ncount = 1\nrestart = "never"\n'
        f"command = {json.dumps(command)}\n{place}\n"
    )


@pytest.mark.server
@pytest.mark.parametrize("place", ["ssh"], indirect=True)
def test_a_job_log_is_complete_after_the_run_ends(user, place):
    job(user, place, BURST)

    user("up")

    assert [line.text for line in connect("job").logs()] == ["0" * 99] * 20000


@pytest.mark.server
@pytest.mark.parametrize(
    ("place", "verb"), [("local", "down"), ("ssh", "up"), ("docker", "up")], indirect=["place"]
)
def test_a_job_log_includes_output_printed_while_no_reconciler_ran(user, place, verb):
    go, done = user.folder / "go", user.folder / "done"
    job(user, place, f"echo 1; until [ -e {go} ]; do sleep 0.05; done; {BURST}; echo 2; >{done}")
    user("up -d")
    logs("1")
    user.kill()
    go.touch()
    until(done.exists, lambda: "the job's end")

    user(verb)

    texts = [line.text for line in connect("job").logs() if line.stream == "stdout"]
    assert texts == ["1", *["0" * 99] * 20000, "2"]


@pytest.mark.process
def test_a_redrawn_progress_bar_is_stored_as_a_single_log_line(user):
    go = user.folder / "go"
    draw = "seq 30000 | tr '\\n' '\\r'"
    job(user, "", f"{draw}; until [ -e {go} ]; do sleep 0.05; done; echo ready; echo bye")
    user("up -d")
    assert logs("30000") == [["30000"]]

    run = connect()
    go.touch()
    user("wait")

    assert [line.text for line in run.logs("w-0")] == ["ready", "bye"]


def test_an_oversized_job_log_keeps_its_first_and_last_lines(tmp_path, monkeypatch):
    monkeypatch.setattr(journal, "PART_COST", 8500)  # 100 lines
    for first in range(1000, 3000, 50):  # Each time by a new reconciler.
        store(Journal(tmp_path, is_job=bool), seq(first + 49, first), first - 999)

    start, gap = seq(999 + FIRST_PARTS * 100, 1000), "[lines that were not kept: 1000]"
    assert texts(OutputReader(tmp_path)) == [*start, gap, *seq(2999, 2800)]


def test_the_logs_of_jobs_do_not_fill_the_disk_that_the_run_is_stored_on(tmp_path, monkeypatch):
    nearly_full = shutil.disk_usage(tmp_path)._replace(total=100 * 2**30, free=2**29)
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: nearly_full)
    monkeypatch.setattr(journal, "OUTPUT_PART", 500)  # 100 lines
    kept = Journal(tmp_path, is_job=bool)

    for first in range(1000, 3000, 50):
        store(kept, seq(first + 49, first), first - 999)

    gap = "[lines that were not kept: 1700]"
    assert texts(OutputReader(tmp_path)) == [*seq(1099, 1000), gap, *seq(2999, 2800)]


@pytest.mark.process
def test_following_logs_returns_the_final_lines_even_if_the_run_ends_before_they_are_read(user):
    up(user, "", "trap 'echo bye; exit' TERM; echo hello; sleep 99 & wait")
    lines = connect().logs(follow=True)
    assert next(lines).text == "hello"

    user("down")

    assert [line.text for line in lines] == ["bye"]


def event(number, line, stream="stdout"):
    fields = {"stream": stream, "line_number": number, "line": line}
    return ClusterEvent(NOW, EventKind.OUTPUT, "w-0", 1, "", **fields)


def store(kept, lines, first=1):
    for number, line in enumerate(lines, first):
        kept.add_output(event(number, line))
    kept.flush()


def texts(reader):
    return [line.text for line in reader.read("w-0")]


@pytest.mark.slow
@pytest.mark.parametrize("line", ["yes", "\x1b" * 99, "ü" * 50, "two\nlines"])
def test_the_stored_logs_size_limit_is_measured_in_the_bytes_that_the_node_printed(tmp_path, line):
    size = len(line.encode()) + 1
    store(Journal(tmp_path), [line] * (count := int(2.1 * DOCUMENTED / size)))

    note, *kept = texts(OutputReader(tmp_path))

    assert DOCUMENTED <= len(kept) * size <= 2 * DOCUMENTED and {*kept} == {line}
    assert note == f"[lines that were not kept: {count - len(kept)}]"


def test_a_reader_following_a_node_log_is_told_how_many_lines_it_missed_because_of_log_rotation(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(journal, "OUTPUT_PART", 5000)
    kept, reader = Journal(tmp_path), OutputReader(tmp_path)
    store(kept, seq(10))
    read = texts(reader)

    store(kept, seq(9000, 11), 11)

    read += texts(reader)
    assert len(read) < accounted(read) == 9000


@pytest.fixture
def stored(user):
    """A run without a reconciler, and a journal for the output of its two jobs."""
    up(user, "", "sleep 99", count=2)
    user.kill()
    return connect(), Journal(find_run(None).path, is_job=bool)


def print_in(kept, node, attempt, lines, seconds=0):
    for number, line in enumerate(lines, 1):
        at = NOW + timedelta(seconds=seconds + 2 * number)
        kept.add_output(replace(event(number, line), at=at, node=node, attempt=attempt))
    kept.flush()


@pytest.mark.process
def test_logs_command_streams_in_time_order_with_bounded_memory_even_while_the_run_ends(
    user, stored
):
    run, kept = stored
    for index in 0, 1:
        print_in(kept, f"w-{index}", 9, [f"{n:4000}" for n in range(index, 4000, 2)], index)

    tracemalloc.start()
    try:
        lines = run.logs()
        tracemalloc.reset_peak()  # What it holds from now on, without the reading of the status.
        numbers = [int(next(lines).text) for _ in range(3000)]
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    user("down")

    assert numbers + [int(line.text) for line in lines] == [*range(4000)]
    assert peak < 2_000_000  # Of 16 MB.


@pytest.mark.process
def test_logs_can_be_read_for_a_nodes_latest_start_its_previous_start_or_all_stored_starts(
    user, stored
):
    run, kept = stored
    for attempt in range(10, 35):
        print_in(kept, "w-0", attempt, [str(attempt)], attempt)

    def shown(**options):
        return [line.text for line in run.logs("w-0", **options)]

    assert (shown(), shown(previous=True), shown(all=True)) == (["34"], ["33"], seq(34, 15))
    assert shown(all=True, tail=2) == ["33", "34"]
    assert "not both" in user("logs --all --previous", code=2)
    user("down")


def test_a_slow_log_reader_counts_lines_lost_to_rotation_and_terminates(tmp_path, monkeypatch):
    monkeypatch.setattr(journal, "OUTPUT_PART", 5000)
    store(kept := Journal(tmp_path), seq(2000))
    read = [next(lines := OutputReader(tmp_path).stream("w-0"))]

    store(kept, seq(9000, 2001), 2001)

    read += lines
    assert 2000 < accounted(line.text for line in read) < 9000
    assert sum(line.missing or 1 for line in read) == int(read[-1].text)


def test_node_output_that_looks_like_the_notice_about_dropped_lines_is_kept_as_ordinary_output(
    tmp_path,
):
    kept, note = Journal(tmp_path), "[3 lines are not shown; see its log]"

    kept.add_output(replace(event(0, note), step=Step.GAP))
    store(kept, [f"{note} is what the node has printed"], 4)

    assert [(line.missing, line.text) for line in OutputReader(tmp_path).read("w-0")] == [
        (3, "[lines that were not kept: 3]"),
        (0, f"{note} is what the node has printed"),
    ]


def test_an_overlong_log_line_is_truncated_with_a_note(tmp_path):
    store(Journal(tmp_path), [(longest := "x" * 65536), longest + "abc"])

    cut = f"{longest} [characters that were not kept: 3]"
    assert texts(OutputReader(tmp_path)) == [longest, cut]


def test_node_logs_stored_by_an_earlier_release_can_be_read_and_appended_to(tmp_path):
    (folder := tmp_path / "output" / "w-0").mkdir(parents=True)
    old = {5: "5", 8: "[lines that were not kept: 3]", 9: "9"}
    rows = ([NOW.isoformat(), 1, False, [number, 0], text] for number, text in old.items())
    (folder / "1.4").write_text("".join(json.dumps(row) + "\n" for row in rows))

    store(Journal(tmp_path), seq(10))

    assert texts(OutputReader(tmp_path)) == ["[lines that were not kept: 4]", *old.values(), "10"]


def test_new_output_is_not_mistaken_for_a_duplicate_when_a_nodes_line_numbering_starts_over(
    tmp_path,
):
    store(Journal(tmp_path), seq(3))

    store(Journal(tmp_path), [RENUMBERED, "new"], 0)

    assert texts(OutputReader(tmp_path)) == [*seq(3), RENUMBERED, "new"]


@pytest.mark.parametrize("read_first", [0, 25])
def test_the_event_reader_estimates_how_many_events_were_lost_to_rotation(
    tmp_path, monkeypatch, read_first
):
    monkeypatch.setattr(journal, "EVENTS_PART", 10_000)
    kept, reader = Journal(tmp_path), EventReader(tmp_path)
    for number in range(500):
        if number == read_first:
            kept.flush()
            assert len(reader.read()) == number
        kept.add(RunEvent(NOW, "progress", None, None, f"{number:03}"))
    kept.flush()

    note, first, *rest = reader.read()

    told = int(re.search(r"about (\d+)", note.text)[1])
    assert told == pytest.approx(int(first.text) - read_first, rel=0.03)
    assert {one.kind for one in rest} == {"progress"}


def test_a_listener_for_node_output_also_receives_lines_published_before_it_was_attached():
    subscriptions, tapped = Subscriptions(2, 2), []
    events = [event(number, "") for number in range(10)]
    for one in events[:-1]:
        subscriptions.publish(one)

    subscriptions.add_output_listener(tapped.append)
    subscriptions.publish(events[-1])

    assert tapped == events


def test_a_stdout_flood_does_not_evict_stderr_from_a_nodes_recent_output_buffer():
    recent = RecentOutput()
    recent.add("stderr", "error")
    for _ in range(1000):
        recent.add("stdout", "y\n" * 4095 + "y")

    assert recent.next_chunk(0).text == "error"
    assert 2 * (1 + 1000 * 4096 - recent.next_chunk(1).begin) == DOCUMENTED


@given(st.lists(st.sampled_from(["stdout", "stderr"])), st.integers(0, 9))
def test_a_nodes_recent_output_buffer_can_be_read_from_any_position(streams, begin):
    recent, position, found = RecentOutput(), begin, []
    lines = [
        (stream, streams[: at + 1].count(stream), str(at)) for at, stream in enumerate(streams)
    ]
    for stream, _, text in lines:
        recent.add(stream, text)

    while piece := recent.next_chunk(position):
        found += [(piece.stream, *one) for one in enumerate(piece.text.split("\n"), piece.number)]
        position = piece.end

    assert found == lines[begin:]
