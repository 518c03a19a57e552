"""Checks a file that names a `controller`."""

from collections.abc import Iterator

from cluster_reconciler.actors.runs.shape_files.checks.jobs import look_up_folder_setting
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import is_absolute_or_from_home
from cluster_reconciler.executors.support.text import quoted

ONLY_BY_UP = "only the command line can start a run on a controller"
_PATH_KEYS = {"copy", "workdir", "inputs", "outputs_to", "mounts", "ssh_config", "hosts_file"}
_PATH_KEYS |= {"ssh_key", "kubeconfig"}


def check_controller(document: Document, checked: CheckedFile) -> None:
    """Check a shape file whose `controller` setting puts the reconciler on a remote host.

    Every group must name a provider, because the default would run its nodes on that host, often a
    shared login node.  Also report `workdir` and `outputs_to` values that would leave results on
    the host.
    """
    if not (host := checked.file.controller):
        if checked.file.controller_python and not document.has_fault(("controller",)):
            remedy = "set `controller`, or remove controller_python"
            document.report_conflict(("controller_python",), "there is no controller", remedy)
        return
    for path, group in checked.groups.items():
        if path in checked.movable and not document.default_provider:
            cause = "this group names no provider, and would run on the controller"
            document.report_conflict(
                path,
                cause,
                'set its provider; to run on the controller, write provider = "process"',
            )
        key_path, workdir = look_up_folder_setting("workdir", checked, path)
        if workdir and not is_absolute_or_from_home(workdir):
            cause = "with a controller, what a node writes in this folder would never be downloaded"
            remedy = (
                f"write copy = {quoted(workdir)} in its place, and name the results, as in "
                f'outputs = ["model.pt"]; or begin with ~/ for a folder on {host}'
            )
            # `workdir` might already have an "unknown key" error.  Replace that error with this
            # more specific one.
            document.clear_findings_at(key_path)
            document.report_conflict(key_path, cause, remedy)
        if is_absolute_or_from_home(group.lifecycle_setting("outputs_to")):
            cause = "outputs_to is a folder of the controller, so the outputs stay there"
            document.add_advice(path, f"{cause}; to download them, write a relative path")


def check_on_local_computer(document: Document, *, starts: bool) -> None:
    """Finish validating, on the user's own computer, a shape file whose `controller` setting says
    to run it on a remote host.

    Paths on that host cannot be checked from here, so errors about them are dropped.  `starts`
    means that the caller is about to start the run locally, which is an error.
    """
    if starts:
        document.report_conflict(("controller",), ONLY_BY_UP, "use `up`, or remove this key")
    for key_path, _ in paths_on_controller_host(document.tree):
        document.clear_findings_at(key_path)


def paths_on_controller_host(tree: object) -> Iterator[tuple[Path, str]]:
    """Find the settings in a parsed shape file that are paths on the remote `controller` host,
    rather than on this computer.

    Yield `(key path, value)` for each.
    """
    for key_path, text in strings_with_key_paths(tree):
        if (
            is_absolute_or_from_home(text)
            and _PATH_KEYS.intersection(key_path[2:])
            and "env" not in key_path[2:]
        ):
            yield key_path, text


def strings_with_key_paths(tree: object, above: Path = ()) -> Iterator[tuple[Path, str]]:
    """Yield the key path and value of every string in a parsed document."""
    if isinstance(tree, str):
        yield above, tree
    elif isinstance(tree, dict | list | tuple):
        for key, value in tree.items() if isinstance(tree, dict) else enumerate(tree):
            yield from strings_with_key_paths(value, (*above, key))
