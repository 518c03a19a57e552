"""Brings code and inputs into a node's folder.  `node/agent/uploads.py` is the other end.

A small upload goes over the machine's link, which saves a login.  Any other gets a connection and a
thread of its own.  Both send only what the machine lacks, and so resume after a broken connection.
"""

import asyncio
import base64
import math
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import TypeVar
from weakref import WeakKeyDictionary

from msgspec import Struct

from cluster_reconciler.executors.node.agent.uploads import run_of
from cluster_reconciler.executors.node.reasons import disk_advice
from cluster_reconciler.executors.node.trees import listing, stream
from cluster_reconciler.executors.node.trees.delivery import CODE
from cluster_reconciler.executors.node.trees.listing import BadStream, Entry, Source, Tree
from cluster_reconciler.executors.provider import ProviderError, Wait
from cluster_reconciler.executors.providers.common.reporter import copy_text
from cluster_reconciler.executors.providers.remote.agent.bulk import open_bulk
from cluster_reconciler.executors.providers.remote.agent.link import AgentFailed, Link, Unreachable
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.executors.providers.remote.transport.channel import Fault

T = TypeVar("T")

INLINE_BYTES_MAX = 128 * 1024
"""The most bytes to upload over a machine's main connection.  Larger uploads get their own
connection, so that they do not delay heartbeats.
"""
INLINE_ENTRIES_MAX, INLINE_TREE_BYTES_MAX = 5000, 10**9
"""The most entries and bytes that a file tree may have to be uploaded over a machine's main
connection.  Such an upload reports no progress, so it must finish quickly.
"""
TRIES_MAX = 3
"""The retry limit for an upload, both when its connection keeps breaking without progress and when
a file keeps changing.
"""
SHOW_S, RETRY_S, SHARE_S = 1.0, 0.5, 20.0
STALLED_S = 10.0
"""An upload counts as stalled after this many seconds without progress.  The node's status then
shows when the upload will time out.
"""


class Cargo(Struct, frozen=True):
    """A tree of files to upload to a node."""

    kind: str
    """What the uploaded files are: `CODE` or `INPUTS`."""
    title: str
    """The name of the uploaded folder in progress and error messages."""
    version: str
    tree: Tree
    may_defer: bool = False
    """Whether a queued job may get these files only when it starts.  Until then they stay in the
    cache on the shared disk, and are not copied to the node's folder.
    """


class _Unreadable(Exception):
    """Raised to abort an upload when a local file cannot be read.

    It is deliberately not an OSError, because `stream.content`, which reads the files, catches
    those and skips the file.
    """


class Uploader:
    """Uploads trees of files to one node.  Use it only on the event loop thread of `Links`."""

    def __init__(
        self,
        link: Link,
        name: str,
        tags: Mapping[str, str],
        show: Callable[[Wait, bool], None],
        shared: "SharedCodeUploads | None" = None,
    ) -> None:
        """Create an uploader.  `show` is called with the status to display, and with whether the
        upload has advanced since the last call.
        """
        self._link = link
        self._show = show
        self._shared = shared
        self._run = run_of({**tags})
        self._node = {"name": name, "cache": self._run if link.settings.shares_hosts else ""}

    async def bring(self, make: Callable[[bool, threading.Event], Cargo]) -> str:
        """Upload a tree of files to the node, and return its version.  Raises ProviderError.

        The callback `make(is_retry, cancelled)` lists the files, on a worker thread.  If a file
        changes before it has been sent, `make` is called again and the upload is retried.
        """
        tries = 0
        while True:
            cargo = await _in_thread(partial(make, tries > 0))
            try:
                await self._in_turn(cargo)
            except _Unreadable as unreadable:
                error, tries = unreadable.args[0], tries + 1
                is_changed = isinstance(error, (listing.Changed, FileNotFoundError))
                if not is_changed or tries >= TRIES_MAX:
                    advice = "stop what writes to it" if is_changed else "check that file"
                    cause = f"{cargo.title} cannot be copied: {error}"
                    raise ProviderError(cause, advice=advice) from error
            else:
                return cargo.version

    async def _in_turn(self, cargo: Cargo) -> None:
        """Upload the files in `cargo` once it is their turn, and show progress in the node's
        status.

        Uploads to the same machine run one at a time, so that later ones can reuse files.
        Likewise, machines that share a disk wait until one of them has received the code.  While
        waiting, the node shows the progress of the upload ahead of it.
        """
        shared = self._shared if cargo.kind == CODE else None
        node = {**self._node, "shared_code": self._run if shared else ""}
        upload = _Upload(self._link, cargo, node)
        line = _LINES.setdefault(self._link, _UploadLine())
        before = shared.line if shared else line

        async def send() -> None:
            if not (shared and await shared.sends_first(self._run, cargo.version, upload)):
                async with line.turn:
                    await line.run(upload)

        sending = asyncio.create_task(send())
        seen = (line.first or upload).mark
        moved_at = monotonic()
        try:
            while not sending.done():
                first = line.first or (before.first if not upload.has_begun else None) or upload
                mark = first.mark
                moved_at = moved_at if mark == seen else monotonic()
                limit = math.inf if monotonic() - moved_at < STALLED_S else None
                self._show(Wait(first.words(), limit), mark != seen)
                seen = mark
                await asyncio.wait([sending], timeout=SHOW_S)
            sending.result()
        finally:
            sending.cancel()


