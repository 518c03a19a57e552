"""Reads the records in some homes, and finds the folders and logs that belong to them.

The files may be damaged or come from a colleague.  A bad line costs only itself, and a record
cannot claim files outside its home.
"""

import os
import re
import stat
from codecs import BOM_UTF8
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import cache, cached_property
from operator import itemgetter
from pathlib import Path
from zlib import crc32

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.records.contents import ContentChecker, is_untouched
from cluster_reconciler.actors.records.format import (
    LINE_START,
    SUFFIX,
    BadRecordLine,
    GroupRecord,
    NewerLine,
    StartRecord,
    completed,
    decoded,
)
from cluster_reconciler.actors.records.holdings import Holding, best_for, holding_of
from cluster_reconciler.actors.records.homes import absolute, logs_folder
from cluster_reconciler.actors.records.sharing import Sharing
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.text import printable, some
from cluster_reconciler.messages.accounts import JobAccount, account_in
from cluster_reconciler.messages.lifecycle import folder_name
from cluster_reconciler.messages.records import Condition, JobRecord, TaskKey

LINE_BYTES_MAX = 64 * 1024 * 1024
_CONFLICT_MARK = re.compile(rb"([<|=>])\1{6}(\s|$)")
_NEVER = datetime.fromtimestamp(0, UTC)


class RecordedStart(Struct):
    """The saved history of a run and its jobs, from one `up` command until the run ends."""

    record: StartRecord
    project: str
    """The present path of the project's folder."""
    jobs: dict[str, JobRecord]
    """The last record with each id, in the order in which those were written."""

    @property
    def file(self) -> str:
        """Return the absolute path of the run's shape file, or "" if the run had none."""
        return absolute(self.record.file, self.project)

    def latest(self) -> dict[TaskKey, JobRecord]:
        """Return the last record of each task."""
        return {job.task: job for job in self.jobs.values()}

    def wanted_folders(self) -> set[str]:
        """Return the folders to which the run fetches the outputs of its tasks."""
        return {
            absolute(f"{group.outputs_to}/{folder_name(node)}", self.project)
            for group in self.record.groups
            if group.outputs_to
            for node in group.tasks
        }


class ParsedRecords(Struct):
    """A parsed file from `.results/`: a run's description, its job records, and any read errors."""

    start: StartRecord | None = None
    jobs: dict[str, JobRecord] = {}
    faults: list[str] = []


def read_file(
    path: str, kept: dict[int, JobRecord] | None = None, sharing: Sharing | None = None
) -> ParsedRecords:
    """Parse a file of job records, listing unusable lines in the result's `faults`.

    A missing file counts as empty.  A start repeats the line of each job that it keeps.  Such jobs
    are collected in `kept`, so that they need no decoding in the next file.
    """
    name = os.path.basename(path)
    content = ParsedRecords()
    damaged = []
    newer = []
    sharing = sharing or Sharing()
    try:
        for number, line in _without_conflicts(_lines(path)):
            try:
                record = (kept and kept.get(_key_of(line))) or sharing.compact(decoded(line))
                if kept is not None and isinstance(record, JobRecord) and record.start not in name:
                    kept[_key_of(line)] = record
                records = [record]
            except NewerLine:
                records = []
                newer.append(str(number))
            except BadRecordLine:
                records = [*_salvaged(line)]
                if line.strip():
                    damaged.append(str(number))
            for record in records:
                if isinstance(record, StartRecord):
                    content.start = completed(record, content.start)
                else:
                    content.jobs.pop(record.id, None)
                    content.jobs[record.id] = record
    except (FileNotFoundError, NotADirectoryError):
        pass
    except OSError as error:
        content.faults.append(printable(f"{path} cannot be read: {error.strerror}"))
    for numbers, cause, advice in (
        (damaged, "is torn or edited", "restore the file, or delete what is damaged"),
        (newer, "was written by a newer release", "upgrade cluster-reconciler"),
    ):
        if numbers:
            where = f"line{'s' * (len(numbers) > 1)} {some(numbers, 3)}"
            text = f"{path} {cause} at {where}, so only the other records are used; {advice}"
            content.faults.append(printable(text))
    return content


def _key_of(line: bytes) -> int:
    """Return 96 bits that stand for the line, which is too large to hold on to."""
    return hash(line) << 32 | crc32(line)


