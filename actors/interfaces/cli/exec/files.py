"""The subcommand `cp`: copies files and folders between this machine and a node or group."""

import os
import shlex
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from time import monotonic
from typing import NamedTuple

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.exec.common import (
    exec_client_for_run,
    print_skipped_nodes,
    with_cleanup_on_signals,
)
from cluster_reconciler.actors.interfaces.cli.exec.terminal import STDERR
from cluster_reconciler.actors.interfaces.cli.exit_codes import DONE, LEFT_OR_DIED
from cluster_reconciler.actors.interfaces.cli.output import Output, as_json
from cluster_reconciler.actors.interfaces.cli.running.reporting import with_error_reporting
from cluster_reconciler.actors.runs.control import PARALLEL
from cluster_reconciler.actors.runs.control.api.reports import CopyReport, CopyResult
from cluster_reconciler.actors.runs.control.client.exec import (
    ClientSessions,
    make_node_folder,
    require_copy_source,
    start_daemon_thread,
)
from cluster_reconciler.actors.runs.control.client.selection import matches_run_name_or_id
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import active_run_folders
from cluster_reconciler.actors.system.text import counted, short_name_list, size_text

PROGRESS_S = 0.5


class _CopyPath(NamedTuple):
    """A source or target of `cp`: either NODE:PATH or a local path."""

    name: str
    """The name of a node or group, or empty for a path on this machine."""
    path: str


class _CopyRequest(NamedTuple):
    """The parsed arguments of `cp`, for either an upload to nodes or a download from nodes."""

    sources: list[_CopyPath]
    target: _CopyPath

    @property
    def is_upload(self) -> bool:
        return bool(self.target.name)

    @property
    def has_remote_glob(self) -> bool:
        """Return whether a source path on a node contains a wildcard, as in `train-0:*.pt`."""
        return not self.is_upload and any({*"*?["} & {*source.path} for source in self.sources)


def _parse_path(word: str) -> _CopyPath:
    """Parse NODE:PATH or a local path.  As in scp, a colon counts only before the first slash."""
    name, colon, path = word.partition(":")
    return _CopyPath(name, path) if colon and name and "/" not in name else _CopyPath("", word)


@with_cleanup_on_signals
@with_error_reporting
def cp(options: Options, output: Output) -> int:
    """Copy files to or from nodes.  If one copy fails, carry out the others and return 1."""
    try:
        order = _parse_copy_request(options.names)
    except RequestRefused as refused:
        raise RequestRefused(f"{refused}{_run_option_hint(options.names)}") from None
    sessions = exec_client_for_run(options.run, options.timeout)
    paths = (*order.sources, order.target)
    try:
        groups = {name: sessions.resolve_nodes(name) for name, _ in paths if name}
    except RequestRefused as refused:
        raise RequestRefused(f"{refused}{_colon_in_path_hint(options.names)}") from None
    idle = {node: state for group in groups.values() for node, state in group.idle.items()}
    print_skipped_nodes(idle, options, output)
    nodes = {name: group.nodes for name, group in groups.items()}
    results = _copy_all(sessions, order, nodes, options, output)
    code = LEFT_OR_DIED if any(result.error for result in results) else DONE
    _print_report(CopyReport(tuple(results), code, idle), order, options, output)
    return code


def _copy_all(
    sessions: ClientSessions,
    order: _CopyRequest,
    nodes: Mapping[str, tuple[str, ...]],
    options: Options,
    output: Output,
) -> list[CopyResult]:
    """Copy each source of `cp` to or from its nodes, and return the result of each copy.

    `nodes` maps each node or group name in the arguments to its nodes.
    """
    target = _target_as_folder_if_needed(order, nodes)
    results: list[CopyResult] = []
    with _show_copy_progress(options, output) as sizes:
        for source in order.sources:
            work = partial(_copy_to_or_from_node, sessions, source, target, sizes)
            members = nodes[source.name or target.name]
            results += sessions.copy_for_each_node(members, work, options.parallel or PARALLEL)
    return results


def _target_as_folder_if_needed(
    order: _CopyRequest, nodes: Mapping[str, tuple[str, ...]]
) -> _CopyPath:
    """Return the target of `cp`, with `/.` appended if there are several sources.

    That marks the target as a folder, so that the sources do not overwrite each other.
    """
    sources, target = order
    if len(sources) == 1:
        return target
    if not order.is_upload and any(nodes[name] != (name,) for name, _ in sources):
        # Do not append `/.` for a download from a group.  Such a download already treats the target
        # as a folder, and creates a subfolder for each node in it.
        return target
    return target._replace(path=os.path.join(target.path, "."))


