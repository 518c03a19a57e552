"""Reads the records in some homes, and finds the folders and logs that belong to them.

The files may be damaged or come from a colleague.  A bad line costs only itself, and a record
cannot claim files outside its home.
"""

import os
import re
import stat
from codecs import BOM_UTF8
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import cache, cached_property
from operator import itemgetter
from pathlib import Path
from zlib import crc32

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.results.records.contents import (
    OutputFilesChecker,
    has_untouched_outputs,
)
from cluster_reconciler.actors.results.records.format import (
    LINE_START,
    SUFFIX,
    BadRecordLine,
    GroupRecord,
    NewerLine,
    StartRecord,
    decode_record,
    delta_decode_start,
)
from cluster_reconciler.actors.results.records.holdings import (
    FolderMatch,
    best_folder_match,
    match_folder_to_job,
)
from cluster_reconciler.actors.results.records.homes import (
    absolute_path,
    logs_folder,
    record_folders_by_group,
)
from cluster_reconciler.actors.results.records.sharing import RecordInterner
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.support.text import join_first_few, printable
from cluster_reconciler.messages.accounts import JobAccount, job_summary_from_record
from cluster_reconciler.messages.lifecycle import output_folder_name
from cluster_reconciler.messages.records import Condition, JobRecord, TaskKey

LINE_BYTES_MAX = 64 * 1024 * 1024
_CONFLICT_MARK = re.compile(rb"([<|=>])\1{6}(\s|$)")
_LOST: frozenset[Condition] = frozenset({"gone", "partial"})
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
        return absolute_path(self.record.file, self.project)

    @property
    def matters(self) -> bool:
        """Return whether a later resume must take this start into account."""
        # Ignore an `up` that got no machine (`is_refused`), unless it has cost money or has job
        # records.  The subcommand `cancel` can add such records.
        return not self.record.is_refused or bool(self.jobs or self.record.spent)

    def latest_job_records(self) -> dict[TaskKey, JobRecord]:
        """Return the last record of each task."""
        return {job.task: job for job in self.jobs.values()}

    def task_output_folders(self) -> set[str]:
        """Return the folders to which the run fetches the outputs of its tasks."""
        return {
            absolute_path(f"{group.outputs_to}/{output_folder_name(node)}", self.project)
            for group in self.record.groups
            if group.outputs_to
            for node in group.tasks
        }


NamedFolders = Callable[[RecordedStart], Mapping[str, str]]
"""Returns the folder that a start's shape file now gives each group."""


class ParsedRecords(Struct):
    """A parsed file from `.results/`: a run's description, its job records, and any read errors."""

    start: StartRecord | None = None
    jobs: dict[str, JobRecord] = {}
    faults: list[str] = []


def read_records_file(
    path: str, kept: dict[int, JobRecord] | None = None, sharing: RecordInterner | None = None
) -> ParsedRecords:
    """Parse a file of job records, listing unusable lines in the result's `faults`.

    A missing file counts as empty.  A run that reuses a result repeats that job's line in its own
    file.  `kept` caches the records of such lines, so that they are not decoded again in each file.
    """
    name = os.path.basename(path)
    content = ParsedRecords()
    damaged = []
    newer = []
    sharing = sharing or RecordInterner()
    try:
        for number, line in _resolve_merge_conflicts(_read_record_lines(path)):
            try:
                record = (kept and kept.get(_line_hash(line))) or sharing.intern_record(
                    decode_record(line)
                )
                if kept is not None and isinstance(record, JobRecord) and record.start not in name:
                    kept[_line_hash(line)] = record
                records = [record]
            except NewerLine:
                records = []
                newer.append(str(number))
            except BadRecordLine:
                records = [*_salvage_records(line)]
                if line.strip():
                    damaged.append(str(number))
            for record in records:
                if isinstance(record, StartRecord):
                    content.start = delta_decode_start(record, content.start)
                else:
                    content.jobs.pop(record.id, None)
                    content.jobs[record.id] = record
    except FileNotFoundError, NotADirectoryError:
        pass
    except OSError as error:
        content.faults.append(printable(f"{path} cannot be read: {error.strerror}"))
    for numbers, cause, advice in (
        (damaged, "is truncated or edited", "restore the file, or delete what is damaged"),
        (newer, "was written by a newer release", "upgrade cluster-reconciler"),
    ):
        if numbers:
            where = f"line{'s' * (len(numbers) > 1)} {join_first_few(numbers, 3)}"
            text = f"{path} {cause} at {where}, so only the other records are used; {advice}"
            content.faults.append(printable(text))
    return content