def _lines(path: str) -> Iterator[bytes]:
    if not stat.S_ISREG(os.stat(path).st_mode):  # A pipe or a device might never end.
        raise OSError(0, "it is no regular file")
    with open(path, "rb", buffering=256 * 1024) as file:
        while line := file.readline(LINE_BYTES_MAX):
            yield line.removeprefix(BOM_UTF8)  # Some editors add it when they save.


def _without_conflicts(lines: Iterable[bytes]) -> Iterator[tuple[int, bytes]]:
    """Number the lines, and resolve Git's merge conflicts.

    A file of records only grows, so both sides of a conflict begin with the same lines.  Those are
    yielded only once, or the second side's old records would supersede the first side's new ones.
    """
    seen: set[tuple[int, bytes]] = set()
    side_begins = 0
    for number, line in enumerate(lines, 1):
        if line[:1] != b"{" and _CONFLICT_MARK.match(line):
            side_begins = 0 if line.startswith(b">") else number
        elif not side_begins:
            yield number, line
        elif (placed := (number - side_begins, line.strip())) not in seen:
            seen.add(placed)
            yield number, line


def _salvaged(line: bytes) -> Iterator[StartRecord | JobRecord]:
    """Yield the intact records in a bad line, since damage to a line break joins two lines."""
    for piece in line.split(LINE_START)[1:]:
        for candidate in (piece, piece[:-1]):
            with suppress(BadRecordLine):
                yield decoded(LINE_START + candidate)
                break


