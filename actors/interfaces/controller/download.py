"""Fetches a run's outputs, records and live files from its controller."""

from collections.abc import Callable
from functools import partial

from cluster_reconciler.actors.interfaces.controller.link import ControllerLink
from cluster_reconciler.actors.interfaces.controller.live import SummaryDownloader
from cluster_reconciler.actors.interfaces.controller.outputs import (
    download_outputs,
    is_ended_and_fetched,
)
from cluster_reconciler.actors.interfaces.controller.records import download_records
from cluster_reconciler.actors.results.records.finder import records_beside
from cluster_reconciler.actors.results.records.homes import record_folder_in_state_dir
from cluster_reconciler.actors.results.records.live import remove_live_summary_copy
from cluster_reconciler.actors.results.records.logs import copy_records_to_project
from cluster_reconciler.actors.runs.control.run_dir.controlled import RemoteRun


def download_run(
    link: ControllerLink, run: RemoteRun, inform: Callable[[str], None], *, again: bool
) -> tuple[list[str], list[str]]:
    """Download a run's new outputs, job records and summary files from the controller.

    Return (downloaded output folders, error messages).  With `again`, outputs whose local copy was
    deleted are downloaded again.

    A run that has ended and is fully fetched is marked as finished in this machine's records.
    """
    live = SummaryDownloader(link, run)
    obsolete = live.obsolete_copies()
    brought = download_outputs(link, run, inform, again=again)
    # Ask whether the run has ended before downloading the job records.  The records are known to be
    # complete only if the run had already ended.
    had_ended = is_ended_and_fetched(link, run)
    project = run.project
    homes = dict.fromkeys(run.outputs, "") or {record_folder_in_state_dir(project): project}
    faults = [download_records(link, *home) for home in homes.items()]
    starts = () if run.outputs else records_beside(*homes).starts
    for warning in {copy_records_to_project(start.record, project) for start in starts} - {""}:
        inform(f"warning: {warning}")
    for folder in () if any(brought.values()) else obsolete:
        remove_live_summary_copy(folder)
    live.update()
    if had_ended and not any(faults):
        run.mark_finished_if(partial(is_ended_and_fetched, link))
    folders = [folder for folder, error in brought.items() if not error]
    return folders, [*dict.fromkeys(filter(None, (*brought.values(), *faults)))]
