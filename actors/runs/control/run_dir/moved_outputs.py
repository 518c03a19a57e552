"""Finds the current location of outputs that another run has moved to `earlier/`."""

import os
from functools import cache

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunStatus
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.support.patterns import lazy_pattern
from cluster_reconciler.messages.lifecycle import output_folder_name

_MOVED = lazy_pattern(rf"/{origins.EARLIER}/[^/]+-\d{{8}}-\d{{6}}[^/]*$")


def original_outputs_folder(view: NodeView) -> str:
    """Return the path to which the node's outputs were first fetched, or "" if none were fetched.

    A later run may have moved them since, to make room for its own outputs.
    """
    above, name = os.path.split(view.outputs or "")
    if view.origin and name and name != output_folder_name(view.node):
        return os.path.join(os.path.dirname(above), output_folder_name(view.node))
    return view.outputs or ""


def current_outputs_folder(
    view: NodeView, listed: origins.Listing = origins.names_in
) -> str | None:
    """Return the folder that holds the node's outputs now, or None if there is none."""
    folder = original_outputs_folder(view)
    if folder and view.origin:
        return origins.find(folder, view.origin, listed)
    return folder if os.path.isdir(folder) else None


def with_located_outputs(view: NodeView, folder: str | None) -> NodeView:
    """Return the job's status with the `folder` in which its records have found its outputs."""
    # Clear the id of the download, or `current_outputs_folder` would look for the old path again.
    return replace(view, outputs=folder, origin=None) if folder and folder != view.outputs else view


def is_in_earlier_folder(folder: str) -> bool:
    """Return whether these outputs were moved into `earlier/` to make way for newer outputs."""
    return _MOVED.search(folder) is not None


def with_moved_outputs(status: RunStatus) -> RunStatus:
    """Return the status with each node's `outputs` path updated if that folder has been moved.

    The path of a deleted folder is left unchanged.
    """
    listed = cache(origins.names_in)

    def with_current_folder(view: NodeView) -> NodeView:
        """Return a node's status with the path at which its outputs are now, if they exist."""
        folder = view.origin and current_outputs_folder(view, listed)
        return replace(view, outputs=folder) if folder else view

    return replace(status, nodes=tuple(map(with_current_folder, status.nodes)))
