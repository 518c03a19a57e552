"""The subcommand `cp`: copies files and folders between this machine and a node or group."""

import os
import shlex
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from time import monotonic
from typing import NamedTuple

from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.exec.common import exec_sessions_of, print_skipped_nodes, tidy
from cluster_reconciler.actors.cli.exec.terminal import STDERR
from cluster_reconciler.actors.cli.exit_codes import DONE, LEFT_OR_DIED
from cluster_reconciler.actors.cli.output import Output, as_json
from cluster_reconciler.actors.cli.running.reporting import reported
from cluster_reconciler.actors.control import PARALLEL
from cluster_reconciler.actors.control.api.reports import CopyReport, CopyResult
from cluster_reconciler.actors.control.client.exec import (
    ClientSessions,
    folder_for,
    in_background,
    refuse_missing,
)
from cluster_reconciler.actors.control.client.selection import is_called
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import run_folders
from cluster_reconciler.actors.system.text import counted, listed

PROGRESS_S = 0.5


class _CopyPath(NamedTuple):
    name: str
    """The name of a node or group, or empty for a path on this machine."""
    path: str


class _CopyOrder(NamedTuple):
    """The arguments of `cp`.  Either all sources or the target are in nodes."""

    sources: list[_CopyPath]
    target: _CopyPath

    @property
    def is_upload(self) -> bool:
        return bool(self.target.name)

    @property
    def has_pattern_in_node(self) -> bool:
        """Return whether a source in a node looks like a pattern, which no shell has expanded."""
        return not self.is_upload and any({*"*?["} & {*source.path} for source in self.sources)


def _parse_path(word: str) -> _CopyPath:
    """Parse NODE:PATH or a local path.  As in scp, a colon counts only before the first slash."""
    name, colon, path = word.partition(":")
    return _CopyPath(name, path) if colon and name and "/" not in name else _CopyPath("", word)


@tidy
@reported
def cp(options: Options, output: Output) -> int:
    """Copy files to or from nodes.  If one copy fails, carry out the others and return 1."""
    try:
        order = _parse_paths(options.names)
    except RequestRefused as refused:
        raise RequestRefused(f"{refused}{_run_advice(options.names)}") from None
    sessions = exec_sessions_of(options.run, options.timeout)
    paths = (*order.sources, order.target)
    try:
        groups = {name: sessions.members(name) for name, _ in paths if name}
    except RequestRefused as refused:
        raise RequestRefused(f"{refused}{_colon_advice(options.names)}") from None
    idle = {node: state for group in groups.values() for node, state in group.idle.items()}
    print_skipped_nodes(idle, options, output)
    nodes = {name: group.nodes for name, group in groups.items()}
    results = _copy_all(sessions, order, nodes, options, output)
    code = LEFT_OR_DIED if any(result.error for result in results) else DONE
    _print_report(CopyReport(tuple(results), code, idle), order, options, output)
    return code


def _copy_all(
    sessions: ClientSessions,
    order: _CopyOrder,
    nodes: Mapping[str, tuple[str, ...]],
    options: Options,
    output: Output,
) -> list[CopyResult]:
    """Copy one source after the other.  `nodes` has the nodes that each name stands for."""
    target = _target_of(order, nodes)
    results: list[CopyResult] = []
    with _progress_line(options, output) as sizes:
        for source in order.sources:
            work = partial(_copy, sessions, source, target, sizes)
            members = nodes[source.name or target.name]
            results += sessions.copy_each(members, work, options.parallel or PARALLEL)
    return results


def _target_of(order: _CopyOrder, nodes: Mapping[str, tuple[str, ...]]) -> _CopyPath:
    """Return the target, marked as a folder if each source would else replace the one before."""
    sources, target = order
    if len(sources) == 1:
        return target
    if not order.is_upload and any(nodes[name] != (name,) for name, _ in sources):
        return target  # A download from a group makes a folder for each node in it.
    return target._replace(path=os.path.join(target.path, "."))


