"""Summary files as training programs write them: formats, growth, several files and limits."""

import os
import sys
from datetime import UTC, datetime
from importlib.util import find_spec
from math import inf
from pathlib import Path

import pytest

from cluster_reconciler.actors.results.records import summary as summary_file
from cluster_reconciler.actors.results.records.summary import SummaryReader, read_summary
from cluster_reconciler.actors.results.series.rows import FileMetrics
from cluster_reconciler.messages.lifecycle import summary_path_with_row_values
from tests.kits.ssh.hosts import lacks

LIGHTNING = "epoch,step,train,val\r\n0,1,0.5,\r\n0,3,0.25,\r\n0,3,,0.75\r\n1,5,0.375,\r\n"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, text, mode="w"):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    with open(name, mode, encoding="utf-8") as file:
        file.write(text)


def points(summary, name="loss"):
    return dict(zip(summary.series[name].steps, summary.series[name].values, strict=True))


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("m.csv", "step,loss\n0,0.5\n1,0.25"),
        ("m.csv", "loss\n0.5\n0.25\n"),
        ("m.csv", '\ufeff"Step", "loss"\r\n\r\n0, "0.5"\r\n1, 2.5e-1\r\n'),
        ("m.csv", "A title\nstep;loss\n0;0,5\n1;0,25\n"),
        ("m.csv", '#{"t_start": 1}\n,loss\n7,none\n8,0.5\n9,0.25\n'),
        ("m.csv", "step,loss\n0,0.5\n1,9\n2,9\nacc,loss,step\n1,0.25,1\n"),
        ("m.csv", "epoch,step,loss,test\n0,0,0.5,\n1,1,0.25,\n1,2,,7\n,,,\n"),
        ("m.csv", 'step,text,loss\n0,"a\r\n\n#""b""\n7,x,9\n",0.5\n1,5" disk,0.25\n'),
        ("progress.txt", "Epoch\tloss\n0\t0.5\n1\t0.25\n"),
        ("m.jsonl", '{"lr": 1}\n{"iter": 0, "loss": 0.5}\n{"iter": 1, "loss": "0.25"}'),
        ("log.txt", '{"loss": 0.5}\n{"loss": 0.25}\n{"loss": null, "test": 7}\n'),
        ("m.json", '[\n{"loss": 0.5},\n{"loss": 0.25}\n]'),
    ],
)
def test_each_format_gives_the_same_series(name, text):
    write(name, text)

    summary = read_summary(".", name)

    assert (points(summary), summary.numbers["loss"], summary.fault) == (
        {0: 0.5, 1: 0.25},
        0.25,
        "",
    )


@pytest.mark.parametrize("word", ["NA", "N/A", "#N/A", "None", "null"])
def test_a_word_for_a_missing_number_is_skipped_but_stays_in_a_column_of_texts(word):
    write("m.csv", "epoch,val,decay\n0,?,?\n1,0.5,?\n2,?,?\n".replace("?", word))

    summary = read_summary(".", "m.csv")

    assert (summary.numbers, summary.fault) == ({"epoch": 2, "val": 0.5, "decay": word}, "")


@pytest.mark.parametrize(
    ("name", "text", "has_note"),
    [
        ("m.csv", "epoch,loss\n0,0.5\n1,0.25\n2,\n3,\n", True),
        ("m.csv", "epoch,loss\n0,0.25\n1,NA\n", True),
        ("m.csv", ",loss,lr\n0,0.25,1\n1,,1\n", True),
        ("m.csv", 'loss\n0.25\n""\n', True),
        ("m.jsonl", '{"lr": 1}\n{"step": 0, "loss": 0.25}\n{"step": 1, "loss": null}\n', True),
        ("m.json", '[{"loss": 0.25}, {"loss": null}]', True),
        ("m.csv", "epoch,loss\n0,0.5\n1,\n2,0.25\n3,\n", False),
        ("m.csv", "epoch,loss\n0,0.25\n,\n", False),
        ("m.csv", "step,loss,test\n0,0.25,\n1,,7\n2,,8\n", False),
    ],
)
def test_a_column_that_was_filled_in_every_row_until_it_stopped_gets_a_note(name, text, has_note):
    write(name, text)

    summary = read_summary(".", name)

    note = f"{name} ends without loss, which may mean NaN; the last number is shown"
    assert (summary.numbers["loss"], summary.fault) == (0.25, note if has_note else "")


