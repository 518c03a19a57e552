"""Builds the table of `results` from a run's status and its jobs' fetched summary files.

A summary is ignored, with a note, if it is not a regular file inside the fetched folder, or if it
comes from a `workdir` and is older than the job's last start.  A number that only repeats its
setting in every row gets no column.
"""

import json
import os
import stat
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from itertools import islice
from typing import Any

from msgspec import Struct

from cluster_reconciler.actors.control.api.jobs import jobs_of
from cluster_reconciler.actors.control.api.reports import GroupView, NodeView, RunStatus
from cluster_reconciler.actors.control.api.result_table import Cell, ResultTable, is_same
from cluster_reconciler.actors.control.run_dir.moved_outputs import current_outputs_folder
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.text import shortened

BYTES_MAX, DEPTH_MAX, NUMBERS_MAX, TEXT_MAX = 1_000_000, 10, 200, 200
"""The limits for reading the JSON file in which a job reports metrics such as its accuracy.

They limit the file's size, its nesting depth, the number of values and the length of a string.
`NUMBERS_MAX` also limits the metric columns of the results table, since each job may report
different metrics.
"""
CLOCK_ERROR_S = 2.0
_FIXED = ("node", "state", "duration", "cost", "note")


class _Summary(Struct, frozen=True):
    numbers: dict[str, Cell] = {}
    fault: str = ""
    path: str = ""
    version: object = None
    """The summary file's inode, timestamps and size, used to detect changes.  It is None if the
    file could not be found.
    """


_NONE = _Summary()


class _Unusable(Exception):
    """Raised when the summary file in a job's outputs is unreadable or invalid.

    The message is displayed after the file's name, so it should not repeat that name.
    """


class Summaries:
    """Builds result tables from the jobs' summary files, and rereads a file only if it changed."""

    def __init__(self) -> None:
        self._known: dict[tuple[str | None, str | None, str | None], _Summary] = {}

    def table(self, status: RunStatus, names: Sequence[str] = ()) -> ResultTable:
        """Build the result table for these jobs or groups, as `Run.results` describes.

        An invalid summary file gives a note in its row, never an exception.
        """
        groups = {group.group: group for group in status.groups if group.summary}
        jobs = jobs_of(status)
        if names:
            jobs = [job for job in jobs if job.node in names or job.group in names]
        else:
            jobs = [job for job in jobs if job.values or job.group in groups] or jobs
        summaries = self._of(jobs, groups)
        settings = _columns((name for job in jobs for name in job.values), "matrix", _FIXED)
        given = dict.fromkeys(
            name
            for job in jobs
            for name, cell in summaries.get(job.node, _NONE).numbers.items()
            if name not in job.values or not is_same(job.values[name], cell)
        )
        numbers = _columns(islice(given, NUMBERS_MAX), "summary", {*_FIXED, *settings.values()})
        left_out = {*islice(given, NUMBERS_MAX, None)}
        # Of a gang, usually one member writes the results.
        written = {
            job.group for job in jobs if job.node in summaries and summaries[job.node].version
        }
        gangs = {name for name in written if groups[name].together}

        def row(job: NodeView) -> dict[str, Cell]:
            summary = summaries.get(job.node, _NONE)
            is_lacking = not summary.version and (job.group in gangs or not job.result)
            notes = (
                "" if is_lacking else summary.fault,
                f"only {NUMBERS_MAX} columns of summaries are shown"
                * (not left_out.isdisjoint(summary.numbers)),
                "ran with older code" * (job.has_old_code and bool(job.result)),
                "ran with an older command or env" * job.has_old_command,
            )
            return {
                "node": job.node,
                **{column: job.values.get(name) for name, column in settings.items()},
                "state": job.state,
                "duration": job.duration,
                "cost": job.cost,
                **{column: summary.numbers.get(name) for name, column in numbers.items()},
                "note": "; ".join(filter(None, notes)) or None,
            }

        setting_columns = tuple(settings.values())
        number_columns = tuple(numbers.values())
        columns = ("node", *setting_columns, "state", "duration", "cost", *number_columns, "note")
        return ResultTable(
            status.run.name, columns, setting_columns, number_columns, tuple(map(row, jobs))
        )

    def _of(self, jobs: Iterable[NodeView], groups: dict[str, GroupView]) -> dict[str, _Summary]:
        """Read the summary file in each finished job's outputs, and return {node name: summary}.

        Unchanged files come from a cache.  A job that is being rerun is left out, because its
        outputs are out of date.
        """
        before = self._known
        known = {}
        by_node = {}
        listed = cache(origins.names_in)
        for job in jobs:
            if job.group in groups and job.state in {"succeeded", "failed", "stopped"}:
                key = job.outputs, job.origin, groups[job.group].summary
                summary = before.get(key)
                if not summary or not _is_current(summary):
                    summary = _read(job, groups[job.group], listed)
                known[key] = by_node[job.node] = summary
        self._known = known
        return by_node


