"""A fetch sends only what its base lacks, and never takes a file that differs."""

import asyncio
import base64
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from queue import SimpleQueue
from types import SimpleNamespace

import pytest

from cluster_reconciler.executors.node import files
from cluster_reconciler.executors.node.agent import send
from cluster_reconciler.executors.node.trees.stream import Receiver
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common import base_folder
from cluster_reconciler.executors.providers.common.base_folder import BaseFolder
from cluster_reconciler.executors.providers.common.outputs import Transfer
from cluster_reconciler.executors.providers.remote.agent import download
from tests.kits.file_trees import read, write
from tests.kits.origin_kit import stamped
from tests.kits.waiting import DEADLINE_S, until


class Machine:
    """Both real ends of a fetch, on two threads."""

    def __init__(self, top, monkeypatch):
        self.work, self.sent, self.hashed = top / "work", [], []
        self.has_link, self.logins = False, 0
        self.work.mkdir()
        files.mark_outputs_unfetched(str(top), ["*"])
        receive, digests = Receiver.receive, send.encode_digests

        def receiving(receiver, blocks):
            self.sent += [receiver._entries[index].size for index in receiver.wanted]
            receive(receiver, blocks)

        def hashing(tree, indexes):
            self.hashed += [tree.entries[index].path for index in indexes]
            return digests(tree, indexes)

        def over_the_link(_link, request):
            answer = (
                send.pack_outputs_if_small(str(top), str(self.work), request)
                if self.has_link
                else {}
            )
            return base64.b64decode(answer.get("stream", ""))

        @contextmanager
        def open_bulk(_link, request, _cancelled):
            self.logins += 1
            there, back = SimpleQueue(), SimpleQueue()
            with ThreadPoolExecutor(1) as pool:
                peer = end_of(there, back)
                sending = pool.submit(send.send_outputs, str(top), str(self.work), request, peer)
                yield end_of(back, there)
                sending.result()

        monkeypatch.setattr(Receiver, "receive", receiving)
        monkeypatch.setattr(send, "encode_digests", hashing)
        monkeypatch.setattr(download, "open_bulk_connection", open_bulk)
        monkeypatch.setattr(download, "_fetch_small_outputs", over_the_link)

    def fetch(self, folder, base=None, run="a"):
        self.sent, self.hashed = [], []
        link = SimpleNamespace(name="h", silence=10, settings=SimpleNamespace(shares_hosts=True))
        with stamped(run):
            transfer = Transfer(str(folder), base)
        transfer.run(download.OutputsDownload(link, "", ["*"]).download_with_retries)
        assert read(folder) == read(self.work)
        return transfer


def end_of(incoming, outgoing):
    """Return a fake for either end: the provider's `BulkConnection` or the agent's `BulkPeer`."""

    def read_pieces():
        return iter(lambda: incoming.get(timeout=DEADLINE_S), None)

    return SimpleNamespace(write=outgoing.put, read_chunks=read_pieces, read_pieces=read_pieces)


@pytest.fixture
def machine(tmp_path, monkeypatch):
    return Machine(tmp_path, monkeypatch)


def forge(path, text):
    """Other bytes, with the size, time and inode of before."""
    before = path.stat()
    while path.stat().st_ctime_ns == before.st_ctime_ns:
        path.write_text(text)
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize(
    ("made", "logins"),
    [
        ({"d/a": "1", "empty": "", "b": "x" * 100_000}, 0),
        ({"a": "1", "b": "x" * send.SMALL_BYTES_MAX}, 1),
        ({f"d/{n}": "" for n in range(send.SMALL_PATHS_MAX)}, 1),
    ],
)
def test_small_outputs_are_fetched_over_the_existing_ssh_connection_and_large_ones_over_a_new_one(
    machine, tmp_path, made, logins
):
    write(machine.work, made)
    machine.has_link = True

    machine.fetch(tmp_path / "out/n-0")

    assert machine.logins == logins


def test_retrying_an_interrupted_fetch_of_small_outputs_transfers_only_the_missing_files(
    machine, tmp_path, monkeypatch
):
    def first_file_only(receiver, _descriptor, index, *rest):
        if index:
            raise ProviderError("it broke")
        fill(receiver, _descriptor, index, *rest)

    write(machine.work, {"a": "1", "b": "22"})
    machine.has_link, fill = True, Receiver._write_file
    monkeypatch.setattr(Receiver, "_write_file", first_file_only)
    with pytest.raises(ProviderError, match="it broke"):
        machine.fetch(tmp_path / "out/n-0")

    monkeypatch.setattr(Receiver, "_write_file", fill)
    machine.fetch(tmp_path / "out/n-0")

    assert (machine.sent, machine.logins) == ([2], 1)


