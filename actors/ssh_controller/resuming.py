"""Gives a controller the results that were made elsewhere, so that it does not repeat their jobs.

The records go first.  The controller then knows which result counts for each task, and asks only
for those folders.  It asks at each start, so an interrupted upload is completed by the next.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import msgspec
from msgspec.structs import replace

from cluster_reconciler.actors.control.errors import ControlError, RequestRefused
from cluster_reconciler.actors.control.run_dir.controlled import Controlled
from cluster_reconciler.actors.control.run_dir.intake import take_in
from cluster_reconciler.actors.records.details import origin_of
from cluster_reconciler.actors.records.homes import state_home
from cluster_reconciler.actors.records.reader import Records, read, with_each_checkpoint
from cluster_reconciler.actors.resume.history import standing_in
from cluster_reconciler.actors.ssh_controller import outputs, requests
from cluster_reconciler.actors.ssh_controller.link import Broken, ControllerLink, LinkStream
from cluster_reconciler.actors.ssh_controller.records import upload_records
from cluster_reconciler.actors.ssh_controller.requests import OutputFolder
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.node.trees.listing import BadStream
from cluster_reconciler.executors.origins import PROJECT_COPY

_LAST = b"the reply follows"
"""The message that ends the controller's part of a transfer."""


def upload_results(link: ControllerLink, run: Controlled, inform: Callable[[str], None]) -> None:
    """Upload the records and folders that the controller lacks.  Raises RequestRefused."""
    project = os.path.dirname(run.file) or run.directory
    take_in(project)
    homes = {state_home(project): project, f"{project}/{PROJECT_COPY}": project}
    homes |= dict.fromkeys(run.outputs, "")
    records = read(homes)
    others = [start.record.id for start in records.starts if start.record.run != run.name]
    if len(others) == len(records.starts) or outputs.look(link, replace(run, outputs=())).is_up:
        return
    try:
        for home in homes.items():
            upload_records(link, requests.TakeRecords(*home), others)
        ids = requests.ask(link, requests.Lacking(run.name, run.outputs), tuple[set[str], set[str]])
        results = {result.folder: result for result in _folders_of(records, *ids)}
        if results:
            inform(f"copying the results that were made elsewhere to the controller {run.host}")
        _upload_all(link, results.values())
    except (OSError, BadStream, ControlError) as error:
        raise RequestRefused(
            f"the results cannot be copied to the controller {run.host}: {error}; nothing was "
            "started, so correct that and repeat the command"
        ) from None


def lacking(run: str, homes: Iterable[str]) -> tuple[list[str], list[str]]:
    """Find the files that this host lacks to resume `run` from the outputs folders `homes`.

    Return the ids of the job records whose outputs are missing, and `ID/FOLDER` for each missing
    copy of checkpoints.  Older copies count too, since a job may be unable to load the newest.
    """
    records = read(homes)
    starts = [start for start in records.starts if start.record.run == run]
    jobs = standing_in(starts, past_false_starts=True).records.values()
    saves = (save for job in jobs for save in with_each_checkpoint(job))
    return (
        [job.id for job in jobs if job.outputs and not records.outputs_of(job)],
        [f"{save.id}/{save.checkpoint}" for save in saves if not records.checkpoint_of(save)],
    )


def _folders_of(
    records: Records, of_outputs: set[str], of_saves: set[str]
) -> Iterator[OutputFolder]:
    """Yield the folders to upload: the outputs of the job records whose ids are in `of_outputs`,
    and the copies of checkpoints that `of_saves` names as `ID/FOLDER`.
    """
    latest = {job.id: (job, start) for start in records.starts for job in start.jobs.values()}
    for job, start in latest.values():
        saves = (s for s in with_each_checkpoint(job) if f"{s.id}/{s.checkpoint}" in of_saves)
        for folder, key in (
            *((records.checkpoint_of(save), job.id) for save in saves),
            (job.id in of_outputs and records.outputs_of(job), job.fetch),
        ):
            # A record is untrusted, and its home may hold more than results.
            if folder and outputs.may_be_result(folder):
                origin = origins.read(folder) or replace(
                    origin_of(job, start), ids=(key or job.id,)
                )
                yield OutputFolder(folder, origin.ids[0], msgspec.to_builtins(origin))


def _upload_all(link: ControllerLink, results: Iterable[OutputFolder]) -> None:
    with ThreadPoolExecutor(outputs.AT_ONCE) as threads:
        try:
            list(threads.map(partial(_upload, link), results))
        except BaseException:
            threads.shutdown(wait=False, cancel_futures=True)
            link.close_streams()
            raise


def _upload(link: ControllerLink, result: OutputFolder) -> None:
    outputs.mark_as_home(result)  # First, since the folder may arrive although its reply does not.
    with requests.begin(link, requests.Take(result)) as stream:
        # The controller may reply at any point, with an error or because the folder is empty.
        replies = iter(stream.read, _LAST)
        with suppress(Broken, BadStream):
            outputs.send_folder(result.folder, stream, replies)
        list(replies)
        requests.reply_in(stream, type(None))


def take_folder(result: OutputFolder, stream: LinkStream) -> None:
    """Receive an uploaded folder of job outputs on the controller host.

    If a newer result is already at its path, the upload goes to `earlier/` instead.
    """
    fetched_at = msgspec.convert(result.origin, origins.Origin).fetched_at
    present = origins.read(result.folder)
    if present and present.fetched_at > fetched_at:
        above, name = os.path.split(result.folder)
        aside = f"{above}/{origins.EARLIER}/{name}-{fetched_at:%Y%m%d-%H%M%S}"
        result = replace(result, folder=aside)
    try:
        requests.reply_in(stream, str)
        outputs.receive_folder(result, stream)
    finally:
        stream.write(_LAST)
    requests.send(stream, requests.HostReply())
