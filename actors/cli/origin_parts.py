"""The parts of `origin` that say how to restore a result's code, and which results it has read."""

import os
import shlex
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from cluster_reconciler.actors.control.api.jobs import short_path
from cluster_reconciler.actors.control.run_dir.moved_outputs import has_moved
from cluster_reconciler.actors.records.commits import read_untracked
from cluster_reconciler.actors.records.earlier_results import results_read
from cluster_reconciler.actors.records.homes import absolute
from cluster_reconciler.actors.records.reader import RecordedStart, Records
from cluster_reconciler.actors.records.untracked import UntrackedFiles
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.executors.origins import RESULTS, Commit
from cluster_reconciler.messages.matrix import row_text
from cluster_reconciler.messages.records import JobRecord

LISTED_MAX = 5
"""The most files or results of one kind that the text names."""

Facts = Iterator[tuple[str, str]]


class SavedCode(Struct, frozen=True):
    """Describes what the records keep of a job's code.  The paths are absolute."""

    commit: Commit | None = None
    patch: str = ""
    untracked: UntrackedFiles | None = None
    """The untracked files that were copied, or None if they are unknown."""
    untracked_patch: str = ""

    def commands(self) -> list[str]:
        """Return the commands that restore the code, at the top of a clone."""
        if not self.commit:
            return []
        # `git apply` fails for a patch that only names what was left out.
        patches = (path for path in (self.patch, self.untracked_patch) if _has_changes(path))
        applied = (f"git apply {shlex.quote(path)}" for path in patches)
        return [f"git checkout {shlex.quote(self.commit.id)}", *applied]

    def fields(self) -> dict[str, object]:
        """Return the fields for `--json`."""
        untracked = self.untracked
        return {
            "patch": self.patch or None,
            "untracked": untracked and [*untracked.files],
            "untracked_count": untracked and untracked.count,
            "untracked_patch": self.untracked_patch or None,
            "untracked_left_out": untracked
            and {p: why for p, why in untracked.files.items() if why},
            "restore": self.commands(),
        }

    def facts(self) -> Facts:
        """Yield the lines of the text, each with its label."""
        yield "patch", self.patch
        if not self.commit:
            return
        yield from (("untracked", text) for text in self._untracked_lines())
        yield "restore", "at the top of a clone of the repository, run:"
        yield "", " && ".join(self.commands())
        if self.commit.is_dirty and not self.patch:
            yield "", "this lacks the uncommitted changes, of which no patch is known"
        for path in filter(None, (self.patch, self.untracked_patch)):
            if not os.path.isfile(path):
                yield "", f"this is incomplete, since {path} is missing"
            elif _content_of(path).startswith(b"#"):
                yield "", f"this lacks the changes that the first lines of {path} name"

    def _untracked_lines(self) -> Iterator[str]:
        if self.untracked is None:
            yield "not recorded, so the commit may lack files that the job had"
            return
        by_reason: dict[str, list[str]] = {}
        for path, why in self.untracked.files.items():
            by_reason.setdefault(why, []).append(path)
        for why, paths in sorted(by_reason.items()):
            names = ", ".join(paths[:LISTED_MAX])
            if len(paths) > LISTED_MAX:
                names += f" and {len(paths) - LISTED_MAX} more"
            yield f"not saved ({why}): {names}" if why else f"saved: {names}"
        if unnamed := self.untracked.count - len(self.untracked.files):
            yield f"not saved (too many files): {unnamed} others"


def saved_code(job: JobRecord, home: str) -> SavedCode:
    """Return what the records in the outputs folder `home` keep of the job's code."""
    results = f"{home}/{RESULTS}"
    return SavedCode(
        Commit(job.commit, job.is_dirty) if job.commit else None,
        absolute(job.patch, results),
        read_untracked(job.untracked, results),
        absolute(job.untracked_patch, results),
    )


def _content_of(patch: str) -> bytes:
    with suppress(OSError):
        if os.path.isfile(patch):  # A pipe might never end.
            return Path(patch).read_bytes()
    return b""


def _has_changes(patch: str) -> bool:
    """Return whether the patch has to be applied.  A missing one does, and then fails."""
    content = _content_of(patch)
    return bool(patch) and (not content or b"\ndiff --git " in b"\n" + content)


class ReadResult(Struct, frozen=True):
    """Identifies a result that a later step was given."""

    node: str
    values: dict[str, str]
    fetch: str | None
    folder: str | None
    """Where its outputs are now, or None if they are gone or it had none."""

    def text(self) -> str:
        """Return the result's name, and where it is."""
        name = f"{self.node} ({row_text(self.values)})" if self.values else self.node
        if self.folder:
            return f"{name}, now in {short_path(self.folder)}"
        return f"{name}, whose outputs are gone" if self.fetch else f"{name}, without outputs"


class ReadStep(Struct, frozen=True):
    """Says what a job has got from one group in its `after`."""

    group: str
    results: list[ReadResult] | None
    """The results as of the job's start, or None if the records cannot tell."""
    was_altered: bool = False

    def facts(self) -> Facts:
        """Yield the lines of the text, each with its label."""
        results = self.results
        if results is None:
            yield "read", f"results of {self.group}; the records do not tell which"
        elif len(results) <= LISTED_MAX:
            yield from (("read", result.text()) for result in results)
        else:
            text = f"{counted(len(results), 'result')}, {results[0].node} to {results[-1].node}"
            if moved := sum(has_moved(result.folder or "") for result in results):
                text += f", {moved} since moved"
            if gone := sum(bool(result.fetch and not result.folder) for result in results):
                text += f", {gone} gone"
            yield "read", f"{text}; --json lists them"
        if self.was_altered:
            yield "", f"some files of {self.group} had been edited or removed by then"


def steps_read(
    job: JobRecord, start: RecordedStart, records_in: Callable[..., Records], home: str
) -> list[ReadStep] | None:
    """Return what the job has got from each earlier step, or None if even the steps are unknown.

    `records_in(*homes)` reads the records in these folders.
    """
    groups = {group.name: group for group in start.record.groups}
    made = job.made_from
    if made.after is None or made.is_rebuilt:
        own = groups.get(job.group)
        if own is None or not own.command:  # The group's record was pieced together later.
            return None
        return [ReadStep(name, None) for name in own.after if name in groups]
    if not made.after:
        return []
    homes = {absolute(path, start.project) for path in start.record.outputs_to.values() if path}
    records = records_in(*sorted(homes - {home}), home)

    def located(result: JobRecord) -> ReadResult:
        return ReadResult(
            result.node, result.values, result.fetch or None, records.folder_of(result)
        )

    steps = []
    for name, step in made.after.items():
        results = results_read(job, name, step, records.starts)
        found = None if results is None else [*map(located, results)]
        steps.append(ReadStep(name, found, step.was_altered))
    return steps
