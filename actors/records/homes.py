"""Says where records are kept.  A *home* is a folder with `.results/`, usually an `outputs_to`."""

import os
from collections.abc import Mapping
from hashlib import sha256
from typing import TYPE_CHECKING

from cluster_reconciler.executors.origins import RESULTS
from cluster_reconciler.executors.providers.state_dir import default_state_dir

if TYPE_CHECKING:
    from cluster_reconciler.messages import ClusterShape


def state_home(project: str) -> str:
    """Return the home for this project folder's runs that fetch nothing.  Raises ProviderError."""
    key = sha256(os.fsencode(os.path.realpath(project))).hexdigest()[:16]
    return str(default_state_dir() / "results" / key)


def homes_of(shape: "ClusterShape", project: str) -> dict[str, str]:
    """Return the home of each group of jobs in the shape.  Raises ProviderError."""
    outputs_to: dict[str, str] = {
        group.group_id: lifecycle.outputs_to if lifecycle.outputs else ""
        for group in shape.groups
        if (lifecycle := group.boot.lifecycle) and lifecycle.is_job
    }
    return homes_for(outputs_to, project)


def homes_for(outputs_to: Mapping[str, str], project: str) -> dict[str, str]:
    """Return each group's home, given its `outputs_to`.  Raises ProviderError.

    A group without outputs shares the home of another group, so that its records travel with the
    project too.
    """
    own = {group: absolute(path, project) for group, path in outputs_to.items() if path}
    shared = own[min(own)] if own else state_home(project)
    return {group: own.get(group, shared) for group in outputs_to}


def logs_folder(home: str, start: str) -> str:
    """Return the folder that keeps the logs of a start, laid out like a run's folder."""
    return f"{home}/{RESULTS}/logs/{start}"


def relative(path: str, folder: str) -> str:
    """Return the path relative to the folder if it is inside, and otherwise unchanged."""
    if not folder:
        return path
    return "." if path == folder else path.removeprefix(f"{folder}/")


def absolute(path: str, folder: str) -> str:
    """Return the full form of a path that `relative` gave.  An empty path stays empty."""
    return path and os.path.normpath(os.path.join(folder, path))
