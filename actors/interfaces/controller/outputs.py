"""Downloads output folders from the controller to the matching paths on the laptop.

The controller keeps its copies, which `after` and `up --resume` need.  Each laptop records which
folders it has downloaded.
"""

import os
import re
import stat
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from hashlib import sha256
from pathlib import Path

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.interfaces.controller import requests
from cluster_reconciler.actors.interfaces.controller.link import ControllerLink, LinkStream
from cluster_reconciler.actors.interfaces.controller.requests import OutputFolder, RunOutputsReply
from cluster_reconciler.actors.interfaces.controller.trees import write_blocks
from cluster_reconciler.actors.runs.control.errors import ControlError
from cluster_reconciler.actors.runs.control.run_dir.controlled import RemoteRun, runs_on_controllers
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.checkpoints import COPY_NAME
from cluster_reconciler.executors.node.keeper.logs import write_atomically
from cluster_reconciler.executors.node.trees.delivery import CODE, delivered_paths
from cluster_reconciler.executors.node.trees.listing import (
    Tree,
    TreeBuilder,
    pack_entries,
    unpack_entries,
)
from cluster_reconciler.executors.node.trees.stream import (
    SectionReader,
    TransferProgress,
    decode_wanted_files,
    encode_content,
    encode_digests,
    encode_indexes,
    encode_section,
)
from cluster_reconciler.executors.node.trust import make_private_folder
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common import staging
from cluster_reconciler.executors.providers.common.base_folder import BaseFolder
from cluster_reconciler.executors.providers.common.outputs import (
    INCOMPLETE,
    Transfer,
    move_to_earlier,
    temporarily_writable,
)
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.sources import copied_files
from cluster_reconciler.messages.lifecycle import CHECKPOINTS, output_folder_name

PARALLEL_TRANSFERS = 8
_CONTAINER_FOLDERS = {origins.EARLIER, INCOMPLETE, origins.RESCUED}
_CHECKPOINT = re.compile(rf"/{CHECKPOINTS}/[^/]+-\d+/\d{{8}}[^/]*$")
_RECORD = re.compile(rf"/{re.escape(origins.RESULTS)}/(logs/)?\d{{8}}T\d{{6}}Z-")


def result_folders(outputs: str, *, is_top: bool = True) -> Iterator[str]:
    """Yield the path of each folder of node outputs or checkpoints under the directory `outputs`.

    If a node has several checkpoints, only the newest is included.  `is_top` is false in recursive
    calls.  This runs on the controller host, and may raise OSError.
    """
    for name in _subfolder_names(outputs):
        path = f"{outputs}/{name}"
        if name == CHECKPOINTS and is_top:
            for home in (f"{path}/{node}" for node in _subfolder_names(path)):
                older = _checkpoint_names(home)[:-1]
                yield from (
                    f"{home}/{copy}" for copy in _subfolder_names(home) if copy not in older
                )
        elif name in _CONTAINER_FOLDERS:
            yield from result_folders(path, is_top=False)
        elif not is_top or re.search(r"-\d+$", name) or origins.read(path):
            yield path


def may_be_result_folder(folder: str) -> bool:
    """Guess from a folder's metadata or name whether it holds a job's outputs or checkpoints."""
    return bool(origins.read(folder) or re.search(r"-\d+$", folder) or _CHECKPOINT.search(folder))


def _subfolder_names(folder: str) -> list[str]:
    with suppress(FileNotFoundError, NotADirectoryError):
        folders = (entry for entry in os.scandir(folder) if entry.is_dir(follow_symlinks=False))
        return sorted(entry.name for entry in folders if not _is_hidden(entry.name))
    return []


def _checkpoint_names(folder: str) -> list[str]:
    """List the saved checkpoints in a node's checkpoint `folder` by name, oldest first.

    Each checkpoint is a subfolder with a generated name.  Subfolders that the user has renamed are
    ignored.
    """
    return [name for name in _subfolder_names(folder) if re.fullmatch(COPY_NAME, name)]


def _is_hidden(name: str) -> bool:
    """Return whether a folder with this name is hidden or temporary, as a leading dot indicates.

    A name that ends in `-NUMBER`, such as `.train-0`, is a node's name and does not count as
    hidden.
    """
    return name.startswith(origins.STAGED) or (name[0] == "." and not re.search(r"-\d+$", name))