def _columns(names: Iterable[str], source: str, taken: Container[str]) -> dict[str, str]:
    """Choose a table column name for each of `names`, and return {name: column name}.

    A name is used as it is, unless it is in `taken`.  It then becomes `<source>.<name>`.
    """
    columns = {name: name for name in names}
    for name in [name for name in columns if name in taken]:
        while columns[name] in taken or columns[name] in columns:
            columns[name] = f"{source}.{columns[name]}"
    return columns


def _version(about: os.stat_result) -> object:
    return about.st_ino, about.st_ctime_ns, about.st_mtime_ns, about.st_size


def _is_current(summary: _Summary) -> bool:
    with suppress(OSError):
        return bool(summary.version) and _version(os.stat(summary.path)) == summary.version
    return False


def _read(job: NodeView, group: GroupView, listed: origins.Listing) -> _Summary:
    if (folder := current_outputs_folder(job, listed)) is None:
        is_gone = job.outputs and not job.checkpoint
        return _Summary(fault="its outputs are gone" if is_gone else f"{group.summary} is missing")
    path, version = f"{folder}/{group.summary}", None
    try:
        about = os.stat(path)
        version = _version(about)
        if not stat.S_ISREG(about.st_mode):
            raise _Unusable("is no regular file")
        is_direct = "/" not in str(group.summary) and not os.path.islink(path)
        if not (is_direct or os.path.realpath(path).startswith(f"{os.path.realpath(folder)}/")):
            raise _Unusable("is a link that leads out of its folder")
        # From a folder that outlasts the job, the file of an earlier run is fetched too.
        origin = origins.read(folder) if group.workdir else None
        began = origin.began_at if origin else None
        if began and about.st_mtime < began.timestamp() - CLOCK_ERROR_S:
            raise _Unusable("is older than the job's last start")
        if about.st_size > BYTES_MAX:
            raise _Unusable(f"is larger than {BYTES_MAX // 10**6} MB")
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as file:
            return _Summary(_numbers_in(file.read(about.st_size) or b""), "", path, version)
    except (FileNotFoundError, NotADirectoryError):
        fault = "is missing"
    except OSError as error:
        fault = f"cannot be read: {error.strerror}"
    except _Unusable as error:
        fault = str(error)
    return _Summary({}, f"{group.summary} {fault}", path, version)


def _numbers_in(content: bytes) -> dict[str, Cell]:
    try:
        # A longer integer would be too large for the conversions that follow.
        tree = json.loads(content, parse_int=lambda text: float(text) if text[20:] else int(text))
    except RecursionError:
        raise _Unusable(f"has more than {DEPTH_MAX} levels") from None
    except ValueError as error:
        raise _Unusable(f"is no JSON: {error}" if content.strip() else "is empty") from None
    if not isinstance(tree, dict):
        raise _Unusable('is no JSON object, such as {"loss": 0.25}')
    numbers: dict[str, Cell] = {}
    for name, cell in islice(_flattened(tree, "", 1), NUMBERS_MAX + 1):
        column = name
        while column in numbers:  # {"a.b": 1, "a": {"b": 2}}
            column += "'"
        numbers[column] = cell
    return numbers


def _flattened(tree: dict[str, Any], above: str, depth: int) -> Iterator[tuple[str, Cell]]:
    if depth > DEPTH_MAX:
        raise _Unusable(f"has more than {DEPTH_MAX} levels")
    for key, value in tree.items():
        name = _text(above + key) or '""'
        if isinstance(value, dict):
            yield from _flattened(value, f"{name}.", depth + 1)
        elif isinstance(value, list):
            yield name, f"[list of {len(value)}]"
        else:
            yield name, _text(value) if isinstance(value, str) else value


def _text(text: str) -> str:
    """Shorten a key or value from a job's summary file to `TEXT_MAX` characters.

    Lone surrogates are escaped, because JSON allows them but UTF-8 cannot encode them.
    """
    text = shortened(text, TEXT_MAX)
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()
