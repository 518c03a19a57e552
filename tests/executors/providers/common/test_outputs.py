"""Outputs arrive as they are, and what a machine sends stays in its folder and within limits."""

import errno
import io
import os
import random
import shutil
import stat
import subprocess
import sys
import tarfile
import tempfile
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster_reconciler import ProviderError
from cluster_reconciler.actors.reports.life_events import fetch_progress_text
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.node import files
from cluster_reconciler.executors.node.copies import unpack
from cluster_reconciler.executors.node.trees.listing import (
    Entry,
    Tree,
    pack_entries,
    unpack_entries,
)
from cluster_reconciler.executors.node.trees.stream import (
    SectionReader,
    TransferProgress,
    encode_content,
    encode_section,
)
from cluster_reconciler.executors.providers.common import outputs, staging
from cluster_reconciler.executors.providers.common.outputs import Fetches, Transfer
from cluster_reconciler.executors.providers.process.working_folder import (
    ProcessOptions,
    WorkingFolder,
)
from cluster_reconciler.messages import Fetched, Fetching, NotFetched
from tests.kits.file_trees import read, write
from tests.kits.log_kit import logged
from tests.kits.origin_kit import stamped
from tests.kits.trees import as_rsync_brings, described, random_tree


def bringing(lease, *paths):
    files.mark_outputs_unfetched(str(lease), paths)
    return partial(WorkingFolder(lease, ProcessOptions()).fetch_outputs, paths)


def fetch(lease, *paths):
    return Transfer(str(lease / "out/n-0")).run(bringing(lease, *paths))


@pytest.mark.process
@pytest.mark.parametrize("seed", range(2))
def test_fetching_a_random_output_tree_from_a_local_node_matches_rsync(tmp_path, seed):
    random_tree(tmp_path / "work/deep/tree", random.Random(seed))
    for folder in "deep", "deep/tree":  # rsync leaves a time of the present second as it is.
        os.utime(tmp_path / "work" / folder, (1, 1))

    fetch(tmp_path, "deep/tree")

    assert described(tmp_path / "out/n-0") == as_rsync_brings(tmp_path / "work", tmp_path / "rsync")