def protect_results_from_upload(records: str, work: str, tree: Tree, *, is_data: bool) -> None:
    """Keep an upload into the folder `work` from overwriting or deleting job results there.

    Files inside result folders are dropped from `tree`, the list of files to upload.  They are also
    dropped from the upload history in `records`, which would otherwise get them deleted as stale.

    Raises OSError on a disk error, or if input data (`is_data`) differs from the result at the same
    path.
    """

    @cache
    def is_inside_result_folder(path: str) -> bool:
        is_result = origins.read(path) or (_CHECKPOINT.search(path) and os.path.isdir(path))
        return path != "/" and bool(is_result or is_inside_result_folder(os.path.dirname(path)))

    def is_protected(path: str) -> bool:
        """Return whether `path` is a job's output or record, which an upload must not change."""
        # Protect files that hold job records.  An upload of input data may still add new ones,
        # because the input could be another project's outputs together with their records.
        is_own_record = _RECORD.search(path) and (not is_data or os.path.isfile(path))
        return is_inside_result_folder(path) or bool(is_own_record)

    for entry in tree.entries if is_data else ():
        full = f"{work}/{entry.path}"
        if entry.size and is_inside_result_folder(full):
            about = os.lstat(full) if os.path.lexists(full) else None
            is_same = about and stat.S_ISREG(about.st_mode) and about.st_size == entry.size
            # Allow a difference of two seconds, because FAT file systems round modification times.
            if not (about and is_same and abs(about.st_mtime - entry.mtime) <= 2):
                advice = (
                    "`fetch` downloads the controller's version; "
                    "to use yours, copy it to another folder"
                )
                raise OSError(
                    f"cannot upload the input {entry.path}: it differs from a job's result at the "
                    f"same path on the controller ({advice})"
                )
    tree.entries[:] = [entry for entry in tree.entries if not is_protected(f"{work}/{entry.path}")]
    kept = (path for path in delivered_paths(records, CODE) if not is_protected(f"{work}/{path}"))
    write_atomically(f"{records}/{CODE}.list", os.fsencode("".join(f"{path}\0" for path in kept)))


def send_folder(folder: str, stream: LinkStream, replies: Iterator[bytes] | None = None) -> None:
    """Send a folder of outputs to `receive_folder` at the other end of `stream`.

    The file list goes first, so that the receiver can request only the files that it lacks.  Raises
    OSError, BadStream for malformed data, or Broken if the connection is lost.

    The receiver's messages are read from `replies`, or else from the stream.
    """
    lister = TreeBuilder(checks_ctime=False)
    reader = SectionReader(replies or stream.incoming_messages())
    for path in copied_files.walk_all_paths(folder):
        lister.add(path, f"{folder}/{path}", os.lstat(f"{folder}/{path}"))
    entries = lister.tree.entries
    requests.send_json(stream, requests.HostReply(output_folder_id(folder)))
    write_blocks(encode_section(pack_entries(entries)), stream.write)
    write_blocks(
        encode_digests(lister.tree, decode_wanted_files(reader.read_section(), entries)),
        stream.write,
    )
    wanted = decode_wanted_files(reader.read_section(), entries)
    write_blocks(encode_content(lister.tree, wanted, TransferProgress()), stream.write)


def output_folder_id(folder: str) -> str:
    """Return an id for an output folder.  The id stays the same when the folder is moved, as when
    it is archived under `earlier/`.  Raises OSError.
    """
    origin = origins.read(folder)
    about = os.stat(folder)
    return origin.ids[0] if origin else f"{about.st_ino}-{about.st_mtime_ns}"


def query_run_outputs(link: ControllerLink, run: RemoteRun) -> RunOutputsReply:
    """Ask the controller host whether the run is active, and which output folders can be fetched.

    Folders that appear to be this machine's own uploads, rather than a job's outputs, are left out.
    Raises ControlError, or Broken if the connection is lost.
    """
    remote = requests.ask(link, requests.Look(run.file, run.names, run.outputs), RunOutputsReply)
    results = [
        result for result in remote.results if result.origin or not os.path.lexists(result.folder)
    ]
    return msgspec.structs.replace(remote, results=results)


def is_ended_and_fetched(link: ControllerLink, run: RemoteRun) -> bool:
    """Return whether the run has ended and all its results have been downloaded."""
    remote = query_run_outputs(link, run)
    return not remote.is_up and all(map(_is_downloaded, remote.results))


