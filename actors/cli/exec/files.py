"""The subcommand `cp`: copies files and folders between this machine and a node or group."""

import os
import shlex
import threading
from collections.abc import Iterator, Sequence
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


def _parse_path(word: str) -> _CopyPath:
    """Parse NODE:PATH or a local path.  As in scp, a colon counts only before the first slash."""
    name, colon, path = word.partition(":")
    return _CopyPath(name, path) if colon and name and "/" not in name else _CopyPath("", word)


@tidy
@reported
def cp(options: Options, output: Output) -> int:
    """Copy files to or from nodes.  If one copy fails, carry out the others and return 1."""
    try:
        sources, target = _parse_paths(options.names)
    except RequestRefused as refused:
        raise RequestRefused(f"{refused}{_run_advice(options.names)}") from None
    sessions = exec_sessions_of(options.run, options.timeout)
    try:
        groups = {name: sessions.members(name) for name, _ in (*sources, target) if name}
    except RequestRefused as refused:
        raise RequestRefused(f"{refused}{_colon_advice(options.names)}") from None
    idle = {node: state for group in groups.values() for node, state in group.idle.items()}
    print_skipped_nodes(idle, options, output)
    if sources[1:] and (target.name or all(groups[n].nodes == (n,) for n, _ in sources)):
        # It must be a folder, or each source would replace the one before.
        target = target._replace(path=os.path.join(target.path, "."))
    results: list[CopyResult] = []
    with _progress_line(options, output) as sizes:
        for source in sources:
            work = partial(_copy, sessions, source, target, sizes)
            nodes = groups[source.name or target.name].nodes
            results += sessions.copy_each(nodes, work, options.parallel or PARALLEL)
    code = LEFT_OR_DIED if any(result.error for result in results) else DONE
    for error in dict.fromkeys(result.error for result in results if result.error):
        output.inform_lines(error)
    if code != DONE and not target.name and any({*"*?["} & {*path} for _, path in sources):
        output.inform_lines("a path in a node is no pattern; name each file, or copy their folder")
    if options.json:
        output.data(as_json(CopyReport(tuple(results), code, idle)))
    elif (done := [result for result in results if not result.error]) and not options.quiet:
        files = sum(copy.files for copy in done)
        size = sum(copy.size for copy in done)
        way = "to" if target.name else "from"
        names = [*dict.fromkeys(copy.node for copy in done)]
        unchanged = sum(copy.unchanged for copy in done)
        same = f" ({unchanged} unchanged)" if unchanged else ""
        output.inform_lines(
            f"copied {counted(files, 'file')}, {_amount(size)}, {way} {listed(names)}{same}"
        )
    return code


def _parse_paths(words: Sequence[str]) -> tuple[list[_CopyPath], _CopyPath]:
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
    return sources, target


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
