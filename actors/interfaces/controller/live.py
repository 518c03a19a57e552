"""Copies live files on from the controller to the laptop; see `records/live.py`.

The controller removes a job's live files when the outputs arrive there.  The laptop keeps its copy
until it has those outputs too, so that TensorBoard never lacks a trial.
"""

import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from fcntl import LOCK_EX, LOCK_NB
from typing import Any

from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.controller import requests
from cluster_reconciler.actors.interfaces.controller.link import (
    Broken,
    ControllerLink,
    run_on_daemon_thread,
)
from cluster_reconciler.actors.interfaces.controller.outputs import (
    PARALLEL_TRANSFERS,
    download_outputs,
)
from cluster_reconciler.actors.results.records.live import (
    LABEL,
    LiveCopyLabel,
    live_summary_roots,
    read_live_copy_label,
    remove_live_summary_copy,
)
from cluster_reconciler.actors.results.records.live_copy import (
    Interrupted,
    SummaryFilesMirror,
    files_below,
)
from cluster_reconciler.actors.runs.control.errors import ControlError
from cluster_reconciler.actors.runs.control.run_dir.controlled import RemoteRun, hold_file_lock
from cluster_reconciler.executors.live import RemoteLiveSource
from cluster_reconciler.executors.node.live import list_newest_files, read_byte_ranges
from cluster_reconciler.executors.origins import LIVE, names_in
from cluster_reconciler.executors.providers.state_dir import default_state_dir

EVERY_S, RETRY_S = 5.0, 300.0
_FAULTS = OSError, ValueError, ControlError, Interrupted


def answer_summary_file_request(home: str, request: requests.AskLive) -> object:
    """List or read running jobs' summary files on the controller, for the user's machine.

    `home` is the run's outputs folder. "Live" files are copies made while a job still runs.
    """
    roots = [*live_summary_roots(home)]
    if not request.name:
        return {name: label for root in roots for name, label in _read_summary_copy_metadata(root)}
    folders = [f"{root}/{request.name}" for root in roots]
    folder = next(filter(os.path.isdir, folders), folders[0])
    if "spans" in request.question:
        return read_byte_ranges(folder, request.question)
    return list_newest_files(folder, files_below(folder))


def _read_summary_copy_metadata(root: str) -> Iterator[tuple[str, LiveCopyLabel]]:
    """Yield the name and metadata of each copy of a running job's summary files in `root`."""
    for name in (name.removesuffix(LABEL) for name in names_in(root) if name.endswith(LABEL)):
        if label := read_live_copy_label(f"{root}/{name}"):
            yield name, label


class SummaryDownloader:
    """Downloads the summary files of running jobs from the controller.

    Its methods raise Broken if the connection is lost.
    """

    def __init__(self, link: ControllerLink, run: RemoteRun) -> None:
        self._link, self._run = link, run
        self._host = link.host_id or run.host
        self._cancelled, self._writing = threading.Event(), threading.Lock()
        self._copies: dict[str, SummaryFilesMirror] = {}
        self._has_outputs = False

    def update(self) -> None:
        """Download what is new in the running jobs' summary files.

        Failed downloads are ignored, and the next call retries them.
        """
        for home in self._run.outputs:
            with suppress(*_FAULTS):
                labels = self._list_remote_summaries(home)
                if labels:
                    self._download_summaries(home, labels)

    def obsolete_copies(self) -> list[str]:
        """Return the local copies of summary files that the controller no longer has.

        They may be removed after the next complete download of outputs.
        """
        folders: list[str] = []
        for home in self._run.outputs:
            here = _read_summary_copy_metadata(f"{home}/{LIVE}")
            names = {name for name, label in here if label.controller == self._host}
            with suppress(*_FAULTS):
                gone = names and names - self._list_remote_summaries(home).keys()
                folders += (f"{home}/{LIVE}/{name}" for name in gone)
        return folders

    @contextmanager
    def downloading_in_background(self) -> Iterator[Callable[[], None]]:
        """Download summary files and finished jobs' outputs in the background during the block.

        Yields a function that stops the background threads, and waits for them to finish.
        """

        def repeat_until_cancelled(work: Callable[[], None]) -> None:
            """Call `work` every `EVERY_S` seconds until the downloads are cancelled."""
            # Ignore failures, and retry in the next round.  RuntimeError is included because Python
            # raises it if `work` starts a thread while the interpreter is exiting.
            while not self._cancelled.wait(EVERY_S):
                with suppress(RuntimeError, Broken, *_FAULTS):
                    work()

        def stop_downloads() -> None:
            """Cancel the background downloads, and wait for their threads to end."""
            self._cancelled.set()
            for thread in threads:
                thread.join()

        threads = [
            run_on_daemon_thread(repeat_until_cancelled, work)
            for work in (self.update, self._download_finished_outputs)
        ]
        try:
            yield stop_downloads
        finally:
            self._cancelled.set()

    def _download_finished_outputs(self) -> None:
        """Download the outputs of finished jobs, then delete their interim summary copies."""
        obsolete = self.obsolete_copies()
        if obsolete or (self._copies and not self._has_outputs):
            errors = download_outputs(
                self._link, self._run, lambda _: None, again=False, checkpoints=False
            )
            self._has_outputs = True
            if any(errors.values()):
                self._cancelled.wait(RETRY_S)
                return
            for folder in obsolete:
                remove_live_summary_copy(folder)

    def _list_remote_summaries(self, home: str) -> dict[str, LiveCopyLabel]:
        """Ask the controller for the metadata of its copies of running jobs' summary files."""
        labels = requests.ask(self._link, requests.AskLive(home), dict[str, LiveCopyLabel])
        return {
            name: replace(label, controller=self._host)
            for name, label in labels.items()
            if name.strip(".") and "/" not in name
        }

    def _download_summaries(self, home: str, labels: dict[str, LiveCopyLabel]) -> None:
        """Download several jobs' summary files in parallel, into the outputs folder `home`.

        `labels` maps the name of each folder to download to its metadata on the controller.
        """
        # Do not wait for the lock.  Its holder is another command that copies the same files.
        lock = default_state_dir() / "controllers/live" / self._run.path.stem
        with (
            hold_file_lock(lock, LOCK_EX | LOCK_NB),
            ThreadPoolExecutor(PARALLEL_TRANSFERS) as threads,
        ):
            try:
                [
                    *threads.map(
                        lambda name: self._download_summary_folder(home, name, labels[name]), labels
                    )
                ]
            except BaseException:
                self._cancelled.set()
                raise

    def _download_summary_folder(self, home: str, name: str, label: LiveCopyLabel) -> None:
        """Update the local copy of one running job's summary files from the controller.

        `home` is the outputs folder.  `label` is the metadata of the controller's copy `name`.
        Nothing is downloaded if the local copy has the same metadata.
        """

        def request_summary_files(question: dict[str, Any]) -> dict[str, Any]:
            """Ask the controller to list or read this job's summary files, and return its reply."""
            return requests.ask(self._link, requests.AskLive(home, name, question), dict[str, Any])

        folder, source = f"{home}/{LIVE}/{name}", RemoteLiveSource(request_summary_files, 2**19)
        copy = self._copies.setdefault(
            folder, SummaryFilesMirror(folder, self._cancelled, self._writing)
        )
        before = read_live_copy_label(folder)
        if before == label or self._cancelled.is_set():
            return
        with suppress(*_FAULTS):
            listing = source.listing("")
            if listing.files:
                copy.save_label(
                    before or replace(label, written_at=None, fault="the copy has begun")
                )
                copy.update(source, listing)
                copy.save_label(label)