def has_unfetched_results(link: ControllerLink, run: RemoteRun) -> bool:
    """Return whether the last remote run has ended, and left successful results that this machine
    has not fetched.

    Call this before starting the run again, so that finished jobs are not repeated unnoticed.

    Only the remote host can tell a finished run from an interrupted start.  That host forgets runs
    after a week, so its output folders are checked as well.
    """
    for last in runs_on_controllers():
        if last.is_open and (last.path, last.name) == (run.path, run.name):
            remote = query_run_outputs(link, last)
            has_worked = remote.worked_ago < time.time() - last.saved_at
            owed = (result for result in remote.results if not _is_downloaded(result))
            return not remote.is_up and (has_worked or any(map(_is_success, owed)))
    return False


def _is_success(result: OutputFolder) -> bool:
    """Return whether the job that produced this output folder is known to have exited with 0."""
    return bool(result.origin and result.origin["exit_code"] == 0)


def _download_marker(result: OutputFolder) -> Path:
    """Return the path of the local file that marks the remote output folder `result` as downloaded.

    Each version of the folder has its own marker, so a partial folder is downloaded again once it
    is complete.
    """
    text = ascii((result.key, result.origin and result.origin["fetched_at"]))
    return default_state_dir() / "controllers/home" / sha256(text.encode()).hexdigest()


def _is_downloaded(result: OutputFolder) -> bool:
    """Return whether the user's machine has already downloaded, or itself uploaded, these outputs.

    A marker file remembers that.  It lists node names with their `outputs_to`, because a resumed
    run may copy the same outputs to another folder.  An empty marker, from release 0.4.0, counts
    for every node.  A line with only a node, from releases up to 0.10.0, counts for every folder.
    """
    with suppress(OSError):
        lines, line = _download_marker(result).read_bytes().splitlines(), _marker_line(result)
        return not lines or line in lines or line.partition(b"\t")[0] in lines
    return False


def mark_downloaded(result: OutputFolder) -> None:
    """Record that the user's machine has these outputs, so that they are not downloaded again."""
    # Ignore write errors.  Without the marker, the next fetch just compares the files again.
    with suppress(OSError):
        make_private_folder(_download_marker(result).parent)
        with open(_download_marker(result), "ab") as marker:
            marker.write(_marker_line(result) + b"\n")


def _marker_line(result: OutputFolder) -> bytes:
    """Return the node that produced `result` and its `outputs_to`, as a line for a marker file."""
    home = os.path.dirname(_CHECKPOINT.sub("/copy", result.folder))
    while os.path.basename(home) in _CONTAINER_FOLDERS:
        home = os.path.dirname(home)
    return f"{result.origin and result.origin['node']!a}\t{home!a}".encode()


def download_outputs(
    link: ControllerLink,
    run: RemoteRun,
    inform: Callable[[str], None],
    *,
    again: bool,
    checkpoints: bool = True,
) -> dict[str, str]:
    """Fetch from the controller host those output folders of the run that were not fetched before.

    With `again`, also fetch folders whose local copy has since been deleted.  Return {folder: error
    message}, with "" for each success.  Raises ControlError, or Broken if the connection is lost.
    """
    results = query_run_outputs(link, run).results
    _follow_moves_to_earlier(results, run)
    wanted = [
        result
        for result in results
        if not _is_downloaded(result) or (again and _is_missing_locally(result))
    ]
    wanted = [result for result in wanted if checkpoints or not _CHECKPOINT.search(result.folder)]
    for result in wanted:
        is_inside = any(result.folder.startswith(f"{root}/") for root in run.outputs)
        if not is_inside or os.path.normpath(result.folder) != result.folder:
            raise ControlError(
                f"cannot download {result.folder!r} from the controller {run.host}: "
                "it is not an outputs folder"
            )
    if wanted:
        inform(f"fetching the outputs from the controller {run.host}")
    transfers: list[Transfer] = []
    with ThreadPoolExecutor(PARALLEL_TRANSFERS) as threads:
        try:
            errors = [
                *threads.map(lambda result: _download_folder(link, result, transfers), wanted)
            ]
        except BaseException as error:
            threads.shutdown(wait=False, cancel_futures=True)
            # Close the connection's streams only on an interrupt such as Ctrl-C.  After an ordinary
            # error, a foreground `up` might still be using the same connection.
            if not isinstance(error, Exception):
                link.close_streams()
            for transfer in transfers:
                transfer.cancelled.set()
            raise
    for result in () if any(errors) else wanted:
        with suppress(OSError):
            _remove_obsolete_checkpoints(result, {remote.key for remote in results})
    return {result.folder: error for result, error in zip(wanted, errors, strict=True)}


