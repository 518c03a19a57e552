"""Both ends of `cp`, joined by a socket."""

import builtins
import errno
import os
import random
import shutil
import socket
import stat
import threading
from collections import defaultdict
from contextlib import suppress

import pytest

from cluster_reconciler.executors.node import sync
from cluster_reconciler.executors.node.sync import CopyEndpoint, Sender, copy_name
from cluster_reconciler.executors.node.trees.listing import (
    BadStream,
    Changed,
    Entry,
    Tree,
    pack_entries,
)
from cluster_reconciler.executors.node.trees.stream import (
    END,
    Receiver,
    SectionReader,
    TransferProgress,
    decode_wanted_files,
    digest_of,
    encode_content,
    encode_section,
    encode_uncompressed_block,
)
from tests.kits.trees import as_rsync_brings, described, random_tree

FILE, FOLDER, LINK = stat.S_IFREG | 0o644, stat.S_IFDIR | 0o755, stat.S_IFLNK | 0o777


def copy(source, target, *, cut=10**9, sender=None, sending=None, receiving=None):
    """The bytes that have arrived, and why files have failed.  The way breaks after `cut` bytes."""
    sender, sizes = sender or Sender(str(source), is_lenient=False), []
    ours, theirs = socket.socketpair()

    def send():
        with theirs, suppress(BadStream, OSError):
            pieces = iter(lambda: theirs.recv(65536), b"")
            (sending or CopyEndpoint()).send(
                sender, pieces, lambda blocks: [*map(theirs.sendall, blocks)]
            )

    def pieces():
        while sum(sizes) < cut and (piece := ours.recv(65536)):
            sizes.append(len(piece))
            yield piece

    (thread := threading.Thread(target=send)).start()
    with ours:
        name = copy_name(str(source))
        failed = (receiving or CopyEndpoint()).receive(
            str(target), name, pieces(), lambda b: [*map(ours.sendall, b)]
        )
    thread.join()
    return sum(sizes), failed


@pytest.fixture
def folder(tmp_path):
    (made := tmp_path / "d").mkdir()
    (made / "model").write_bytes(os.urandom(2_000_000))
    (made / "notes").write_text("one")
    return made


@pytest.mark.process
def test_cp_of_a_random_folder_matches_rsync_on_the_first_and_second_copy(tmp_path):
    folder = random_tree(tmp_path / "from/tree", random.Random(5), 30)
    expected = as_rsync_brings(folder, tmp_path / "rsync")

    for _ in range(2):
        copy(folder, tmp_path)

        assert described(tmp_path / "tree") == expected


def test_cp_sends_only_files_whose_size_or_mtime_differs(folder, tmp_path):
    copy(folder, tmp_path / "new")
    (folder / "notes").write_text("two")
    os.utime(folder / "notes", (5, 5))
    (folder / "model").chmod(0o700)

    assert copy(f"{folder}/.", tmp_path / "new")[0] < 1000
    assert described(tmp_path / "new") == described(folder)


def test_an_interrupted_cp_to_a_new_folder_resumes_in_the_middle_of_a_file(folder, tmp_path):
    with pytest.raises(BadStream):
        copy(folder, tmp_path / "new", cut=1_500_000)
    assert not (tmp_path / "new/model").exists()

    assert copy(folder, tmp_path / "new")[0] < 1_000_000
    assert described(tmp_path / "new") == described(folder)


def test_an_interrupted_cp_discards_its_partial_copy_if_the_source_changes_before_the_retry(
    folder, tmp_path
):
    (tmp_path / "model").write_text("old")
    with pytest.raises(BadStream):
        copy(folder / "model", tmp_path, cut=1_500_000)
    assert (tmp_path / "model").read_text() == "old"
    (folder / "next").write_bytes(data := os.urandom(2_000_000))
    (folder / "next").replace(folder / "model")

    copy(folder / "model", tmp_path)

    assert (tmp_path / "model").read_bytes() == data
    assert sorted(os.listdir(tmp_path)) == ["d", "model"]


