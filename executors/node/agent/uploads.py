"""Receives the code or inputs of a node.  `remote/agent/upload.py` is the other end.

The nodes of one run on a shared host have one cache, `ROOT/cache/RUN`.  Elsewhere a machine has one
node, and the files only pass through `NODE/incoming`.  On a shared disk the code then stays for
the other nodes; see `trees/shared_code.py`.
"""

from __future__ import annotations

import base64
import fcntl
import os
import time
from _thread import start_new_thread
from contextlib import suppress

from cluster_reconciler.executors.node.machine import is_locked
from cluster_reconciler.executors.node.trees.cache import Cache, empty, locked
from cluster_reconciler.executors.node.trees.delivery import (
    copy_file,
    deliver,
    delivered,
    unchanged_files,
)
from cluster_reconciler.executors.node.trees.listing import BadStream, Source, unpacked
from cluster_reconciler.executors.node.trees.shared_code import SharedCode
from cluster_reconciler.executors.node.trees.stream import (
    END,
    SectionReader,
    TransferProgress,
    plain,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Callable, Iterable

    from cluster_reconciler.executors.node.agent.bulk import BulkPeer
    from cluster_reconciler.executors.node.directories import NodeDirectories
    from cluster_reconciler.executors.node.trees.listing import Entry
    from cluster_reconciler.executors.node.trees.stream import Receiver

CACHES, INCOMING, HELD = "cache", "incoming", "held"
PROGRESS_S = 0.5


class Upload:
    """Receives a node's code or input files from the reconciler, and puts them in the node's
    working folder.  Methods raise OSError.

    The constructor's `request` has these keys:

    - "name": the node's directory.
    - "kind": whether the files are code or inputs.
    - "version": an id for this exact set of files.
    - "cache": the name of a file cache to share with other nodes, or "" for none.
    - "shared_code" (optional): the run's name, if its nodes share one copy of the code.
    - "may_defer": the node is still queued, so copying the shared code can wait until it starts.
    """

    def __init__(self, directories: NodeDirectories, request: dict[str, Any]) -> None:
        self._directories, self._request = directories, request
        self._progress = TransferProgress()
        self._making = ""
        self._is_receiving = False

    def take_inline(self) -> dict[str, str]:
        """Receive a small upload that came inside the request itself, as base64 in its "stream"
        field.

        Return {} if the upload is complete.  Otherwise return {"wanted": ...} with an encoded list
        of the files that still have to be sent.
        """
        answer: list[bytes] = []
        try:
            self._take([base64.b64decode(self._request["stream"])], answer.append)
        except BadStream:
            return {"wanted": base64.b64encode(b"".join(answer)).decode()}
        return {}

    def take_from(self, peer: BulkPeer) -> None:
        """Receive the upload from `peer`, and send progress reports until all files are
        delivered."""
        start_new_thread(self._report_progress, (peer,))
        self._take(peer.pieces(), peer.write)
        self._is_receiving = False
        peer.write(END)

    def _take(self, pieces: Iterable[bytes], write: Callable[[bytes], None]) -> None:
        name, kind, shared = (self._request[key] for key in ("name", "kind", "cache"))
        folder, work = self._directories.folder(name), self._directories.work(name)
        cache_folder = (
            cache_of(self._directories, shared) if shared else os.path.join(folder, INCOMING)
        )
        reader = SectionReader(pieces)
        entries = unpacked(reader.section())
        with self._directories.in_use(name), locked(cache_folder):
            run = self._request.get("shared_code")
            code = SharedCode(self._directories.root, run, entries) if run else None
            present = unchanged_files(folder, work, kind).union(code.present if code else ())
            files = Cache(cache_folder, entries, present, is_shared=bool(shared))
            self._receive(files.receiver(self._progress), reader, write)

            def make(entry: Entry, source: Source, full: str) -> None:
                self._making = full
                if code and (code.is_used or entry in code.present):
                    code.take(entry, source.path)
                    copy_file(entry, Source(code.path_of(entry)), full)
                else:
                    files.make(entry, source, full)

            if code and code.is_used and self._request["may_defer"] and not delivered(folder):
                code.defer(files.tree, folder, self._request["version"])
            else:
                deliver(files.tree, folder, work, self._request["version"], kind, make=make)
            if not shared:
                empty(cache_folder)

    def _receive(
        self, receiver: Receiver, reader: SectionReader, write: Callable[[bytes], None]
    ) -> None:
        """Ask the sender for the files that are not yet on this machine, and receive them.

        This is a separate method so that `receiver` is freed before the files are copied to the
        working folder.
        """
        for block in receiver.request():
            write(block)
        self._is_receiving = True
        receiver.receive(reader.section())
        for error in receiver.failed.values():
            raise error

    def _report_progress(self, peer: BulkPeer) -> None:
        """Keep telling the uploader, `peer`, that the upload is advancing.  This loops until the
        connection fails, and sends a "." after each interval in which data was received or written.

        Heartbeats would not do, because they continue even if the disk hangs.
        """
        reported: object = None
        with suppress(OSError):
            while True:
                time.sleep(PROGRESS_S)
                written_bytes = 0
                with suppress(OSError):
                    written_bytes = os.lstat(self._making).st_size
                progress = self._progress.size, self._making, written_bytes
                if self._is_receiving and progress != reported:
                    peer.write(plain(b"."))
                    reported = progress


def cache_of(directories: NodeDirectories, run: str) -> str:
    """Return the path of the upload cache that the nodes of `run` share."""
    return os.path.join(directories.folder(CACHES), run)


class Caches:
    """Locks and cleans up this host's caches of uploaded files.  There is one cache per run.

    A cache is deleted only when no process has it locked and its run has no node left on the host.
    So files need not be uploaded again between two tasks, or after the reconciler restarts.
    """

    def __init__(self) -> None:
        self._held: dict[str, int] = {}

    def hold(self, directories: NodeDirectories, run: str) -> None:
        """Create the run's cache of uploaded files if necessary, and lock it against removal.
        Raises OSError.
        """
        if run and run not in self._held:
            folder = cache_of(directories, run)
            os.makedirs(folder, 0o700, exist_ok=True)
            self._held[run] = os.open(os.path.join(folder, HELD), os.O_RDWR | os.O_CREAT, 0o600)
            fcntl.flock(self._held[run], fcntl.LOCK_SH)

    def leave(self, directories: NodeDirectories) -> None:
        """Unlock the upload caches that this process uses, and delete every unused cache on the
        host, including those that killed reconcilers left behind.
        """
        for descriptor in self._held.values():
            os.close(descriptor)
        with suppress(OSError):
            runs = os.listdir(directories.folder(CACHES))
            used = {
                run_of(entry["tags"]) for entry in directories.listing().values() if entry["taken"]
            }
            for folder in (cache_of(directories, run) for run in runs if run not in used):
                with suppress(OSError), locked(folder, waits=False):
                    if not is_locked(os.path.join(folder, HELD), even_shared=True):
                        empty(folder)
                        for name in os.listdir(folder):
                            os.unlink(os.path.join(folder, name))
                with suppress(OSError):  # Only now: NFS keeps an open file under another name.
                    os.rmdir(folder)
            os.rmdir(directories.folder(CACHES))


def run_of(tags: dict[str, str]) -> str:
    """Return the name of a run's upload cache, "OWNER-RUN", from the tags of one of its nodes."""
    return "-".join(str(tags.get(f"cluster-reconciler-{key}")) for key in ("owner", "run"))