class Records:
    """Holds the job records that were read, and finds each job's outputs and logs on disk.

    Lookups are cached, so call `read` again to see later changes.
    """

    def __init__(
        self, starts: list[RecordedStart], faults: list[str], homes: dict[str, str]
    ) -> None:
        """Hold the recorded runs `starts`, oldest first, and the warnings `faults` from reading
        them.

        `homes` maps each job record's id to its outputs folder.
        """
        self.starts = starts
        self.faults = faults
        self.sizes: dict[str, dict[str, int]] = {}
        """The size that each file of records had before it was read, by its folder and name."""
        self._homes = homes
        self._listed = cache(origins.names_in)
        self._real = cache(os.path.realpath)
        self.checker = ContentChecker()
        self._by_inode = cache(_names_by_inode)
        self._holdings: dict[str, list[Holding]] = {}
        """What each recorded folder and its versions in `earlier/` hold."""
        self._labelled: dict[str, Holding] = {}
        """The holdings whose label is right or need not be read, by record id."""

    def add(self, record: StartRecord, jobs: list[tuple[JobRecord, str]]) -> None:
        """Add a run and its `jobs`, replacing any run with the same `record.id`.

        `jobs` has (job record, outputs folder) pairs.  Call this before any lookup, since lookups
        are cached.
        """
        start = RecordedStart(record, record.project, {job.id: job for job, _ in jobs})
        others = (other for other in self.starts if other.record.id != record.id)
        self.starts = sorted([*others, start], key=lambda each: each.record.sorts_at)
        self._homes |= {job.id: home for job, home in jobs}

    def is_current(self) -> bool:
        """Return whether no record was added or removed since these were read."""
        return all(_files_in(folder, []) == sizes for folder, sizes in self.sizes.items())

    def jobs_of(self, run: str) -> list[JobRecord]:
        """Return the jobs of all starts of the run with this name, oldest first."""
        starts = (start for start in self.starts if start.record.run == run)
        return [job for start in starts for job in start.jobs.values()]

    def homes(self) -> list[str]:
        """Return the folders from which job records were read."""
        return sorted({*self._homes.values()})

    def home_of(self, job: JobRecord) -> str:
        """Return the folder that the record's paths are relative to."""
        return self._homes[job.id]

    def accounts_of(self, start: RecordedStart) -> dict[TaskKey, JobAccount]:
        """Return the account of each task of this start, as its last record has it."""
        return {task: account_in(job, self.home_of(job)) for task, job in start.latest().items()}

    def located(self, job: JobRecord, account: JobAccount) -> JobAccount:
        """Return the job's account with the present paths of its folders.

        Deleted outputs keep their path, as in a live run.  Their `fetch` matches no other folder.
        """
        account = replace(account, checkpoint=self.checkpoint_of(job) or "")
        folder = self.outputs_of(job)
        if folder is None and job.fetch:
            return account
        return replace(account, outputs=folder or "", fetch="")

    def outputs_of(self, job: JobRecord) -> str | None:
        """Return the folder with the job's outputs or what is left of them, or else None."""
        held = self._holding_for(job)
        return held.folder if held else None

    def folder_of(self, job: JobRecord) -> str | None:
        """Return the folder with the job's outputs, or None if none of its files is left."""
        held = self._holding_for(job)
        return held.folder if held and held.condition != "gone" else None

    def folders_filled_by(self, start: RecordedStart, folders: Container[str]) -> set[str]:
        """Return those `folders` that still hold what a job of this start has fetched to them."""
        fetched = ((job, f"{self.home_of(job)}/{job.outputs}") for job in start.jobs.values())
        return {path for job, path in fetched if path in folders and self.folder_of(job) == path}

    def condition_of(self, job: JobRecord) -> Condition:
        """Return whether the job's fetched outputs are still as it produced them."""
        # Most records of a long history are of untouched folders, whose labels need not be read.
        earlier = f"{self._homes[job.id]}/{origins.EARLIER}"
        name = self._by_inode(earlier).get(job.inode, "")
        is_moved = job.listed and name.startswith(f"{job.outputs}-")
        if is_moved and self.checker.condition(f"{earlier}/{name}", job) == "intact":
            return "intact"
        held = self._holding_for(job)
        return held.condition if held else "gone"

    def holdings_at(self, job: JobRecord) -> list[Holding]:
        """Return what the job's recorded folder and its versions in `earlier/` hold now."""
        folder = f"{self._homes[job.id]}/{job.outputs}"
        if folder not in self._holdings:
            self._holdings[folder] = [*self._identify(folder, job)] if job.outputs else []
            for held in self._holdings[folder]:
                if held.labelled_as is held.job:
                    self._labelled.setdefault(held.job.id, held)
        return self._holdings[folder]

    def _holding_for(self, job: JobRecord) -> Holding | None:
        held = self._labelled.get(job.id)
        if held and held.job is job:
            return held
        home = self._homes[job.id]
        folder = f"{home}/{job.outputs}"
        if self._by_inode(home).get(job.inode) == job.outputs and is_untouched(folder, job):
            held = self._labelled[job.id] = Holding(folder, job, "intact")
            return held
        return best_for(job, self.holdings_at(job))

    def checkpoint_of(self, job: JobRecord) -> str | None:
        """Return the folder with the job's last copy of checkpoints, or None if there is none."""
        home = self.home_of(job)
        folder = f"{home}/{job.checkpoint}"
        return folder if job.checkpoint and self._is_folder_in(home, folder) else None

    def logs_of(self, job: JobRecord) -> Path | None:
        """Return the folder in which an `OutputReader` finds the job's log, or None."""
        folder = logs_folder(home := self.home_of(job), job.start)
        return Path(folder) if self._is_folder_in(home, folder) else None

    def holding_in(self, folder: str) -> Holding | None:
        """Return whose outputs or checkpoints are in this folder, or None if that is unknown."""
        folder = os.path.realpath(folder)
        name = os.path.basename(folder)
        # A folder in `earlier/` has a suffix after its recorded name.
        prefixes = (name[:end] for end in range(len(name), 0, -1))
        for job in (job for prefix in prefixes for job in self._by_name.get(prefix, ())):
            for held in self.holdings_at(job):
                if self._real(held.folder) == folder:
                    return held
            if (copy := self.checkpoint_of(job)) and self._real(copy) == folder:
                return Holding(copy, job, "unchecked")
        return None

    @cached_property
    def _by_name(self) -> dict[str, list[JobRecord]]:
        """Return the records by the name of their outputs or checkpoint folder, latest first."""
        named: dict[str, list[JobRecord]] = {}
        for job in reversed(self._by_fetch):
            for path in filter(None, (job.outputs, job.checkpoint)):
                named.setdefault(os.path.basename(path), []).append(job)
        return named

    @cached_property
    def _by_fetch(self) -> list[JobRecord]:
        jobs = [job for start in self.starts for job in start.jobs.values()]
        # The starts that keep a job share its record, which is listed at its last place only.
        once = reversed({id(job): job for job in reversed(jobs)}.values())
        return sorted(once, key=lambda job: self.ordered_time(job.start, job.fetched_at))

    def ordered_time(self, start: str, at: datetime | None) -> datetime:
        """Return the time by which to sort an event that the start with this id has dated `at`.

        Clocks can be wrong, so the time is moved behind the starts that are known to be earlier.
        """
        return max(at, self._not_before.get(start, at)) if at else _NEVER

    @cached_property
    def _not_before(self) -> dict[str, datetime]:
        """Map each start's id to the last time that was recorded by the starts that it follows."""
        bounds: dict[str, datetime] = {}
        ends: dict[tuple[str, str], datetime] = {}
        for start in self.starts:
            record = start.record
            run = (start.file, start.record.run)
            bound = ends.get(run, _NEVER)  # Other runs may have been up at the same time.
            if record.sorts_at > record.began_at:
                bound = max([record.sorts_at, *ends.values()])
            times = [bound, record.ended_at, *(job.fetched_at for job in start.jobs.values())]
            bounds[record.id] = bound
            ends[run] = max(record.sorts_at, *filter(None, times)) + timedelta(milliseconds=1)
        return bounds

    @cached_property
    def _fetched_to(self) -> dict[str, list[JobRecord]]:
        """Return the records whose outputs were fetched to each folder, the latest last."""
        fetched: dict[str, list[JobRecord]] = {}
        for job in self._by_fetch:
            fetched.setdefault(f"{self.home_of(job)}/{job.outputs}", []).append(job)
        return fetched

    def _identify(self, folder: str, job: JobRecord) -> Iterator[Holding]:
        """Yield what each version of `folder`, which is the job's recorded folder, holds."""
        jobs = [*self._fetched_to.get(folder, [job])]
        by_fetch = {each.fetch: each for each in jobs}
        for version in origins.versions_of(folder, self._listed):
            fetches = origins.fetches_of(version)
            presumed = None
            if fetches:
                presumed = next(filter(None, map(by_fetch.get, fetches)), None)
            elif version == folder and self._is_folder_in(self.home_of(job), folder):
                presumed = jobs[-1]
            if held := holding_of(version, presumed, jobs, self.checker, is_labelled=bool(fetches)):
                yield held
                if held.job is not presumed:  # The next version is probably another job's.
                    jobs.insert(0, jobs.pop(jobs.index(held.job)))
                elif fetches and fetches[1:]:  # These fetches brought identical files.
                    for other in filter(None, map(by_fetch.get, fetches[1:])):
                        yield Holding(version, other, held.condition, other)

    def _is_folder_in(self, home: str, folder: str) -> bool:
        real = self._real(folder if os.path.islink(folder) else os.path.dirname(folder))
        return f"{real}/".startswith(os.path.join(self._real(home), "")) and os.path.isdir(folder)


