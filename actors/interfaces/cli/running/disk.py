"""`gc --disk`: lists this tool's stored files, and removes the unused environments and caches."""

import os
from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from textwrap import fill

from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.exit_codes import DONE, LEFT_OR_DIED
from cluster_reconciler.actors.interfaces.cli.log import log_to_stderr
from cluster_reconciler.actors.interfaces.cli.output import Output, as_json
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.found import trusted_opener
from cluster_reconciler.actors.runs.control.run_dir.projects import PROJECT_FILES, project_root_of
from cluster_reconciler.actors.runs.doctor.disk import DiskItem, report_disk_usage
from cluster_reconciler.actors.runs.manager.chosen_provider import load_shape_with_provider
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.system.text import size_text
from cluster_reconciler.executors.node.disk.verdict import KeepReason
from cluster_reconciler.executors.redaction.handed_over import is_controller

_EXPLANATIONS = {
    KeepReason.STARTING: "a node is choosing or building its environment; try again later",
    KeepReason.OTHER_RUN: (
        "may be used by an unfinished run that cannot be inspected from here; "
        "try again after its `down`, or after `gc --yes` if it is forgotten"
    ),
    KeepReason.OTHER_HOST: (
        "only the host that has made it can tell whether it is in use; ask there"
    ),
    KeepReason.UNCHECKED: "cannot determine whether it is in use; correct the cause, and try again",
    KeepReason.OLDER: "only an older release has used it; delete it yourself while no run is up",
    KeepReason.LINKED: "a symbolic link or a mount leads out of this tool's folder",
    KeepReason.FOREIGN: "it or its folder belongs to another user",
    KeepReason.NEEDED: "environments may link to it",
    KeepReason.CURRENT: "`results` shows it for that run",
    KeepReason.ONLY_COPY: "no later result replaces all its files",
    KeepReason.SUPERSEDED: "the job has a later, intact result with these files; you may delete it",
    KeepReason.UNKNOWN: "no record confirms these files",
}


def gc_disk(options: Options, output: Output) -> int:
    """Run `gc --disk`, which lists stored files, and with `--yes` deletes the unneeded ones.

    Return 1 if a host could not be checked, or if a file could not be deleted.
    """
    here = project_root_of(Path.cwd()) or Path.cwd()
    errors = []
    if options.files:
        shapes = [_load_shape(file, options.provider) for file in options.files]
    else:
        try:
            shapes = _load_project_shape(here, options.provider, output)
        except RequestRefused as refusal:
            # Continue, because an unusable shape file must not prevent cleaning a full disk.
            shapes = []
            errors.append(f"not checked: the hosts of this project: {refusal}")
    projects = [Path(file).absolute().parent for file in options.files] or [here]
    with log_to_stderr(output):
        report = report_disk_usage(shapes, projects, removes=options.yes)
    report = replace(report, errors=(*errors, *report.errors))
    output.inform_escaped(*report.errors)
    if options.json:
        output.data(as_json(report))
    else:
        output.report(
            "\n".join([*_disk_item_lines(report.items), *_disk_summary_lines(report.items)])
        )
    return LEFT_OR_DIED if report.errors else DONE


def _load_shape(file: str, provider: str | None, *, is_found: bool = False) -> LoadedShape:
    """Load a shape file, or raise RequestRefused with its errors.

    Set `is_found` if the user did not name the file.  It is then also refused if an untrusted user
    may control it.
    """
    loading = load_shape_with_provider(
        file, provider, advises=False, opener=trusted_opener(file) if is_found else None
    )
    if loading.loaded is None:
        raise RequestRefused("\n".join(map(str, loading.faults)))
    return loading.loaded


def _load_project_shape(folder: Path, provider: str | None, output: Output) -> list[LoadedShape]:
    """Load the default shape file in `folder`, and return the shape in a list.

    The list is empty if there is no such file, or if a remote controller manages its hosts.
    """
    file = next(filter(os.path.isfile, (str(folder / name) for name in PROJECT_FILES)), None)
    if file is None:
        return []
    loaded = _load_shape(file, provider, is_found=True)
    if loaded.controller and not is_controller():
        words = f"gc --disk {os.path.relpath(file)}"
        output.inform_escaped(f"only this machine is checked; `{words}` asks {loaded.controller}")
        return []
    return [loaded]


def _disk_item_lines(items: Sequence[DiskItem]) -> Iterator[str]:
    """Yield the table of `gc --disk`: each stored item's size, last use and state, by folder."""
    folders: dict[str, list[DiskItem]] = defaultdict(list)
    for item in items:
        folder = os.path.dirname(item.path)
        folders[f"{item.host}:{folder}" if item.host else folder].append(item)
    if items:
        yield f"{'SIZE':>9}  LAST USE  {'STATE':<10}  NAME"
    for folder, inside in folders.items():
        yield f"{folder}/"
        for item in inside:
            state = "removed" if item.removed else _keep_reason_label(item.reason)
            name = os.path.basename(item.path) + (f" ({item.detail})" if item.detail else "")
            yield f"{size_text(item.size):>9}  {_last_use_text(item):<8}  {state:<10}  {name}"


def _keep_reason_label(reason: KeepReason) -> str:
    """Return the words in which `gc --disk` says whether an item is needed, such as "in use"."""
    return reason.value.replace("_", " ")


def _last_use_text(item: DiskItem) -> str:
    """Say when a stored file or folder was last used, such as "3d ago" or "now"."""
    seconds = (datetime.now(UTC) - item.last_use).total_seconds()
    for unit, length in ("d", 86400), ("h", 3600), ("m", 60):
        if seconds >= length and item.reason is not KeepReason.IN_USE:
            return f"{seconds // length:.0f}{unit} ago"
    return "now"


def _disk_summary_lines(items: Sequence[DiskItem]) -> Iterator[str]:
    """Yield the footer of `gc --disk`: a legend, and how much space was or can be freed."""
    if not items:
        yield "found no stored files"
        return
    yield ""
    for reason, text in _EXPLANATIONS.items():
        if any(item.reason is reason for item in items):
            yield fill(f"{_keep_reason_label(reason)}: {text}", 80, subsequent_indent="  ")
    total = size_text(sum(item.size for item in items))
    removed = [item for item in items if item.removed]
    unused = removed or [item for item in items if item.reason is KeepReason.UNUSED]
    size = size_text(sum(item.size for item in unused))
    if removed:
        yield f"removed {size} of {total}"
    elif unused:
        yield f"{size} of {total} are unused; add --yes to remove that"
    else:
        yield f"{total} in all, and nothing that `gc --disk --yes` would remove"
    if linked := sum(item.linked_size for item in unused):
        yield f"{size_text(linked)} of the unused files have further hard links, as in uv's cache"
