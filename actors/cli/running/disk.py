"""`gc --disk`: lists what we keep on disks, and removes the unused environments and caches."""

import os
from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from textwrap import fill

from msgspec.structs import replace

from cluster_reconciler.actors.checks.disk import DiskItem, survey_disks
from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.exit_codes import DONE, LEFT_OR_DIED
from cluster_reconciler.actors.cli.log import logging_to
from cluster_reconciler.actors.cli.output import Output, as_json
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.found import admitted
from cluster_reconciler.actors.control.run_dir.projects import PROJECT_FILES, project_of
from cluster_reconciler.actors.service.chosen_provider import load_for_run
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.system.text import size_text
from cluster_reconciler.executors.node.disk.verdict import Reason
from cluster_reconciler.executors.redaction.handed_over import is_controller

_EXPLANATIONS = {
    Reason.STARTING: "a node is choosing or building its environment; try again later",
    Reason.OTHER_RUN: (
        "a run whose needs cannot be read from here has not ended; try again after its `down`, or "
        "after `gc --yes` if it is forgotten"
    ),
    Reason.OTHER_HOST: "only the host that has made it can tell whether it is in use; ask there",
    Reason.UNCHECKED: "its users cannot be found out; correct the cause, and try again",
    Reason.OLDER: "only an older release has used it; delete it yourself while no run is up",
    Reason.LINKED: "a symbolic link or a mount leads out of our folder",
    Reason.FOREIGN: "it or its folder belongs to another user",
    Reason.NEEDED: "environments may link to it",
    Reason.CURRENT: "`results` shows it for that run",
    Reason.ONLY_COPY: "no later result replaces all its files",
    Reason.SUPERSEDED: "the job has a later, intact result with these files; you may delete it",
    Reason.UNKNOWN: "no record vouches for its files",
}


def gc_disk(options: Options, output: Output) -> int:
    """List or clean the disks.  Return 1 if one could not be asked, or an item not be removed."""
    here = project_of(Path.cwd()) or Path.cwd()
    errors = []
    if options.files:
        shapes = [_loaded(file, options.provider) for file in options.files]
    else:
        try:
            shapes = _shapes_of_project(here, options.provider, output)
        except RequestRefused as refusal:  # That must not keep a full disk from being cleaned.
            shapes = []
            errors.append(f"not checked: the hosts of this project: {refusal}")
    projects = [Path(file).absolute().parent for file in options.files] or [here]
    with logging_to(output):
        report = survey_disks(shapes, projects, removes=options.yes)
    report = replace(report, errors=(*errors, *report.errors))
    output.inform_escaped(*report.errors)
    if options.json:
        output.data(as_json(report))
    else:
        output.data("\n".join([*_listing(report.items), *_summary(report.items)]))
    return LEFT_OR_DIED if report.errors else DONE


def _loaded(file: str, provider: str | None, *, is_found: bool = False) -> LoadedShape:
    loading = load_for_run(file, provider, opener=admitted(file) if is_found else None)
    if loading.loaded is None:
        raise RequestRefused("\n".join(map(str, loading.faults)))
    return loading.loaded


def _shapes_of_project(folder: Path, provider: str | None, output: Output) -> list[LoadedShape]:
    """Return the project's own shape, unless it has none or leaves its hosts to a controller."""
    file = next(filter(os.path.isfile, (str(folder / name) for name in PROJECT_FILES)), None)
    if file is None:
        return []
    loaded = _loaded(file, provider, is_found=True)
    if loaded.controller and not is_controller():
        words = f"gc --disk {os.path.relpath(file)}"
        output.inform_escaped(f"this is only this machine; `{words}` asks {loaded.controller}")
        return []
    return [loaded]


def _listing(items: Sequence[DiskItem]) -> Iterator[str]:
    """Yield a line for each item, below the path of its folder, so that it fits a terminal."""
    folders: dict[str, list[DiskItem]] = defaultdict(list)
    for item in items:
        folder = os.path.dirname(item.path)
        folders[f"{item.host}:{folder}" if item.host else folder].append(item)
    if items:
        yield f"{'SIZE':>9}  LAST USE  {'STATE':<10}  NAME"
    for folder, inside in folders.items():
        yield f"{folder}/"
        for item in inside:
            state = "removed" if item.removed else _word(item.reason)
            name = os.path.basename(item.path) + (f" ({item.detail})" if item.detail else "")
            yield f"{size_text(item.size):>9}  {_last_use(item):<8}  {state:<10}  {name}"


def _word(reason: Reason) -> str:
    return reason.value.replace("_", " ")


def _last_use(item: DiskItem) -> str:
    seconds = (datetime.now(UTC) - item.last_use).total_seconds()
    for unit, length in ("d", 86400), ("h", 3600), ("m", 60):
        if seconds >= length and item.reason is not Reason.IN_USE:
            return f"{seconds // length:.0f}{unit} ago"
    return "now"


def _summary(items: Sequence[DiskItem]) -> Iterator[str]:
    """Yield what the states mean, and how much was or can be removed."""
    if not items:
        yield "found nothing that is kept"
        return
    yield ""
    for reason, text in _EXPLANATIONS.items():
        if any(item.reason is reason for item in items):
            yield fill(f"{_word(reason)}: {text}", 80, subsequent_indent="  ")
    total = size_text(sum(item.size for item in items))
    removed = [item for item in items if item.removed]
    unused = removed or [item for item in items if item.reason is Reason.UNUSED]
    size = size_text(sum(item.size for item in unused))
    if removed:
        yield f"removed {size} of {total}"
    elif unused:
        yield f"{size} of {total} are unused; add --yes to remove that"
    else:
        yield f"{total} in all, and nothing that `gc --disk --yes` would remove"
    if linked := sum(item.linked_size for item in unused):
        yield f"{size_text(linked)} of that have further hard links, as in uv's cache"
