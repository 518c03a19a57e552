"""Reads a node's outputs from its machine.  `node/agent/send.py` is the other end."""

import asyncio
import base64
import itertools
import math
import os
from collections.abc import Iterable, Sequence
from concurrent.futures import CancelledError
from contextlib import suppress

import msgspec
from msgspec import UNSET, Struct
from msgspec.structs import replace

from cluster_reconciler.executors import origins
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.node.agent.send import all_of
from cluster_reconciler.executors.node.files import has_room
from cluster_reconciler.executors.node.trees.listing import BadStream, Entry, unpacked
from cluster_reconciler.executors.node.trees.stream import BEAT, SectionReader, naming, wanted_in
from cluster_reconciler.executors.node.trust import make_private
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.base_folder import Base
from cluster_reconciler.executors.providers.common.outputs import Fetches, Transfer
from cluster_reconciler.executors.providers.remote.agent.bulk import LOOK_S, Bulk, open_bulk
from cluster_reconciler.executors.providers.remote.agent.link import AgentFailed, Link, Message
from cluster_reconciler.executors.providers.remote.agent.links import Links
from cluster_reconciler.executors.providers.remote.agent.node import RemoteNode
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.executors.providers.remote.transport.channel import Fault
from cluster_reconciler.executors.providers.state_dir import UNFETCHED, default_state_dir
from cluster_reconciler.executors.text import quoted
from cluster_reconciler.messages import AttemptIdentity, FetchAnswer, Fetched, Fetching, RunId

TRIES_MAX = 3
"""The number of consecutive tries without progress after which a download from a reachable machine
fails.
"""
SMALL_S = 3.0
"""The timeout in seconds for downloading small outputs over the machine's main connection.  After a
timeout, a separate connection is opened.

Waiting for earlier downloads to finish may take this long too.
"""
RESCUED = "rescued"
RESCUE_BYTES_MAX = 2 * 10**9
"""The most bytes to download of files that a job wrote but did not list in `outputs`.  The user has
not asked for them, and traffic costs money.
"""
STRAYS_S, RESCUE_TRIES_MAX = 10.0, 3
UNDECLARED_S = 90.0
"""The most seconds spent saving the files of a job without `outputs` before its machine is
destroyed.  This fits within the timeout for shutting down a run.
"""
_AFTER_A_TYPO = (
    "{}: a name in `outputs` matches nothing, so the other files that its command made are in "
    "{}{}; correct the name, or write an optional output as a glob beside one that matches"
)
_UNWRITTEN = (
    "{}: it wrote nothing to a name in `outputs`, so the other files that its command made are in "
    "{}{}; correct the command or the name"
)
_UNCHANGED = (
    "not fetched to {}, because they were in its workdir before the job, which has not written "
    "them: {}"
)
_WITHOUT_OUTPUTS = (
    "{}: files that its command made and that `outputs` does not name were rescued to {}{}; "
    "remove that when you have what you need, and name such files in `outputs`"
)


class About(Struct, frozen=True):
    """The header of a download, in which the remote machine reports problems such as missing or
    unreadable output files.  See `files.Outputs`.
    """

    missing: frozenset[int] = frozenset()
    """The indexes of the requested paths that match nothing."""
    unwritten: frozenset[int] = frozenset()
    """The indexes of those that match, but hold no file that a try has written."""
    unreadable: dict[str, str] = {}
    large_links: dict[str, int] = {}
    unchanged: tuple[str, ...] = ()
    absent_at_start: tuple[str, ...] = ()
    is_cut: bool | None = None
    """Whether the checkpoints may be incomplete, as after a kill during a save.  None if unknown.
    """
    may_be_whole: bool = False
    """Whether `is_cut` is a mere doubt."""


