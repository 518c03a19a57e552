"""Brings code and inputs into a node's folder.  `node/agent/uploads.py` is the other end.

A small upload goes over the machine's link, which saves a login.  Any other gets a connection and a
thread of its own.  Both send only what the machine lacks, and so resume after a broken connection.
"""

import asyncio
import heapq
import math
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from functools import partial
from weakref import WeakKeyDictionary

from msgspec import Struct
from msgspec.structs import asdict

from cluster_reconciler.executors.node.agent.caches import cache_name_from_tags
from cluster_reconciler.executors.node.agent.uploads import ADVANCED
from cluster_reconciler.executors.node.reasons import full_disk_advice
from cluster_reconciler.executors.node.spoiled import compress_json
from cluster_reconciler.executors.node.trees import listing, stream
from cluster_reconciler.executors.node.trees.delivery import CODE
from cluster_reconciler.executors.node.trees.listing import BadStream, Entry, FileSource, Tree
from cluster_reconciler.executors.node.trees.spares import SPARE_BYTES_MIN, spare_name_of_output
from cluster_reconciler.executors.provider import ProviderError, Wait
from cluster_reconciler.executors.providers.common.reporter import upload_progress_text
from cluster_reconciler.executors.providers.remote.agent.bulk import open_bulk_connection
from cluster_reconciler.executors.providers.remote.agent.link import AgentFailed, Link, Unreachable
from cluster_reconciler.executors.providers.remote.agent.upload_parts import UploadPartSender
from cluster_reconciler.executors.providers.remote.agent.upload_sources import UploadSources
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.executors.providers.remote.transport.channel import Fault
from cluster_reconciler.executors.sources.fingerprints import SETTLED_NS
from cluster_reconciler.executors.support.synced import sync_files

INLINE_BYTES_MAX, RELAYED_INLINE_BYTES_MAX = 8 * 10**6, 512 * 1024
"""The most bytes of files to upload over a machine's main connection, and over one that a scheduler
relays.  Larger uploads get their own connection, which is faster.
"""
INLINE_ENTRIES_MAX, INLINE_TREE_BYTES_MAX = 5000, 10**9
"""The most entries and bytes that a file tree may have to be uploaded over a machine's main
connection.  There, the copy out of the cache reports no progress, so it must finish quickly.
"""
TRIES_MAX = 3
"""The retry limit for an upload, both when its connection keeps breaking without progress and when
a file keeps changing.
"""
COARSE_TICK_NS = 2 * 10**9
"""The longest step of the timestamps on a file system that stores no fractions of a second."""
WRITEBACK_S = 60
"""The time within which Linux writes a change to disk by itself, with a margin."""
FLUSHED_FILES_MAX = 32
"""The most files that an upload flushes.  Flushing a whole new data set would take minutes."""
SHOW_S, RETRY_S, SHARE_S = 1.0, 0.5, 20.0
STALLED_S = 10.0
"""An upload counts as stalled after this many seconds without progress.  The node's status then
shows when the upload will time out.
"""


class UploadPayload(Struct, frozen=True):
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
    origin: UploadSources = UploadSources()


class _Unreadable(Exception):
    """Raised to abort an upload when a local file cannot be read.

    It is deliberately not an OSError, because `stream.encode_content`, which reads the files,
    catches those and skips the file.
    """