def test_lists_in_a_json_object_are_series():
    write("m.csv", '{"loss": [2, 1], "log": [{"step": 5, "acc": 0.5}], "tags": ["a"]}')

    summary = read_summary(".", "m.csv")

    assert summary.numbers == {
        "loss": "[list of 2]", "log": "[list of 1]", "tags": "[list of 1]",
        "loss.last": 1, "log.acc.last": 0.5,
    }  # fmt: skip
    assert (points(summary), points(summary, "log.acc")) == ({0: 2, 1: 1}, {5: 0.5})


@pytest.mark.parametrize("not_before", [None, datetime(2020, 1, 1, tzinfo=UTC)])
@pytest.mark.parametrize(
    "rows",
    [
        "0,0,1, 0,1,2, ,0,,5 ,3,,6 1,2,3, ,7,,7",
        "0,0,1, 0,1,2, ,0,,9 ,3,,9 1,2,3, ,0,,5 ,3,,6 ,7,,7",  # It validates again after training.
    ],
)
def test_lightnings_counter_of_validation_batches_does_not_disturb_training(rows, not_before):
    write("m.csv", "\n".join(["epoch,step,loss,val_step", *rows.split()]))

    summary = read_summary(".", "m.csv", not_before)

    assert (points(summary), summary.fault) == ({0: 1, 1: 2, 2: 3}, "")
    assert points(summary, "val_step") == {0: 5, 3: 6, 7: 7}


def test_steps_that_begin_anew_in_each_epoch_make_one_curve():
    write("m.csv", "epoch,step,loss\n0,0,4\n0,1,3\n1,0,2\n1,1,1\n")

    assert points(read_summary(".", "m.csv")) == {0: 4, 1: 3, 2: 2, 3: 1}


@pytest.mark.parametrize(
    ("name", "text", "loss", "fault"),
    [
        ("m.csv", "step,loss\n", None, "has no numbers"),
        ("m.csv", "1,0.5\n2,0.25\n", None, "has no header"),
        ("m.csv", "step,loss\n1,0.1,7\n2,3\n", 3, "has invalid lines, the first at byte 10"),
        ("m.csv", "l\0o\0s\0s\0\n", None, "is not UTF-8 text"),
        ("m.csv", 'text,loss\n"torn\nb,3\n', 3, "has invalid lines, the first at byte 10"),
        ("m.csv", "x" * 10**6, None, "a line in the summary file exceeds the limit of 1 MB"),
        ("m.jsonl", '{"loss": 3}\n{"loss": 0.', 3, "has invalid lines"),
        ("m.jsonl", 'starting\non a CPU\n{"loss": 3}\n', 3, "has invalid lines"),
    ],
    ids=lambda value: repr(value)[:20],
)
def test_a_damaged_summary_file_gets_a_note_and_its_valid_rows_still_count(name, text, loss, fault):
    write(name, text)

    summary = read_summary(".", "m.*")

    assert summary.numbers.get("loss") == loss and fault in summary.fault


def test_a_growing_file_has_each_row_parsed_once_and_never_shows_half_a_number(monkeypatch):
    reader, seen, rows, add = SummaryReader(), set(), [], FileMetrics.add_row
    monkeypatch.setattr(FileMetrics, "add_row", lambda *args: rows.append(args) or add(*args))

    for character in LIGHTNING:
        write("m.csv", character, "a")
        summary = reader.read(".", "m.csv", is_growing=True)
        seen.add((summary.numbers.get("val"), summary.fault))

    assert (seen, len(rows)) == ({(None, ""), (0.75, "")}, 4)
    assert summary.numbers == {"epoch": 1, "step": 5, "train": 0.375, "val": 0.75}
    assert summary == read_summary(".", "m.csv")


