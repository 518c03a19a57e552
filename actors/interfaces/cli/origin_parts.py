"""The parts of `origin` that say how to restore a result's code, and which results it has read."""

import os
import shlex
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from cluster_reconciler.actors.results.records.commits import read_untracked
from cluster_reconciler.actors.results.records.earlier_results import results_given_to_job
from cluster_reconciler.actors.results.records.homes import absolute_path
from cluster_reconciler.actors.results.records.reader import RecordedStart, Records
from cluster_reconciler.actors.results.records.untracked import NOT_SOURCE, UntrackedFiles
from cluster_reconciler.actors.runs.control.api.jobs import relative_if_under_cwd
from cluster_reconciler.actors.runs.control.run_dir.moved_outputs import is_in_earlier_folder
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.executors.origins import RESULTS, Commit
from cluster_reconciler.messages.matrix import row_text
from cluster_reconciler.messages.records import JobRecord

LISTED_MAX = 5
"""The most files or results of one kind that the text names."""

Facts = Iterator[tuple[str, str]]


class SavedCommitAndPatches(Struct, frozen=True):
    """The Git commit and the patch files (as absolute paths) that can restore a job's code."""

    commit: Commit | None = None
    patch: str = ""
    untracked: UntrackedFiles | None = None
    """The untracked files that were copied, or None if they are unknown."""
    untracked_patch: str = ""

    def restore_commands(self) -> list[str]:
        """Return the Git commands that restore the job's code, to be run in a clone's root."""
        if not self.commit:
            return []
        # Skip a patch file that contains notes but no diff, because `git apply` would fail on it.
        patches = (path for path in (self.patch, self.untracked_patch) if _should_apply_patch(path))
        applied = (f"git apply {shlex.quote(path)}" for path in patches)
        return [f"git checkout {shlex.quote(self.commit.id)}", *applied]

    def json_fields(self) -> dict[str, object]:
        """Return the job's patches, untracked files and restore commands for `origin --json`."""
        untracked = self.untracked
        return {
            "patch": self.patch or None,
            "untracked": untracked and [*untracked.files],
            "untracked_count": untracked and untracked.count,
            "untracked_patch": self.untracked_patch or None,
            "untracked_left_out": untracked
            and {p: why for p, why in untracked.files.items() if why},
            "restore": self.restore_commands(),
        }

    def restore_instruction_lines(self) -> Facts:
        """Yield (label, text) pairs that tell the user how to restore the code that a job ran."""
        yield "patch", self.patch
        if not self.commit:
            return
        yield from (("untracked", text) for text in self._describe_untracked_files())
        yield "restore", "at the top of a clone of the repository, run:"
        yield "", " && ".join(self.restore_commands())
        if self.commit.is_dirty and not self.patch:
            yield (
                "",
                "the restored code lacks the uncommitted changes, because no patch is recorded",
            )
        for path in filter(None, (self.patch, self.untracked_patch)):
            if not os.path.isfile(path):
                yield "", f"the restored code is incomplete, since {path} is missing"
            elif _read_patch(path).startswith(b"#"):
                yield "", f"the restored code lacks the changes listed at the top of {path}"

    def _describe_untracked_files(self) -> Iterator[str]:
        """Yield lines that say which files outside Git were saved with the job's code."""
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
            if why == NOT_SOURCE:
                yield f"not saved: {names}; `git add` such files to save them with later results"
            else:
                yield f"not saved ({why}): {names}" if why else f"saved: {names}"
        if unnamed := self.untracked.count - len(self.untracked.files):
            yield f"not saved (too many files): {unnamed} others"
        if os.path.isfile(self.untracked_patch):
            command = f"git add -f {shlex.quote(relative_if_under_cwd(self.untracked_patch))}"
            yield f"to commit the saved files' patch, check it for secrets and run `{command}`"


