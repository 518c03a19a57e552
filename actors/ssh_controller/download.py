"""Fetches a run's outputs, records and live files from its controller."""

import os
from collections.abc import Callable
from functools import partial

from cluster_reconciler.actors.control.run_dir.controlled import Controlled
from cluster_reconciler.actors.records.homes import state_home
from cluster_reconciler.actors.records.live import remove_live
from cluster_reconciler.actors.records.logs import copy_to_project
from cluster_reconciler.actors.records.reader import read
from cluster_reconciler.actors.ssh_controller.link import ControllerLink
from cluster_reconciler.actors.ssh_controller.live import LiveDownload
from cluster_reconciler.actors.ssh_controller.outputs import download_outputs, is_over
from cluster_reconciler.actors.ssh_controller.records import download_records


def download_run(
    link: ControllerLink, run: Controlled, inform: Callable[[str], None], *, again: bool
) -> tuple[list[str], list[str]]:
    """Download what is new, and return the folders that have arrived and the errors.

    A run that has ended and is fully fetched is marked as finished in this machine's records.
    """
    live = LiveDownload(link, run)
    obsolete = live.obsolete()
    brought = download_outputs(link, run, inform, again=again)
    had_ended = is_over(link, run)  # Only then are the following records complete.
    project = os.path.dirname(run.file) or run.directory
    homes = dict.fromkeys(run.outputs, "") or {state_home(project): project}
    faults = [download_records(link, *home) for home in homes.items()]
    starts = () if run.outputs else read(homes).starts
    for warning in {copy_to_project(start.record, project) for start in starts} - {""}:
        inform(f"warning: {warning}")
    for folder in () if any(brought.values()) else obsolete:
        remove_live(folder)
    live.update()
    if had_ended and not any(faults):
        run.close_if(partial(is_over, link))
    folders = [folder for folder, error in brought.items() if not error]
    return folders, [*dict.fromkeys(filter(None, (*brought.values(), *faults)))]
