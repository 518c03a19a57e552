"""Downloads the records of results from the controller, and adds them to those of the laptop.

A file in `.results/` has one writer and only grows, so the longer copy is the newer one.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from cluster_reconciler.actors.cli.controller import requests
from cluster_reconciler.actors.cli.controller.link import Link, Stream
from cluster_reconciler.actors.cli.controller.trees import write_blocks
from cluster_reconciler.actors.control.errors import ControlError
from cluster_reconciler.actors.records.format import is_inside
from cluster_reconciler.executors.node.trees.listing import PIECE_BYTES, BadStream
from cluster_reconciler.executors.node.trees.stream import Reader, section
from cluster_reconciler.executors.origins import RESULTS
from cluster_reconciler.executors.synced import sync_files


def send_records(home: str, known: dict[str, int], stream: Stream) -> None:
    """Send the user's computer the files in `home/.results/` that are new or have grown.

    `known` gives the sizes of the copies that it already has, by file name.
    """
    folder = f"{home}/{RESULTS}"
    names = [name for name, size in _sizes_in(folder) if size > known.get(name, 0)]
    requests.send(stream, requests.Reply(names))
    for name in names:
        with open(f"{folder}/{name}", "rb") as file:
            write_blocks(section(iter(partial(file.read, PIECE_BYTES), b"")), stream.write)


def download_records(link: Link, home: str) -> str:
    """Download new job records from the remote host into the outputs folder `home`.

    Return an error message, or "" on success.
    """
    folder = f"{home}/{RESULTS}"
    try:
        with requests.begin(link, requests.SendRecords(home, dict(_sizes_in(folder)))) as stream:
            names = requests.reply_in(stream, list[str])
            if not all(name and is_inside(name) for name in names):
                raise ControlError("the controller names a file outside that folder")
            reader = Reader(stream.pieces())
            _receive((Path(folder, name), reader.section()) for name in names)
    except (OSError, BadStream, ControlError) as error:
        return f"the records of results cannot be fetched to {folder}: {error}"
    return ""


def _receive(files: Iterable[tuple[Path, Iterable[bytes]]]) -> None:
    """Write the files under temporary names, and put them in place once all are on disk."""
    staged: dict[Path, Path] = {}
    try:
        for path, blocks in files:
            path.parent.mkdir(parents=True, exist_ok=True)
            staged[path] = path.with_name(f".{path.name}.{os.getpid()}")
            with open(staged[path], "wb") as file:
                file.writelines(blocks)
        sync_files([*map(str, staged.values())])
        for path, new in staged.items():
            new.replace(path)
    finally:
        for new in staged.values():
            new.unlink(missing_ok=True)


def _sizes_in(folder: str) -> Iterator[tuple[str, int]]:
    for above, _, names in os.walk(folder):
        for name in names:
            if not (name.startswith(".") or name.endswith(".new")):  # Those are temporary.
                with suppress(FileNotFoundError):
                    path = f"{above}/{name}"
                    yield path.removeprefix(f"{folder}/"), os.lstat(path).st_size