def _follow_moves_to_earlier(results: Sequence[OutputFolder], run: RemoteRun) -> None:
    """Move a local folder to `earlier/` if the controller has done so without replacing it."""
    remote = {result.folder for result in results}
    for result in results:
        home, container = os.path.split(os.path.dirname(result.folder))
        if result.origin and container == origins.EARLIER and home in run.outputs:
            name = output_folder_name(str(result.origin["node"]))
            folder = f"{home}/{name}"
            if folder not in remote and result.key in (origins.fetch_ids_of(folder) or ()):
                with suppress(OSError), temporarily_writable(folder):
                    move_to_earlier(folder, home, name)


def _remove_obsolete_checkpoints(result: OutputFolder, kept: set[str]) -> None:
    """Delete a job's local checkpoints that the newly fetched folder `result` makes obsolete.

    A newer checkpoint makes them obsolete, and so does the job's success.  `kept` has the ids of
    checkpoints to spare, because the controller host still has them.
    """
    above, name = os.path.split(result.folder)
    home = above if _CHECKPOINT.search(result.folder) else f"{above}/{CHECKPOINTS}/{name}"
    new = origins.read(result.folder)
    if not new or not (home == above or _is_success(result)):
        return
    for copy in _checkpoint_names(home):
        folder = f"{home}/{copy}"
        old = origins.read(folder)
        is_own = old and origins.job_key(old) == origins.job_key(new)
        if old and is_own and old.fetched_at < new.fetched_at and old.ids[0] not in kept:
            staging.remove_checkpoint_copy(folder)
    staging.remove_empty_checkpoint_folder(home)


def _is_missing_locally(result: OutputFolder) -> bool:
    if os.path.basename(os.path.dirname(result.folder)) == origins.EARLIER:
        # Never count an archived result as missing.  Its local copy may have another name, or the
        # user may have deleted it on purpose.
        return False
    return origins.find(result.folder, result.key) is None


class _RemoteChecksumReader(Struct):
    """Lets a download ask the remote host for the checksums of the files being downloaded."""

    stream: LinkStream
    reader: SectionReader

    def digests(self, indexes: Sequence[int]) -> Iterable[bytes]:
        """Ask the sender for the checksums of the files at these indexes of its file list."""
        write_blocks(encode_indexes(indexes), self.stream.write)
        return self.reader.read_section()

    def send_keep_alive(self) -> None:
        """Do nothing.  The controller host has no timeout while it sends outputs, so it needs no
        keep-alive message.
        """


def _download_folder(link: ControllerLink, result: OutputFolder, transfers: list[Transfer]) -> str:
    """Fetch the output folder `result` from the controller host.  Return an error message, or "" on
    success.

    The transfer is appended to `transfers` when it starts, so that another thread can cancel it.
    """
    try:
        with requests.open_request(link, requests.Send(result.folder)) as stream:
            if requests.read_reply(stream, str) != result.key:
                return f"{result.folder} was replaced meanwhile"
            receive_folder(result, stream, transfers.append)
    except (ProviderError, ControlError) as error:
        return str(error)
    mark_downloaded(result)
    return ""


def receive_folder(
    result: OutputFolder, stream: LinkStream, begun: Callable[[Transfer], object] = bool
) -> None:
    """Receive a folder of outputs, and move a different result at its path to `earlier/`.

    The caller must have read the sender's first reply.  `begun` is called with the transfer, so
    that another thread can cancel it.  Raises ProviderError or ControlError.
    """
    stamp = None
    if result.origin:
        origin = msgspec.convert(result.origin, origins.Origin)
        stamp = origins.OriginStamp(lambda _: origin)
        stamp.id = result.key
    origins.STAMP.set(stamp)
    transfer = Transfer(result.folder, BaseFolder(result.folder))
    begun(transfer)

    def receive(transfer: Transfer) -> Sequence[str]:
        """Read the sender's file list, and then request and receive the files that are needed."""
        reader = SectionReader(stream.incoming_messages())
        entries = unpack_entries(reader.read_section())
        with transfer.listed(
            entries, {}, {}, sender=_RemoteChecksumReader(stream, reader)
        ) as receiver:
            if receiver is not None:
                write_blocks(receiver.request(), stream.write)
                receiver.receive(reader.read_section())
                for index, why in receiver.failed.items():
                    raise ControlError(f"{result.folder}/{entries[index].path}: {why}")
        return ()

    transfer.run(receive)