def test_fetch_keeps_internal_symlinks_and_warns_about_large_targets_of_external_symlinks(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(files, "LARGE_BYTES", 5)
    data, work = write(tmp_path / "data", {"set": "12345", "alias": "->set"}), tmp_path / "work"
    kept = {"c/1": "one", "c/dead": "->0", "c/second": "->last", "c/set": "->../data/set"}
    absolute = {"c/last": f"->{work}/c/1", "best": f"->{work}/c", "c/next": f"->{work}/c/2"}
    write(work, kept | absolute | {"data": f"->{data}", "c/nowhere": "->/none"})

    with logged("WARNING") as lines:
        fetch(tmp_path, "c", "best", "data")

    assert read(tmp_path / "out/n-0") == kept | {
        "c/last": "->1", "best": "->c", "c/next": "->2",
        "c/set": "12345", "data/set": "12345", "data/alias": "->set",
    }  # fmt: skip
    assert (tmp_path / "out/n-0/c/set").samefile(tmp_path / "out/n-0/data/set")
    assert ["points outside the outputs" in line for line in lines] == [True, True]


def test_if_one_output_is_nested_too_deeply_the_fetch_fails_but_saves_the_rest_in_a_separate_folder(
    tmp_path,
):
    write(tmp_path, {"work/good": "1", "work/" + "d/" * 128 + "x": "", "out/n-0/good": "whole"})

    answer = fetch(tmp_path, ".")

    assert isinstance(answer, NotFetched) and "more than 128 folders deep" in answer.reason
    assert read(tmp_path / "out") == {"n-0/good": "whole", "incomplete/n-0/good": "1"}


def test_an_output_glob_skips_an_unreadable_folder_owned_by_another_user(tmp_path, monkeypatch):
    work, look = write(tmp_path, {"run/model": "1", "lost+found/x": ""}), os.stat

    def refusing(path, **options):
        if "lost+found/" in str(path):
            raise PermissionError(errno.EACCES, "Permission denied")
        return look(path, **options)

    monkeypatch.setattr(os, "stat", refusing)
    monkeypatch.setattr(os, "access", lambda path, _mode: "lost+found" not in path)
    as_owner = files.list_outputs(str(work), ["*/model"]).unreadable
    monkeypatch.setattr(os, "getuid", lambda: -1)

    assert as_owner == {"lost+found/model": "Permission denied"}
    assert files.list_outputs(str(work), ["*/model"]).unreadable == {}


def test_a_constantly_growing_output_file_is_fetched_with_a_warning(tmp_path, monkeypatch):
    work, match = write(tmp_path / "work", {"log": "1", "model": "2"}), files.list_outputs

    def match_and_write(*given):
        found = match(*given)
        write(work, {"log": (work / "log").read_text() + "1"})
        return found

    monkeypatch.setattr(files, "list_outputs", match_and_write)
    with logged("WARNING") as lines:
        assert fetch(tmp_path, "*") == Fetched(2, 3)

    assert ["'log'" in line for line in lines] == [True]


def test_fetching_many_files_needs_few_fsync_calls_and_reports_file_progress(tmp_path, monkeypatch):
    write(tmp_path / "work", {str(number): "x" for number in range(100)})
    synced, transfer = [], Transfer(str(tmp_path / "out/n-0"))
    bring = bringing(tmp_path, ".")
    monkeypatch.setattr(os, "fsync", synced.append)
    monkeypatch.setattr("cluster_reconciler.executors.support.synced._sync_file_system", bool)

    transfer.run(bring)

    assert len(synced) < 5
    now = transfer.progress
    said = fetch_progress_text(Fetching(now.size, now.size_total, now.files, now.files_total))
    assert said == "100 bytes of 100 bytes, 100 of 100 files"


def test_partly_fetched_files_are_kept_until_the_fetch_is_cancelled_or_the_local_machine_reboots(
    tmp_path, monkeypatch
):
    bring, fetches = bringing(write(tmp_path, {"work/a": "1"}), "a"), Fetches()

    def cut(transfer):
        bring(transfer)
        raise ProviderError("cut")

    def staged_after_a_cut(name):
        with pytest.raises(ProviderError, match="cut"):
            all(iter(partial(fetches.poll, name, str(tmp_path / "out" / name), cut), None))
        return sorted(one.split("-")[1] for one in os.listdir(tmp_path / "out"))

    assert [staged_after_a_cut(name) for name in "ab"] == [["a"], ["a", "b"]]
    fetches.cancel("a")
    assert staged_after_a_cut("c") == ["b", "c"]
    monkeypatch.setattr(staging, "_boot_key", lambda: "next")
    staging._staging_folders.cache_clear()  # No process survives a reboot.
    assert staged_after_a_cut("d") == ["d"]


def test_fetches_of_many_tasks_search_the_outputs_folder_for_leftovers_once_a_minute(
    tmp_path, monkeypatch
):
    write(tmp_path, {"work/a": "1"})
    monkeypatch.setattr(staging, "monotonic", lambda: 0)
    fetch(tmp_path, "a")
    leftover = write(tmp_path / "out/.fetching-n-1-otherboot", {"content/a": "1"})

    fetch(tmp_path, "a")
    assert leftover.exists()

    monkeypatch.setattr(staging, "monotonic", lambda: staging.SEARCH_S)
    fetch(tmp_path, "a")
    assert not leftover.exists()


def test_a_fetch_cancelled_before_the_transfer_leaves_no_staged_files(tmp_path):
    bring = bringing(write(tmp_path, {"work/a": "1"}), "a")
    (transfer := Transfer(str(tmp_path / "out/n-0"))).discard()

    with pytest.raises(ProviderError, match="cancelled"):
        transfer.run(bring)

    assert os.listdir(tmp_path / "out") == []


def test_fetch_to_a_disk_without_link_support_copies_files_and_warns_of_skipped_symlinks(
    tmp_path, monkeypatch
):
    work = write(tmp_path / "work", {"c/1": "one", "c/last": "->1"})
    os.link(work / "c/1", work / "c/same")

    def refuse(*_given):
        raise PermissionError(errno.EPERM, "Operation not permitted")

    for name in "symlink", "link", "chmod":
        monkeypatch.setattr(os, name, refuse)
    with logged("WARNING") as lines:
        fetch(tmp_path, "c")

    assert read(tmp_path / "out/n-0") == {"c/1": "one", "c/same": "one"}
    assert ["'c/last'" in line for line in lines] == [True]


# -- what plug-ins rely on ------------------------------------------------------------------------


def test_hard_linked_output_files_are_listed_as_separate_regular_files(tmp_path):
    work = write(tmp_path / "work", {"a": "123"})
    os.link(work / "a", work / "b")
    os.utime(work / "a", (0, 1.5))
    found = files.match_outputs(str(work), ["*"])

    rest = files.tar_of(found._replace(entries=found.entries[1:]))
    Transfer(str(tmp_path / "n-0")).run(lambda one: one.receive(rest) or ())

    assert [(one.size, one.mtime, one.link) for one in found.entries] == [(3, 1.5, "")] * 2
    assert found.size == 6 and read(tmp_path / "n-0") == {"b": "123"}


def test_listing_output_files_raises_if_folders_nest_too_deeply_instead_of_returning_a_partial_list(
    tmp_path,
):
    write(tmp_path, {"good": "1", "d/" * 128 + "x": ""})

    with pytest.raises(OSError, match="folders deep"):
        files.match_outputs(str(tmp_path), ["."])


def test_files_written_to_the_staging_folder_by_a_plug_in_are_included_in_the_fetch(tmp_path):
    work = write(tmp_path / "work", {"d/a": "1"})

    def bring(transfer):
        transfer.receive(files.tar_of(files.match_outputs(str(work), ["d"])))
        assert read(Path(transfer.staged)) == {"d/a": "1"} and outputs.STAGED in transfer.staged
        write(Path(transfer.staged), {transfer.place_of(path): "123" for path in ("d/a", "d/b")})
        return ()

    assert Transfer(str(tmp_path / "n-0")).run(bring) == Fetched(2, 6)
    assert read(tmp_path / "n-0") == {"d/a": "123", "d/b": "123"}
    assert outputs.FLUSH_BYTES == 16 * 1024 * 1024


def test_fetching_outputs_as_a_tar_fails_if_the_unpacked_files_are_deleted_before_it_finishes(
    tmp_path,
):
    def bring(transfer):
        transfer.receive([archive([("d/a", stat.S_IFREG, ""), ("b", stat.S_IFREG, "")])])
        shutil.rmtree(f"{transfer.staged}/d")
        return ()

    with pytest.raises(ProviderError, match="were removed"):
        Transfer(str(tmp_path / "n-0")).run(bring)


def fetch_as(run, lease, unreadable=()):
    def bring(transfer):
        found = files.list_outputs(str(lease / "work"), ["*"])
        with transfer.listed(found.entries, dict.fromkeys(unreadable, "denied"), {}) as receiver:
            receiver.copy(found.tree(as_it_is=False), int)
        return ()

    with stamped(run), suppress(ProviderError):
        Transfer(str(lease / "out/n-0")).run(bring)


@pytest.mark.parametrize("has_attributes", [True, False])
@pytest.mark.parametrize("log", ["first", "second try"])
def test_a_complete_fetch_deletes_the_files_of_an_earlier_partial_fetch_but_archives_any_that_differ(
    tmp_path, monkeypatch, log, has_attributes
):
    if not has_attributes:
        monkeypatch.delattr(os, "setxattr", raising=False)
    work, out = write(tmp_path / "work", {"d/model": "1", "log": "first"}), tmp_path / "out"
    fetch_as("a", tmp_path, unreadable=["closed"])
    assert read(out / "incomplete/n-0") == read(work)
    write(work, {"closed": "2", "log": log})

    fetch_as("a", tmp_path)

    kept = [(read(one), origins.read(str(one)).run) for one in out.glob("earlier/incomplete-n-0-*")]
    assert kept == ([] if log == "first" else [({"log": "first"}, "a")])
    assert read(out / "n-0") == read(work) and not (out / "incomplete").exists()


def test_a_fetch_does_not_remove_the_partly_fetched_outputs_of_another_run(tmp_path):
    write(tmp_path / "work", {"model": "1"})
    fetch_as("a", tmp_path, unreadable=["closed"])

    fetch_as("b", tmp_path)

    assert read(tmp_path / "out/incomplete/n-0") == read(tmp_path / "out/n-0") == {"model": "1"}


FILLS_UP = """
import os
from cluster_reconciler import ProviderError
from cluster_reconciler.executors.node import files
from cluster_reconciler.executors.providers.common.outputs import Transfer
def bring(transfer, meanwhile):
    found = files.list_outputs("work", ["*"])
    with transfer.listed(found.entries, {}, {}) as receiver:
        print(len(receiver.wanted))
        meanwhile()
        receiver.copy(found.tree(as_it_is=False), int)
    return ()
def fill():
    with open("disk/other", "wb") as file:
        file.write(bytes(600_000))
try:
    Transfer("disk/n-0").run(lambda one: bring(one, fill))
except ProviderError as error:
    print("free up space" in str(error), os.path.exists("disk/n-0"))
os.unlink("disk/other")
Transfer("disk/n-0").run(lambda one: bring(one, int))
print(os.listdir("disk"), open("disk/n-0/b").read() == open("work/b").read())
"""


@pytest.mark.process
def test_a_fetch_interrupted_by_a_full_disk_resumes_once_space_is_freed(tmp_path):
    write(tmp_path, {"work/a": "a" * 300_000, "work/b": "bc" * 150_000, "disk/hidden": ""})
    if subprocess.run(["unshare", "-rm", "true"], check=False).returncode:
        pytest.skip("this user cannot have a mount namespace")
    line = 'mount -t tmpfs -o size=1m none disk && exec "$0" -c "$1"'

    said = subprocess.check_output(
        ["unshare", "-rm", "sh", "-c", line, sys.executable, FILLS_UP], cwd=tmp_path, text=True
    )

    assert said.splitlines() == ["2", "True False", "1", "['n-0'] True"]


def header(name, kind=tarfile.REGTYPE, size=0, link=""):
    member = tarfile.TarInfo(name)
    member.type, member.size, member.linkname = kind, size, link
    return member.tobuf(tarfile.GNU_FORMAT)


@pytest.mark.parametrize(
    ("first", "why"),
    [
        (header("d/" * 5000 + "x"), "more than 3072 bytes"),
        (header("d/" * 128 + "x"), "more than 128 folders"),
        (header("n" * 256), "more than 255 bytes"),
        (header("huge", size=2**49), "No space left"),
        (header("x", tarfile.XHDTYPE) * 9, "more than 8 tar headers"),
    ],
    ids=["path", "depth", "name", "size", "headers"],
)
def test_a_fetched_tar_entry_exceeding_a_path_or_size_limit_is_refused_before_anything_is_written(
    tmp_path, first, why
):
    with pytest.raises(ProviderError, match=why):
        Transfer(str(tmp_path / "n-0")).run(lambda one: one.receive([first]))

    assert os.listdir(tmp_path) == []


def test_fetch_rejects_a_tar_stream_whose_file_names_exceed_the_total_size_limit(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("cluster_reconciler.executors.node.trees.listing.NAMES_BYTES_MAX", 250)
    headers = [header(letter * 90) for letter in "abc"]

    with pytest.raises(ProviderError, match="MB of names"):
        Transfer(str(tmp_path / "n-0")).run(lambda one: one.receive(headers))


def test_fetch_rejects_a_file_list_too_large_for_the_disk_before_receiving_content(tmp_path):
    huge = [Entry("huge", stat.S_IFREG | 0o644, 2**49, key="k")]

    with pytest.raises(ProviderError, match="free up space"):
        Transfer(str(tmp_path / "n-0")).run(
            partial(receive, b"".join(encode_section(pack_entries(huge))))
        )


# -- fuzzing --------------------------------------------------------------------------------------

NAMES = st.sampled_from(["a", "a", "b", "A", "..", "..", ".", "", "own", "tree", "é"])
PATHS = st.lists(NAMES, min_size=1, max_size=3).map("/".join)
KINDS = st.sampled_from([stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK, 0])
"""0 is a hard link."""
MEMBERS = st.lists(st.tuples(st.sampled_from(["a", "b", "a/b"]) | PATHS, KINDS, PATHS), max_size=5)
DAMAGE = st.lists(st.tuples(st.integers(0, 4000), st.binary(max_size=4)), max_size=2)


def damaged(data, damage):
    data = bytearray(data)
    for at, other in damage:
        start = at % max(1, len(data))  # Earlier damage may have deleted every byte.
        data[start : start + max(1, len(other))] = other
    return bytes(data)


def receive(data, transfer):
    reader = SectionReader([data])
    with transfer.listed(unpack_entries(reader.read_section()), {}, {}) as receiver:
        if receiver is not None:
            receiver.receive(reader.read_section())
    return ()


def assert_stays_inside(bring):
    """It may refuse the stream, with ProviderError."""
    with tempfile.TemporaryDirectory() as temporary:
        top = write(Path(temporary).resolve(), {"own": "mine", "out/own": "mine"})
        with suppress(ProviderError), logged("WARNING"):
            Transfer(str(folder := top / "out/n-0")).run(bring)
        for path in folder.rglob("*"):
            assert Path(os.path.realpath(path)).is_relative_to(folder)
        staging.remove_tree(str(folder))
        found = {name: text for name, text in read(top).items() if staging.STAGED not in name}
        assert found == {"own": "mine", "out/own": "mine"}
        assert sorted(os.listdir(top)) == ["out", "own"]


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(MEMBERS, DAMAGE, st.booleans())
def test_receiving_a_randomly_corrupted_folder_transfer_never_crashes_or_writes_outside_the_target(
    members, damage, is_list_damaged
):
    entries = [
        Entry(path, kind | 0o755, 3, key=f"k{number}")
        if kind == stat.S_IFREG
        else Entry(path, (kind or stat.S_IFREG) | 0o755, link=link * (kind != stat.S_IFDIR))
        for number, (path, kind, link) in enumerate(members)
    ]
    tree = Tree(entries, {one.key: None for one in entries})
    wanted = {index: 0 for index, one in enumerate(entries) if one.size}
    listing = b"".join(pack_entries(entries)) or b"\0"
    listing = b"".join(encode_section([damaged(listing, damage * is_list_damaged)]))
    rest = b"".join(encode_content(tree, wanted, TransferProgress(), lambda *_: [(0, b"new")]))

    assert_stays_inside(partial(receive, listing + damaged(rest, damage * (not is_list_damaged))))


def archive(members, times=()):
    types = {stat.S_IFREG: b"0", 0: b"1", stat.S_IFLNK: b"2", stat.S_IFDIR: b"5"}
    with tarfile.open(fileobj=(data := io.BytesIO()), mode="w") as tar:
        for path, kind, link in members:
            member = tarfile.TarInfo(path)
            member.type, member.linkname, member.mode = types[kind], link, 0o755
            member.size, member.pax_headers = 3 * (kind == stat.S_IFREG), dict(times)
            tar.addfile(member, io.BytesIO(b"new"))
    return data.getvalue()


EXTENDED = st.dictionaries(
    st.sampled_from(["mtime", "size", "path", "linkpath"]),
    st.text("0129.-e/\0", max_size=30),
    max_size=1,
)


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(MEMBERS, EXTENDED, DAMAGE)
def test_fuzzed_tar_streams_never_escape_the_target_folder_or_crash_the_receiver(
    members, extended, damage
):
    data = damaged(archive(members, extended), damage)

    assert_stays_inside(lambda one: one.receive([data]) or ())
    with tempfile.TemporaryDirectory() as temporary:
        top = write(Path(temporary), {"own": "mine"})
        with suppress(OSError):
            unpack(iter([data]), temporary, "copy")
        assert {*os.listdir(top)} <= {"own", "copy"} and (top / "own").read_text() == "mine"


@pytest.fixture
def own_folder():
    """Of a user whom modes bind, which they do not for root."""
    is_root = os.geteuid() == 0
    folder = Path(tempfile.mkdtemp(dir="/tmp"))  # TMPDIR may be closed to that user.
    if is_root:
        os.chown(folder, 65534, -1)
        os.seteuid(65534)
    try:
        yield folder
    finally:
        if is_root:
            os.seteuid(0)
        staging.remove_tree(str(folder))


def test_fetch_moves_a_read_only_earlier_result_aside_and_keeps_its_permissions(own_folder):
    write(own_folder / "out/n-0", {"model": "old"}).chmod(0o555)
    write(own_folder / "work", {"model": "new"})

    earlier = Path(fetch(own_folder, "model").earlier)

    assert read(own_folder / "out/n-0") == {"model": "new"}
    assert (read(earlier), stat.S_IMODE(earlier.stat().st_mode)) == ({"model": "old"}, 0o555)


def test_fetching_an_unreadable_folder_fails_and_leaves_an_empty_readable_local_copy(
    own_folder,
):
    write(own_folder / "work", {"o/log": "1", "o/closed/model": "2"})
    (own_folder / "work/o/closed").chmod(0)

    assert isinstance(fetch(own_folder, "o"), NotFetched)

    assert os.listdir(own_folder / "out/incomplete/n-0/o/closed") == []
