"""A tree on a connection: what is sent, what a break costs, and what is refused."""

import errno
import os
import random
import stat

import pytest

from cluster_reconciler.executors.node.trees import listing, stream
from cluster_reconciler.executors.node.trees.listing import BadStream, Changed, Entry
from cluster_reconciler.executors.node.trees.stream import Receiver, SectionReader, TransferProgress
from tests.kits.trees import tree_of

FILE, FOLDER, LINK = stat.S_IFREG | 0o644, stat.S_IFDIR | 0o755, stat.S_IFLNK | 0o777
NOISE = random.Random(0).randbytes(1_500_000)


def source(tmp_path, **files):
    (tmp_path / "from").mkdir()
    (tmp_path / "to").mkdir()
    for name, data in files.items():
        (tmp_path / "from" / name).write_bytes(data)
    return tree_of(tmp_path / "from")


def over_the_wire(entries):
    return listing.unpack_entries(
        SectionReader(stream.encode_section(listing.pack_entries(entries))).read_section()
    )


def send(tree, to, cut=None):
    """The receiver, and how many bytes the content took."""
    receiver = Receiver(str(to), over_the_wire(tree.entries), TransferProgress())
    wanted = stream.decode_wanted_files(
        SectionReader(receiver.request()).read_section(), tree.entries
    )
    sent = b"".join(stream.encode_content(tree, wanted, TransferProgress()))
    receiver.receive(SectionReader([sent[:cut]]).read_section())
    return receiver, len(sent)


def test_a_transfer_does_not_go_silent_while_skipping_a_long_run_of_zeros(tmp_path, monkeypatch):
    monkeypatch.setattr(listing, "ZEROS_IN_A_ROW_MAX", 4)
    tree = source(tmp_path, zeros=listing.ZEROS * 12)

    *blocks, _, _ = stream.encode_content(tree, {0: 0}, TransferProgress())
    send(tree, tmp_path / "to")

    assert len(blocks) == 2
    assert (tmp_path / "to/zeros").read_bytes() == listing.ZEROS * 12


def test_an_interrupted_tree_transfer_resends_only_the_missing_bytes(tmp_path):
    tree = source(tmp_path, a=NOISE[:100_000], b=NOISE)
    with pytest.raises(BadStream, match="ended early"):
        send(tree, tmp_path / "to", cut=1_200_000)

    _, size = send(tree, tmp_path / "to")

    assert size < 500_000
    assert (tmp_path / "to/b").read_bytes() == NOISE
    assert send(tree, tmp_path / "to")[0].wanted == {}


def test_a_repeated_folder_transfer_resends_a_file_that_was_modified_at_the_destination(tmp_path):
    source(tmp_path, a=b"right")
    os.utime(tmp_path / "from/a", (1e9, 1e9))
    tree = tree_of(tmp_path / "from")
    send(tree, tmp_path / "to")
    (tmp_path / "to/a").write_bytes(b"wrong")

    send(tree, tmp_path / "to")

    assert (tmp_path / "to/a").read_bytes() == b"right"


def test_a_folder_transfer_sends_few_bytes_for_zero_filled_files_and_repetitive_text(tmp_path):
    tree = source(tmp_path, zeros=bytes(4 * listing.PIECE_BYTES), text=b"loss 0.25\n" * 20_000)

    _, size = send(tree, tmp_path / "to")

    assert size < 10_000
    assert (tmp_path / "to/zeros").read_bytes() == bytes(4 * listing.PIECE_BYTES)


def test_a_file_modified_during_a_folder_transfer_is_reported_and_the_other_files_still_arrive(
    tmp_path,
):
    tree = source(tmp_path, a=b"old", b=b"other")
    (tmp_path / "from/a").write_bytes(b"newer")

    receiver, _ = send(tree, tmp_path / "to")

    assert [(index, type(error)) for index, error in receiver.failed.items()] == [(0, Changed)]
    assert [(tmp_path / "to" / name).read_bytes() for name in "ab"] == [b"", b"other"]


def test_a_folder_transfer_fails_before_any_data_is_sent_if_the_files_would_not_fit_on_the_disk(
    tmp_path,
):
    receiver = Receiver(str(tmp_path), [Entry("a", FILE, 2**50, key="k")], TransferProgress())

    with pytest.raises(OSError, match="MB are needed") as raised:
        receiver.request()

    assert raised.value.errno == errno.ENOSPC


@pytest.mark.parametrize(
    "entries",
    [
        [Entry("/a", FILE)],
        [Entry("..", FOLDER)],
        [Entry("../a", FILE)],
        [Entry("a", FOLDER), Entry("a//b", FILE)],
        [Entry("a", LINK, link="/etc"), Entry("a/b", FILE)],
        [Entry("a", LINK, link="/etc/passwd"), Entry("a", FILE)],
        [Entry("a", LINK, link="/etc/passwd"), Entry("b", FILE, link="a")],
        [Entry("a", FILE, link="/etc/passwd")],
        [Entry("a", stat.S_IFCHR | 0o644)],
        [Entry("a", FILE | stat.S_ISUID)],
        [Entry("a", FILE, 1, key="../k")],
    ],
)
def test_a_folder_transfer_rejects_unsafe_entries_such_as_absolute_paths_or_setuid_files(entries):
    with pytest.raises(BadStream):
        over_the_wire(entries)


def test_tree_receiver_accepts_a_file_system_that_reports_no_free_inode_count(
    tmp_path, monkeypatch
):
    cephfs = os.statvfs_result((4096, 4096, 10**9, 10**9, 10**9, 5000, -1, -1, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: cephfs)

    receiver = Receiver(str(tmp_path), [Entry("a", FILE, 1, key="a")], TransferProgress())

    assert stream.decode_wanted_files(
        SectionReader(receiver.request()).read_section(), [Entry("a", FILE, 1)]
    ) == {0: 0}
