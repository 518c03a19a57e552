"""The format of a file of records: JSON lines, each with a version and a checksum.

A new field with a default needs no new version, unless an older release would do harm by ignoring
the field.
"""

import math
import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import islice, takewhile
from operator import eq
from pathlib import PurePosixPath
from zlib import crc32

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.origins import escape_non_utf8
from cluster_reconciler.messages.lifecycle import Prune
from cluster_reconciler.messages.matrix import SHARDS_MAX, MatrixFiles, Row
from cluster_reconciler.messages.records import JobRecord
from cluster_reconciler.messages.row_files import RowFiles

VERSION = 4
"""The format in which lines are written.  All earlier formats are read too."""
SUFFIX = ".jsonl"
LINE_START = b'{"version":'
_ID = re.compile(r"\w[\w-]{0,99}", re.ASCII)


class ProviderRecord(Struct, frozen=True, omit_defaults=True):
    """Records a job's command digest and environment on one of the providers that it lists."""

    command: str
    env_file: tuple[str, ...] = ()
    env_names: tuple[str, ...] = ()


class GroupRecord(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The latest settings of a group of jobs.  Paths inside the project's folder are relative."""

    name: str
    provider: str = ""
    tasks: dict[str, Row] = {}
    """The values of each wanted task, by the name of its node."""
    rows: tuple[Row, ...] = ()
    """Every row that the `matrix` has had, at the number of its node."""
    open_matrix: bool = False
    after: tuple[str, ...] = ()
    together: bool = False
    outputs: tuple[str, ...] = ()
    outputs_to: str = ""
    summary: str = ""
    scalars: dict[str, str] = {}
    command: str = ""
    """The digest of the command."""
    copy: str = ""
    workdir: str = ""
    left_out: tuple[str, ...] = ()
    left_out_paths: tuple[str, ...] = ()
    env_file: tuple[str, ...] = ()
    env_names: tuple[str, ...] = ()
    inputs: dict[str, str] = {}
    matrix_files: MatrixFiles | None = None
    repeats: tuple[int, int, int] | None = None
    """How many of the first `tasks`, `rows` and `left_out` are omitted, because the previous line
    has them.  Only the stored form has this.
    """
    scripts: tuple[str, ...] = ()
    """The scripts that the command names, relative to `workdir`."""
    arguments: tuple[str, ...] = ()
    """The other files and folders that it names, as far as they existed at the start."""
    row_files: RowFiles | None = None
    entries: dict[str, ProviderRecord] = {}
    """The settings on each present provider, if the job has or has had a list of them."""
    providers_so_far: dict[str, bool] = {}
    """The present and former providers of such a job, each with its entry's `has_own_keys`."""
    providers: tuple[str, ...] = ()
    """The names in the job's list of providers, if it has one."""
    prune: Prune | None = None

    @property
    def has_had_list(self) -> bool:
        """Return whether the group has a list of providers, or had one earlier."""
        return bool(self.providers or self.entries)


class StartRecord(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Describes one start of a run, which lasts from `up` until the run ends.

    A reconciler that takes over after a crash continues the same start.
    """

    id: str
    run: str
    """The run's name, or its number if it has no name."""
    run_id: int = 0
    is_named: bool = False
    project: str = ""
    """The folder of the shape file, or in which `run` was called, relative to the records' home."""
    file: str = ""
    """The name of the shape file.  It is empty for the subcommand `run`."""
    default_provider: str = ""
    """The value of `--provider`, with which the shape file must be read."""
    began_at: datetime
    stopping_at: datetime | None = None
    """When the run began to shut down.  A later failure of a job is blamed on that."""
    outdated: tuple[str, ...] = ()
    """The jobs that were to run again by then, after a change or a restart."""
    ended_at: datetime | None = None
    is_continuation: bool = False
    """Whether this start took over the results of earlier starts."""
    groups: tuple[GroupRecord, ...] = ()
    former_outputs_to: tuple[str, ...] = ()
    """The folders that still hold results from before `outputs_to` was edited during this start."""
    spent: float | None = None
    budget_total: float | None = None
    is_spent: bool = False
    spent_by_provider: dict[str, float] = {}
    rentals_ended: bool = False
    """Whether `budget_total` had closed the paid providers, while free work went on."""
    is_refused: bool = False
    """Whether the start got no machine and recorded no job, so that it replaces no result."""

    @property
    def outputs_to(self) -> dict[str, str]:
        """Return the `outputs_to` of each group, by the group's name."""
        return {group.name: group.outputs_to for group in self.groups}

    @property
    def sort_time(self) -> datetime:
        """Return the time by which this `up` is sorted among the recorded ones.

        That is `began_at`, unless the id was dated later so that it follows a previous `up`.
        """
        return max(self.began_at, _parse_start_time(self.id) or self.began_at)


class BadRecordLine(Exception):
    """A line in a file of job records is incomplete, edited or invalid."""


class NewerLine(BadRecordLine):
    """A line in a file of job records has a newer format than this release can read."""


class _RecordVersion(Struct, gc=False):
    """The format version of a line of job records, which is readable even in a newer format."""

    version: int


class _RecordLine(_RecordVersion, omit_defaults=True, gc=False):
    """One line of a records file: a checksum, and the undecoded record of a run or a job."""

    checksum: int
    start: msgspec.Raw = msgspec.Raw()
    job: msgspec.Raw = msgspec.Raw()


_LINE = msgspec.json.Decoder(_RecordLine)
_JOB = msgspec.json.Decoder(JobRecord)


def new_start_id(at: datetime, unique: str, earlier: Iterable[str] = ()) -> str:
    """Return an id for a run that was started at this time.  Such ids sort by time.

    The id follows the ids or file names in `earlier`, even if a clock has dated them in the future.
    """
    last = max(filter(None, map(_parse_start_time, earlier)), default=at)
    if last > at:
        at = last + timedelta(seconds=1)
    return f"{at.astimezone(UTC):%Y%m%dT%H%M%SZ}-{unique}"


def _parse_start_time(name: str) -> datetime | None:
    """Return the time at the start of a run record's id, such as `20260314T091502Z`, or None."""
    with suppress(ValueError):
        if stamp := re.match(r"(?!9999)\d{8}T\d{6}Z", name):
            return datetime.fromisoformat(stamp[0])
    return None


def delta_encode_start(start: StartRecord, previous: StartRecord) -> StartRecord:
    """Return the run's description `start` without the leading tasks that `previous` has too.

    Otherwise each edit of a running sweep would append all its tasks to the file again.
    """

    def common_prefix_length(old: Iterable[object], new: Iterable[object]) -> int:
        return sum(takewhile(bool, map(eq, old, new, strict=False)))

    def omit_repeated_entries(group: GroupRecord) -> GroupRecord:
        """Drop the group's leading tasks, rows and excluded paths that `previous` has too.

        The field `repeats` says how many of each were dropped.
        """
        old = _find_group_or_empty(previous, group.name)
        tasks = common_prefix_length(old.tasks.items(), group.tasks.items())
        rows = common_prefix_length(old.rows, group.rows)
        left_out = common_prefix_length(old.left_out, group.left_out)
        return replace(
            group,
            tasks=dict(islice(group.tasks.items(), tasks, None)),
            rows=group.rows[rows:],
            left_out=group.left_out[left_out:],
            repeats=(tasks, rows, left_out),
        )

    return replace(start, groups=tuple(map(omit_repeated_entries, start.groups)))


def delta_decode_start(start: StartRecord, previous: StartRecord | None) -> StartRecord:
    """Fill in the tasks that a run's stored description omits, from its `previous` version."""

    def restore_repeated_entries(group: GroupRecord) -> GroupRecord:
        """Put back the group's leading tasks, rows and excluded paths from `previous`."""
        if group.repeats is None:
            return group
        old = _find_group_or_empty(previous, group.name)
        (tasks, rows, left_out) = group.repeats
        kept = old.tasks if tasks >= len(old.tasks) else dict([*old.tasks.items()][:tasks])
        return replace(
            group,
            tasks=kept | group.tasks,
            # A damaged line in the file can leave `old.rows` too short.  Drop the new rows in that
            # case: they would land at the wrong indexes, and so go to the wrong nodes.
            rows=old.rows[:rows] + group.rows if rows <= len(old.rows) else old.rows,
            left_out=old.left_out[:left_out] + group.left_out,
            repeats=None,
        )

    return replace(start, groups=tuple(map(restore_repeated_entries, start.groups)))


def _find_group_or_empty(start: StartRecord | None, name: str) -> GroupRecord:
    groups = start.groups if start else ()
    return next((group for group in groups if group.name == name), GroupRecord(name=name))


def encode_record(record: StartRecord | JobRecord) -> bytes:
    """Return the record as one line, with its line break."""
    if isinstance(record, JobRecord):
        floats = ((name, n) for name, n in record.numbers.items() if isinstance(n, float))
        if not_finite := {name: str(n) for name, n in floats if not math.isfinite(n)}:
            record = replace(record, not_finite=not_finite)
    try:
        body = msgspec.json.encode(record)
    except UnicodeError:  # A path has bytes that are not UTF-8.
        body = msgspec.json.encode(escape_non_utf8(msgspec.to_builtins(record)))
    kind = b"job" if isinstance(record, JobRecord) else b"start"
    return b'%b%d,"checksum":%d,"%b":%b}\n' % (LINE_START, VERSION, crc32(body), kind, body)


def decode_record(content: bytes) -> StartRecord | JobRecord:
    """Parse and validate one line of an untrusted file of records.  Raises BadRecordLine."""
    try:
        try:
            line = _LINE.decode(content)
        except msgspec.ValidationError:
            # A newer release might have written this line with different fields.  Decode just the
            # version, so that the check below can detect that case.
            line = _RecordLine(msgspec.json.decode(content, type=_RecordVersion).version, -1)
        if line.version > VERSION:
            raise NewerLine
        if crc32(line.job or line.start) != line.checksum:
            raise BadRecordLine
        if line.job:
            return _validated_job_record(_JOB.decode(line.job))
        return _validated_start_record(msgspec.json.decode(line.start, type=StartRecord))
    except ValueError, msgspec.DecodeError, RecursionError:
        raise BadRecordLine from None


def _validated_job_record(job: JobRecord) -> JobRecord:
    """Validate a job record from an untrusted file, and restore its NaN and infinite metrics."""
    _check_times(job.began_at, job.ended_at, job.fetched_at, job.checkpoint_at)
    for acceptance in job.made_from.accepted:
        _check_times(acceptance.at)
    paths = job.outputs, job.checkpoint, job.patch, job.untracked or "", job.untracked_patch
    if not all(map(is_safe_relative_path, filter(None, paths))):
        raise BadRecordLine
    for copy in job.copies:
        _check_times(copy.at)
        if not is_safe_relative_path(copy.folder):
            raise BadRecordLine
    if (job.start and not _ID.fullmatch(job.start)) or "\0" in job.node:
        raise BadRecordLine
    if not (0 <= job.attempt < 2**62 and abs(job.duration or 0) < 1e10):
        raise BadRecordLine
    if job.not_finite:
        numbers = job.numbers | {name: float(text) for name, text in job.not_finite.items()}
        return replace(job, numbers=numbers, not_finite={})
    return job


def _validated_start_record(start: StartRecord) -> StartRecord:
    """Return the run's record, or raise BadRecordLine if it has an unsafe path, id or time."""
    _check_times(start.began_at, start.stopping_at, start.ended_at)
    paths = [start.project, start.file, *start.former_outputs_to]
    for group in start.groups:
        paths += group.outputs_to, group.copy, *group.env_file, *group.inputs.values()
        if named := group.row_files:
            paths += named.folder, *named.paths_in_rows(group.tasks.values())
        if files := group.matrix_files:
            paths.append(files.folder)
            if not (
                files.pattern
                and is_safe_relative_path(files.pattern)
                and 0 <= files.shards <= SHARDS_MAX
            ):
                raise BadRecordLine
        summary_path = PurePosixPath(group.summary)
        if summary_path.is_absolute() or ".." in summary_path.parts:
            raise BadRecordLine
        paths += group.summary, group.workdir, *group.left_out, *group.left_out_paths
        paths += *group.scripts, *group.arguments
    if not _ID.fullmatch(start.id) or "/" in start.file or "\0" in "".join(paths):
        raise BadRecordLine
    return start


def _check_times(*times: datetime | None) -> None:
    """Refuse times that could not be compared with others, or converted to local time."""
    for at in times:
        if at is not None and (at.tzinfo is None or not 1970 <= at.year < 9999):
            raise BadRecordLine


def is_safe_relative_path(path: str) -> bool:
    """Return whether the path is empty, or is a plain relative path without "." or ".."."""
    return not path or ("\0" not in path and {"", ".", ".."}.isdisjoint(path.split("/")))