def with_each_checkpoint(job: JobRecord) -> list[JobRecord]:
    """Return a variant of the record for each folder that the job could continue from.

    Each has that folder as its `checkpoint`.  The recorded choice comes first, and then the other
    copies, newest first.
    """
    others = (copy for copy in reversed(job.copies) if copy.folder != job.checkpoint)
    variants = (replace(job, checkpoint=copy.folder, checkpoint_at=copy.at) for copy in others)
    return [variant for variant in (job, *variants) if variant.checkpoint]


def read(homes: Iterable[str], only: str = "") -> Records:
    """Read the job records in these outputs folders.

    Each start of a run has its own file.  Pass a start's id as `only` to skip the others.

    A project's copy (`PROJECT_COPY`) is read last, and supplies the starts that have no original.
    Beside an original, it counts only if it differs in size and records the end of the run.  If
    both record the end, it adds only cancellations.
    """
    distinct = {os.path.realpath(home): os.path.abspath(home) for home in homes}.values()
    merger = _RecordMerger(only)
    for home in sorted(distinct, key=_is_project_copy):
        merger.read_home(home)
    return merger.records()


def _is_project_copy(home: str) -> bool:
    return os.path.basename(home) == origins.PROJECT_COPY


class _RecordMerger:
    """Reads one home after another, and merges the files that describe the same start."""

    def __init__(self, only: str) -> None:
        self._only = only
        self._starts: dict[str, RecordedStart] = {}
        self._faults: list[str] = []
        self._job_homes: dict[str, str] = {}
        self._sizes: dict[str, dict[str, int]] = {}
        self._kept: dict[int, JobRecord] | None = None if only else {}
        self._sharing = Sharing()

    def read_home(self, home: str) -> None:
        """Add the files of records in `home`.  A project's copy must come after the originals."""
        is_copy = _is_project_copy(home)
        seen = self._names_and_sizes() if is_copy else set()
        folder = f"{home}/{origins.RESULTS}"
        self._sizes[folder] = _files_in(folder, self._faults)
        for name, size in self._sizes[folder].items():
            if not self._is_wanted(name):
                continue
            original = self._starts.get(name.removesuffix(SUFFIX)) if is_copy else None
            if original and (name, size) in seen:
                continue
            content = read_file(f"{folder}/{name}", self._kept, self._sharing)
            if original is None:
                self._add_file(content, home, name)
            elif news := _news_in_copy(content, original):
                self._add_file(news, home, name)

    def records(self) -> Records:
        starts = sorted(self._starts.values(), key=lambda s: (s.record.sorts_at, s.record.id))
        records = Records(starts, self._faults, self._job_homes)
        records.sizes = self._sizes
        return records

    def _names_and_sizes(self) -> set[tuple[str, int]]:
        return {file for files in self._sizes.values() for file in files.items()}

    def _is_wanted(self, name: str) -> bool:
        return not self._only or bool(re.search(rf"\b{re.escape(self._only)}(\b|_)", name))

    def _add_file(self, content: ParsedRecords, home: str, name: str) -> None:
        self._faults += content.faults
        if content.start or content.jobs:
            self._add_start(content, home, name)
        elif not (content.faults or self._only):  # A run that is up may be about to fill its file.
            path = f"{home}/{origins.RESULTS}/{name}"
            cause = f"{path} is empty, so the results of that start are unknown"
            self._faults.append(printable(f"{cause}; restore the file, or delete it"))

    def _add_start(self, content: ParsedRecords, home: str, name: str) -> None:
        record = content.start or _guessed_start(name, [*content.jobs.values()])
        project = absolute(".." if _is_project_copy(home) else record.project or ".", home)
        start = self._starts.setdefault(record.id, RecordedStart(record, project, {}))
        for job in content.jobs.values():
            is_elsewhere = job.id in start.jobs and self._job_homes[job.id] != home
            if job.outcome == "started" and is_elsewhere:
                continue  # Its `outputs_to` changed while it ran.
            start.jobs[job.id] = job
            self._job_homes[job.id] = home
        if content.start and not start.record.ended_at:
            start.record = record
            start.project = project


