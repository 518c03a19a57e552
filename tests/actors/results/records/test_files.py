"""Files of records: what is written is read back, and damage costs only the damaged lines."""

import errno
import json
import os
import random
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path
from zlib import crc32

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.results.records import contents
from cluster_reconciler.actors.results.records.format import GroupRecord, StartRecord, encode_record
from cluster_reconciler.actors.results.records.reader import read_records
from cluster_reconciler.actors.results.records.start_files import RunRecordWriter
from cluster_reconciler.actors.results.records.writer import RecordFile
from cluster_reconciler.messages.records import JobRecord
from cluster_reconciler.messages.row_files import RowFiles
from tests.kits.file_trees import write
from tests.kits.seeds import SEED

NOW = datetime(2026, 3, 2, tzinfo=UTC)
START = StartRecord(id="s", run="r", project="..", began_at=NOW, groups=(GroupRecord(name="t"),))


def job(number, **more):
    node = f"t-{number}"
    record = JobRecord(id=node, run="r", start="s", group="t", node=node, outcome="succeeded")
    return replace(record, **{"outputs": node, "began_at": NOW, "fetched_at": NOW} | more)


@pytest.fixture
def home(tmp_path):
    (tmp_path / "outputs/.results").mkdir(parents=True)
    return tmp_path / "outputs"


def stored(home, *lines):
    content = b"".join(line if isinstance(line, bytes) else encode_record(line) for line in lines)
    (home / ".results/s.jsonl").write_bytes(content)
    return read_records([str(home)])


def jobs_in(records):
    return [record for start in records.starts for record in start.jobs.values()]


def append(file, *records):
    for record in records:
        file.add(record)
    file.sync()


def test_the_last_version_of_a_record_in_a_file_of_result_records_wins(home):
    ended = replace(START, ended_at=NOW)

    records = stored(home, START, job(0, outcome="started"), job(1), job(0), ended)

    assert (jobs_in(records), records.faults) == ([job(1), job(0)], [])
    assert (records.starts[0].record, records.starts[0].project) == (ended, str(home.parent))


def test_the_records_of_a_sheet_share_equal_parts_and_keep_their_differences(home):
    # given tasks that differ in little, one of them with its values in another order
    rows = [{"x": str(number), "y": "1"} for number in range(4)]
    group = GroupRecord(name="t", rows=tuple(rows), row_files=RowFiles(("x",), "."))
    jobs = [
        job(0, values=rows[0], env={"A": "1"}),
        job(1, values=rows[1], env={"A": "1"}, numbers={"ok": 1}),
        job(2, values=rows[2], env={"A": "2"}, numbers={"ok": True}),
        job(3, values={"y": "1", "x": "3"}),
    ]

    # when they are read
    records = stored(home, replace(START, groups=(group,)), *jobs)

    # then each is as it was written, and equal parts exist once
    found = jobs_in(records)
    assert repr(found) == repr(jobs)
    assert found[0].env is found[1].env
    assert found[0].values is records.starts[0].record.groups[0].rows[0]


def test_a_job_record_can_be_saved_with_nan_infinity_and_non_utf8_paths(home):
    numbers = {"a": float("nan"), "b": float("-inf"), "c": None, "d": "nan", "e": 10**20 - 1}

    [found] = jobs_in(stored(home, job(0, numbers=numbers, source="\udcff")))

    assert repr(found.numbers) == repr(numbers)


SHORT = encode_record(START) + encode_record(job(0, outcome="failed"))
LONG = (
    SHORT
    + encode_record(job(0))
    + encode_record(job(1))
    + encode_record(replace(START, ended_at=NOW))
)
UNDONE = encode_record(job(1, outcome="stopped"))
CONFLICT = b"<<<<<<< HEAD\n%b=======\n%b>>>>>>> theirs\n"
SHARED = {
    "CRLF and BOM": {"s": b"\xef\xbb\xbf" + LONG.replace(b"\n", b"\r\n")},
    "conflict at the end": {"s": SHORT + CONFLICT % (LONG.removeprefix(SHORT), b"")},
    "theirs is older": {"s": CONFLICT % (LONG.replace(b"\n", b"\r\n"), SHORT)},
    "ours is older": {"s": CONFLICT % (SHORT, LONG)},
    "conflict with its base": {"s": CONFLICT % (LONG + b"||||||| base\n" + SHORT, SHORT)},
    "theirs repeats a line": {
        "s": CONFLICT % (LONG + UNDONE, LONG + UNDONE + encode_record(job(1)))
    },
    "older copy": {"s": LONG, "s.sync-conflict-20260302-101010-ABCDEFG": SHORT},
    "newer copy": {"s": SHORT, "s (conflicted copy 2026-03-02)": LONG},
}