def _print_report(report: CopyReport, order: _CopyOrder, options: Options, output: Output) -> None:
    """Print each distinct error, and then what was copied."""
    errors = dict.fromkeys(copy.error for copy in report.results if copy.error)
    for error in errors:
        output.inform_lines(error)
    if errors and order.has_pattern_in_node:
        output.inform_lines("a path in a node is no pattern; name each file, or copy their folder")
    done = [copy for copy in report.results if not copy.error]
    if options.json:
        output.data(as_json(report))
    elif done and not options.quiet:
        output.inform_lines(_copied_text(done, order))


def _copied_text(done: Sequence[CopyResult], order: _CopyOrder) -> str:
    """Sum up the successful copies, as in "copied 3 files, 1.2 MB, to worker-0"."""
    files = sum(copy.files for copy in done)
    size = sum(copy.size for copy in done)
    unchanged = sum(copy.unchanged for copy in done)
    names = [*dict.fromkeys(copy.node for copy in done)]
    way = "to" if order.is_upload else "from"
    text = f"copied {counted(files, 'file')}, {_amount(size)}, {way} {listed(names)}"
    return f"{text} ({unchanged} unchanged)" if unchanged else text


def _parse_paths(words: Sequence[str]) -> _CopyOrder:
    """Parse and check the sources and the target of `cp`.  Raises RequestRefused."""
    if len(words) < 2 or not all(words):
        raise RequestRefused("a source or the target is missing; `cp --help` has an example")
    if "-" in words:
        raise RequestRefused("`cp` takes no pipe; use `exec NODE -- cat FILE`, or ./- for a file")
    *sources, target = map(_parse_path, words)
    if any(bool(source.name) == bool(target.name) for source in sources):
        raise RequestRefused(
            "either the sources or the target must be NODE:PATH, and the other side on this "
            f"machine{_colon_advice(words)}"
        )
    for source in sources if target.name else ():
        refuse_missing(source.path)
    return _CopyOrder(sources, target)


def _run_advice(words: Sequence[str]) -> str:
    """Return a hint to use `--run` if the first argument of `cp` is a run's name, or else "".

    The user probably typed `-r NAME`, which selects a run in other subcommands but not in `cp`.
    """
    if words[2:] and any(is_called(folder, words[0]) for folder in run_folders()):
        return f"; to name a run, write {shlex.quote(f'--run={words[0]}')}"
    return ""


def _colon_advice(words: Sequence[str]) -> str:
    colons = [word for word in words if _parse_path(word).name]
    local = [word for word in colons if os.path.lexists(word)] or colons[1:]
    return f"; for a local name with a colon, write {shlex.quote(f'./{local[0]}')}" if local else ""


def _copy(
    sessions: ClientSessions,
    source: _CopyPath,
    target: _CopyPath,
    sizes: dict[object, int],
    node: str,
) -> CopyResult:
    progress = partial(sizes.__setitem__, (node, source))
    if target.name:
        return sessions.upload(node, source.path, target.path, progress)
    local = target.path if node == source.name else folder_for(node, target.path)
    return sessions.download(node, source.path, local, progress)


@contextmanager
def _progress_line(options: Options, output: Output) -> Iterator[dict[object, int]]:
    """Show a progress line for file copies during the block, if stderr is a terminal.

    Yield a dict in which each copy stores how many bytes it has transferred.  The line shows their
    sum.
    """
    sizes = dict[object, int]()
    ended = threading.Event()
    began = monotonic()

    def draw() -> None:
        wipe = ""
        while not ended.wait(PROGRESS_S):
            size = sum(sizes.copy().values())
            seconds = monotonic() - began
            text = f"{_amount(size)} in {seconds:.0f}s, {_amount(size / seconds)}/s"
            output.inform(f"\r{text:<36}", end="", fit=False)
            wipe = f"\r{'':<36}\r"
        output.inform(wipe, end="", fit=False)

    drawing = in_background(draw) if os.isatty(STDERR) and not options.quiet else None
    try:
        yield sizes
    finally:
        ended.set()
        if drawing:
            drawing.join(PROGRESS_S)


def _amount(size: float) -> str:
    for unit, factor in ("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3):
        if size >= factor:
            return f"{size / factor:.1f} {unit}"
    return f"{size:.0f} B"