def test_cp_reports_a_file_modified_during_the_copy_as_an_error_except_in_lenient_mode(
    folder, tmp_path
):
    def sender_before_an_edit(*, is_lenient):
        sender = Sender(str(folder), is_lenient=is_lenient)
        with (folder / "model").open("ab") as log:
            log.write(b"more")
        return sender

    [error] = copy(folder, tmp_path / "new", sender=sender_before_an_edit(is_lenient=False))[1]
    assert isinstance(error, Changed) and (tmp_path / "new/notes").read_text() == "one"
    (folder / "notes").write_text("listed")
    sender = sender_before_an_edit(is_lenient=True)
    (folder / "notes").unlink()

    assert copy(folder, tmp_path / "new", sender=sender)[1] == []
    assert (tmp_path / "new/model").read_bytes() == (folder / "model").read_bytes()[:-4]
    assert (tmp_path / "new/notes").read_text() == "listed"
    assert sorted(os.listdir(tmp_path / "new")) == ["model", "notes"]


@pytest.mark.parametrize("client", ["sending", "receiving"])
def test_when_cp_retries_a_file_that_changed_mid_copy_it_does_not_rehash_or_resend_the_other_files(
    folder, tmp_path, monkeypatch, client
):
    sender, lasting = Sender(str(folder), is_lenient=False), {client: CopyEndpoint()}
    (folder / "notes").write_text("longer")
    assert copy(folder, tmp_path / "new", sender=sender, **lasting)[1]
    monkeypatch.delattr(sync, "digest_of")

    size, failed = copy(folder, tmp_path / "new", **lasting)

    assert size < 1000 and not failed
    assert described(tmp_path / "new") == described(folder)


def test_cp_command_never_skips_a_procfs_file_as_unchanged(tmp_path):
    copy("/proc/sys/kernel/random/uuid", tmp_path)
    first = (tmp_path / "uuid").read_text()

    copy("/proc/sys/kernel/random/uuid", tmp_path)

    assert len(first) == 37 and (tmp_path / "uuid").read_text() != first


@pytest.mark.parametrize(
    "entries",
    [
        [],
        [Entry("PATH", LINK, link="own")],
        [Entry("PATH", FOLDER), Entry("PATHS", FILE)],
        [Entry("PATH", FOLDER), Entry("PATH/../own", FILE)],
        [Entry("PATH", FOLDER), Entry("PATH/up", FOLDER), Entry("PATH/up/own", FILE)],
        [Entry("PATH", FOLDER), Entry("PATH/b", FILE, link="PATH/up/own")],
        [Entry("PATH", FOLDER), Entry("PATH/.copying-0123456789ab", FOLDER)],
        [Entry("PATH", FOLDER), Entry("PATH/huge", FILE, 2**49, key="k")],
    ],
)
def test_cp_rejects_a_file_list_that_escapes_the_target_or_exceeds_the_disk(tmp_path, entries):
    (tmp_path / "own").write_text("mine")
    (tmp_path / "d").mkdir()
    (tmp_path / "d/up").symlink_to("..")

    with pytest.raises(
        (BadStream, OSError), match=r"requested|can be made|not a folder|free space"
    ):
        CopyEndpoint().receive(
            str(tmp_path), "d", [*encode_section(pack_entries(entries)), END, END], list
        )

    assert (tmp_path / "own").read_text() == "mine"
    assert (sorted(os.listdir(tmp_path)), os.listdir(tmp_path / "d")) == (["d", "own"], ["up"])


@pytest.mark.parametrize("later_ns", [0, 900_000_000], ids=["in one tick", "in one second"])
def test_cp_detects_different_content_despite_equal_size_and_mtime(tmp_path, later_ns):
    for name, time_ns in ("0.1", 10**18), ("0.2", 10**18 + later_ns):
        (tmp_path / name).write_text(f"lr = {name}")
        os.utime(tmp_path / name, ns=(time_ns, time_ns))

        copy(tmp_path / name, tmp_path / "config")

        assert (tmp_path / "config").read_text() == f"lr = {name}"


def test_cp_does_not_change_permissions_of_a_file_hard_linked_to_the_target(folder, tmp_path):
    (folder / "notes").chmod(0o600)
    copy(folder, tmp_path / "new")
    os.link(tmp_path / "new/notes", tmp_path / "outside")
    (folder / "notes").chmod(0o777)

    copy(f"{folder}/.", tmp_path / "new")

    assert stat.S_IMODE((tmp_path / "outside").stat().st_mode) == 0o600
    assert described(tmp_path / "new") == described(folder)