class _UploadLine:
    def __init__(self) -> None:
        self.turn = asyncio.Lock()
        self.first: _Upload | None = None

    async def run(self, upload: "_Upload") -> None:
        """Run the upload, and expose it as `self.first` meanwhile.  Uploads run one at a time, so
        the caller must hold the lock `self.turn`.
        """
        self.first = upload
        try:
            await upload.run()
        finally:
            self.first = None


class SharedCodeUploads:
    """Uploads each version of a run's code to a shared disk only once.

    Use this class only on the connections' event loop thread.  Its remote counterpart is
    `node/trees/shared_code.py`.
    """

    def __init__(self, ask: Callable[..., Awaitable[object]]) -> None:
        """Prepare to upload code to the shared disk.  `ask` sends a request to the cluster's login
        host, which can write to that disk.
        """
        self.line = _UploadLine()
        self._ask = ask
        self._sent: dict[str, set[str]] = {}
        """The code versions already on the shared disk, by run."""

    async def sends_first(self, run: str, version: str, upload: "_Upload") -> bool:
        """Run `upload` and return True, if this process has not yet put this `version` of the run's
        code on the shared disk.  Otherwise do nothing and return False.

        Concurrent callers wait until that first upload has finished.
        """
        if version in self._sent.get(run, ()):
            return False
        async with self.line.turn:
            if version in self._sent.setdefault(run, set()):
                return False
            with suppress(ProviderError, TimeoutError):  # Each node then gets its own upload.
                await asyncio.wait_for(self._ask("share_code", run=run), SHARE_S)
            await self.line.run(upload)
            self._sent[run].add(version)
            return True

    async def drop(self, run: str, *, has_ended: bool) -> None:
        """Delete the run's cached code from the shared disk, unless a node of the run still uses
        that disk.

        If this process uploaded the code, keep it for later nodes until the whole run is over,
        which the caller signals with `has_ended`.  Raises ProviderError.
        """
        if has_ended or run not in self._sent:
            async with self.line.turn:
                self._sent.pop(run, None)
                await self._ask("drop_code", run=run)


_LINES: WeakKeyDictionary[Link, _UploadLine] = WeakKeyDictionary()