class _Sender(Struct):
    """Asks the remote machine for the hashes of its files during a download, so that unchanged
    files need not be transferred.  Implements `base_folder.DownloadSender`.
    """

    bulk: Bulk
    reader: SectionReader
    beat_s: float
    beaten_at: float = 0.0

    def digests(self, indexes: Sequence[int]) -> Iterable[bytes]:
        for block in naming(indexes):
            self.bulk.write(block)
        return self.reader.section()

    def keep_waiting(self) -> None:
        if monotonic() > self.beaten_at + self.beat_s:
            self.beaten_at = monotonic()
            self.bulk.write(BEAT)


class Download:
    """Downloads one node's output files on a worker thread.

    It must not modify the machine's connection object, which belongs to another thread.
    """

    def __init__(
        self,
        link: Link,
        directory: str,
        paths: Sequence[str],
        *,
        smallest_first: bool = False,
        copied: Base | None = None,
    ) -> None:
        """Prepare to download `paths` from the node whose directory on the remote machine is
        `directory`.

        `copied` is the latest local copy of the node's checkpoint.  Files that it already has are
        not transferred again.
        """
        self._copied = copied and replace(copied, links=False)
        self._link, self._directory, self._paths = link, directory, paths
        self._smallest_first = smallest_first

    def poll(self, fetches: Fetches, identity: AttemptIdentity, folder: str) -> FetchAnswer:
        """Start or continue downloading the node's output files into `folder`, and return the
        progress or result.
        """
        return fetches.poll(identity, folder, self.bring)

    def bring(self, transfer: Transfer) -> Sequence[str]:
        """Download the outputs, reconnecting as needed, and return the requested paths or globs
        that match no file.

        `Transfer.run` calls this.  Raises ProviderError.
        """
        link, tries, most = self._link, 0, 0
        if link.settings.shares_hosts or link.settings.shares_disk:
            transfer.kept_on = link.name
        transfer.base = transfer.base or self._copied or transfer.own_base()
        while True:
            try:
                return transfer.until_steady(lambda as_it_is: self._try(transfer, as_it_is))
            except Fault as fault:
                transfer.trouble = f"the outputs cannot be fetched now: {link.name}: {fault}"
            except AgentFailed as error:
                cause = f"{link.name}: the outputs cannot be read: {error}"
                raise ProviderError(cause, advice="correct that there") from error
            except (BadStream, msgspec.MsgspecError) as error:
                raise ProviderError(f"{link.name}: its outputs are refused: {error}") from error
            tries = 1 if transfer.done > most else tries + 1
            most = max(most, transfer.done)
            if tries >= TRIES_MAX and link.up.is_set():
                raise ProviderError(transfer.trouble)
            while not transfer.cancelled.wait(LOOK_S) and not link.up.is_set():
                tries = 0

    def _try(self, transfer: Transfer, as_it_is: bool) -> Sequence[str]:
        request: Message = {"name": self._directory, "paths": self._paths, "as_it_is": as_it_is}
        expected = transfer.expected(self._paths)
        request["expected"] = [*expected]
        if (about := self._over_the_link(transfer, request)) is None:
            request |= {"t": "send", "compares": transfer.base is not None}
            with open_bulk(self._link, request, transfer.cancelled) as bulk:
                reader = SectionReader(bulk.pieces())
                about = _begin(reader, transfer)
                receive_tree(self._link, bulk, reader, transfer, about, self._smallest_first)
        if about.unchanged:
            names = ", ".join(map(quoted, about.unchanged[:3]))
            # A sweep's tasks normally see each other's files, which needs no warning.
            log = logger.warning if about.missing else logger.info
            log(_UNCHANGED, transfer.folder, names + " and more" * (len(about.unchanged) > 3))
        missing = [path for index, path in enumerate(self._paths) if index in about.missing]
        unwritten = [path for index, path in enumerate(self._paths) if index in about.unwritten]
        transfer.note_unwritten(expected, missing, unwritten)
        return missing

    def _over_the_link(self, transfer: Transfer, request: Message) -> About | None:
        """Try to download the outputs over the connection that is already open.  This avoids a new
        login, which would be the slowest part of a short task.

        Return the download's header on success.  Return None if the caller must open a separate
        connection, for example because the outputs are large.
        """
        stream = _small_outputs(self._link, request)
        transfer.raise_if_cancelled()
        if not stream:
            return None
        reader = SectionReader([stream])
        about = _begin(reader, transfer)
        entries = _list_in(reader, transfer)
        with transfer.listed(entries, about.unreadable, about.large_links) as receiver:
            if receiver is not None:
                if receiver.wanted != all_of(entries):  # An earlier try has left some files.
                    return None
                receiver.receive(reader.section())
        return about


