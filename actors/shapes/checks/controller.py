"""Checks a file that names a `controller`."""

from collections.abc import Iterator

from cluster_reconciler.actors.shapes.checks.jobs import folder_of
from cluster_reconciler.actors.shapes.checks.values import Checked
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import is_rooted
from cluster_reconciler.executors.text import quoted

ONLY_BY_UP = "only the command line can start a run on a controller"
_PATH_KEYS = {"copy", "workdir", "inputs", "outputs_to", "mounts", "ssh_config", "hosts_file"}
_PATH_KEYS |= {"ssh_key", "kubeconfig"}


def judge_controller(document: Document, checked: Checked) -> None:
    """A controller is often a login node, on which nothing should run by default."""
    if not (host := checked.file.controller):
        if checked.file.controller_python and not document.has_fault(("controller",)):
            remedy = "add one, or remove controller_python"
            document.conflict(("controller_python",), "there is no controller", remedy)
        return
    for path, group in checked.groups.items():
        if group.provider and (*path, "provider") not in checked.texts["provider"]:
            cause = "this group names no provider, and would run on the controller"
            document.conflict(path, cause, 'name one; if that is meant, write provider = "process"')
        place, workdir = folder_of("workdir", checked, path)
        if workdir and not is_rooted(workdir):
            cause = "with a controller, what a node writes in this folder would never come home"
            remedy = (
                f"write copy = {quoted(workdir)} in its place, and name the results, as in "
                f'outputs = ["model.pt"]; or begin with ~/ for a folder on {host}'
            )
            document.forget(place)  # A kind without this key has said less.
            document.conflict(place, cause, remedy)
        if is_rooted(group.of_lifecycle("outputs_to")):
            cause = "outputs_to is a folder of the controller, so the outputs stay there"
            document.notice(path, f"{cause}; to bring them home, write a relative path")


def judge_on_laptop(document: Document, *, starts: bool) -> None:
    """Nothing starts here.  What was found about the controller's paths is left to that."""
    if starts:
        document.conflict(("controller",), ONLY_BY_UP, "use `up`, or remove this key")
    for place, _ in paths_of_controller(document.tree):
        document.forget(place)


def paths_of_controller(tree: object) -> Iterator[tuple[Path, str]]:
    """With their places.  Another key that has the same text says nothing about a path."""
    for place, text in texts_in(tree):
        if is_rooted(text) and _PATH_KEYS.intersection(place[2:]) and "env" not in place[2:]:
            yield place, text


def texts_in(tree: object, above: Path = ()) -> Iterator[tuple[Path, str]]:
    """All strings of a document, with their places."""
    if isinstance(tree, str):
        yield above, tree
    elif isinstance(tree, dict | list):
        for key, value in tree.items() if isinstance(tree, dict) else enumerate(tree):
            yield from texts_in(value, (*above, key))