class _Upload:
    def __init__(self, link: Link, cargo: Cargo, node: Mapping[str, str]) -> None:
        self._link, self._cargo, self._tree = link, cargo, cargo.tree
        self._request: dict[str, object] = {**node, "kind": cargo.kind, "version": cargo.version}
        self._request["may_defer"] = cargo.may_defer
        self._progress = stream.TransferProgress()
        self._news = 0
        self.has_begun = False
        self._lacking = float("inf")
        """The bytes left to upload, as measured at the start of each try.  The lowest value is
        kept.  A try that lowers it has made progress, which resets the count of retries.
        """

    @property
    def mark(self) -> object:
        """Return a value that changes whenever the upload makes progress."""
        return self._request["name"], self._progress.size, self._news

    def words(self) -> str:
        return copy_text(self._cargo.title, self._link.name, self._progress)

    async def run(self) -> None:
        """Upload the files, over the machine's main connection if they are small and otherwise over
        a new one.  Raises ProviderError or _Unreadable.
        """
        self.has_begun = True
        try:
            await self._link.ask("hold_cache", cache=self._request["cache"])
            if not await self._send_inline():
                await _in_thread(self._send_beside)
        except BadStream as error:
            cause = f"{self._link.name}: its answer is damaged ({error})"
            raise ProviderError(cause, advice="see whether a login script prints late") from error
        except OSError as error:  # A path beyond the limits.
            raise ProviderError(f"{self._cargo.title} cannot be copied: {error}") from error

    async def _send_inline(self) -> bool:
        """Upload the files over the connection that is already open.  Return False if they are too
        large for that.
        """
        entries = self._tree.entries
        if len(entries) > INLINE_ENTRIES_MAX or self._tree.size > INLINE_TREE_BYTES_MAX:
            return False
        wanted: dict[int, int] = {}
        for _ in range(2):  # The first request only finds out what is lacking.
            if not (data := await asyncio.to_thread(self._inline, wanted)):
                break
            answer = await self._link.ask("upload", **self._request, stream=data)
            if "wanted" not in answer:
                return True
            reader = stream.SectionReader([base64.b64decode(answer["wanted"])])
            # Send whole files: a partial file may be gone by the next request, leaving a hole.
            wanted = dict.fromkeys(stream.wanted_in(reader.section(), entries), 0)
        return False

    def _inline(self, wanted: dict[int, int]) -> str:
        data = b""
        for blocks in (
            self._listing(),
            stream.content(self._tree, wanted, stream.TransferProgress(), _read),
        ):
            for block in blocks:
                data += block
                if len(data) > INLINE_BYTES_MAX:
                    return ""
        return base64.b64encode(data).decode()

    def _listing(self) -> Iterator[bytes]:
        return stream.section(listing.packed(self._tree.entries))

    def _send_beside(self, cancelled: threading.Event) -> None:
        link, tries = self._link, 0
        while True:
            lacking = self._lacking
            try:
                return self._send_once(cancelled)
            except AgentFailed as error:
                cause = f"the folder cannot be copied: {error}{disk_advice(error)}"
                raise AgentFailed(f"{link.name}: {cause}") from error
            except Fault as fault:
                tries = 1 if self._lacking < lacking else tries + 1
                # The link may not have noticed the same break yet.
                until = monotonic() + (link.silence if tries > TRIES_MAX else RETRY_S)
                while link.up.is_set() and monotonic() < until and not cancelled.wait(0.1):
                    pass
                if not link.up.is_set():
                    raise Unreachable(link.trouble()) from fault
                if tries > TRIES_MAX:
                    cause = f"{self._cargo.title} cannot be copied: {link.name}: {fault}"
                    raise ProviderError(cause) from fault

    def _send_once(self, cancelled: threading.Event) -> None:
        with open_bulk(self._link, {"t": "receive", **self._request}, cancelled) as bulk:
            reader = stream.SectionReader(bulk.pieces())
            entries = self._tree.entries
            for block in self._listing():
                bulk.write(block)
            wanted = stream.wanted_in(reader.section(), entries)
            lacking = sum(entries[index].size - offset for index, offset in wanted.items())
            self._lacking = min(self._lacking, lacking)
            for block in stream.content(self._tree, wanted, self._progress, _read):
                bulk.write(block)
            for _ in reader.section():
                self._news += 1


def _read(entry: Entry, source: Source, start: int) -> Iterable[tuple[int, bytes]]:
    try:
        yield from listing.content_of(entry, source, start)
    except OSError as error:
        raise _Unreadable(error) from error


async def _in_thread(work: Callable[[threading.Event], T]) -> T:
    """Run `work` on a new thread and return its result.

    `work` gets an event that is set when the caller stops waiting.  An upload may take hours, so it
    must not occupy a thread of the loop's pool.
    """
    loop = asyncio.get_running_loop()
    cancelled = threading.Event()
    outcome: asyncio.Future[T] = loop.create_future()

    def run() -> None:
        try:
            result = work(cancelled)
        except Exception as error:  # noqa: BLE001 - the waiter raises it
            settle(outcome.set_exception, error)
        else:
            settle(outcome.set_result, result)

    def settle(how: Callable[..., None], value: object) -> None:
        with suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(lambda: None if outcome.done() else how(value))

    threading.Thread(target=run, name="upload", daemon=True).start()
    try:
        return await outcome
    finally:
        cancelled.set()
