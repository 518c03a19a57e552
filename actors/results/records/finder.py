"""Says which folders hold a run's results, and reads their records.  Nothing else decides that.

A run *owns* the folders that its shape file, its notes in the state directory or its own records
name.  Any other folder with its records is a *stray*: a renamed folder, a backup or a colleague's
copy.  No start builds on a stray.  Its results are shown, with a warning, only if the run's own
folders lack them.
"""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from glob import escape, glob

from msgspec import Struct

from cluster_reconciler.actors.results.records.format import SUFFIX, StartRecord
from cluster_reconciler.actors.results.records.homes import (
    absolute_path,
    record_folder_in_state_dir,
    record_folders_by_group,
    record_folders_of_shape,
    results_folders,
)
from cluster_reconciler.actors.results.records.reader import (
    NamedFolders,
    RecordedStart,
    Records,
    read_first_start,
    read_records,
)
from cluster_reconciler.executors.origins import OUTPUTS_TO, PROJECT_COPY, RESULTS, names_in
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.support.text import printable
lazy from cluster_reconciler.messages import ClusterShape

_REUSED = (
    f"the results in {OUTPUTS_TO}/ are reused, although outputs_to has changed; "
    "to run all jobs again, use a plain `up`"
)


class RunLocation(Struct, frozen=True, kw_only=True):
    """What is known about the place of a run's results before any of its records is read."""

    project: str
    run: str
    is_named: bool = True
    file: str = ""
    """The name of the shape file, if the project has one for this run."""
    named: Mapping[str, str] = {}
    """The folder that the shape file now gives each group."""
    notes: Sequence[StartRecord] = ()
    """The run's latest starts, as the state directory knows them, oldest first."""
    shared: Sequence[str] = ()
    """The run's folders that the user's computer and a controller exchange."""

    @classmethod
    def of(cls, note: StartRecord) -> RunLocation:
        """Return the location that a run's note gives by itself."""
        return cls(
            project=note.project, run=note.run, is_named=note.is_named, file=note.file, notes=[note]
        )

    def own_folders(self) -> list[str]:
        """Return the folders that the run owns, except those that only its records name."""
        noted = [home for note in self.notes for home in recorded_folders(note, self.project)]
        return [*_folders_without_outputs(self.project), *self.shared, *noted, *self.named.values()]

    def starts_in(self, records: Records) -> list[RecordedStart]:
        """Return the starts of this run among `records`, oldest first."""
        return [start for start in records.starts if self._has_start(start, records)]

    def _has_start(self, start: RecordedStart, records: Records) -> bool:
        record = start.record
        if record.run != self.run:
            return False
        # A damaged record has only the run's name, so there is nothing more to compare.
        if not (record.run_id or record.file):
            return True
        if not self.is_named and record.file != self.file:
            return False
        # Several projects can share an `outputs_to`, so the start must not belong to another one.
        is_here = os.path.realpath(start.project) == os.path.realpath(self.project)
        is_noted = any(note.id == record.id for note in self.notes)
        return is_here or is_noted or has_lost_its_project(start, records)


def find_records(location: RunLocation, only: str = "") -> Records:
    """Read the records on which the run's next start may build.

    Pass a start's id as `only` to skip the other starts.
    """
    search = _Search(location, only)
    if not only and search.look_for_strays():
        search.records.folder_warnings += search.stray_warnings()
    return search.records


def find_records_to_show(
    location: RunLocation,
    start: StartRecord,
    *,
    only: bool = False,
    known: Records | None = None,
    elsewhere: Iterable[str] = (),
) -> Records:
    """Read what `find_records` reads, and the strays that have results of `start`.

    Args:
        only: skip the run's other starts.
        known: an earlier reading, whose unchanged files are not parsed again.
        elsewhere: further folders to search, if the run's own have no record of `start`.
    """
    search = _Search(location, start.id if only else "", start, known)
    if not search.look_for_strays(elsewhere):
        return search.records
    records = search.read([*search.strays, *search.own])
    records.folder_warnings += search.stray_warnings()
    return records


