"""Updates the mirror: the controller's copy of the files that a project needs."""

from collections.abc import Callable
from tempfile import TemporaryDirectory

from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.ssh_controller import requests
from cluster_reconciler.actors.ssh_controller.link import ControllerLink
from cluster_reconciler.actors.ssh_controller.project import Project
from cluster_reconciler.actors.ssh_controller.trees import send_tree
from cluster_reconciler.executors.node.trees.listing import BadStream
from cluster_reconciler.executors.node.trees.stream import SectionReader
from cluster_reconciler.executors.provider import ProviderError


def hold(link: ControllerLink, project: Project, inform: Callable[[str], None]) -> None:
    """Lock the remote copies of the project's files, waiting if another command is using them."""
    with requests.begin(link, requests.Hold([*project.code, *project.data])) as stream:
        while path := requests.reply_in(stream, str):
            cause = f"another command uses {path} on {project.run.host}"
            inform(f"{cause}; this one waits until that is answered or done, or for Ctrl-C")


def upload(link: ControllerLink, project: Project) -> None:
    """Update the mirror of the project.  Raises RequestRefused and Broken."""
    run, error = project.run, ""
    try:
        with TemporaryDirectory(prefix="cluster-reconciler-") as scratch:
            for path, tree in project.trees(scratch):
                with requests.begin(link, requests.Mirror(path, path in project.data)) as stream:
                    if error := send_tree(tree, SectionReader(stream.pieces()), stream.write):
                        error = f"{path}: {error}"
                        break
    except (OSError, ProviderError, BadStream) as failure:
        error = str(failure)
    if error:
        raise RequestRefused(
            f"the project cannot be copied to the controller {run.host}: {error}; no run was "
            "changed, so correct that or make room in its ~/.local/state (`gc --disk`), and "
            "repeat the command"
        )
