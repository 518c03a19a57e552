"""What a node sends cannot reach beyond the copy that was asked for."""

import io
import os
import random
import stat
import subprocess
import tarfile

import pytest

from cluster_reconciler.executors.node import copies
from cluster_reconciler.executors.node.copies import Packed, unpack
from tests.kits.trees import as_rsync_brings, described, random_tree

FILE, FOLDER, LINK, HARD = tarfile.REGTYPE, tarfile.DIRTYPE, tarfile.SYMTYPE, tarfile.LNKTYPE


def stream(*members):
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as tar:
        for name, kind, *target in members:
            member = tarfile.TarInfo(name)
            member.type, member.linkname, member.mode = kind, "".join(target), 0o4755
            tar.addfile(member)
    return iter([data.getvalue()])


@pytest.mark.parametrize(
    "members",
    [
        [("d", FOLDER), ("d/../own", FILE)],
        [("d", FOLDER), ("own", FILE)],
        [("d", FOLDER), ("d/up", LINK, ".."), ("d/up/own", FILE)],
        [("d", FOLDER), ("d/up", LINK, ".."), ("d/up", FOLDER), ("d/up/own", FILE)],
        [("d", FOLDER), ("d/a", LINK, "../own"), ("d/b", HARD, "d/a")],
        [("d", FOLDER), ("d/b", HARD, "own")],
        [("d", LINK, "own")],
        [],
    ],
)
def test_cp_rejects_a_tar_stream_that_escapes_the_target(tmp_path, members):
    (tmp_path / "own").write_text("mine")

    with pytest.raises(OSError, match=r"the (received )?archive|not a folder"):
        unpack(stream(*members), str(tmp_path), "d")

    assert (tmp_path / "own").read_text() == "mine"
    assert {*os.listdir(tmp_path)} <= {"own", "d"} and not (tmp_path / "d/b").exists()


def test_cp_ignores_the_file_name_and_setuid_bit_chosen_by_the_sender(tmp_path):
    unpack(stream((".profile", FILE)), str(tmp_path), "asked")

    assert os.listdir(tmp_path) == ["asked"]
    assert stat.S_IMODE((tmp_path / "asked").stat().st_mode) == 0o755


@pytest.mark.process
def test_tar_based_cp_of_a_random_folder_matches_rsync(tmp_path):
    folder = random_tree(tmp_path / "tree", random.Random(5), 30)

    unpack(iter(Packed(str(folder))), str(tmp_path / "copy"), "tree")

    assert described(tmp_path / "copy") == as_rsync_brings(folder, tmp_path / "rsync")


@pytest.mark.process
def test_a_folder_packed_by_the_cp_command_can_be_unpacked_by_standard_tar(tmp_path):
    folder = random_tree(tmp_path / "from/tree", random.Random(6), 15)

    subprocess.run(
        ["tar", "xpf", "-"], input=b"".join(Packed(str(folder))), cwd=tmp_path, check=True
    )

    ours, theirs = described(folder), described(tmp_path / "tree")
    assert {name: one[:3] for name, one in theirs.items()} == {n: o[:3] for n, o in ours.items()}


def test_cp_refuses_a_named_pipe_as_source_or_target(tmp_path):
    os.mkfifo(pipe := str(tmp_path / "pipe"))

    with pytest.raises(OSError, match="exists and is not a file"):
        unpack(stream(("f", FILE)), pipe, "f")
    with pytest.raises(OSError, match="neither a file nor a folder"):
        Packed(pipe)


def test_cp_copies_a_folder_into_itself_and_skips_a_file_deleted_during_the_copy(tmp_path):
    for name in ("stays", "goes"):
        (tmp_path / name).write_text(name)
    packed = Packed(str(tmp_path))
    (tmp_path / "goes").unlink()

    assert unpack(iter(packed), str(tmp_path), "copy") == (1, 5)
    assert os.listdir(tmp_path / "copy") == ["stays"]


def test_cp_sends_the_old_version_of_a_file_replaced_during_packing(tmp_path, monkeypatch):
    (model := tmp_path / "model").write_text("old")
    (tmp_path / "next").write_text("a newer one")
    member_of = copies.encode_member

    def replacing(*given):
        os.replace(tmp_path / "next", model)
        return member_of(*given)

    monkeypatch.setattr(copies, "encode_member", replacing)
    unpack(iter(Packed(str(model))), str(tmp_path / "copy"))

    assert (tmp_path / "copy").read_text() == "old"