class _Search:
    """Reads the folders that a run owns, and then finds the strays that have what those lack."""

    def __init__(
        self,
        location: RunLocation,
        only: str,
        shown: StartRecord | None = None,
        known: Records | None = None,
    ) -> None:
        """Read the run's own folders.  `shown` is the start to look for, by default the latest."""
        self._location, self._only, self._shown, self._known = location, only, shown, known
        self._newest: RecordedStart | None = None
        self.own = location.own_folders()
        self.strays: list[str] = []
        self.records = self._read_own_folders()

    def read(self, homes: Iterable[str]) -> Records:
        """Read these folders, and give the run's starts in them the project's present path."""
        location = self._location
        records = self._known = read_records(
            homes, self._only, lambda _: location.named, self._known
        )
        for start in records.starts:
            # Records in the state directory may have been copied there from another computer.
            is_in_state = records.folders_of(start)[:1] == _state_folder(location.project)
            if is_in_state or (self._shown and self._shown.id == start.record.id):
                start.project = location.project
        for start in location.starts_in(records):
            start.project = location.project
        return records

    def look_for_strays(self, elsewhere: Iterable[str] = ()) -> bool:
        """Search the project if a note or some results are missing.  Return whether that helps."""
        location, start = self._location, self._wanted_start(self.records)
        since = start.record.id if start else ""
        is_whole = start is not None and _has_all_results(start, self.records)
        if is_whole and (self._shown or since in (note.id for note in location.notes[-1:])):
            return False
        owned = {*map(os.path.realpath, self.own)}
        others = dict.fromkeys([*searched_folders(location.project), *(() if start else elsewhere)])
        candidates = [
            home
            for home in others
            if os.path.realpath(home) not in owned
            and self._may_add_results(home, since, is_whole=is_whole)
        ]
        if not candidates:
            return False
        records = self.read([*candidates, *self.own])
        newest = self._wanted_start(records)
        used = {*map(records.outputs_root_of, newest.jobs.values())} if newest else set()
        if newest and not newest.jobs:
            used = {*records.folders_of(newest)}
        self.strays = [home for home in candidates if home in used]
        if newest and self._last_start(records) is newest:
            self._newest = newest
            self._adopt_default_folder(newest.record)
        return bool(self.strays)

    def stray_warnings(self) -> list[str]:
        """Name each stray with results of the run's latest start, if it is in the project."""
        if not (self._newest and (self._location.named or self._location.shared)):
            return []
        return stray_warnings(self._newest, self.strays)

    def _read_own_folders(self) -> Records:
        """Read the folders in `own`, and add to them those that the run's records name."""
        project = self._location.project
        while True:
            records = self.read(self.own)
            starts = self._location.starts_in(records)
            linked = {home for start in starts for home in recorded_folders(start.record, project)}
            more = _with_records(linked.difference(self.own))
            if not more:
                return records
            self.own[:0] = more

    def _adopt_default_folder(self, newest: StartRecord) -> None:
        """Own `outputs/` if the user has added an `outputs_to`, and nothing else tells of the run.

        That happens in a clone, or once the run's note has expired.
        """
        location = self._location
        usual = f"{location.project}/{OUTPUTS_TO}"
        starts = location.starts_in(self.records)
        is_known = location.notes or any(s.jobs and _has_outputs(s.record) for s in starts)
        was_written_there = usual in recorded_folders(newest, location.project)
        if is_known or usual not in self.strays or not was_written_there:
            return
        if newest.file == location.file:
            self.own.insert(0, usual)
            self.records = self._read_own_folders()
            self.records.folder_warnings += () if self._shown else [_REUSED]
            self.strays = [home for home in self.strays if home not in self.own]

    def _wanted_start(self, records: Records) -> RecordedStart | None:
        if shown := self._shown:
            return next((start for start in records.starts if start.record.id == shown.id), None)
        return self._last_start(records)

    def _last_start(self, records: Records) -> RecordedStart | None:
        return next((s for s in reversed(self._location.starts_in(records)) if s.matters), None)

    def _may_add_results(self, home: str, since: str, *, is_whole: bool) -> bool:
        """Return whether `home` has the shown start, or else one as new as the start `since`."""
        folder = f"{home}/{RESULTS}"
        if self._shown:
            return os.path.isfile(f"{folder}/{self._shown.id}{SUFFIX}")
        ids = (name.removesuffix(SUFFIX) for name in names_in(folder) if name.endswith(SUFFIX))
        # Compare only the times in the ids, because two starts can begin within one second.
        recent = (each for each in ids if each >= since.partition("-")[0])
        recent = (each for each in recent if not (is_whole and each == since))
        starts = (read_first_start(f"{folder}/{each}{SUFFIX}") for each in recent)
        return any(start and self._is_of_same_file(start) for start in starts)

    def _is_of_same_file(self, start: StartRecord) -> bool:
        """Return whether the start is this run's, and not that of a namesake in the project."""
        run, file, project = self._location.run, self._location.file, self._location.project
        is_renamed = bool(start.file) and not os.path.exists(f"{project}/{start.file}")
        return start.run == run and (start.file == file or is_renamed)


def find_project_records(
    homes: Sequence[str], named: NamedFolders, is_own: Callable[[RecordedStart], bool]
) -> Records:
    """Read the records of all runs in `homes`, and in the folders that the `is_own` starts name.

    This lists a project's runs.  To look at one of them, use `find_records_to_show`.
    """
    records = read_records(homes, "", named)
    own = filter(is_own, records.starts)
    linked = {home for start in own for home in recorded_folders(start.record, start.project)}
    more = _with_records(linked.difference(homes))
    return read_records([*homes, *more], "", named, records) if more else records


