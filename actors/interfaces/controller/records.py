"""Copies the records of results between the controller and the laptop, in either direction.

A file in `.results/` has one writer and only grows, so the longer copy is the newer one.
"""

import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from cluster_reconciler.actors.interfaces.controller import requests
from cluster_reconciler.actors.interfaces.controller.link import Broken, ControllerLink, LinkStream
from cluster_reconciler.actors.interfaces.controller.trees import write_blocks
from cluster_reconciler.actors.results.records.commits import gitignore_untracked_patches
from cluster_reconciler.actors.results.records.format import is_safe_relative_path
from cluster_reconciler.actors.runs.control.errors import ControlError
from cluster_reconciler.executors.node.trees.listing import PIECE_BYTES, BadStream
from cluster_reconciler.executors.node.trees.stream import SectionReader, encode_section
from cluster_reconciler.executors.origins import RESULTS
from cluster_reconciler.executors.support.synced import sync_files


def send_records(
    home: str, known: dict[str, int], stream: LinkStream, left_out: tuple[str, ...] = ()
) -> None:
    """Send the files in `home/.results/` that are new or have grown.

    `known` gives the sizes of the receiver's copies, by file name.  Names that begin with an entry
    of `left_out` are not sent.
    """
    folder = f"{home}/{RESULTS}"
    grown = (name for name, size in _file_sizes(folder) if size > known.get(name, 0))
    names = [name for name in grown if not name.startswith(left_out)]
    requests.send_json(stream, requests.HostReply(names))
    for name in names:
        with open(f"{folder}/{name}", "rb") as file:
            write_blocks(encode_section(iter(partial(file.read, PIECE_BYTES), b"")), stream.write)


def download_records(link: ControllerLink, home: str, project: str = "") -> str:
    """Download new job records from the remote host into the outputs folder `home`.

    `project` is for a run without outputs.  Return an error message, or "" on success.
    """
    folder = f"{home}/{RESULTS}"
    try:
        request = requests.SendRecords(home, dict(_file_sizes(folder)), project)
        with requests.open_request(link, request) as stream:
            _receive_record_files(folder, stream)
    except (OSError, BadStream, ControlError) as error:
        return f"the records of results cannot be fetched to {folder}: {error}"
    return ""


def upload_records(
    link: ControllerLink, request: requests.TakeRecords, other_starts: Iterable[str]
) -> None:
    """Upload the job records in the folder `request.home` that the controller host lacks.

    `other_starts` has the ids of unrelated runs, whose records and logs are skipped.
    Raises OSError or ControlError.
    """
    left_out = tuple(above + start for start in other_starts for above in ("", "logs/"))
    with requests.open_request(link, request) as stream:
        # Ignore a broken stream here.  The controller closes the stream after an error, and the
        # last `read_reply` below raises that error with its real cause.
        with suppress(Broken):
            send_records(
                request.home, requests.read_reply(stream, dict[str, int]), stream, left_out
            )
        requests.read_reply(stream, type(None))


def receive_records(home: str, stream: LinkStream) -> None:
    """Receive new job records from the user's machine into the controller's `home/.results/`."""
    folder = f"{home}/{RESULTS}"
    requests.send_json(stream, requests.HostReply(dict(_file_sizes(folder))))
    _receive_record_files(folder, stream)
    requests.send_json(stream, requests.HostReply())


def _receive_record_files(folder: str, stream: LinkStream) -> None:
    names = requests.read_reply(stream, list[str])
    if not all(name and is_safe_relative_path(name) for name in names):
        raise ControlError(
            "cannot copy job records between your computer and the controller: a received file "
            f"path is empty or leads outside the destination folder {folder}"
        )
    reader = SectionReader(stream.incoming_messages())
    _write_files_atomically((Path(folder, name), reader.read_section()) for name in names)


def _write_files_atomically(files: Iterable[tuple[Path, Iterable[bytes]]]) -> None:
    """Write the files under temporary names, and put them in place once all are on disk."""
    staged: dict[Path, Path] = {}
    try:
        for path, blocks in files:
            path.parent.mkdir(parents=True, exist_ok=True)
            gitignore_untracked_patches(path)
            staged[path] = path.with_name(f".{path.name}.{os.getpid()}")
            is_log = f"/{RESULTS}/logs/" in str(path)
            staged[path].touch(0o600 if is_log else 0o666)
            with open(staged[path], "wb") as file:
                file.writelines(blocks)
        sync_files([*map(str, staged.values())])
        for path, new in staged.items():
            new.replace(path)
    finally:
        for new in staged.values():
            new.unlink(missing_ok=True)


def _file_sizes(folder: str) -> Iterator[tuple[str, int]]:
    for above, _, names in os.walk(folder):
        for name in names:
            # Skip temporary files.
            if not (name.startswith(".") or name.endswith(".new")):
                with suppress(FileNotFoundError):
                    path = f"{above}/{name}"
                    about = os.lstat(path)
                    # List only regular files.  Another user could have created a symlink that
                    # points outside the folder.
                    if stat.S_ISREG(about.st_mode):
                        yield path.removeprefix(f"{folder}/"), about.st_size