@pytest.mark.parametrize("before", ["epoch,step,train\r\n0,1,0.5\r\n", LIGHTNING + "1,7,0,0\r\n"])
def test_a_file_that_is_rewritten_in_place_is_read_anew(before):
    reader = SummaryReader()
    write("m.csv", before)
    reader.read(".", "m.csv", is_growing=True)

    write("m.csv", LIGHTNING)

    assert reader.read(".", "m.csv", is_growing=True) == read_summary(".", "m.csv")


@pytest.mark.parametrize(
    ("earlier", "later", "expected", "lowest", "fault"),
    [
        ("step,loss\n1,9\n2,1\n3,8\n", "step,loss\n2,7\n", {1: 9, 2: 7}, 1, ""),
        ("loss\n9\n1\n", "loss\n7\n", {0: 9, 1: 1, 2: 7}, 1,
         "loss is in several files, and v10/m.csv is taken as the latest"),
        ("step,loss\n1,1\n", "step,loss\n1,7\n", {1: 7}, 7,
         "v10/m.csv starts loss over, so earlier files are left out"),
    ],
)  # fmt: skip
def test_numbered_folders_continue_each_other_unless_the_steps_start_over(
    earlier, later, expected, lowest, fault
):
    write("v9/m.csv", earlier)
    write("v10/m.csv", later)
    os.utime("v10/m.csv", (0, 0))

    summary = read_summary(".", "*/m.csv")

    assert (points(summary), summary.fault) == (expected, fault)
    assert (summary.numbers["loss"], summary.series["loss"].min) == (7, lowest)


def test_a_metric_in_both_train_csv_and_val_csv_gets_a_column_for_each_file():
    write("logs/train.csv", "loss,lr\n1,3\n")
    write("logs/val.csv", "loss\n2\n")

    assert read_summary(".", "**/*.csv").numbers == {"train/loss": 1, "val/loss": 2, "lr": 3}
    assert read_summary(".", "*.csv").fault == "*.csv matches no file"


def test_each_fold_of_a_cross_validation_gets_its_own_column():
    write("fold0/v0/m.csv", "step,loss\n1,1\n")
    write("fold1/v0/m.csv", "step,loss\n1,2\n")
    write("fold1/v1/m.csv", "step,loss\n2,3\n")

    summary = read_summary(".", "**/m.csv")

    assert (points(summary, "fold0/loss"), points(summary, "fold1/loss")) == ({1: 1}, {1: 2, 2: 3})


def test_a_log_without_steps_in_a_workdir_gets_a_note_that_old_rows_may_count():
    began = datetime.now(UTC)
    write("m.csv", "loss\n1\n2\n")

    assert "include any rows of earlier runs" in read_summary(".", "m.csv", began).fault


def test_a_quoted_cell_may_arrive_line_by_line():
    reader, seen = SummaryReader(), []

    for piece in 'text,loss\na,2\n"b\n', "c,0\n", '",1\n':
        write("m.csv", piece, "a")
        summary = reader.read(".", "m.csv", is_growing=True)
        seen.append((summary.numbers["loss"], summary.fault))

    assert seen == [(2, ""), (2, ""), (1, "")]


@pytest.mark.parametrize(
    ("appended", "written_at", "lowest", "fault"),
    [
        ("", 99.5, 1, "m.csv was written by an earlier try"),
        ("3,8\n", 100, 1, ""),
        ("1,9\n2,8\n", 101, 8, "m.csv starts over, so its earlier rows are left out"),
    ],
)
def test_the_numbers_of_an_abandoned_try_are_dropped_or_get_a_note(
    appended, written_at, lowest, fault
):
    write("m.csv", "step,loss\n1,2\n2,1\n" + appended)
    os.utime("m.csv", (written_at, written_at))

    summary = SummaryReader().read(".", "m.csv", retried_at=datetime.fromtimestamp(100.5, UTC))

    assert (summary.series["loss"].min, summary.fault) == (lowest, fault)


