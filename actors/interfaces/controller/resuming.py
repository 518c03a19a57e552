"""Gives a controller the results that were made elsewhere, so that it does not repeat their jobs.

The records go first.  The controller then knows which result counts for each task, and asks only
for those folders.  It asks at each start, so an interrupted upload is completed by the next.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import msgspec
from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.controller import outputs, requests
from cluster_reconciler.actors.interfaces.controller.link import Broken, ControllerLink, LinkStream
from cluster_reconciler.actors.interfaces.controller.records import upload_records
from cluster_reconciler.actors.interfaces.controller.requests import OutputFolder
from cluster_reconciler.actors.results.records.details import rebuild_outputs_origin
from cluster_reconciler.actors.results.records.finder import RunLocation, find_records
from cluster_reconciler.actors.results.records.homes import record_folder_in_state_dir
from cluster_reconciler.actors.results.records.reader import Records, records_per_checkpoint
from cluster_reconciler.actors.runs.control.errors import ControlError, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.controlled import RemoteRun, runs_on_controllers
from cluster_reconciler.actors.runs.control.run_dir.intake import import_archived_runs
from cluster_reconciler.actors.runs.control.run_dir.locations import locate_run, named_folders
from cluster_reconciler.actors.runs.resume.history import reusable_jobs
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.node.trees.listing import BadStream
from cluster_reconciler.executors.origins import PROJECT_COPY

_END_OF_TRANSFER = b"the reply follows"
"""The message that ends the controller's part of a transfer."""


def upload_results(link: ControllerLink, run: RemoteRun, inform: Callable[[str], None]) -> None:
    """Upload the records and folders that the controller lacks.  Raises RequestRefused."""
    project = run.project
    import_archived_runs(project)
    file = os.path.basename(run.file)
    location = _locate(project, run.name, file, run.outputs)
    records = find_records(location)
    # Include the run's former outputs folders, from which a local `up` would take results too.
    former = (home for start in location.starts_in(records) for home in records.folders_of(start))
    homes = {record_folder_in_state_dir(project): project, f"{project}/{PROJECT_COPY}": project}
    shared = tuple(home for home in dict.fromkeys([*former, *run.outputs]) if home not in homes)
    homes |= dict.fromkeys(shared, "")
    # A controller that has run these jobs has its own copies of the results.
    if not any((past.path, past.name) == (run.path, run.name) for past in runs_on_controllers()):
        for warning in records.folder_warnings:
            inform(f"warning: {warning}")
    others = [start.record.id for start in records.starts if start.record.run != run.name]
    if (
        len(others) == len(records.starts)
        or outputs.query_run_outputs(link, replace(run, outputs=())).is_up
    ):
        return
    try:
        for home in homes.items():
            upload_records(link, requests.TakeRecords(*home), others)
        lacking = requests.Lacking(run.name, shared, project, file)
        ids = requests.ask(link, lacking, tuple[set[str], set[str]])
        results = {result.folder: result for result in _folders_to_upload(records, *ids)}
        if results:
            inform(f"copying the results that were made elsewhere to the controller {run.host}")
        _upload_output_folders(link, results.values())
    except (OSError, BadStream, ControlError) as error:
        raise RequestRefused(
            f"cannot copy the results to the controller {run.host}: {error}; nothing was started"
        ) from None


def _locate(project: str, run: str, file: str, shared: Sequence[str]) -> RunLocation:
    """Return the location of a run whose folders `shared` exist on both computers."""
    named = named_folders(project, file, {})
    location = locate_run(project, run, file, named, is_named=not run.isdecimal())
    return replace(location, shared=[*location.shared, *shared])


def missing_results(
    project: str, run: str, file: str, homes: Sequence[str]
) -> tuple[list[str], list[str]]:
    """Find the files that this host lacks to resume `run` from the outputs folders `homes`.

    Return the ids of the job records whose outputs are missing, and `ID/FOLDER` for each missing
    copy of checkpoints.  Older copies count too, since a job may be unable to load the newest.
    """
    location = _locate(project, run, file, homes)
    records = find_records(location)
    starts = location.starts_in(records)
    jobs = reusable_jobs(starts, past_false_starts=True).records.values()
    saves = (save for job in jobs for save in records_per_checkpoint(job))
    return (
        [job.id for job in jobs if job.outputs and not records.outputs_folder_of(job)],
        [
            f"{save.id}/{save.checkpoint}"
            for save in saves
            if not records.checkpoint_folder_of(save)
        ],
    )


def _folders_to_upload(
    records: Records, of_outputs: set[str], of_saves: set[str]
) -> Iterator[OutputFolder]:
    """Yield the folders to upload: the outputs of the job records whose ids are in `of_outputs`,
    and the copies of checkpoints that `of_saves` names as `ID/FOLDER`.
    """
    latest = {job.id: (job, start) for start in records.starts for job in start.jobs.values()}
    for job, start in latest.values():
        saves = (s for s in records_per_checkpoint(job) if f"{s.id}/{s.checkpoint}" in of_saves)
        for folder, key in (
            *((records.checkpoint_folder_of(save), job.id) for save in saves),
            (job.id in of_outputs and records.outputs_folder_of(job), job.fetch),
        ):
            # Upload the folder only if it looks like a job's result.  Its path comes from an
            # untrusted record file, which could point at an unrelated folder.
            if folder and outputs.may_be_result_folder(folder):
                origin = origins.read(folder) or replace(
                    rebuild_outputs_origin(job, start), ids=(key or job.id,)
                )
                yield OutputFolder(folder, origin.ids[0], msgspec.to_builtins(origin))


def _upload_output_folders(link: ControllerLink, results: Iterable[OutputFolder]) -> None:
    with ThreadPoolExecutor(outputs.PARALLEL_TRANSFERS) as threads:
        try:
            list(threads.map(partial(_upload_output_folder, link), results))
        except BaseException:
            threads.shutdown(wait=False, cancel_futures=True)
            link.close_streams()
            raise


def _upload_output_folder(link: ControllerLink, result: OutputFolder) -> None:
    # Mark the folder as present on this machine, so that it is not downloaded back.  Do so before
    # the upload, which may succeed even if the reply is lost.
    outputs.mark_downloaded(result)
    with requests.open_request(link, requests.Take(result)) as stream:
        # Make `replies` stop at the end marker, so that `send_folder` cannot consume the final
        # reply that follows the marker.
        replies = iter(stream.read, _END_OF_TRANSFER)
        with suppress(Broken, BadStream):
            outputs.send_folder(result.folder, stream, replies)
        list(replies)
        requests.read_reply(stream, type(None))


def receive_uploaded_folder(result: OutputFolder, stream: LinkStream) -> None:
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
        requests.read_reply(stream, str)
        outputs.receive_folder(result, stream)
    finally:
        stream.write(_END_OF_TRANSFER)
    requests.send_json(stream, requests.HostReply())