@pytest.mark.parametrize("files", SHARED.values(), ids=SHARED)
def test_records_that_went_through_git_or_a_sync_tool_give_the_latest_results(home, files):
    for name, content in files.items():
        (home / f".results/{name}.jsonl").write_bytes(content)

    for records in read_records([str(home)]), read_records([str(home)], only="s"):
        assert (jobs_in(records), records.faults) == ([job(0), job(1)], [])
        assert records.starts[0].record.ended_at == NOW


BAD_LINES = {
    "torn": (encode_record(job(9))[:70], "truncated or edited"),
    "edited": (encode_record(job(9)).replace(b"succeeded", b"failed"), "truncated or edited"),
    "newer": (b'{"version":5,"checksum":"other"}\n', "newer release"),
    "nested": (b'{"job":' + b"[" * 100_000 + b"\n", "truncated or edited"),
    "outputs above": (job(9, outputs="../x"), "truncated or edited"),
    "absolute checkpoint": (job(9, checkpoint="/x"), "truncated or edited"),
    "logs above": (job(9, start="../x"), "truncated or edited"),
}


@pytest.mark.parametrize(("line", "cause"), BAD_LINES.values(), ids=BAD_LINES)
def test_a_bad_line_in_a_file_of_result_records_are_reported_and_skipped(home, line, cause):
    records = stored(home, START, job(0), line, job(1))

    [fault] = records.faults
    assert f"{home}/.results/s.jsonl" in fault and f"{cause} at line 3" in fault
    assert jobs_in(records) == [job(0), job(1)]


@pytest.mark.parametrize("make", [os.mkfifo, os.mkdir])
def test_a_pipe_or_folder_among_the_record_files_is_reported_and_skipped(home, make):
    make(home / ".results/a.jsonl")

    records = stored(home, START, job(0))

    assert "a.jsonl cannot be read" in records.faults[0] and jobs_in(records) == [job(0)]


def test_an_emptied_file_of_records_is_named(home):
    [fault] = stored(home).faults

    assert "s.jsonl is empty" in fault


@pytest.mark.slow
def test_corruption_in_a_file_of_result_records_loses_only_the_damaged_lines(home):
    chance, jobs = random.Random(SEED), [job(n, numbers={"loss": n / 7}) for n in range(6)]
    for _ in range(500):
        lines = [*map(encode_record, (START, *jobs))]
        hit = chance.sample(range(len(lines)), chance.randint(1, 3))
        for index in hit:
            line, at = lines[index], chance.randrange(1, len(lines[index]))
            noise = chance.choice([b"", b"\n", b"7", bytes(40), chance.randbytes(3)])
            lines[index] = line[:at] + noise + line[at + chance.choice([0, 1, 30, 9999]) :]

        records = stored(home, *lines)

        found = jobs_in(records)
        assert all(record in jobs for record in found), lines
        assert all(record in found for n, record in enumerate(jobs, 1) if n not in hit), lines
        assert found == jobs or records.faults, lines


@pytest.mark.slow
def test_fuzzed_job_records_never_crash_the_reader_or_escape_the_outputs_folder(home):
    chance = random.Random(SEED)
    (home / "t-0").mkdir()
    (home / "link").symlink_to(home.parent)
    texts = "", ".", "..", "/", "link", "link/outputs/..", "a\0", "\ud800", "x" * 5000, "t-0"
    times = "0001-01-01T00:00:00+23:00", "2026-01-01T00:00:00"
    values = *texts, *times, None, True, -1, 10**30, 1e308, [], [[]], {}, {"a": "b"}
    for _ in range(1000):
        kind, record = chance.choice([("start", START), ("job", job(0)), ("job", job(0))])
        fields = json.loads(encode_record(record))[kind]
        fields[chance.choice(record.__struct_fields__)] = chance.choice(values)
        body = json.dumps(fields)
        line = f'{{"version":1,"checksum":{crc32(body.encode())},"{kind}":{body}}}\n'

        records = stored(home, line.encode(), job(1))

        assert job(1) in records.starts[0].latest_job_records().values(), line
        records.find_job_of_folder(str(home / "t-0"))
        for found in jobs_in(records):
            paths = (
                records.outputs_folder_of(found),
                records.checkpoint_folder_of(found),
                *records.logs_of(found),
            )
            assert all(home in Path(path).resolve().parents for path in paths if path), line


