"""The digest by which large outputs are recognized after their folder was removed."""

import io
import os
import shutil
import tarfile

import pytest

from cluster_reconciler.executors import origins
from cluster_reconciler.executors.providers.common.folder_digest import (
    PIECE_BYTES,
    digest_of_folder,
)
from cluster_reconciler.executors.providers.common.outputs import Transfer
from tests.kits.origin_kit import stamped


def digest(folder, size, pieces, name="sub/data"):
    """Write a file that has holes around its `pieces`, which are given by their offsets."""
    (folder / "sub").mkdir(parents=True)
    with open(folder / name, "wb") as file:
        file.truncate(size)
        for offset, piece in pieces.items():
            os.pwrite(file.fileno(), piece, offset)
    return digest_of_folder(str(folder), lambda: None)


def fetch(folder, data, *, needs_digest=True, then=lambda transfer: None):
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        member = tarfile.TarInfo("data")
        member.size = len(data)
        tar.addfile(member, io.BytesIO(data))

    def bring(transfer):
        transfer.receive([archive.getvalue()])
        then(transfer)
        return ()

    with stamped("run", needs_digest=needs_digest):
        Transfer(str(folder)).run(bring)
    return origins.read(str(folder))


def test_each_byte_its_place_the_size_and_the_name_change_the_digest(tmp_path):
    size = 3 * PIECE_BYTES
    digests = {
        digest(tmp_path / "first", size, {5: b"a"}),
        digest(tmp_path / "byte", size, {5: b"a", size - 1: b"b"}),
        digest(tmp_path / "place", size, {PIECE_BYTES + 5: b"a"}),
        digest(tmp_path / "size", size + 1, {5: b"a"}),
        digest(tmp_path / "name", size, {5: b"a"}, name="data"),
    }

    assert len(digests) == 5


@pytest.mark.parametrize("platform", ["linux", "darwin"])
def test_a_hole_has_the_digest_of_written_zeros(tmp_path, monkeypatch, platform):
    monkeypatch.setattr("sys.platform", platform)
    size = 3 * PIECE_BYTES + 9
    data = {PIECE_BYTES + 70_000: b"a"}

    assert digest(tmp_path / "a", size, data) == digest(
        tmp_path / "b", size, {0: bytes(size)} | data
    )


@pytest.mark.parametrize(("again", "is_same"), [(b"one", True), (b"two", False)])
def test_outputs_that_are_fetched_after_a_removal_have_the_same_digest_only_if_equal(
    tmp_path, again, is_same
):
    first = fetch(tmp_path / "n-0", b"one")
    shutil.rmtree(tmp_path / "n-0")

    assert (fetch(tmp_path / "n-0", again).digest == first.digest) is is_same


def test_equal_outputs_keep_the_id_of_a_fetch_that_took_no_digest(tmp_path):
    first = fetch(tmp_path / "n-0", b"one", needs_digest=False)

    second = fetch(tmp_path / "n-0", b"one")

    assert (second.digest, second.ids[-1]) == ("", first.ids[0])


def test_a_fetch_that_is_cut_short_keeps_its_files_without_a_digest(tmp_path):
    origin = fetch(tmp_path / "n-0", b"one", then=Transfer.cut_short)

    assert (origin.digest, (tmp_path / "n-0/data").read_bytes()) == ("", b"one")


def test_hashing_counts_as_progress_so_that_a_long_one_does_not_time_out(tmp_path):
    transfers = []

    fetch(tmp_path / "n-0", b"one", then=transfers.append)

    assert transfers[0].done > len(b"one")