def read_first_start(path: str) -> StartRecord | None:
    """Return the first line of a file of records, or None if it describes no start."""
    with suppress(OSError, BadRecordLine):
        for line in _read_record_lines(path):
            return start if isinstance(start := decode_record(line), StartRecord) else None
    return None


def _line_hash(line: bytes) -> int:
    """Return a 96-bit hash of the line, as a cache key that takes less memory than the line."""
    return hash(line) << 32 | crc32(line)


def _read_record_lines(path: str) -> Iterator[bytes]:
    # Refuse a pipe or a device, because reading it might never end.
    if not stat.S_ISREG(os.stat(path).st_mode):
        raise OSError(0, "expected a regular file of job records, found a folder, pipe or device")
    with open(path, "rb", buffering=256 * 1024) as file:
        while line := file.readline(LINE_BYTES_MAX):
            # Drop the byte order mark that some editors add when they save.
            yield line.removeprefix(BOM_UTF8)


def _resolve_merge_conflicts(lines: Iterable[bytes]) -> Iterator[tuple[int, bytes]]:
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


def _salvage_records(line: bytes) -> Iterator[StartRecord | JobRecord]:
    """Yield the intact records in a bad line, since damage to a line break joins two lines."""
    for piece in line.split(LINE_START)[1:]:
        for candidate in (piece, piece[:-1]):
            with suppress(BadRecordLine):
                yield decode_record(LINE_START + candidate)
                break