class Uploader:
    """Uploads code or input files to one remote node.

    Use it only on the event loop thread that handles all connections (see `LinkPool`).
    """

    def __init__(
        self,
        link: Link,
        name: str,
        tags: Mapping[str, str],
        show: Callable[[Wait, bool], None],
        shared: SharedCodeUploads | None = None,
    ) -> None:
        """Create an uploader.  `show` is called with the status to display, and with whether the
        upload has advanced since the last call.
        """
        self._link = link
        self._show = show
        self._shared = shared
        self._run = cache_name_from_tags({**tags})
        self._node = {"name": name, "cache": self._run if link.settings.shares_hosts else ""}

    async def upload_tree(self, make: Callable[[bool, threading.Event], UploadPayload]) -> str:
        """Upload a tree of files to the node, and return its version.  Raises ProviderError.

        The callback `make(is_retry, cancelled)` lists the files, on a worker thread.  If a file
        changes before it has been sent, `make` is called again and the upload is retried.
        """
        tries = 0
        while True:
            cargo = await _run_in_thread(partial(make, tries > 0))
            if self._link.settings.keep_cache and cargo.kind != CODE:
                unsettled = await asyncio.to_thread(
                    seconds_until_mtimes_reliable, cargo.tree, time.time_ns()
                )
                await asyncio.sleep(unsettled)
                await asyncio.to_thread(_flush_recent_writes, cargo.tree)
            try:
                await self._upload_in_turn(cargo)
            except _Unreadable as unreadable:
                error, tries = unreadable.args[0], tries + 1
                is_changed = isinstance(error, (listing.Changed, FileNotFoundError))
                if not is_changed or tries >= TRIES_MAX:
                    advice = (
                        "stop the process that writes to it" if is_changed else "check that file"
                    )
                    cause = f"{cargo.title} cannot be copied: {error}"
                    raise ProviderError(cause, advice=advice) from error
            else:
                return cargo.version

    async def _upload_in_turn(self, cargo: UploadPayload) -> None:
        """Upload the files in `cargo` once it is their turn, and show progress in the node's
        status.

        Uploads to the same machine run one at a time, so that later ones can reuse files.
        Likewise, machines that share a disk wait until one of them has received the code.  While
        waiting, the node shows the progress of the upload ahead of it.
        """
        shared = self._shared if cargo.kind == CODE else None
        node = {**self._node, "shared_code": self._run if shared else ""}
        upload = _Upload(self._link, cargo, node)
        line = _UPLOAD_QUEUES.setdefault(self._link, _UploadQueue())
        before = shared.line if shared else line

        async def upload_after_earlier_ones() -> None:
            """Run the upload once those ahead of it, to the machine or shared disk, are done."""
            if not (shared and await shared.upload_if_first(self._run, cargo.version, upload)):
                async with line.turn:
                    await line.run(upload)

        sending = asyncio.create_task(upload_after_earlier_ones())
        seen = (line.first or upload).progress_marker
        moved_at = monotonic()
        try:
            while not sending.done():
                first = line.first or (before.first if not upload.has_begun else None) or upload
                mark = first.progress_marker
                moved_at = moved_at if mark == seen else monotonic()
                limit = math.inf if monotonic() - moved_at < STALLED_S else None
                self._show(Wait(first.progress_text(), limit), mark != seen)
                seen = mark
                await asyncio.wait([sending], timeout=SHOW_S)
            sending.result()
        finally:
            sending.cancel()


def seconds_until_mtimes_reliable(tree: Tree, now_ns: int) -> float:
    """Return how many seconds to wait until any new write would change a file's timestamp.

    Inputs are cached by their metadata.  Two writes within one tick of the file system's clock get
    the same timestamp, so reading a file between them would cache outdated content.
    """
    wait_ns = 0
    for entry in tree.entries:
        tick_ns = SETTLED_NS if entry.mtime_ns % 10**9 else COARSE_TICK_NS + SETTLED_NS
        if entry.size and abs(now_ns - entry.mtime_ns) < tick_ns:
            wait_ns = max(wait_ns, entry.mtime_ns + tick_ns - now_ns)
    return wait_ns / 10**9


def _flush_recent_writes(tree: Tree) -> None:
    """Write the most recently modified files to disk, so that their next change gets a timestamp.

    Inputs are cached by their metadata.  But Linux sets no timestamp for a write through a memory
    map, such as `numpy.memmap`, if that page still has changes that are not on disk.
    """
    since = time.time() - WRITEBACK_S
    recent = (entry for entry in tree.entries if entry.key and entry.mtime > since)
    for entry in heapq.nlargest(FLUSHED_FILES_MAX, recent, key=lambda entry: entry.mtime_ns):
        # Some file systems cannot flush.  The upload itself reports a file that is unreadable.
        with suppress(OSError):
            sync_files([tree.sources[entry.key].path])