def _small_outputs(link: Link, request: Message) -> bytes:
    """Download a node's small output files over the connection that is already open.  Return them
    as one encoded stream, or b"" on any failure.

    Only one such download runs on a connection at a time.  After a timeout, the connection stays
    reserved until the late answer arrives.
    """
    if not (link.up.is_set() and link.small_fetch.acquire(timeout=SMALL_S)):
        return b""
    answer = asyncio.run_coroutine_threadsafe(link.ask("small_outputs", **request), link.loop)
    answer.add_done_callback(lambda _answer: link.small_fetch.release())
    with suppress(ProviderError, TimeoutError, CancelledError, KeyError, TypeError, ValueError):
        return base64.b64decode(answer.result(SMALL_S)["stream"])
    return b""


def _begin(reader: SectionReader, transfer: Transfer) -> About:
    transfer.trouble = None
    about = msgspec.json.decode(b"".join([*itertools.islice(reader.section(), 2)]), type=About)
    transfer.is_cut = UNSET if about.is_cut is None else about.is_cut
    transfer.may_be_whole = about.may_be_whole or UNSET
    transfer.note_absent_at_start(about.absent_at_start)
    return about


def _list_in(reader: SectionReader, transfer: Transfer) -> Sequence[Entry]:
    entries = unpacked(reader.section())
    transfer.recent = wanted_in(reader.section(), entries).keys()
    return entries


def receive_tree(
    link: Link,
    bulk: Bulk,
    reader: SectionReader,
    transfer: Transfer,
    about: About,
    smallest_first: bool = False,
) -> None:
    """Download a tree of files: read the remote machine's file list, request the files that are
    missing locally, and store them through `transfer`.

    Requests go to the connection `bulk`, and answers come from `reader`.  `about` is the download's
    header, which the caller has already read.
    """
    entries = _list_in(reader, transfer)
    sender = _Sender(bulk, reader, link.silence / 5)
    listed = transfer.listed(entries, about.unreadable, about.large_links, sender=sender)
    with listed as receiver:
        if receiver is not None:
            if smallest_first:
                by_size = sorted(receiver.wanted, key=lambda index: entries[index].size)
                receiver.wanted = {index: receiver.wanted[index] for index in by_size}
            for block in receiver.request():
                bulk.write(block)
            receiver.receive(reader.section())