class Records:
    """Holds the job records that were read, and finds each job's outputs and logs on disk.

    Lookups are cached, so call `read_records` again to see later changes.
    """

    def __init__(
        self,
        starts: list[RecordedStart],
        faults: list[str],
        homes: dict[str, str],
        all_homes: Iterable[str] = (),
    ) -> None:
        """Hold the recorded runs `starts`, oldest first, and the warnings `faults` from reading
        them.

        `homes` maps each job record's id to its outputs folder.  `all_homes` also has the folders
        from which results were copied to another `outputs_to`.
        """
        self.starts = starts
        self.faults = faults
        self.sizes: dict[str, dict[str, int]] = {}
        """The size that each file of records had before it was read, by its folder and name."""
        self.parsed: dict[tuple[str, int], ParsedRecords] = {}
        """The content of each file, by its path and size."""
        self.holders: dict[str, list[tuple[str, Container[str]]]] = {}
        """Where each start has a file of records, by the start's id.

        An entry is an outputs folder, and the ids of the jobs that the file there records.
        """
        self.folder_warnings: list[str] = []
        """What the user should know about the folders that were or were not read."""
        self._homes = homes
        self._all_homes = {*all_homes}
        self._listed = cache(origins.names_in)
        self._real = cache(os.path.realpath)
        self.checker = OutputFilesChecker()
        by_inode = self._by_inode = cache(_names_by_inode)
        self._names_in = cache(lambda home: {*by_inode(home).values()})
        self._holdings: dict[str, list[FolderMatch]] = {}
        """What each recorded folder and its versions in `earlier/` hold."""
        self._labelled: dict[str, FolderMatch] = {}
        """The holdings whose label is right or need not be read, by record id."""

    def add_run(self, record: StartRecord, jobs: list[tuple[JobRecord, str]]) -> None:
        """Add a run and its `jobs`, replacing any run with the same `record.id`.

        `jobs` has (job record, outputs folder) pairs.  Call this before any lookup, since lookups
        are cached.
        """
        start = RecordedStart(record, record.project, {job.id: job for job, _ in jobs})
        others = (other for other in self.starts if other.record.id != record.id)
        self.starts = sorted([*others, start], key=lambda each: each.record.sort_time)
        self._homes |= {job.id: home for job, home in jobs}

    def add_unsaved(self, job: JobRecord, home: str) -> None:
        """Allow lookups for a live run's record, whose file the user may have deleted."""
        self._homes.setdefault(job.id, home)

    def is_current(self) -> bool:
        """Return whether no record was added or removed since these were read."""
        return all(_record_file_sizes(folder, []) == sizes for folder, sizes in self.sizes.items())

    def jobs_of(self, run: str) -> list[JobRecord]:
        """Return the job records from every `up` of the run with this name, oldest first."""
        starts = (start for start in self.starts if start.record.run == run)
        return [job for start in starts for job in start.jobs.values()]

    def record_folders(self) -> list[str]:
        """Return the folders from which job records were read."""
        return sorted(self._all_homes.union(self._homes.values()))

    def folders_read(self) -> list[str]:
        """Return all folders that were looked at, even if they have no record that counts."""
        return [*map(os.path.dirname, self.sizes)]

    def folders_of(self, start: RecordedStart, job: JobRecord | None = None) -> list[str]:
        """Return the folders with the start's file, or only those whose file records this job."""
        holders = self.holders.get(start.record.id, ())
        return [home for home, ids in holders if job is None or job.id in ids]

    def has_folder_named_by(self, job: JobRecord) -> bool:
        """Return False if the job has fetched outputs, and nothing is at their path."""
        return not job.outputs or job.outputs in self._names_in(self._homes[job.id])

    def outputs_root_of(self, job: JobRecord) -> str:
        """Return the folder that holds the job's record.  The record's paths are relative to it."""
        return self._homes[job.id]

    def task_outcomes_of(self, start: RecordedStart) -> dict[TaskKey, JobAccount]:
        """Return each task's outcome, cause and files, as last recorded by one `up` (`start`)."""
        return {
            task: job_summary_from_record(job, self.outputs_root_of(job))
            for task, job in start.latest_job_records().items()
        }

    def with_current_paths(self, job: JobRecord, account: JobAccount) -> JobAccount:
        """Return the job's outcome, `account`, with the current paths of outputs and checkpoints.

        Deleted outputs keep their path, as in a live run.  They also keep the id of their download
        (`fetch`), so that no other folder is mistaken for them.
        """
        account = replace(account, checkpoint=self.checkpoint_folder_of(job) or "")
        folder = self.outputs_folder_of(job)
        if folder is None and job.fetch:
            return account
        return replace(account, outputs=folder or "", fetch="")

    def outputs_folder_of(self, job: JobRecord) -> str | None:
        """Return the job's outputs folder, even if its files were deleted, or None if not found."""
        held = self._locate_outputs(job)
        return held.folder if held else None

    def folder_with_outputs_of(self, job: JobRecord) -> str | None:
        """Return the folder with the job's outputs, or None if none of its files is left."""
        held = self._locate_outputs(job)
        return held.folder if held and held.condition != "gone" else None

    def folders_with_outputs_of(self, start: RecordedStart, folders: Container[str]) -> set[str]:
        """Return the `folders` that still hold outputs which the run `start` has downloaded."""
        fetched = (
            (job, f"{self.outputs_root_of(job)}/{job.outputs}") for job in start.jobs.values()
        )
        return {
            path
            for job, path in fetched
            if path in folders and self.folder_with_outputs_of(job) == path
        }

    def outputs_condition_of(self, job: JobRecord) -> Condition:
        """Return whether the job's outputs are intact, edited, partial, gone or unchecked."""
        # As a shortcut, look up the job's folder by its inode in `earlier/`, where replaced outputs
        # are kept.  That is faster than reading the metadata of every folder there.
        earlier = f"{self._homes[job.id]}/{origins.EARLIER}"
        name = self._by_inode(earlier).get(job.inode, "")
        is_moved = job.listed and name.startswith(f"{job.outputs}-")
        if is_moved and self.checker.check_output_files(f"{earlier}/{name}", job) == "intact":
            return "intact"
        held = self._locate_outputs(job)
        return held.condition if held else "gone"

    def match_folder_versions_to_jobs(self, job: JobRecord) -> list[FolderMatch]:
        """Match the job's outputs folder, and its old versions in `earlier/`, to their jobs."""
        folder = f"{self._homes[job.id]}/{job.outputs}"
        if folder not in self._holdings:
            self._holdings[folder] = (
                [*self._match_folder_versions(folder, job)] if job.outputs else []
            )
            for held in self._holdings[folder]:
                if held.labelled_as is held.job:
                    self._labelled.setdefault(held.job.id, held)
        return self._holdings[folder]

    def _locate_outputs(self, job: JobRecord) -> FolderMatch | None:
        """Return the folder that now has the job's outputs, with their condition, or None."""
        held = self._labelled.get(job.id)
        if held and held.job is job:
            return held
        home = self._homes[job.id]
        folder = f"{home}/{job.outputs}"
        if self._by_inode(home).get(job.inode) == job.outputs and has_untouched_outputs(
            folder, job
        ):
            held = self._labelled[job.id] = FolderMatch(folder, job, "intact")
            return held
        return best_folder_match(job, self.match_folder_versions_to_jobs(job))

    def checkpoint_folder_of(self, job: JobRecord) -> str | None:
        """Return the folder with the job's last copy of checkpoints, or None if there is none."""
        home = self.outputs_root_of(job)
        folder = f"{home}/{job.checkpoint}"
        return folder if job.checkpoint and self._is_folder_in(home, folder) else None

    def logs_of(self, job: JobRecord) -> list[Path]:
        """Return the folders in which an `OutputReader` may find the job's log, likeliest first."""
        # A log stays in the folder that it was saved in, even if the result is copied to another.
        homes = self.outputs_root_of(job), *sorted(self._all_homes)
        folders = {home: logs_folder(home, job.start) for home in homes}
        return [Path(path) for home, path in folders.items() if self._is_folder_in(home, path)]

    def find_job_of_folder(self, folder: str) -> FolderMatch | None:
        """Find the job whose outputs or checkpoints are in this folder, or return None."""
        folder = os.path.realpath(folder)
        name = os.path.basename(folder)
        # Try each prefix of the name, because archiving adds a timestamp: `train-0` becomes
        # `earlier/train-0-20260314-091502`.
        prefixes = (name[:end] for end in range(len(name), 0, -1))
        for job in (
            job for prefix in prefixes for job in self._jobs_by_folder_name.get(prefix, ())
        ):
            for held in self.match_folder_versions_to_jobs(job):
                if self._real(held.folder) == folder:
                    return held
            if (copy := self.checkpoint_folder_of(job)) and self._real(copy) == folder:
                return FolderMatch(copy, job, "unchecked")
        return None

    @cached_property
    def _jobs_by_folder_name(self) -> dict[str, list[JobRecord]]:
        """Return the records by the name of their outputs or checkpoint folder, latest first."""
        named: dict[str, list[JobRecord]] = {}
        for job in reversed(self._jobs_in_fetch_order):
            for path in filter(None, (job.outputs, job.checkpoint)):
                named.setdefault(os.path.basename(path), []).append(job)
        return named

    @cached_property
    def _jobs_in_fetch_order(self) -> list[JobRecord]:
        """Return each job record once, ordered by when its outputs were downloaded."""
        jobs = [job for start in self.starts for job in start.jobs.values()]
        # Remove duplicates, keeping the last.  A job's record appears again in each later `up` that
        # reuses its result.
        once = reversed({id(job): job for job in reversed(jobs)}.values())
        return sorted(once, key=lambda job: self.time_sort_key(job.start, job.fetched_at))

    def time_sort_key(self, start: str, at: datetime | None) -> datetime:
        """Return a sort key for the time `at`, which the run with the id `start` has recorded.

        Clocks can be wrong, so the key is raised if needed to sort after all runs that are known to
        be earlier.
        """
        return max(at, self._latest_time_before_each_up.get(start, at)) if at else _NEVER

    @cached_property
    def _latest_time_before_each_up(self) -> dict[str, datetime]:
        """Map the id of each `up` to the latest time that the `up` commands before it recorded."""
        bounds: dict[str, datetime] = {}
        ends: dict[tuple[str, str], datetime] = {}
        for start in self.starts:
            record = start.record
            run = (start.file, start.record.run)
            # This `up` began after the previous `up` of the same run had ended, so that end is a
            # lower bound.  The ends of other runs are not, because different runs can overlap.
            bound = ends.get(run, _NEVER)
            if record.sort_time > record.began_at:
                bound = max([record.sort_time, *ends.values()])
            times = [bound, record.ended_at, *(job.fetched_at for job in start.jobs.values())]
            bounds[record.id] = bound
            ends[run] = max(record.sort_time, *filter(None, times)) + timedelta(milliseconds=1)
        return bounds

    @cached_property
    def _jobs_by_fetch_folder(self) -> dict[str, list[JobRecord]]:
        """Return the records whose outputs were fetched to each folder, the latest last."""
        fetched: dict[str, list[JobRecord]] = {}
        for job in self._jobs_in_fetch_order:
            fetched.setdefault(f"{self.outputs_root_of(job)}/{job.outputs}", []).append(job)
        return fetched

    def _match_folder_versions(self, folder: str, job: JobRecord) -> Iterator[FolderMatch]:
        """Identify the job that produced the outputs in `folder`, and in each older version of it.

        Older versions are the folders that were moved to `earlier/` when new outputs replaced them.
        """
        jobs = [*self._jobs_by_fetch_folder.get(folder, [job])]
        by_fetch = {each.fetch: each for each in jobs}
        for version in origins.output_folder_versions(folder, self._listed):
            fetches = origins.fetch_ids_of(version)
            presumed = None
            if fetches:
                presumed = next(filter(None, map(by_fetch.get, fetches)), None)
            elif version == folder and self._is_folder_in(self.outputs_root_of(job), folder):
                presumed = jobs[-1]
            if held := match_folder_to_job(
                version, presumed, jobs, self.checker, is_labelled=bool(fetches)
            ):
                yield held
                # Move the matched job to the front of `jobs`, which is searched backwards.  The
                # remaining folders probably belong to other jobs, so those should be tried first.
                if held.job is not presumed:
                    jobs.insert(0, jobs.pop(jobs.index(held.job)))
                elif fetches and fetches[1:]:
                    # Several jobs produced identical files, and so share this folder.  Yield a
                    # match for each of the other jobs too.
                    for other in filter(None, map(by_fetch.get, fetches[1:])):
                        yield FolderMatch(version, other, held.condition, other)

    def _is_folder_in(self, home: str, folder: str) -> bool:
        """Return whether `folder` is a directory inside `home`, after resolving symbolic links."""
        real = self._real(folder if os.path.islink(folder) else os.path.dirname(folder))
        return f"{real}/".startswith(os.path.join(self._real(home), "")) and os.path.isdir(folder)