def fetched(home, folder, text, day):
    (home / folder).mkdir(parents=True)
    (home / folder / "model").write_text(text)
    record = job(0, id=text, fetch=text, fetched_at=NOW + timedelta(day))
    return contents.with_file_listing(record, str(home / folder))


@pytest.mark.parametrize("bytes_max", [0, contents.BYTES_MAX])
def test_copied_output_folders_are_told_apart_by_their_content(home, monkeypatch, bytes_max):
    monkeypatch.setattr(contents, "BYTES_MAX", bytes_max)
    folders = "earlier/t-0-1", "earlier/t-0-2", "earlier/t-0-3", "t-0"
    jobs = [fetched(home, folder, str(day), day) for day, folder in enumerate(folders)]
    shutil.rmtree(home / folders[0])
    (home / "t-0/plot.png").touch()

    records = stored(home, START, *jobs)

    assert [*map(records.outputs_folder_of, jobs)] == [
        None,
        *(f"{home}/{name}" for name in folders[1:]),
    ]
    assert [records.find_job_of_folder(f"{home}/{name}").job for name in folders[1:]] == jobs[1:]


def test_old_outputs_moved_into_a_newer_jobs_folder_still_belong_to_the_old_job(home):
    old, new = fetched(home, "t-0", "old", 0), fetched(home, "gone", "new", 1)

    records = stored(home, START, old, new)

    assert [records.outputs_folder_of(old), records.outputs_folder_of(new)] == [f"{home}/t-0", None]


@pytest.mark.parametrize(
    ("left", "conditions"),
    [
        ({"model": "old"}, ["partial", "gone"]),
        ({"model": "odd"}, ["gone", "edited"]),
        ({"model": "old", "plot": "new"}, ["gone", "edited"]),
    ],
)
def test_a_tidied_folder_belongs_to_an_old_job_only_if_all_that_is_left_is_from_that_job(
    home, left, conditions
):
    jobs = []
    for day, (text, other) in enumerate([("old", "log"), ("new", "plot")]):
        record = fetched(home, text, text, day)
        (home / text / other).write_text(text)
        jobs.append(contents.with_file_listing(record, str(home / text)))
    (home / "t-0").mkdir()
    for name, text in left.items():
        (home / "t-0" / name).write_text(text)

    records = stored(home, START, *jobs)

    assert [*map(records.outputs_condition_of, jobs)] == conditions


def test_a_symlink_leaving_the_outputs_folder_is_trusted_only_if_the_contents_match(home):
    moved = fetched(home.parent, "scratch", "model", 0)
    (home / "t-0").symlink_to("../scratch")
    other = fetched(home.parent, "elsewhere", "other", 0)

    assert stored(home, moved).outputs_folder_of(moved) == f"{home}/t-0"
    assert stored(home, other).outputs_folder_of(other) is None


def test_a_file_of_result_records_deleted_during_the_run_is_rewritten_in_full(home):
    file = RecordFile(str(home), "s")
    append(file, job(0))
    shutil.rmtree(home)

    append(file, job(1))

    assert jobs_in(read_records([str(home)])) == [job(0), job(1)]


def test_a_job_record_is_saved_intact_once_a_full_disk_has_space_again(home, monkeypatch):
    file, write = RecordFile(str(home), "s"), os.write
    append(file, job(0))

    def write_a_part(descriptor, data):
        write(descriptor, data[:10])
        raise OSError(errno.ENOSPC, "full")

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", write_a_part)
        with pytest.raises(OSError):
            append(file, job(1))
    file.sync()

    records = read_records([str(home)])
    assert (jobs_in(records), records.faults) == ([job(0), job(1)], [])