def test_in_a_workdir_the_files_and_rows_of_an_earlier_run_do_not_count():
    began = datetime.now(UTC)
    write("v0/m.csv", "step,loss,old\n0,0,0\n")
    os.utime("v0/m.csv", (0, 0))
    write("v1/m.csv", "step,loss\n1,2\n2,1\n1,9\n2,8\n")

    summary = read_summary(".", "*/m.csv", began)

    assert (summary.numbers, summary.series["loss"].min) == ({"step": 2, "loss": 8}, 8)
    assert summary.fault == "v1/m.csv starts over, so its earlier rows are left out"


@pytest.mark.parametrize("pattern", ["$h-1.csv", "$h-*.csv"])
def test_a_matrix_value_in_the_path_is_no_wildcard(pattern):
    write("[8]-1.csv", "loss\n1\n")
    write("8-1.csv", "loss\n2\n")

    assert read_summary(".", summary_path_with_row_values(pattern, {"h": "[8]"})).numbers == {
        "loss": 1
    }


def test_secrets_are_masked_in_names_and_cells_and_have_no_series():
    write("m.csv", "pin,at 12345678,text\n12345678,1,is 12345678\n")

    summary = read_summary(".", "m.csv", mask=lambda text: text.replace("12345678", "***"))

    assert summary.numbers == {"pin": "***", "at ***": 1, "text": "is ***"}
    assert [*summary.series] == ["at ***"]


def test_of_a_huge_file_only_the_end_is_read_and_a_note_says_so(monkeypatch):
    monkeypatch.setattr(summary_file, "BYTES_MAX", 1000)
    write("m.csv", "step,loss\n" + "".join(f"{n},{n}\n" for n in range(5000)))

    summary = read_summary(".", "m.csv")

    assert (summary.series["loss"].min, summary.numbers["loss"]) == (4991, 4999)
    assert summary.fault.startswith("m.csv is large, so only its last")


def test_reading_an_event_file_without_tensorboard_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "tensorboard.compat.proto.event_pb2", None)
    write("runs/events.out.tfevents.1", "")

    assert "needs the extra [tensorboard]" in read_summary(".", "runs").fault


@pytest.fixture
def write_events():
    """Writes (step, value) pairs with TensorBoard's own writer, and returns the file."""
    if find_spec("tensorboard") is None:
        lacks("the extra tensorboard")
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.summary.writer.record_writer import RecordWriter

    def write_events(folder, time, values):
        write(path := Path(f"{folder}/events.out.tfevents.{time}.host.1.0"), "")
        with path.open("wb") as file:
            for step, value in values:
                event = Event(wall_time=time, step=step, summary={"value": [value]})
                RecordWriter(file).write(event.SerializeToString())
        return path

    return write_events


def scalar(number, tag="loss"):
    return {"tag": tag, "simple_value": number}


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["runs", "runs/", "runs/*", "**/*tfevents*"])
def test_event_files_give_their_scalars_in_the_order_of_their_creation(write_events, pattern):
    image = {"tag": "image", "image": {"encoded_image_string": b"png"}}
    listed = {"tag": "loss", "tensor": {"dtype": "DT_DOUBLE", "double_val": [0.1]}}
    packed = {"tag": "loss", "tensor": {"dtype": "DT_FLOAT", "tensor_content": b"\0\0\x80?"}}
    write_events("runs/Nov01_b", 20, [(0, scalar(-1, "hp_metric")), (2, listed), (3, packed)])
    write_events("runs/Oct31_a", 10, [(1, scalar(inf)), (1, image), (2, scalar(5))])
    for k in (1, 5):
        write_events(f"runs/Nov01_b/acc_top{k}", 21, [(3, scalar(k, "acc"))])

    summary = read_summary(".", pattern)

    assert summary.numbers == {"step": 3, "loss": 1, "acc_top1/acc": 1, "acc_top5/acc": 5}
    assert (points(summary), summary.fault) == ({1: inf, 2: 0.1, 3: 1}, "")