def records_per_checkpoint(job: JobRecord) -> list[JobRecord]:
    """Return a variant of the record for each folder that the job could continue from.

    Each has that folder as its `checkpoint`.  The recorded choice comes first, and then the other
    copies, newest first.
    """
    others = (copy for copy in reversed(job.copies) if copy.folder != job.checkpoint)
    variants = (replace(job, checkpoint=copy.folder, checkpoint_at=copy.at) for copy in others)
    return [variant for variant in (job, *variants) if variant.checkpoint]


def read_records(
    homes: Iterable[str],
    only: str = "",
    preferred: NamedFolders = lambda _: {},
    known: Records | None = None,
) -> Records:
    """Read the job records in these outputs folders.  Only `finder.py` chooses the folders.

    Each start of a run has its own file.  Pass a start's id as `only` to skip the others.  Files
    that have not grown since `known` was read are not parsed again.

    A result may have records in several folders.  It then counts in the folder that the latest
    start with that result has used.  If that folder was copied, or has lost the outputs, the result
    counts in the folder that `preferred` gives for its group.

    A project's copy (`PROJECT_COPY`) is read last, and supplies the starts that have no original.
    Beside an original, it counts only if it differs in size and records the end of the run.  If
    both record the end, it adds only what `cancel` and `accept` have changed.
    """
    distinct = {os.path.realpath(home): os.path.abspath(home) for home in homes}.values()
    merger = _RecordMerger(only, preferred, known.parsed if known else {})
    for home in sorted(distinct, key=_is_project_copy):
        merger.read_folder(home)
    return merger.merged_records()