def test_large_outputs_are_not_mixed_up_when_their_partial_hashes_collide(home, monkeypatch):
    monkeypatch.setattr(contents, "BYTES_MAX", 0)
    monkeypatch.setattr(contents, "SAMPLE_BYTES", 1)
    monkeypatch.setattr(contents, "SAMPLES", 2)
    old = replace(fetched(home, "earlier/t-0-1", "a1bcd", 0), result_id="old")
    new = replace(fetched(home, "t-0", "a2bcd", 1), result_id="new")
    assert old.files == new.files

    records = stored(home, START, old, new)
    assert [records.outputs_folder_of(old), records.outputs_folder_of(new)] == [None, f"{home}/t-0"]

    shutil.rmtree(home / "t-0")
    assert stored(home, START, old, new).outputs_folder_of(new) is None


def test_an_updated_job_record_stays_in_place_after_the_outputs_folder_setting_changes(
    home, tmp_path
):
    def start(outputs_to):
        groups = (GroupRecord(name="t", outputs_to=outputs_to),)
        return replace(START, project=str(tmp_path), groups=groups)

    files = RunRecordWriter(tmp_path / "store.json", start("outputs"))
    files.add(job(0), str(home))
    files.update_start_record(start("other"))

    files.add(job(0, cost=1.0))
    files.write(syncs=True)

    assert jobs_in(read_records([str(home)])) == [job(0, cost=1.0)]


def test_a_patch_reaches_the_outputs_folder_even_if_the_first_copy_fails(tmp_path):
    groups, home = (GroupRecord(name="t", outputs_to="new", workdir="."),), tmp_path / "new"
    files = RunRecordWriter(
        tmp_path / "store", replace(START, project=str(tmp_path), groups=groups)
    )
    write(Path(files.results_folder(str(home))), {"patches/a.patch": "diff"})
    home.write_text("in the way")
    files.add(job(0), str(home))

    home.unlink()
    files.write(syncs=True)

    assert (home / ".results/patches/a.patch").read_text() == "diff"


def test_records_that_an_editor_saved_with_a_bom_and_crlf_are_intact(home):
    lines = (encode_record(record).replace(b"\n", b"\r\n") for record in (START, job(0)))

    records = stored(home, b"\xef\xbb\xbf", *lines)

    assert (records.starts[0].record, jobs_in(records), records.faults) == (START, [job(0)], [])


def test_a_copied_result_does_not_claim_the_outputs_of_a_start_whose_records_are_gone(home):
    own = home / "earlier/t-0-20260302-000000"
    for folder, text in ((own, "old"), (home / "t-0", "new")):
        folder.mkdir(parents=True)
        (folder / "model").write_text(text)
    old = contents.with_file_listing(job(0), str(own))

    records = stored(home, START, old)

    assert records.outputs_folder_of(old) == str(own)


def grid(*numbers, known):
    rows = tuple({"n": str(number)} for number in range(known))
    group = GroupRecord(name="t", rows=rows, tasks={f"t-{n}": rows[n] for n in numbers})
    return replace(START, groups=(group,))


def groups_in(home):
    return read_records([str(home)]).starts[0].record.groups


def test_the_file_of_a_growing_grid_grows_only_by_the_new_tasks(home):
    file = RecordFile(str(home), "s")

    for size in range(1, 201):
        file.add(start := grid(*range(size), known=size))
        file.write()

    assert groups_in(home) == start.groups
    assert os.path.getsize(file.path) < 200 * 400


def test_the_tasks_of_a_start_are_read_back_after_any_edit_or_removal_of_the_file(home):
    chance, file = random.Random(SEED), RecordFile(str(home), "s")
    for known in range(3, 60):
        if chance.random() < 0.1:
            shutil.rmtree(home)
        file.add(start := grid(*(n for n in range(known) if chance.random() < 0.9), known=known))

        file.write()

        assert groups_in(home) == start.groups


def test_a_damaged_task_list_renumbers_no_row_and_is_written_whole_when_the_run_ends(home):
    file = RecordFile(str(home), "s")
    for size in (1, 2, 3):
        append(file, start := grid(*range(size), known=size))
    Path(file.path).write_bytes(Path(file.path).read_bytes().replace(b"t-1", b"t-x"))

    [group] = groups_in(home)
    append(file, replace(start, ended_at=NOW))

    assert ([*group.tasks], group.rows) == (["t-0", "t-2"], ({"n": "0"},))
    assert groups_in(home) == start.groups