@pytest.mark.slow
def test_a_half_written_tensorboard_event_is_read_once_complete_and_garbage_is_reported(
    write_events,
):
    path, reader = write_events("runs", 1, [(1, scalar(2)), (2, scalar(1))]), SummaryReader()
    content, seen = path.read_bytes(), []

    for data in content[:-6], content, content + bytes(20):
        path.write_bytes(data)
        summary = reader.read(".", "runs", is_growing=True)
        seen.append((summary.numbers["loss"], summary.fault))

    assert seen == [(2, ""), (1, ""), (1, f"{path} is damaged from byte {len(content)} on")]


@pytest.mark.slow
def test_of_a_huge_event_file_only_the_end_is_read(write_events, monkeypatch):
    monkeypatch.setattr(summary_file, "BYTES_MAX", 1000)
    write_events("runs", 1, ((n, scalar(n)) for n in range(11_000)))

    summary = read_summary(".", "runs")

    assert 10_950 < summary.series["loss"].min < summary.numbers["loss"] == 10_999
    assert "is large, so only its last" in summary.fault


@pytest.mark.parametrize(
    ("rows", "line"),
    [
        ("0,5;999\n0,4;3.000", 3),
        ('1;"3.000"\n\n0,4;3', 2),
        ("0.5;3.000", None),
        ("0,5;3,000", None),
    ],
)
def test_a_dot_that_may_separate_thousands_among_decimal_commas_gets_a_note(rows, line):
    write("m.csv", f"loss;images\n{rows}\n")

    summary = read_summary(".", "m.csv")

    assert summary.numbers["images"] == 3
    assert f"a dot in line {line} " in summary.fault if line else not summary.fault


@pytest.mark.parametrize("separator", [",", ";", "\t"])
@pytest.mark.parametrize(
    "cell",
    ["1,250.5", "1.250,5", "1 250", "1\u202f250", "1'250", "12,50,000", "85%", "85,5 %", "$3.50",
     "\u22120.5", "tensor(0.5, device='cuda:0')", "12 ms", "1.5k", "<0.01", "ca. 5", "#DIV/0!"],
)  # fmt: skip
def test_a_note_quotes_a_number_that_is_skipped_because_of_its_notation(cell, separator):
    write("m.csv", f'step|loss\n0|900\n1|"{cell}"\n2|800\n'.replace("|", separator))

    summary = read_summary(".", "m.csv")

    assert points(summary) == {0: 900, 2: 800}
    assert summary.fault.startswith(f'm.csv has "{cell}" for loss at step 1, which is not read')


@pytest.mark.parametrize(
    ("name", "text", "named"),
    [
        ("m.csv", 'n,speed\n1,"1,250.5"\n', '"1,250.5" for speed,'),
        ("m.csv", "step\tloss\n0\t12,5\n1\t11,5\n", '"12,5" for loss at step 0'),
        ("m.csv", "step,acc\n0,NA\n1,85%\n2,86%\n", '"85%" for acc at step 1'),
        ("m.csv", 'step,loss\n999,1\n"1,000",2\n', '"1,000" for step'),
        ("m.jsonl", '{"acc": "85%"}\n{"acc": "86%"}\n', '"85%" for acc'),
        ("m.json", '[{"acc": "85%"}, {"acc": "86%"}]', '"85%" for acc'),
    ],
)
def test_a_note_quotes_a_skipped_number_in_a_column_of_steps_or_without_plain_numbers(
    name, text, named
):
    write(name, text)

    assert f"{name} has {named}" in read_summary(".", name).fault


@pytest.mark.parametrize(
    "cells",
    [("adam", "sgd"), ("64,128", "64,128"), ("1,2", "1,2,3"), ("2026-03-14", "12:30:05"),
     ("1.2.3", "1.2.4"), ("0", "mean"), ("1234567", "12a4567"), ("7B", "1.5B"), ("50%", "all"),
     ("00123456", "00123457"), ("20260314_0915", "20260314_0916"), ("14.03.2026", "15.03.2026")],
    ids="+".join,
)  # fmt: skip
def test_an_ordinary_column_of_text_gets_no_note(cells):
    write("m.csv", 'step,loss,text\n0,0.5,"{}"\n1,0.25,"{}"\n'.format(*cells))

    summary = read_summary(".", "m.csv")

    assert (summary.fault, summary.numbers["text"]) == ("", cells[1])