def _is_project_copy(home: str) -> bool:
    """Return whether the folder is a project's copy of records from the state directory."""
    return os.path.basename(home) == origins.PROJECT_COPY


class _RecordMerger:
    """Reads job records from several folders, and merges the files of the same `up`."""

    def __init__(
        self, only: str, preferred: NamedFolders, parsed: Mapping[tuple[str, int], ParsedRecords]
    ) -> None:
        self._only, self._preferred = only, preferred
        self._parsed = dict(parsed)
        self._holders: dict[str, list[tuple[str, Container[str]]]] = {}
        self._by_inode = cache(_names_by_inode)
        self._starts: dict[str, RecordedStart] = {}
        self._faults: list[str] = []
        self._job_homes: dict[str, dict[str, str]] = {}
        """The folder of each record, by the ids of its start and of itself."""
        self._sizes: dict[str, dict[str, int]] = {}
        self._kept: dict[int, JobRecord] | None = None if only else {}
        self._sharing = RecordInterner()

    def read_folder(self, home: str) -> None:
        """Read and merge the files of job records in the outputs folder `home`.

        If the project has a copy of records from the state directory, read that copy last.
        """
        is_copy = _is_project_copy(home)
        seen = self._seen_file_names_and_sizes() if is_copy else set()
        folder = f"{home}/{origins.RESULTS}"
        self._sizes[folder] = _record_file_sizes(folder, self._faults)
        for name, size in self._sizes[folder].items():
            if not self._should_read_file(name):
                continue
            original = self._starts.get(name.removesuffix(SUFFIX)) if is_copy else None
            if original and (name, size) in seen:
                continue
            key = f"{folder}/{name}", size
            if (content := self._parsed.get(key)) is None:
                content = self._parsed[key] = read_records_file(key[0], self._kept, self._sharing)
            if original is None:
                self._add_file(content, home, name)
                continue
            is_longer = all(size > other for other_name, other in seen if other_name == name)
            if news := _additions_from_copy(content, original, is_longer=is_longer):
                self._add_file(news, home, name)

    def merged_records(self) -> Records:
        """Return all job records read so far, grouped by the `up` that wrote them, oldest first."""
        starts = sorted(self._starts.values(), key=lambda s: (s.record.sort_time, s.record.id))
        homes: dict[str, str] = {}
        check = OutputFilesChecker().check_output_files
        for start in starts:
            preferred, used = self._preferred(start), _folders_used_by(start)
            for key, home in self._job_homes[start.record.id].items():
                job = start.jobs[key]
                has_left_preferred = homes.get(key, "") == preferred.get(job.group) != home
                if not has_left_preferred or (
                    home in used and check(f"{home}/{job.outputs}", job) not in _LOST
                ):
                    homes[key] = home
        all_homes = {home for of_start in self._job_homes.values() for home in of_start.values()}
        records = Records(starts, self._faults, homes, all_homes)
        records.sizes, records.parsed, records.holders = self._sizes, self._parsed, self._holders
        return records

    def _seen_file_names_and_sizes(self) -> set[tuple[str, int]]:
        """Return (name, size) for each file of records in the folders that were read so far."""
        return {file for files in self._sizes.values() for file in files.items()}

    def _should_read_file(self, name: str) -> bool:
        """Return whether a file of records belongs to the requested `up`, or none was requested."""
        return not self._only or bool(re.search(rf"\b{re.escape(self._only)}(\b|_)", name))

    def _add_file(self, content: ParsedRecords, home: str, name: str) -> None:
        """Merge one parsed file of job records, and collect warnings if it is damaged or empty."""
        self._faults += content.faults
        if content.start or content.jobs:
            self._merge_into_run_history(content, home, name)
        elif not (content.faults or self._only):
            # Report the empty file.  This is skipped when the caller asks for a single run
            # (`_only`), because that run may be active and about to write its first record.
            path = f"{home}/{origins.RESULTS}/{name}"
            cause = f"{path} is empty, so the results of that start are unknown"
            self._faults.append(printable(f"{cause}; restore the file, or delete it"))

    def _merge_into_run_history(self, content: ParsedRecords, home: str, name: str) -> None:
        """Merge one parsed file into the history of the `up` command that wrote it."""
        record = content.start or _reconstruct_start_record(name, [*content.jobs.values()])
        is_project_copy = _is_project_copy(home)
        project = absolute_path(".." if is_project_copy else record.project or ".", home)
        start = self._starts.setdefault(record.id, RecordedStart(record, project, {}))
        homes = self._job_homes.setdefault(record.id, {})
        self._holders.setdefault(record.id, []).append((home, content.jobs))
        rank = self._folder_ranking(start)
        for job in content.jobs.values():
            is_elsewhere = homes.get(job.id, home) != home
            if job.outcome == "started" and is_elsewhere:
                # The job has records in two folders, because `outputs_to` was edited while it ran.
                # This "started" record is the older one, so skip it.
                continue
            is_copy = is_elsewhere and start.jobs[job.id].outcome != "started"
            if is_copy and not is_project_copy and rank(home, job) < rank(homes[job.id], job):
                continue
            start.jobs[job.id] = job
            homes[job.id] = home
        if content.start and not start.record.ended_at:
            start.record = record
            start.project = project

    def _folder_ranking(self, start: RecordedStart) -> Callable[[str, JobRecord], tuple[bool, ...]]:
        """Return a function that ranks a folder, given a job that has records in several.

        A folder that still has the job's outputs ranks highest.  Next come the group's own folder,
        and then any other that this `up` has used.

        A folder that the run has never named must not stand in for a single deleted result.  So its
        outputs count only if they were moved there, or if the group's folder has none left.
        """
        outputs_to, project = start.record.outputs_to, start.project
        own = record_folders_by_group(outputs_to, project) if any(outputs_to.values()) else {}
        used = _folders_used_by(start)
        own.update(self._preferred(start))

        @cache
        def is_emptied(group: str) -> bool:
            return all(name[0] == "." for name in self._by_inode(own.get(group, "")).values())

        def rank(home: str, job: JobRecord) -> tuple[bool, ...]:
            has_outputs = bool(job.outputs) and os.path.isdir(f"{home}/{job.outputs}")
            if not (home in used or home in own.values() or is_emptied(job.group)):
                has_outputs = self._by_inode(home).get(job.inode) == job.outputs
            return has_outputs, home == own.get(job.group), home in used

        return rank