def records_written_by(*versions: StartRecord) -> Records:
    """Read one start's records where its reconcilers have put them, and nowhere else.

    `versions` are descriptions of that start, with the absolute path of its project.
    """
    homes = [home for start in versions for home in recorded_folders(start, start.project)]
    return read_records(homes, versions[-1].id)


def records_beside(home: str) -> Records:
    """Read the records in one given folder, whichever run owns it."""
    return read_records([home])


def recorded_folders(start: StartRecord, project: str) -> list[str]:
    """Return the folders in which a start says that it keeps records, if it is in `project`."""
    homes = [absolute_path(path, project) for path in start.former_outputs_to]
    with suppress(ProviderError):
        homes += record_folders_by_group(start.outputs_to, project).values()
    return homes


def searched_folders(project: str) -> list[str]:
    """Return the folders that a search of the project looks at.  It goes one level deep."""
    below = map(os.path.dirname, sorted(glob(f"{escape(project)}/*/{RESULTS}")))
    return [project, *below, *_folders_without_outputs(project)]


def record_file_names(shape: ClusterShape, project: str) -> list[str]:
    """List the names of the files that may record earlier starts of the shape.  None is read."""
    homes = {f"{project}/{OUTPUTS_TO}", *_folders_without_outputs(project)}
    with suppress(ProviderError):
        homes.update(record_folders_of_shape(shape, project).values())
    return [name for folder in results_folders(homes) for name in names_in(folder)]


def has_lost_its_project(start: RecordedStart, records: Records) -> bool:
    """Return whether the start's project or its outputs folder has moved.

    A start stores the path from that folder to the project, which after a move leads astray.  In
    doubt, the folder to which it leads is taken for another project.
    """
    record = start.record
    if not os.path.exists(start.project):
        return True
    was_inside = record.file and not any(map(os.path.isabs, record.outputs_to.values()))
    if not was_inside or os.path.exists(start.file):
        return False
    # The shape file is missing there.  It may only have been renamed, if the records are still
    # where that project has put them.
    written = {*map(os.path.realpath, recorded_folders(record, start.project))}
    if written.isdisjoint(map(os.path.realpath, records.folders_of(start))):
        return _has_outputs(record)
    names = names_in(start.project)
    return bool(names) and not any(
        name.endswith(os.path.splitext(record.file)[1]) for name in names
    )


def strays_among(records: Records, start: RecordedStart, named: Mapping[str, str]) -> list[str]:
    """Return the folders with the start's results that neither it nor its shape file names."""
    own = {
        *map(os.path.realpath, [*recorded_folders(start.record, start.project), *named.values()])
    }
    others = (home for home in records.folders_of(start) if os.path.realpath(home) not in own)
    return [h for h in others if h in map(records.outputs_root_of, start.jobs.values())]


def stray_warnings(start: RecordedStart, strays: Iterable[str]) -> list[str]:
    """Return a warning for each folder directly in the project whose results `up` will not use."""
    warnings = []
    for home in strays:
        folder, name = os.path.split(home)
        if folder != start.project or name == PROJECT_COPY:
            continue
        cause = f"`up` does not reuse the results in {name}/, which outputs_to does not name"
        warnings.append(printable(f'{cause}; to keep them, set outputs_to = "{name}"'))
    return warnings


def _has_all_results(start: RecordedStart, records: Records) -> bool:
    """Return whether the start's folders have records of each group, and each result's folder."""
    groups = {job.group for job in start.jobs.values()}
    if any(group.tasks and group.name not in groups for group in start.record.groups):
        return False
    homes = recorded_folders(start.record, start.project)
    name = f"{RESULTS}/{start.record.id}{SUFFIX}"
    return all(os.path.isfile(f"{home}/{name}") for home in homes) and all(
        map(records.has_folder_named_by, start.jobs.values())
    )


def _has_outputs(start: StartRecord) -> bool:
    return any(start.outputs_to.values())


def _with_records(homes: Iterable[str]) -> list[str]:
    return sorted(home for home in homes if os.path.isdir(f"{home}/{RESULTS}"))


def _folders_without_outputs(project: str) -> list[str]:
    """Return the folders that keep the records of a project's jobs if no outputs were fetched."""
    return [*_state_folder(project), f"{project}/{PROJECT_COPY}"]


def _state_folder(project: str) -> list[str]:
    """Return the project's folder of records in the state directory, if there is a directory."""
    with suppress(ProviderError):
        return [record_folder_in_state_dir(project)]
    return []