class Rescue(Struct):
    """Saves files that a job wrote but did not list in `outputs`, by downloading them before its
    machine is removed.

    This safety net is used if the job has no `outputs`, or if one of them matches no file, which
    suggests a typo.  It runs after the regular fetch, and its errors never fail that fetch.
    """

    fetched: Fetched
    folder: str
    paths: Sequence[str]
    left_out: int
    until: float = math.inf
    """The deadline for this download of undeclared files, on the monotonic clock.  Files that have
    arrived by then are kept.
    """
    faults: int = 0
    why_cut: str = ""
    saved: Sequence[str] = ()

    def poll(self, fetches: Fetches, node: RemoteNode) -> Fetched | Fetching:
        """Continue downloading a job's undeclared output files, which would be lost with its
        machine.

        Return the progress until that is done.  Then return `self.fetched`, the earlier result of
        downloading the declared `outputs`.
        """
        identity, size = node.identity, self.fetched.size
        if monotonic() > self.until:
            self.why_cut = self.why_cut or "the time for that was up"
        answer = None
        try:
            if not self.why_cut or fetches.cut_short(identity):
                download = Download(node.link, node.name, self.paths, smallest_first=True)
                answer = download.poll(fetches, identity, self.folder)
        except ProviderError as error:
            self.faults += 1
            if not self.why_cut:
                self.why_cut = str(error) if self.faults >= RESCUE_TRIES_MAX else ""
                return Fetching(size, size)
        if isinstance(answer, Fetching):
            return Fetching(size + answer.done, size + answer.total)
        fetches.cancel(identity)
        if answer is not None:
            self.saved = [path for path in self.paths if os.path.lexists(f"{self.folder}/{path}")]
        self._log_result(node.user)
        return self.fetched

    def _log_result(self, identity: AttemptIdentity) -> None:
        if self.saved:
            rest = f", except {self.left_out} beyond {RESCUE_BYTES_MAX / 1e9:g} GB"
            if self.fetched.unwritten:
                text = _UNWRITTEN
            elif self.fetched.missing:
                text = _AFTER_A_TYPO
            else:
                text = _WITHOUT_OUTPUTS
            logger.warning(text, identity.node, self.folder, rest if self.left_out else "")
        lost = len(self.paths) - len(self.saved)
        if self.why_cut and lost:
            text = "{}: {} of its other files could not be fetched: {}"
            logger.warning(text, identity.node, lost, self.why_cut)


def rescue_after(fetched: Fetched, folder: str, links: Links, node: RemoteNode) -> Rescue | None:
    """Prepare to download a job's undeclared output files if one of its `outputs` patterns matched
    nothing that it has written.

    The pattern may have a typo, which would lose the job's results.  Return None if the machine
    suggests nothing to download.
    """
    above, name = os.path.split(os.path.abspath(folder))
    target = os.path.join(above, RESCUED, name)
    if not (fetched.missing or fetched.unwritten):
        return None
    is_full = False
    with suppress(OSError):
        is_full = not has_room(os.path.dirname(target))
    return _rescue(fetched, target, links, node, is_full=is_full)


def rescue_undeclared(links: Links, node: RemoteNode) -> Rescue | None:
    """Prepare a download that saves the files of a job that declares no `outputs`.  The files will
    go to the local state directory.

    Return None if the job wrote no files, or there is no room to keep them.  Raises OSError or
    ProviderError.
    """
    kept = default_state_dir() / UNFETCHED
    target = str(kept / f"{node.name.replace('/', '.')}-{os.urandom(4).hex()}")
    if not has_room(str(kept)):
        return None
    rescue = _rescue(Fetched(), target, links, node)
    if rescue is None:
        return None
    make_private(kept)
    rescue.until = monotonic() + UNDECLARED_S
    return rescue


def rescued_of(run_id: RunId) -> list[str]:
    """Return the local folders that hold files rescued from the run's jobs that declared no
    `outputs`.
    """
    folders = map(str, (default_state_dir() / UNFETCHED).glob("cr-*"))
    rescued = []
    for folder in folders:
        origin = origins.read(folder)
        if origin and origin.run_id == run_id:
            rescued.append(folder)
    return sorted(rescued)


def _rescue(
    fetched: Fetched, target: str, links: Links, node: RemoteNode, *, is_full: bool = False
) -> Rescue | None:
    files = []
    with suppress(ProviderError):
        asked = node.link.ask_within(STRAYS_S, "strays", name=node.name, is_full=is_full)
        files = links.run(asked)["files"]
    paths = []
    bytes_left = RESCUE_BYTES_MAX
    for path, size in files:
        if size <= bytes_left:
            paths.append(path)
            bytes_left -= size
    return Rescue(fetched, target, paths, len(files) - len(paths)) if paths else None