def _folders_used_by(start: RecordedStart) -> set[str]:
    paths = *start.record.outputs_to.values(), *start.record.former_outputs_to
    return {absolute_path(path, start.project) for path in paths if path}


def _additions_from_copy(
    copy: ParsedRecords, original: RecordedStart, *, is_longer: bool
) -> ParsedRecords | None:
    """Return the job records that a second copy of a run's file may add, or None.

    A run without outputs keeps the `original` in the state directory, and a `copy` in the project.
    """
    if not (copy.start and copy.start.ended_at):
        # Ignore a copy that lacks the run's end, because it may be older than the original.
        return None
    if not original.record.ended_at:
        return copy
    # Both files cover the whole run, so take only what the user may have changed with `cancel` or
    # `accept` in a clone of the project.
    jobs = {}
    for job in copy.jobs.values():
        old = original.jobs.get(job.id, job)
        # Files only grow, so the longer one has the later acceptances and withdrawals.
        accepted = (job if is_longer else old).made_from.accepted
        if job.outcome == "cancelled":
            jobs[job.id] = job.with_acceptances(accepted)
        elif accepted != old.made_from.accepted:
            jobs[job.id] = old.with_acceptances(accepted)
    return replace(copy, jobs=jobs)


def _names_by_inode(folder: str) -> dict[int, str]:
    with suppress(OSError), os.scandir(folder) as entries:
        return {entry.inode(): entry.name for entry in entries}
    return {}


def _record_file_sizes(folder: str, faults: list[str]) -> dict[str, int]:
    """Return the size of each file of records by its name, the shortest file first.

    A sync tool may keep two versions of a file.  The longer is the newer, so it must be read last.
    """

    def size_of(name: str) -> int:
        # Ignore an unreadable file here, because `read_records_file` reports the error later.
        with suppress(OSError):
            return os.path.getsize(f"{folder}/{name}")
        return 0

    try:
        # Skip hidden files, because a copy from macOS leaves files called `._NAME`.
        names = sorted(n for n in os.listdir(folder) if n.endswith(SUFFIX) and n[0] != ".")
        return dict(sorted(((name, size_of(name)) for name in names), key=itemgetter(1)))
    except FileNotFoundError, NotADirectoryError:
        pass
    except OSError as error:
        faults.append(printable(f"{folder} cannot be read: {error.strerror}"))
    return {}


def _reconstruct_start_record(name: str, jobs: list[JobRecord]) -> StartRecord:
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
