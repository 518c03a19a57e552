"""A node tells the files that its command has written from those that were there before."""

import os

import pytest

from cluster_reconciler.executors.node import files, written
from cluster_reconciler.executors.node.files import BEGUN, mark_outputs_unfetched
from cluster_reconciler.executors.node.written import (
    ExpectedOutputs,
    OutputBaseline,
    record_output_baseline,
)


class Node:
    def __init__(self, folder):
        self.folder = folder
        self.work = folder / "work"
        self.out = self.work / "out"
        self.out.mkdir(parents=True)
        (self.out / "old").write_text("old")

    def start(self, *outputs, is_setup=False, recipe="first"):
        record_output_baseline(str(self.folder), str(self.work), outputs, recipe, is_setup=is_setup)
        mark_outputs_unfetched(str(self.folder), outputs, is_setup=is_setup)

    def unwritten(self, *outputs, carried=()):
        return OutputBaseline(str(self.folder), str(self.work)).unwritten_outputs(
            ExpectedOutputs(outputs, carried), ()
        )


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


@pytest.mark.parametrize("entry", ["out", "./out/", "out/old", "**/o*", "."])
def test_an_entry_is_unwritten_until_a_try_changes_a_file_in_it(node, entry):
    os.utime(node.out / "old", (4e9, 4e9))
    node.start(entry)
    assert node.unwritten(entry) == [entry]

    (node.out / "old").write_text("new")
    node.start(entry)

    assert node.unwritten(entry) == []


def test_folders_and_links_to_no_file_are_no_result(node):
    node.start("out")

    (node.out / "empty").mkdir()
    (node.out / "broken").symlink_to("nowhere")
    (node.out / "circle").symlink_to("..")
    (node.work / "stray").touch()

    assert node.unwritten("out") == ["out"]


def test_a_new_mode_or_a_hard_link_does_not_make_an_old_file_a_result(node):
    node.start("out")
    old = node.out / "old"
    noted = old.stat().st_ctime_ns

    os.link(old, node.work / "backup")
    while old.stat().st_ctime_ns == noted:
        old.chmod(0o664)

    assert node.unwritten("out") == ["out"]


def test_of_the_files_written_just_before_and_after_the_start_only_the_later_one_is_a_result(node):
    (node.work / "of-setup").touch()
    node.start()
    (node.work / "of-command").touch()

    assert files.files_outside_outputs(str(node.folder), str(node.work)) == ["of-command"]


def test_what_a_second_setup_writes_does_not_count(node):
    node.start("out")
    node.start("out", is_setup=True)
    (node.out / "base").touch()

    node.start("out")

    assert node.unwritten("out") == ["out"]


def test_a_file_from_before_an_edit_is_fetched_but_proves_no_work(node):
    node.start("out")
    (node.out / "a").touch()

    node.start("out", recipe="second")

    assert node.unwritten("out") == ["out"]
    assert not OutputBaseline(str(node.folder), str(node.work)).is_preexisting("out/a")
    (node.out / "b").touch()
    node.start("out", recipe="second")
    assert node.unwritten("out") == []
    node.start("out")
    assert node.unwritten("out") == ["out"]


@pytest.mark.parametrize(
    ("expected", "unwritten", "is_kept"),
    [
        (ExpectedOutputs(["out"]), [], False),
        (ExpectedOutputs(["out"], summaries=["out/a"]), ["out"], True),
        (ExpectedOutputs(["out"], checkpoints=["out/a"]), [], True),
        (ExpectedOutputs(["out"], checkpoints=["out/b"]), [], False),
        (ExpectedOutputs(["out/a"], checkpoints=["out"]), [], False),
        (ExpectedOutputs(["out"], is_strict=True), [], True),
        (ExpectedOutputs(["out/a", "*.pt"], is_strict=True), ["*.pt"], True),
        (ExpectedOutputs(["out/a"], is_strict=True), [], False),
    ],
)
def test_other_files_are_kept_if_the_written_one_may_not_be_the_result(
    node, monkeypatch, expected, unwritten, is_kept
):
    monkeypatch.setattr(files, "read_life_record", lambda _folder: {"end": {"code": 0}})
    node.start(*expected.required)
    (node.out / "a").touch()
    (node.work / "stray").touch()

    assert (
        OutputBaseline(str(node.folder), str(node.work)).unwritten_outputs(expected, ())
        == unwritten
    )

    assert bool(files.undeclared_result_files(str(node.folder), str(node.work))) is is_kept
    assert not files.undeclared_result_files(str(node.folder), str(node.work), is_full=True)


def test_the_work_of_an_earlier_machine_counts_while_it_is_there(node):
    node.start("out")
    assert node.unwritten("out", carried=["out"]) == []

    (node.out / "old").unlink()

    assert node.unwritten("out", carried=["out"]) == ["out"]


@pytest.mark.parametrize("noted", [(), ("other",), ("out",)], ids=["upgrade", "added", "large"])
@pytest.mark.parametrize(("begun", "unwritten"), [(1, []), (4e9, ["out"])])
def test_times_decide_about_files_that_were_not_noted(node, monkeypatch, noted, begun, unwritten):
    monkeypatch.setattr(written, "NOTED_MAX", 1)
    (node.out / "second").touch()
    node.start(*noted)

    os.utime(node.folder / BEGUN, (begun, begun))

    assert node.unwritten("out") == unwritten


@pytest.mark.parametrize(
    ("is_strict", "missing", "unwritten", "is_kept"),
    [
        (False, [], ["a"], False),
        (False, ["b*"], ["a"], True),
        (True, [], ["a"], True),
        (True, [], ["b*"], False),
    ],
)
def test_other_files_are_kept_if_the_job_fails_or_has_written_no_output(
    is_strict, missing, unwritten, is_kept
):
    assert (
        ExpectedOutputs(["a", "b*"], (), is_strict).suggests_missed_results(missing, unwritten)
        is is_kept
    )


@pytest.mark.parametrize(
    ("is_strict", "is_full", "is_kept"),
    [(False, False, True), (False, True, False), (True, True, True)],
)
def test_a_job_that_need_not_write_keeps_its_other_files_only_while_there_is_room(
    node, monkeypatch, is_strict, is_full, is_kept
):
    monkeypatch.setattr(files, "read_life_record", lambda _folder: {"end": {"code": 0}})
    monkeypatch.setattr(files, "KEPT_MAX", 0 if is_full else 1)
    folder = str(node.folder)
    work = str(node.work)
    node.start("out")
    (node.work / "scratch").touch()

    OutputBaseline(folder, work).unwritten_outputs(ExpectedOutputs(["out"], (), is_strict), ())
    files.mark_outputs_fetched(folder, ["out"])

    assert files.is_worth_keeping(folder, work, f"{folder}/kept") is is_kept
    assert bool(files.undeclared_result_files(folder, work, is_full=is_full)) is is_kept