def _print_report(
    report: CopyReport, order: _CopyRequest, options: Options, output: Output
) -> None:
    """Print each distinct error, and then what was copied."""
    errors = dict.fromkeys(copy.error for copy in report.results if copy.error)
    for error in errors:
        output.inform_multiline(error)
    if errors and order.has_remote_glob:
        output.inform_multiline(
            "wildcards are not supported in a path on a node; name each file, or copy their folder"
        )
    done = [copy for copy in report.results if not copy.error]
    if options.json:
        output.data(as_json(report))
    elif done and not options.quiet:
        output.inform_multiline(_copy_summary(done, order))


def _copy_summary(done: Sequence[CopyResult], order: _CopyRequest) -> str:
    """Sum up the successful copies, as in "copied 3 files, 1.2 MB, to worker-0"."""
    files = sum(copy.files for copy in done)
    size = sum(copy.size for copy in done)
    unchanged = sum(copy.unchanged for copy in done)
    names = [*dict.fromkeys(copy.node for copy in done)]
    way = "to" if order.is_upload else "from"
    text = f"copied {counted(files, 'file')}, {size_text(size)}, {way} {short_name_list(names)}"
    return f"{text} ({unchanged} unchanged)" if unchanged else text


def _parse_copy_request(words: Sequence[str]) -> _CopyRequest:
    """Parse and check the sources and the target of `cp`.  Raises RequestRefused."""
    if len(words) < 2 or not all(words):
        raise RequestRefused("missing source or target; example: `cp train-0:model.pt .`")
    if "-" in words:
        raise RequestRefused(
            "`cp` cannot use stdin or stdout; "
            "use `exec NODE -- cat FILE`, or ./- for a file named -"
        )
    *sources, target = map(_parse_path, words)
    if any(bool(source.name) == bool(target.name) for source in sources):
        raise RequestRefused(
            "`cp` copies between this machine and a node, so either all sources or the target "
            f"must be NODE:PATH, but not both{_colon_in_path_hint(words)}"
        )
    for source in sources if target.name else ():
        require_copy_source(source.path)
    return _CopyRequest(sources, target)


def _run_option_hint(words: Sequence[str]) -> str:
    """Return a hint to use `--run` if the first argument of `cp` is a run's name, or else "".

    The user probably typed `-r NAME`, which selects a run in other subcommands but not in `cp`.
    """
    if words[2:] and any(
        matches_run_name_or_id(folder, words[0]) for folder in active_run_folders()
    ):
        return f"; to name a run, write {shlex.quote(f'--run={words[0]}')}"
    return ""


def _colon_in_path_hint(words: Sequence[str]) -> str:
    """Return a hint on how to keep a local path with a colon from being read as NODE:PATH."""
    colons = [word for word in words if _parse_path(word).name]
    local = [word for word in colons if os.path.lexists(word)] or colons[1:]
    return f"; for a local name with a colon, write {shlex.quote(f'./{local[0]}')}" if local else ""


def _copy_to_or_from_node(
    sessions: ClientSessions,
    source: _CopyPath,
    target: _CopyPath,
    sizes: dict[object, int],
    node: str,
) -> CopyResult:
    """Upload `source` to one node or download it from there, recording progress in `sizes`."""
    progress = partial(sizes.__setitem__, (node, source))
    if target.name:
        return sessions.upload(node, source.path, target.path, progress)
    local = target.path if node == source.name else make_node_folder(node, target.path)
    return sessions.download(node, source.path, local, progress)


@contextmanager
def _show_copy_progress(options: Options, output: Output) -> Iterator[dict[object, int]]:
    """Show a progress line for file copies during the block, if stderr is a terminal.

    Yield a dict in which each copy stores how many bytes it has transferred.  The line shows their
    sum.
    """
    sizes = dict[object, int]()
    ended = threading.Event()
    began = monotonic()

    def redraw_until_ended() -> None:
        """Keep showing the size and speed of the transfer, and erase that line at the end."""
        wipe = ""
        while not ended.wait(PROGRESS_S):
            size = sum(sizes.copy().values())
            seconds = monotonic() - began
            text = f"{size_text(size)} in {seconds:.0f}s, {size_text(int(size / seconds))}/s"
            output.inform(f"\r{text:<36}", end="", fit=False)
            wipe = f"\r{'':<36}\r"
        output.inform(wipe, end="", fit=False)

    drawing = (
        start_daemon_thread(redraw_until_ended) if os.isatty(STDERR) and not options.quiet else None
    )
    try:
        yield sizes
    finally:
        ended.set()
        if drawing:
            drawing.join(PROGRESS_S)
