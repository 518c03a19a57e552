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

from cluster_reconciler.actors.control.errors import ControlError
from cluster_reconciler.actors.control.run_dir.controlled import Controlled, locked
from cluster_reconciler.actors.records.live import LABEL, Label, live_roots, read_label, remove_live
from cluster_reconciler.actors.records.live_copy import Interrupted, LiveCopy, files_below
from cluster_reconciler.actors.ssh_controller import requests
from cluster_reconciler.actors.ssh_controller.link import Broken, ControllerLink, in_background
from cluster_reconciler.actors.ssh_controller.outputs import AT_ONCE, download_outputs
from cluster_reconciler.executors.live import AskedSource
from cluster_reconciler.executors.node.live import listing_of, spans_of
from cluster_reconciler.executors.origins import LIVE, names_in
from cluster_reconciler.executors.providers.state_dir import default_state_dir

EVERY_S, RETRY_S = 5.0, 300.0
_FAULTS = OSError, ValueError, ControlError, Interrupted


def answer(home: str, request: requests.AskLive) -> object:
    """Answer the laptop's question about the live files of `home`, on the controller."""
    roots = [*live_roots(home)]
    if not request.name:
        return {name: label for root in roots for name, label in _labels_in(root)}
    folders = [f"{root}/{request.name}" for root in roots]
    folder = next(filter(os.path.isdir, folders), folders[0])
    if "spans" in request.question:
        return spans_of(folder, request.question)
    return listing_of(folder, files_below(folder))


def _labels_in(root: str) -> Iterator[tuple[str, Label]]:
    for name in (name.removesuffix(LABEL) for name in names_in(root) if name.endswith(LABEL)):
        if label := read_label(f"{root}/{name}"):
            yield name, label


class LiveDownload:
    """Keeps the laptop's live files of one run up to date.  Its methods may raise Broken."""

    def __init__(self, link: ControllerLink, run: Controlled) -> None:
        self._link, self._run = link, run
        self._host = link.host_id or run.host
        self._cancelled, self._writing = threading.Event(), threading.Lock()
        self._copies: dict[str, LiveCopy] = {}
        self._has_outputs = False

    def update(self) -> None:
        """Download new data of the running jobs' summaries.  The next call retries what fails."""
        for home in self._run.outputs:
            with suppress(*_FAULTS):
                labels = self._labels_there(home)
                if labels:
                    self._bring_all(home, labels)

    def obsolete(self) -> list[str]:
        """Return the copies that may be removed after the next complete download of outputs."""
        folders: list[str] = []
        for home in self._run.outputs:
            here = _labels_in(f"{home}/{LIVE}")
            names = {name for name, label in here if label.controller == self._host}
            with suppress(*_FAULTS):
                gone = names and names - self._labels_there(home).keys()
                folders += (f"{home}/{LIVE}/{name}" for name in gone)
        return folders

    @contextmanager
    def following(self) -> Iterator[Callable[[], None]]:
        """Keep updating in the background, and bring the outputs of the jobs that end meanwhile.

        Yields a function that ends this and waits for the download of outputs that is under way.
        """

        def repeat(work: Callable[[], None]) -> None:
            # The interpreter refuses new threads with RuntimeError while it exits.
            while not self._cancelled.wait(EVERY_S):
                with suppress(RuntimeError, Broken, *_FAULTS):
                    work()

        def finish() -> None:
            self._cancelled.set()
            for thread in threads:
                thread.join()

        threads = [in_background(repeat, work) for work in (self.update, self._bring_ended)]
        try:
            yield finish
        finally:
            self._cancelled.set()

    def _bring_ended(self) -> None:
        obsolete = self.obsolete()
        if obsolete or (self._copies and not self._has_outputs):
            errors = download_outputs(
                self._link, self._run, lambda _: None, again=False, checkpoints=False
            )
            self._has_outputs = True
            if any(errors.values()):
                self._cancelled.wait(RETRY_S)
                return
            for folder in obsolete:
                remove_live(folder)

    def _labels_there(self, home: str) -> dict[str, Label]:
        labels = requests.ask(self._link, requests.AskLive(home), dict[str, Label])
        return {
            name: replace(label, controller=self._host)
            for name, label in labels.items()
            if name.strip(".") and "/" not in name
        }

    def _bring_all(self, home: str, labels: dict[str, Label]) -> None:
        # If another command of this laptop is copying just now, that command does the work.
        lock = default_state_dir() / "controllers/live" / self._run.path.stem
        with locked(lock, LOCK_EX | LOCK_NB), ThreadPoolExecutor(AT_ONCE) as threads:
            try:
                [*threads.map(lambda name: self._bring(home, name, labels[name]), labels)]
            except BaseException:
                self._cancelled.set()
                raise

    def _bring(self, home: str, name: str, label: Label) -> None:
        def ask(question: dict[str, Any]) -> dict[str, Any]:
            return requests.ask(self._link, requests.AskLive(home, name, question), dict[str, Any])

        folder, source = f"{home}/{LIVE}/{name}", AskedSource(ask, 2**19)
        copy = self._copies.setdefault(folder, LiveCopy(folder, self._cancelled, self._writing))
        before = read_label(folder)
        if before == label or self._cancelled.is_set():
            return
        with suppress(*_FAULTS):
            listing = source.listing("")
            if listing.files:
                copy.label(before or replace(label, written_at=None, fault="the copy has begun"))
                copy.update(source, listing)
                copy.label(label)