def _news_in_copy(copy: ParsedRecords, original: RecordedStart) -> ParsedRecords | None:
    """Return the part of a project's copy that counts beside the original, or None."""
    if not (copy.start and copy.start.ended_at):
        return None  # The copy may be older than the original.
    if not original.record.ended_at:
        return copy
    # `cancel` may have run in a clone of the project.
    cancelled = {job.id: job for job in copy.jobs.values() if job.outcome == "cancelled"}
    return replace(copy, jobs=cancelled)


def condition_in(
    folder: str, job: JobRecord, checker: ContentChecker, records: Callable[[], Records]
) -> Condition:
    """Return the condition of the job's outputs in `folder`, which a live run has found by label.

    `records` is called only to tell edited files from those of another job.
    """
    condition = checker.condition(folder, job)
    held = records().holding_in(folder) if condition in {"partial", "edited"} else None
    return "gone" if held and held.job.files != job.files else condition


def _names_by_inode(folder: str) -> dict[int, str]:
    with suppress(OSError), os.scandir(folder) as entries:
        return {entry.inode(): entry.name for entry in entries}
    return {}


def _files_in(folder: str, faults: list[str]) -> dict[str, int]:
    """Return the size of each file of records by its name, the shortest file first.

    A sync tool may keep two versions of a file.  The longer is the newer, so it must be read last.
    """

    def size_of(name: str) -> int:
        with suppress(OSError):  # Reading the file reports the error.
            return os.path.getsize(f"{folder}/{name}")
        return 0

    try:
        # A copy from macOS leaves files called `._NAME`.
        names = sorted(n for n in os.listdir(folder) if n.endswith(SUFFIX) and n[0] != ".")
        return dict(sorted(((name, size_of(name)) for name in names), key=itemgetter(1)))
    except (FileNotFoundError, NotADirectoryError):
        pass
    except OSError as error:
        faults.append(printable(f"{folder} cannot be read: {error.strerror}"))
    return {}


def _guessed_start(name: str, jobs: list[JobRecord]) -> StartRecord:
    """Describe a run from its job records, if the lines about the run itself are damaged."""
    start = name.removesuffix(SUFFIX)
    run = jobs[-1].run
    tasks: dict[str, dict[str, dict[str, str]]] = {}
    for job in jobs:
        tasks.setdefault(job.group, {})[job.node] = job.values
    return StartRecord(
        id=printable(start),
        run=run,
        is_named=not run.isdecimal(),
        project="..",
        began_at=max(job.began_at or _NEVER for job in jobs),
        is_continuation=any(job.start != start for job in jobs),
        groups=tuple(GroupRecord(name=group, tasks=nodes) for group, nodes in tasks.items()),
    )