class _UploadQueue:
    """Lets uploads to one destination run one at a time."""

    def __init__(self) -> None:
        self.turn = asyncio.Lock()
        self.first: _Upload | None = None

    async def run(self, upload: _Upload) -> None:
        """Run one upload, and let the uploads that wait behind it see its progress.

        They find it in `self.first`.  Uploads run one at a time, so the caller must hold the lock
        `self.turn`.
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
        self.line = _UploadQueue()
        self._ask = ask
        self._sent: dict[str, set[str]] = {}
        """The code versions already on the shared disk, by run."""

    async def upload_if_first(self, run: str, version: str, upload: _Upload) -> bool:
        """Run `upload` and return True, if this process has not yet put this `version` of the run's
        code on the shared disk.  Otherwise do nothing and return False.

        Concurrent callers wait until that first upload has finished.
        """
        if version in self._sent.get(run, ()):
            return False
        async with self.line.turn:
            if version in self._sent.setdefault(run, set()):
                return False
            # Create the code cache on the shared disk.  Ignore a failure, which only means that
            # each node gets its own upload.
            with suppress(ProviderError, TimeoutError):
                await asyncio.wait_for(self._ask("share_code", run=run), SHARE_S)
            await self.line.run(upload)
            self._sent[run].add(version)
            return True

    async def delete_cached_code_if_unused(self, run: str, *, has_ended: bool) -> None:
        """Delete the run's cached code from the shared disk, unless a node of the run still uses
        that disk.

        If this process uploaded the code, keep it for later nodes until the whole run is over,
        which the caller signals with `has_ended`.  Raises ProviderError.
        """
        if has_ended or run not in self._sent:
            async with self.line.turn:
                self._sent.pop(run, None)
                await self._ask("drop_code", run=run)


_UPLOAD_QUEUES: WeakKeyDictionary[Link, _UploadQueue] = WeakKeyDictionary()


class _Upload:
    """One upload of a file tree to a machine, with its progress and retries."""

    def __init__(self, link: Link, cargo: UploadPayload, node: Mapping[str, str]) -> None:
        self._link, self._cargo, self._tree = link, cargo, cargo.tree
        self._request: dict[str, object] = {**node, "kind": cargo.kind, "version": cargo.version}
        self._request.update(asdict(cargo.origin), may_defer=cargo.may_defer)
        self._request.update(keep_cache=link.settings.keep_cache, sender=link.settings.sender)
        self._progress = stream.TransferProgress()
        self._news = 0
        self.has_begun = False
        self._lacking = float("inf")
        """The bytes left to upload, as measured at the start of each try.  The lowest value is
        kept.  A try that lowers it has made progress, which resets the count of retries.
        """

    @property
    def progress_marker(self) -> object:
        """Return a value that changes whenever the upload makes progress."""
        return self._request["name"], self._progress.size, self._news

    def progress_text(self) -> str:
        """Return a text for the node's status that says how far this upload has got."""
        return upload_progress_text(self._cargo.title, self._link.name, self._progress)

    async def run(self) -> None:
        """Upload the files, over the machine's main connection if they are small and otherwise over
        a new one.  Raises ProviderError or _Unreadable.
        """
        self.has_begun = True
        try:
            await self._hash_outputs_on_host()
            try:
                await self._send()
            except AgentFailed as error:
                # If the disk is full, delete the old caches that the `keep_cache` setting
                # preserved, and retry.  The host cannot always foresee a full disk, because it does
                # not know the user's quota.
                if not (full_disk_advice(error) and await self._evict_kept_caches()):
                    raise
                await self._send()
        except BadStream as error:
            cause = f"{self._link.name}: the machine's answer is damaged ({error})"
            raise ProviderError(
                cause,
                advice="check whether a login script prints output in the background",
            ) from error
        except OSError as error:
            # This happens, for example, if a file's path is too long or too deeply nested to send.
            raise ProviderError(f"{self._cargo.title} cannot be copied: {error}") from error

    async def _hash_outputs_on_host(self) -> None:
        """Hash the outputs of earlier steps that the host still has, so that it can verify and use
        its own copies.  See `node/trees/spares.py`.
        """
        outputs = [e for e in self._tree.entries if e.size and e.path.startswith("outputs/")]
        if not self._request["cache"] or sum(entry.size for entry in outputs) < SPARE_BYTES_MIN:
            return
        names = {*(await self._link.ask("spare_outputs", cache=self._request["cache"]))["names"]}

        def hash_outputs(cancelled: threading.Event) -> str:
            digests = {}
            for entry in (entry for entry in outputs if spare_name_of_output(entry.path) in names):
                digest = stream.Digest()
                for offset, piece in _read_file_or_abort(entry, self._tree.sources[entry.key], 0):
                    if cancelled.is_set():
                        return ""
                    digest.add(offset, piece)
                    self._note_progress()
                digests[entry.key] = digest.value().hex()
            return compress_json(digests)

        if names:
            self._request["digests"] = await _run_in_thread(hash_outputs)

    async def _send(self) -> None:
        """Upload the files over the open connection, or over a new one if they are too large."""
        if not await self._send_over_main_connection():
            await self._link.ask("hold_cache", cache=self._request["cache"])
            await _run_in_thread(self._send_over_new_connection)

    async def _evict_kept_caches(self) -> bool:
        """Ask the host to delete the upload caches that `keep_cache` has retained.  Return whether
        that freed any space.
        """
        return bool(self._request["cache"] and (await self._link.ask("evict_caches"))["has_freed"])

    async def _send_over_main_connection(self) -> bool:
        """Upload the files over the connection that is already open.  Return False if they are too
        large for that.
        """
        entries = self._tree.entries
        if len(entries) > INLINE_ENTRIES_MAX or self._tree.size > INLINE_TREE_BYTES_MAX:
            return False
        limit = RELAYED_INLINE_BYTES_MAX if self._link.is_relayed else INLINE_BYTES_MAX
        with closing(UploadPartSender(self._link, self._request, self._note_progress)) as sender:
            reply = await sender.send_section(self._encoded_file_list())
            wanted = stream.decode_wanted_files(
                stream.SectionReader([reply]).read_section(), entries
            )
            if self._remaining_bytes(wanted) > limit:
                return False
            if wanted:
                await sender.send_section(
                    stream.encode_content(self._tree, wanted, self._progress, _read_file_or_abort)
                )
        return True

    def _note_progress(self) -> None:
        """Count a reply from the machine as a sign that the upload is advancing."""
        self._news += 1

    def _remaining_bytes(self, wanted: Mapping[int, int]) -> int:
        """Return how many bytes of the upload the machine still lacks.

        `wanted` maps the index of each requested file to the offset from which it is needed.
        """
        return sum(self._tree.entries[index].size - offset for index, offset in wanted.items())

    def _encoded_file_list(self) -> Iterator[bytes]:
        """Return the list of the upload's files, without their contents, as bytes to send."""
        return stream.encode_section(listing.pack_entries(self._tree.entries))

    def _send_over_new_connection(self, cancelled: threading.Event) -> None:
        """Upload the files over a separate connection, and reconnect if it breaks.

        Raises ProviderError after too many tries without progress, or if the machine is unreachable
        or reports an error.
        """
        link, tries = self._link, 0
        while True:
            lacking = self._lacking
            try:
                return self._send_once(cancelled)
            except AgentFailed as error:
                cause = f"the folder cannot be copied: {error}{full_disk_advice(error)}"
                raise AgentFailed(f"{link.name}: {cause}") from error
            except Fault as fault:
                tries = 1 if self._lacking < lacking else tries + 1
                # The upload's own connection failed.  Wait to see whether the main connection,
                # `link`, fails too.  That would mean that the machine is unreachable.
                until = monotonic() + (link.silence if tries > TRIES_MAX else RETRY_S)
                while link.up.is_set() and monotonic() < until and not cancelled.wait(0.1):
                    pass
                if not link.up.is_set():
                    raise Unreachable(link.failure_message()) from fault
                if tries > TRIES_MAX:
                    cause = f"{self._cargo.title} cannot be copied: {link.name}: {fault}"
                    raise ProviderError(cause) from fault

    def _send_once(self, cancelled: threading.Event) -> None:
        """Open a separate connection, send the file list, and upload what the machine lacks."""
        with open_bulk_connection(self._link, {"t": "receive", **self._request}, cancelled) as bulk:
            reader = stream.SectionReader(bulk.read_chunks())
            entries = self._tree.entries
            for block in self._encoded_file_list():
                bulk.write(block)
            wanted = stream.decode_wanted_files(self._read_past_progress(reader), entries)
            self._lacking = min(self._lacking, self._remaining_bytes(wanted))
            for block in stream.encode_content(
                self._tree, wanted, self._progress, _read_file_or_abort
            ):
                bulk.write(block)
            for _ in reader.read_section():
                self._note_progress()

    def _read_past_progress(self, reader: stream.SectionReader) -> Iterator[bytes]:
        """Yield the blocks of the machine's next section, except its reports of progress."""
        for block in reader.read_section():
            self._note_progress()
            if block != ADVANCED:
                yield block


