"""What a job has printed is read from its folder, without its keeper."""

import os

from cluster_reconciler.executors.node import shared_directories
from cluster_reconciler.executors.node.keeper.life import UNREAD_FILE, begin_life, unread_output
from cluster_reconciler.executors.node.keeper.logs import Logs, encode_json_line
from cluster_reconciler.executors.node.keeper.streams import SecretMask
from cluster_reconciler.executors.node.shared_directories import (
    SharedDirectories,
    read_saved_output,
)


def printer(folder):
    logs = Logs(str(folder), SecretMask([]), print, is_job=True)
    return lambda stream, text: logs.new_line_splitter(stream).feed(f"{text}\n".encode())


def lines(reports):
    return [
        (report["stream"], *one)
        for report in reports
        for one in enumerate(report["text"].split("\n"), report["number"])
    ]


def test_job_output_buffered_on_disk_can_be_read_page_by_page_from_a_given_line(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(shared_directories, "ANSWER_SIZE", 200)
    directories = SharedDirectories(str(tmp_path))
    os.makedirs(directories.folder("cr-w"))
    write = printer(directories.folder("cr-w"))
    printed = [(stream, n, f"ü {n}") for n in range(1, 9) for stream in ("stdout", "stderr")]
    for stream, _, text in printed:
        write(stream, text)

    answers = [read_saved_output(directories, "cr-w", 3)]
    while "next" in answers[-1]:
        answers.append(read_saved_output(directories, "cr-w", answers[-1]["next"]))

    assert len(answers) > 1
    assert [line for one in answers for line in lines(one["reports"])] == printed[3:]


def test_an_output_line_partly_written_to_a_full_disk_is_dropped_and_later_lines_stay_readable(
    tmp_path, monkeypatch
):
    write, pwrite = printer(tmp_path), os.pwrite
    write("stdout", "a")
    with monkeypatch.context() as full:
        full.setattr(os, "pwrite", lambda file, data, at: pwrite(file, data[:-1], at))
        write("stdout", "a long line that does not fit")
    write("stdout", "c")

    assert lines(unread_output(str(tmp_path))) == [("stdout", 1, "a"), ("stdout", 3, "c")]


def test_node_output_that_an_older_release_buffered_on_disk_can_still_be_read(tmp_path):
    report = {"t": "output", "position": 7, "stream": "stdout", "number": 8, "text": "a\nb"}
    (tmp_path / UNREAD_FILE).write_bytes(encode_json_line(report))

    assert lines(unread_output(str(tmp_path), 8)) == [("stdout", 9, "b")]


def test_unread_output_buffered_on_disk_is_discarded_when_the_command_starts_again(tmp_path):
    printer(tmp_path)("stdout", "old")

    begin_life(
        str(tmp_path),
        {"number": 2, "digest": "d", "may_end": True, "results": [], "in_gang": False},
    )

    assert list(unread_output(str(tmp_path))) == []