def test_no_second_download_of_small_output_files_is_requested_while_the_first_is_pending(
    monkeypatch,
):
    async def ask(what, **_request):
        asked.append(what)
        await arrives.wait()
        return {"stream": base64.b64encode(b"late")}

    async def fetches():
        link.loop = asyncio.get_running_loop()
        found = [await asyncio.to_thread(download._fetch_small_outputs, link, {}) for _ in range(2)]
        await asyncio.to_thread(until, lambda: asked)
        assert (found, len(asked)) == ([b"", b""], 1)
        arrives.set()
        monkeypatch.setattr(download, "SMALL_FETCH_TIMEOUT_S", DEADLINE_S)
        assert await asyncio.to_thread(download._fetch_small_outputs, link, {}) == b"late"

    monkeypatch.setattr(download, "SMALL_FETCH_TIMEOUT_S", 0.01)
    asked, arrives = [], asyncio.Event()
    link = SimpleNamespace(up=threading.Event(), small_fetch=threading.Lock(), ask=ask)
    link.up.set()

    asyncio.run(fetches())


def test_a_repeated_fetch_transfers_only_files_changed_on_either_side(machine, tmp_path):
    write(machine.work, {"d/same": "1", "there": "22", "here": "333", "gone": "4444", "old": "x"})
    machine.fetch(out := tmp_path / "out/n-0")
    forge(machine.work / "there", "ab")
    forge(out / "here", "abc")
    (out / "gone").unlink()
    (machine.work / "old").unlink()
    write(machine.work, {"new": "55555"}).joinpath("d/same").chmod(0o700)

    machine.fetch(out)

    (earlier,) = (tmp_path / "out/earlier").iterdir()
    assert sorted(machine.sent) == [2, 3, 4, 5]
    assert read(earlier) == {"d/same": "1", "there": "22", "here": "abc", "old": "x"}
    assert ((out / "d/same").stat().st_nlink, (out / "d/same").stat().st_mode) == (1, 0o100700)


def test_incremental_fetch_reuses_only_files_fetched_by_the_same_run(machine, tmp_path):
    write(machine.work, {"model": "1"})
    machine.fetch(out := tmp_path / "out/n-0")
    write(machine.work, {"log": "22"})

    machine.fetch(out, run="b")
    assert (machine.sent, machine.hashed) == ([2, 1], [])

    machine.fetch(out)
    assert machine.sent == [2]


def test_incremental_fetch_does_not_follow_symlinks_in_the_previous_copy(machine, tmp_path):
    write(machine.work, {"d/a": "1", "b": "22"})
    (base := tmp_path / "base").mkdir()
    for name in "db":
        (base / name).symlink_to(machine.work / name)

    machine.fetch(tmp_path / "out/n-0", BaseFolder(str(base)))

    assert (machine.sent, machine.hashed) == ([2, 1], [])


def test_a_repeated_fetch_hard_links_unchanged_files_without_sending_or_hashing_them(
    machine, tmp_path, monkeypatch
):
    monkeypatch.setattr(send, "TIMESTAMP_RESOLUTION_NS", -(10**9))  # No file is recent.
    write(machine.work, {"same": "1", "there": "22", "here": "333"})
    base = machine.fetch(tmp_path / "out/1").as_base(links=True)
    forge(machine.work / "there", "ab")
    forge(tmp_path / "out/1/here", "abc")

    second = machine.fetch(tmp_path / "out/2", base)

    assert (machine.sent, machine.hashed) == ([3, 2], ["here", "there"])
    assert (tmp_path / "out/2/same").samefile(tmp_path / "out/1/same")

    shutil.rmtree(tmp_path / "out/1")
    monkeypatch.setattr(base_folder, "read_file_pieces", None)
    machine.fetch(tmp_path / "out/3", second.as_base(links=True))

    assert (machine.sent, machine.hashed) == ([], [])


def test_a_second_fetch_compares_a_file_by_hash_if_its_timestamp_was_too_recent_to_trust(
    machine, tmp_path, monkeypatch
):
    monkeypatch.setattr(send, "TIMESTAMP_RESOLUTION_NS", 3600 * 10**9)
    write(machine.work, {"model": "1"})
    base = machine.fetch(tmp_path / "out/1").as_base(links=True)

    machine.fetch(tmp_path / "out/2", base)

    assert (machine.sent, machine.hashed) == ([], ["model"])
    assert (tmp_path / "out/2/model").samefile(tmp_path / "out/1/model")


def test_a_second_fetch_makes_a_separate_local_copy_of_a_file_whose_permissions_or_hard_links_changed(
    machine, tmp_path
):
    write(machine.work, {"a": "1", "mode": "22"}).joinpath("mode").chmod(0o600)
    os.link(machine.work / "a", machine.work / "b")
    base = machine.fetch(tmp_path / "out/1").as_base(links=True)
    (machine.work / "b").unlink()
    shutil.copy2(machine.work / "a", machine.work / "b")
    (machine.work / "mode").chmod(0o700)

    machine.fetch(out := tmp_path / "out/2", base)

    assert machine.sent == [] and not (out / "a").samefile(out / "b")
    assert [(tmp_path / f"out/{n}/mode").stat().st_mode & 0o777 for n in "12"] == [0o600, 0o700]