def test_cp_skips_its_own_partial_files_but_copies_similarly_named_files(folder, tmp_path):
    for name in ".copying-instructions", ".copying-0123456789ab":
        (folder / name).write_text("text")

    copy(folder, tmp_path / "new")

    assert sorted(os.listdir(tmp_path / "new")) == [".copying-instructions", "model", "notes"]


@pytest.mark.parametrize("is_lenient", [False, True])
def test_cp_reports_unreadable_files_and_copies_the_rest(folder, tmp_path, monkeypatch, is_lenient):
    def refusing(real):  # No mode keeps root out.
        def opened(path, *rest, **more):
            if str(path).startswith(f"{folder}/secret"):
                raise PermissionError(errno.EACCES, "Permission denied", path)
            return real(path, *rest, **more)

        return opened

    (folder / "secret").write_text("text")
    (folder / "secret.lock").touch()
    monkeypatch.setattr(os, "open", refusing(os.open))
    monkeypatch.setattr(builtins, "open", refusing(open))

    failed = copy(folder, tmp_path / "new", sender=Sender(str(folder), is_lenient=is_lenient))[1]

    assert [*map(str, failed)] == [f"{folder}/secret{e}: Permission denied" for e in ("", ".lock")]
    assert sorted(os.listdir(tmp_path / "new")) == ["model", "notes"]


def test_resumed_cp_fails_if_its_partial_file_is_deleted_during_the_copy(
    folder, tmp_path, monkeypatch
):
    with pytest.raises(BadStream):
        copy(folder / "model", tmp_path, cut=1_500_000)
    [part] = tmp_path.glob(".copying-*/*")
    request = Receiver.request
    monkeypatch.setattr(Receiver, "request", lambda self: (part.unlink(), request(self))[1])

    with pytest.raises(OSError, match="was removed"):
        copy(folder / "model", tmp_path)

    assert not (tmp_path / "model").exists()


@pytest.mark.parametrize("seeds", [range(20), pytest.param(range(3000), marks=pytest.mark.proof)])
def test_fuzzed_cp_streams_never_change_files_outside_the_target(tmp_path, seeds):
    def says(chance, entries, turns):
        yield from encode_section(pack_entries(entries))
        asked = decode_wanted_files(SectionReader(turns[0]).read_section(), entries)
        yield from (encode_uncompressed_block(digest_of([(0, b"mine")])) for _ in asked)
        yield END
        wanted = decode_wanted_files(SectionReader(turns[1]).read_section(), entries)
        tree = Tree(entries, defaultdict(str))
        data = bytearray(
            b"".join(encode_content(tree, wanted, TransferProgress(), lambda *_: [(0, b"evil")]))
        )
        if chance.random() < 0.2:
            data[chance.randrange(len(data))] = chance.randrange(256)
        yield bytes(data)

    (outside := tmp_path / "outside").mkdir()
    (outside / "a").write_text("mine")
    before, time_ns, copied = described(outside), (outside / "a").stat().st_mtime_ns, 0
    for chance in map(random.Random, seeds):
        (target := tmp_path / "target").mkdir()
        (target / "a").symlink_to(outside)
        (target / "b").symlink_to(outside / "a")
        os.link(outside / "a", target / "c")
        for _ in range(3):  # Each copy meets the links of those before.
            entries, turns = [Entry("PATH", FOLDER)], []
            for _ in range(chance.randrange(1, 4)):
                other = chance.choice(entries).path
                path, mode = f"{other}/{chance.choice('abcd')}", FILE | chance.choice([0, 0o111])
                kinds = [
                    Entry(path, FOLDER),
                    Entry(path, LINK, link=chance.choice([str(outside), "../outside/a"])),
                    Entry(path, FILE, link=other),
                    Entry(path, mode, 4, time_ns, key=chance.choice("kS")),
                ]
                entries.append(chance.choice(kinds))
            with suppress(BadStream, OSError):
                pieces = says(chance, entries, turns)
                CopyEndpoint().receive(
                    str(target), ".", pieces, lambda b, to=turns: to.append([*b])
                )
                copied += 1

            assert described(outside) == before
        shutil.rmtree(target)
    assert copied > len(seeds) / 4
