"""The watch of one file, look by look: it tells each new content once, when it rests."""

import os

import pytest

from cluster_reconciler.actors.runs.manager.changes import file_watcher
from cluster_reconciler.actors.runs.manager.changes.file_watcher import (
    STABLE_POLLS_IF_SHORTER,
    FileWatcher,
)
from tests.kits.cli.cli_watch_kit import SHAPE, with_count

WRONG = 'groups[0].count "two"'
KINDS = "a directory, device, socket or pipe"


def said(news):
    """The counts of a valid shape, or the faults."""
    if news.loaded is None:
        return "; ".join(f"{fault.path} {fault.found}".strip() for fault in news.faults)
    return "count " + ", ".join(str(group.count) for group in news.loaded.shape.groups)


class Looks:
    """A watch without its thread and its pauses: before each look, the test may write the file."""

    def __init__(self, file):
        file.write_text(SHAPE)
        self.file = file
        self._watcher = FileWatcher(str(file), listener=None, note=None)
        self._watcher.ended = self

    def wait(self, seconds):
        """Called before each look.  Returns whether there is none."""
        if not self._texts:
            return True
        text = self._texts.pop(0)
        if text is not None:
            self.file.write_text(text)
        return False

    def saw(self, *texts, rests=STABLE_POLLS_IF_SHORTER):
        """What was told while the texts were written, and then the file rested."""
        self._texts = [*(texts or [None]), *[None] * rests]
        told = []
        for news in self._watcher.reload_on_each_edit():
            told.append(said(news))
            if news.loaded is not None:
                self._watcher.used = (self.file.read_bytes(),)
        return told


@pytest.fixture
def looks(tmp_path):
    return Looks(tmp_path / "shape.yaml")


def test_the_watcher_reports_nothing_for_an_unchanged_file(looks):
    assert [looks.saw(), looks.saw(SHAPE), looks.saw()] == [[], [], []]


def test_the_file_watcher_reports_an_edit_only_after_reading_the_same_content_twice(looks):
    # given a file that is written in two halves
    assert looks.saw(with_count(3)[:20], with_count(3), rests=0) == []
    assert [looks.saw(with_count(4), None), looks.saw()] == [["count 4"], []]


def test_the_file_watcher_rereads_a_file_that_changes_while_being_read(looks, monkeypatch):
    with monkeypatch.context() as patched:
        seen = [with_count(3), with_count(3), "other"]
        patched.setattr(file_watcher, "read_content_or_error", lambda _: seen.pop(0))
        assert looks.saw(with_count(3), rests=1) == []
    assert looks.saw() == ["count 3"]


def test_the_file_watcher_waits_longer_for_a_shortened_file_that_may_be_half_written(looks):
    # given an editor that cuts the file after a complete group, and then writes the rest
    whole = SHAPE + "- {group_id: x, role: r, count: 4, provider: process}\n"
    assert looks.saw(whole) == ["count 1, 4"]
    assert looks.saw(SHAPE, *[None] * (STABLE_POLLS_IF_SHORTER - 1), whole) == []
    assert looks.saw(SHAPE) == ["count 1"]


def test_the_file_watcher_waits_for_the_full_content_when_an_editor_empties_and_slowly_refills_a_file(
    looks,
):
    whole = SHAPE + "- {group_id: x, role: r, count: 4, provider: process}\n"
    assert looks.saw(whole) == ["count 1, 4"]
    # given an editor that empties the file for long
    assert len(looks.saw("")) == 1
    assert looks.saw(SHAPE, *[None] * (STABLE_POLLS_IF_SHORTER - 1), whole) == ["count 1, 4"]


def test_the_file_watcher_ignores_an_edit_that_is_reverted_at_once(looks):
    assert looks.saw(with_count(3), SHAPE) == []


def test_the_file_watcher_reports_each_deletion_and_recreation_once(looks):
    looks.file.unlink()
    gone = [looks.saw(), looks.saw()]
    back = looks.saw(SHAPE)
    looks.file.unlink()
    assert (gone, back, looks.saw()) == ([["nothing there"], []], ["count 1"], ["nothing there"])
    assert looks.saw(with_count(2)) == ["count 2"]


@pytest.mark.parametrize(
    ("make", "found"),
    [
        (lambda path: path.mkdir(), KINDS),
        (os.mkfifo, KINDS),
        (lambda path: path.symlink_to(path), "Too many levels of symbolic links"),
    ],
    ids=["directory", "pipe", "link_to_itself"],
)
def test_a_watched_path_that_stops_being_a_regular_file_is_reported_once(looks, make, found):
    looks.file.unlink()
    make(looks.file)
    assert [looks.saw(), looks.saw()] == [[found], []]


@pytest.mark.parametrize(
    "content", [b"", b"\xff\xfe", b"x" * 2_000_000, b"\0"], ids=["empty", "bytes", "huge", "nul"]
)
def test_the_file_watcher_reports_empty_or_binary_or_huge_files_without_crashing(looks, content):
    looks.file.write_bytes(content)
    [told] = looks.saw()
    assert (told != "", looks.saw()) == (True, [])


def test_the_watcher_detects_a_replaced_file_and_a_retargeted_symlink(looks, tmp_path):
    # given a link to the file, as a mounted configuration has
    here, there, beside, older = (tmp_path / name for name in ("here", "there", "beside", "older"))
    for file, count in ((here, 1), (there, 2), (older, 5)):
        file.write_text(with_count(count))
    looks.file.unlink()
    looks.file.symlink_to(here)
    assert looks.saw() == []
    # when the link leads to another file, and then an older file replaces that one
    beside.symlink_to(there)
    os.replace(beside, looks.file)
    linked = looks.saw()
    os.utime(older, (0, 0))
    os.replace(older, there)
    # then both are seen, whatever the times of the files say
    assert [linked, looks.saw()] == [["count 2"], ["count 5"]]


@pytest.mark.parametrize("table", ["providers.kubernetes", "groups.w"])
def test_the_file_watcher_detects_edits_to_a_pod_template_that_was_missing_at_first(
    tmp_path, table
):
    looks, template = Looks(tmp_path / "shape.toml"), tmp_path / "pod.yaml"
    shape = "[providers.kubernetes]\nimage = 'python'\n"
    shape += "[groups.w]\nprovider = 'kubernetes'\ncommand = 'sleep 9'\n"
    shape = shape.replace(f"[{table}]", f"[{table}]\npod_template = 'pod.yaml'")
    [fault] = looks.saw(shape, rests=3 * STABLE_POLLS_IF_SHORTER)
    assert fault.startswith(f"{table}.pod_template")

    for text in ("spec: {hostIPC: true}", "spec: {hostIPC: false}"):
        template.write_text(text)

        assert [looks.saw(), looks.saw()] == [["count 1"], []]