def _read_file_or_abort(
    entry: Entry, source: FileSource, start: int
) -> Iterable[tuple[int, bytes]]:
    """Yield a local file's pieces from offset `start`.  A read error aborts the whole upload."""
    try:
        yield from listing.read_file_pieces(entry, source, start)
    except OSError as error:
        raise _Unreadable(error) from error


async def _run_in_thread[T](work: Callable[[threading.Event], T]) -> T:
    """Run `work` on a new thread and return its result.

    `work` gets an event that is set when the caller stops waiting.  An upload may take hours, so it
    must not occupy a thread of the loop's pool.
    """
    loop = asyncio.get_running_loop()
    cancelled = threading.Event()
    outcome: asyncio.Future[T] = loop.create_future()

    def run_and_deliver_result() -> None:
        """Call `work`, and pass its result or exception to the waiting coroutine."""
        try:
            result = work(cancelled)
        except Exception as error:  # noqa: BLE001 - the waiter raises it
            deliver_outcome(outcome.set_exception, error)
        else:
            deliver_outcome(outcome.set_result, result)

    def deliver_outcome(how: Callable[..., None], value: object) -> None:
        """Have the event loop complete the awaited future with `how(value)`, unless it is done."""
        # RuntimeError means that the event loop is closed, so nobody awaits the result.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(lambda: None if outcome.done() else how(value))

    threading.Thread(target=run_and_deliver_result, name="upload", daemon=True).start()
    try:
        return await outcome
    finally:
        cancelled.set()
