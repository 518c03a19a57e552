"""Updates the mirror: the controller's copy of the files that a project needs."""

from collections.abc import Callable
from tempfile import TemporaryDirectory

from cluster_reconciler.actors.interfaces.controller import requests
from cluster_reconciler.actors.interfaces.controller.link import ControllerLink
from cluster_reconciler.actors.interfaces.controller.project import ProjectFiles
from cluster_reconciler.actors.interfaces.controller.trees import send_tree
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.executors.node.trees.listing import BadStream
from cluster_reconciler.executors.node.trees.stream import SectionReader
from cluster_reconciler.executors.provider import ProviderError


def lock_mirror(link: ControllerLink, project: ProjectFiles, inform: Callable[[str], None]) -> None:
    """Lock the remote copies of the project's files, waiting if another command is using them."""
    with requests.open_request(link, requests.Hold([*project.code, *project.data])) as stream:
        while path := requests.read_reply(stream, str):
            cause = f"another command uses {path} on {project.run.host}"
            inform(f"{cause}; waiting until that command is confirmed or finishes (Ctrl-C cancels)")


def upload_project(link: ControllerLink, project: ProjectFiles) -> None:
    """Upload the project's files to the controller.  Raises RequestRefused and Broken."""
    run, error = project.run, ""
    try:
        with TemporaryDirectory(prefix="cluster-reconciler-") as scratch:
            for path, tree in project.listings_to_upload(scratch):
                with requests.open_request(
                    link, requests.Mirror(path, path in project.data)
                ) as stream:
                    if error := send_tree(
                        tree, SectionReader(stream.incoming_messages()), stream.write
                    ):
                        error = f"{path}: {error}"
                        break
    except (OSError, ProviderError, BadStream) as failure:
        error = str(failure)
    if error:
        raise RequestRefused(
            f"cannot copy the project to the controller {run.host}: {error}; if its disk is full, "
            "free some disk space there with `gc --disk`"
        )