def read_saved_code(job: JobRecord, home: str) -> SavedCommitAndPatches:
    """Return the job's Git commit and patches, as recorded in the outputs folder `home`."""
    results = f"{home}/{RESULTS}"
    return SavedCommitAndPatches(
        Commit(job.commit, job.is_dirty) if job.commit else None,
        absolute_path(job.patch, results),
        read_untracked(job.untracked, results),
        absolute_path(job.untracked_patch, results),
    )


def _read_patch(patch: str) -> bytes:
    """Return the content of the patch file at this path, or b"" if it cannot be read."""
    with suppress(OSError):
        # Read only regular files, because reading a pipe might block forever.
        if os.path.isfile(patch):
            return Path(patch).read_bytes()
    return b""


def _should_apply_patch(patch: str) -> bool:
    """Return whether the commands that restore a job's code should apply this patch file.

    A missing file counts too, so that the restore fails visibly.
    """
    content = _read_patch(patch)
    return bool(patch) and (not content or b"\ndiff --git " in b"\n" + content)


class UpstreamResult(Struct, frozen=True):
    """One job's result that was passed to a later pipeline step."""

    node: str
    values: dict[str, str]
    fetch: str | None
    folder: str | None
    """Where its outputs are now, or None if they are gone or it had none."""

    def describe(self) -> str:
        """Return a phrase that names the result's node, and says where its outputs are now."""
        name = f"{self.node} ({row_text(self.values)})" if self.values else self.node
        if self.folder:
            return f"{name}, now in {relative_if_under_cwd(self.folder)}"
        return f"{name}, whose outputs are gone" if self.fetch else f"{name}, without outputs"


class UpstreamStepResults(Struct, frozen=True):
    """The results that a job received from one earlier pipeline step, named in its `after`."""

    group: str
    results: list[UpstreamResult] | None
    """The results as of the job's start, or None if the records cannot tell."""
    was_altered: bool = False

    def labelled_lines(self) -> Facts:
        """Yield (label, text) pairs that list the results which a job got from an earlier step."""
        results = self.results
        if results is None:
            yield "read", f"results of {self.group}; the records do not tell which"
        elif len(results) <= LISTED_MAX:
            yield from (("read", result.describe()) for result in results)
        else:
            text = f"{counted(len(results), 'result')}, {results[0].node} to {results[-1].node}"
            if moved := sum(is_in_earlier_folder(result.folder or "") for result in results):
                text += f", {moved} since moved"
            if gone := sum(bool(result.fetch and not result.folder) for result in results):
                text += f", {gone} gone"
            yield "read", f"{text}; --json lists them"
        if self.was_altered:
            yield "", f"some files of {self.group} had been edited or removed by then"


def upstream_results_by_step(
    job: JobRecord, start: RecordedStart, read_run: Callable[[], Records]
) -> list[UpstreamStepResults] | None:
    """Return the results that the job received from each pipeline step in its `after`.

    Return None if those steps are unknown.  `read_run` reads the records of the job's run.
    """
    groups = {group.name: group for group in start.record.groups}
    made = job.made_from
    if made.after is None or made.is_reconstructed:
        own = groups.get(job.group)
        # Report the upstream steps as unknown if the group's record is missing or has no command.
        # A record without a command was reconstructed after the run, and lacks the `after` key.
        if own is None or not own.command:
            return None
        return [UpstreamStepResults(name, None) for name in own.after if name in groups]
    if not made.after:
        return []
    records = read_run()

    def to_upstream_result(result: JobRecord) -> UpstreamResult:
        """Describe an earlier pipeline step's job, with the folder that now holds its outputs."""
        return UpstreamResult(
            result.node, result.values, result.fetch or None, records.folder_with_outputs_of(result)
        )

    steps = []
    for name, step in made.after.items():
        results = results_given_to_job(job, name, step, records.starts)
        found = None if results is None else [*map(to_upstream_result, results)]
        steps.append(UpstreamStepResults(name, found, step.was_altered))
    return steps
