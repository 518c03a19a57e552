"""Says where records are kept.  A *home* is a folder with `.results/`, usually an `outputs_to`."""

import os
from collections.abc import Iterable, Mapping
from hashlib import sha256

from cluster_reconciler.executors.origins import RESULTS
from cluster_reconciler.executors.providers.state_dir import default_state_dir
lazy from cluster_reconciler.messages import ClusterShape


def record_folder_in_state_dir(project: str) -> str:
    """Return the folder in the state directory that keeps a project's job records if its jobs have
    no outputs.  Raises ProviderError.
    """
    key = sha256(os.fsencode(os.path.realpath(project))).hexdigest()[:16]
    return str(default_state_dir() / "results" / key)


def results_folders(homes: Iterable[str]) -> list[str]:
    """Return the `.results/` subfolder, which holds job records, of each of these folders."""
    return [f"{home}/{RESULTS}" for home in homes]


def record_folders_of_shape(shape: ClusterShape, project: str) -> dict[str, str]:
    """Map each group of jobs to the folder that keeps its records.  Raises ProviderError."""
    outputs_to: dict[str, str] = {
        group.group_id: lifecycle.outputs_to if lifecycle.outputs else ""
        for group in shape.groups
        if (lifecycle := group.boot.lifecycle) and lifecycle.is_job
    }
    return record_folders_by_group(outputs_to, project)


def record_folders_by_group(outputs_to: Mapping[str, str], project: str) -> dict[str, str]:
    """Map each group to the folder that keeps its job records.  Raises ProviderError.

    That is normally the group's `outputs_to`.  A group without outputs uses the folder of another
    group, so that its records are copied with the project too.
    """
    own = {group: absolute_path(path, project) for group, path in outputs_to.items() if path}
    shared = own[min(own)] if own else record_folder_in_state_dir(project)
    return {group: own.get(group, shared) for group in outputs_to}


def logs_folder(home: str, start: str) -> str:
    """Return the path of a run's saved logs inside the outputs folder `home`.

    `start` is the id of the run's `StartRecord`.
    """
    return f"{home}/{RESULTS}/logs/{start}"


def relative_if_inside(path: str, folder: str) -> str:
    """Return the path relative to the folder if it is inside, and otherwise unchanged."""
    if not folder:
        return path
    return "." if path == folder else path.removeprefix(f"{folder}/")


def absolute_path(path: str, folder: str) -> str:
    """Return the absolute form of a path relative to `folder`.  An empty path stays empty."""
    return path and os.path.normpath(os.path.join(folder, path))
