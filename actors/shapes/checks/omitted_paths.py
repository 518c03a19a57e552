"""Adds a notice if a command names a path that `copy` omits, wholly or partly."""

import os
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from threading import Event, Timer

from msgspec.structs import replace

from cluster_reconciler.actors.shapes.faults import LoggedNotice
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import shape_file_base_folder
from cluster_reconciler.executors.node.globs import may_match_in
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.sources.named_inputs import group_copy_exclusions
from cluster_reconciler.executors.sources.omissions import UncopiedFileFinder, UncopiedFiles
from cluster_reconciler.executors.sources.workdir_code import argument_paths, script_paths
from cluster_reconciler.messages import BootSpec, ClusterShape, Lifecycle, RunNodeGroupSpec
from cluster_reconciler.messages.matrix import substitute_variables
from cluster_reconciler.messages.spec_changes import COPY

_ROWS_MAX = 200
_NOTICES_MAX = 3
_DESTINATION = (
    r"(?:\bmkdir(?: -p)?|\btee(?: -a)?|\brm(?: -\w+)?|>|\s-o"
    r"|[\s._-](?:out|output|save|log|logging|cache)(?:[-_]?(?:dir|file|path))?)"
    r"[ =]+[\"']?([^\s\"';&|]+)"
)
"""Matches a path that the command writes, as in `--out runs`.  Its old content is not needed."""
_NOT_A_PATH = r"(?:\bmake(?: -j\d*)?|--report[-_]to|\blogger)[ =]+(\w+)(?![\w./-])"
"""Matches a target or tracker that creates a folder of its own name, as in `make build`."""


def check_omitted_paths(
    document: Document,
    path: Path,
    group: RunNodeGroupSpec,
    shape: ClusterShape,
    limit: float | None,
) -> None:
    """Warn if the group's command seems to read files that `copy` does not send to the nodes.

    `path` locates the group in the shape file.  The search of the folder is abandoned after `limit`
    seconds, unless that is None.
    """
    folder = group.shape.options[COPY]
    # Ignore unreadable files here.  They are reported later, when the folder is copied.
    with suppress(OSError, ProviderError), _timeout_event(limit) as stop:
        finder = UncopiedFileFinder(folder, group_copy_exclusions(group, shape), stop)
        for omission in islice(_uncopied_command_inputs(group, finder), _NOTICES_MAX):
            if document.is_from_options:
                source = os.path.relpath(f"{folder}/{omission.holder}")
                text = omission.message_with_advice(
                    shlex.join(["--inputs", f"{omission.holder}={source}"])
                )
            else:
                text = omission.message_for_shape_file(
                    os.path.relpath(folder, shape_file_base_folder(document.file))
                )
            document.add_caution((*path, "command"), text, LoggedNotice)


@contextmanager
def _timeout_event(seconds: float | None) -> Iterator[Event | None]:
    """Yield an event that is set after `seconds`, or yield None if there is no time limit.

    If the system refuses a thread, the event is set at once.
    """
    if seconds is None:
        yield None
        return
    stop = Event()
    timer = Timer(seconds, stop.set)
    try:
        timer.start()
    except RuntimeError:
        stop.set()
    try:
        yield stop
    finally:
        timer.cancel()
        if timer.is_alive():
            timer.join()


def _uncopied_command_inputs(
    group: RunNodeGroupSpec, finder: UncopiedFileFinder
) -> Iterator[UncopiedFiles]:
    """Yield the paths that the command probably reads, but that are not copied to the node."""
    lifecycle = group.boot.lifecycle or Lifecycle()
    rows = group.matrix[:_ROWS_MAX] or ({},)
    line = " ".join([group.boot.start_swactor_command, *group.boot.args])
    written = {*map(os.path.normpath, re.findall(_DESTINATION, line))}
    named = _paths_in_commands(replace(group.boot, lifecycle=None)) - written
    named -= {*re.findall(_NOT_A_PATH, line)}
    of_setup = _paths_in_commands(BootSpec(lifecycle=lifecycle))
    outputs = [glob for glob in lifecycle.outputs_of_all(rows) if glob[:1] not in "*."]
    for path in sorted(
        {os.path.normpath(substitute_variables(word, row)) for word in named for row in rows}
    ):
        omission = finder.find(path)
        if omission is None or any(may_match_in(glob, path) for glob in outputs):
            continue
        is_made_by_setup = path in of_setup and omission.ignored == omission.total
        if not is_made_by_setup:
            yield omission


def _paths_in_commands(boot: BootSpec) -> set[str]:
    """Return the words in a group's shell commands and arguments that may be file paths."""
    return {*script_paths(boot), *argument_paths(boot)}
